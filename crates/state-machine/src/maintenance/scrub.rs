//! Hashes all rows of a replica at one log index, to compare them between replicas.
//!
//! The leader appends a scrub mark to the shard's log. Each replica opens a view directly after it
//! applies the mark, so all replicas hash their rows at the same index. Each step also verifies the
//! checksums of the rows, and the last one compares the number of keys with the state. Only the
//! comparison between replicas finds other lost rows.
//!
//! An open view delays compactions, so their number is limited, and a new view of a replica
//! replaces its old one. Views do not survive a restart. Then the leader appends a new mark.

use crate::apply::Applier;
use crate::format::state::ReplicaState;
use bytes::Bytes;
use flotilla_storage::store::layout::{self, GENERATION_PREFIX_BYTES, RowKind, RowPrefix};
use flotilla_storage::store::{StateStore, StoreError, StoreView};
use flotilla_types::{IdMap, LogIndex, ReplicaKey, Term};
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The data of a scrub mark. The first byte is not a format of mutations or control commands.
const MARK: &[u8] = &[0x80, 1];
/// The most open views on one node.
const VIEWS_MAX: usize = 8;

/// An applied scrub mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubMark {
    pub index: LogIndex,
    pub term: Term,
    /// Whether a view was opened. False if there are too many.
    pub is_open: bool,
}

/// The result of one step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScrubStep {
    /// More rows follow.
    More {
        /// The bytes read in this step.
        bytes: u64,
    },
    /// All rows are read.
    Done {
        /// The bytes read in this step.
        bytes: u64,
        /// The hash of all rows and of the counters in the state.
        hash: u64,
    },
    /// The view is closed: the replica was removed, a snapshot replaced its rows, or the disk needs
    /// the space of the old tables that it has kept.
    Gone,
    /// A row has a wrong checksum.
    Damaged(String),
    /// Unknown rows are missing.
    Incomplete(String),
}

/// A scrub whose steps can run on any thread, one at a time. It is `None` after its last step.
pub(crate) type SharedScrub<V> = Arc<Mutex<Option<Scrub<V>>>>;

#[derive(Debug)]
pub(crate) struct Scrub<V> {
    index: LogIndex,
    view: V,
    prefix: [u8; GENERATION_PREFIX_BYTES],
    /// The next row.
    from: Vec<u8>,
    hash: u64,
    keys: u64,
    /// The number of keys according to the state.
    keys_counted: u64,
}

pub fn mark() -> Bytes {
    Bytes::from_static(MARK)
}

pub fn is_mark(data: &[u8]) -> bool {
    data == MARK
}

/// Opens a view of a replica that has just applied a mark, unless too many are open.
pub(crate) fn open<V: StoreView>(
    scrubs: &mut IdMap<ReplicaKey, SharedScrub<V>>,
    mut view: V,
    replica: ReplicaKey,
    state: &ReplicaState,
) -> ScrubMark {
    scrubs.remove(&replica);
    // A locked scrub is in a step. The apply thread must not wait for it.
    scrubs.retain(|_, scrub| !scrub.try_lock().is_ok_and(|scrub| scrub.is_none()));
    let is_open = scrubs.len() < VIEWS_MAX;
    let (index, term) = state.applied;
    if is_open {
        // Everything in the state that follows from the applied entries.
        let counters =
            [index.0, term.0, state.version.0, state.clock.0, state.hash, state.keys, state.bytes];
        let counters = counters.into_iter().chain(state.spaces.iter().map(|(_, keys)| keys as u64));
        let hash = counters.fold(0, |hash, number| xxh3_64_with_seed(&number.to_le_bytes(), hash));
        let RowPrefix { under, generation } = state.row_prefix(replica);
        let prefix = layout::data_prefix(under, generation);
        let from = prefix.to_vec();
        view.keep_only(&prefix);
        let scrub = Scrub { index, view, prefix, from, hash, keys: 0, keys_counted: state.keys };
        scrubs.insert(replica, Arc::new(Mutex::new(Some(scrub))));
    }
    ScrubMark { index, term, is_open }
}

impl<V: StoreView> Scrub<V> {
    fn step(&mut self, replica: ReplicaKey, bytes_max: u64) -> Result<ScrubStep, StoreError> {
        let Scrub { view, prefix, from, hash, keys, .. } = self;
        let mut bytes = 0;
        let mut last = None;
        view.try_scan(from, &layout::prefix_end(&prefix[..]), &mut |key, value| {
            let relative_key = &key[GENERATION_PREFIX_BYTES..];
            layout::verify(relative_key, value)?;
            *hash = xxh3_64_with_seed(value, xxh3_64_with_seed(relative_key, *hash));
            *keys += u64::from(RowKind::is_key(relative_key[0]));
            bytes += (key.len() + value.len()) as u64;
            if bytes < bytes_max {
                return Ok(ControlFlow::Continue(()));
            }
            last = Some(key.to_vec());
            Ok(ControlFlow::Break(()))
        })?;
        if let Some(mut last) = last {
            last.push(0);
            *from = last;
            return Ok(ScrubStep::More { bytes });
        }
        if self.keys != self.keys_counted {
            let found = self.keys;
            let counted = self.keys_counted;
            return Ok(ScrubStep::Incomplete(format!(
                "{replica} counts {counted} keys at {}, but the store has {found}",
                self.index
            )));
        }
        Ok(ScrubStep::Done { bytes, hash: self.hash })
    }
}

impl<S: StateStore> Applier<S> {
    /// Returns a step for any thread. It hashes about `bytes_max` bytes, at least one row, of the
    /// view at `index`.
    pub fn scrub_step(
        &self,
        replica: ReplicaKey,
        index: LogIndex,
        bytes_max: u64,
    ) -> impl FnOnce() -> Result<ScrubStep, StoreError> + Send + use<S> {
        // A step that waits for a thread does not keep a closed view alive.
        let shared = self.scrubs.get(&replica).map_or_default(Arc::downgrade);
        let gives_way = self.store.merge_status().needs_views_closed;
        move || {
            let Some(shared) = shared.upgrade() else { return Ok(ScrubStep::Gone) };
            let mut open = shared.lock().expect("a panic in a step ends the process");
            let Some(scrub) = open.as_mut().filter(|scrub| scrub.index == index) else {
                return Ok(ScrubStep::Gone);
            };
            let step = match scrub.step(replica, bytes_max) {
                Err(StoreError::Damaged(detail)) => ScrubStep::Damaged(detail),
                Ok(ScrubStep::More { .. }) if gives_way => ScrubStep::Gone,
                step => step?,
            };
            if !matches!(step, ScrubStep::More { .. }) {
                *open = None;
            }
            Ok(step)
        }
    }

    pub fn close_scrub(&mut self, replica: ReplicaKey) {
        self.scrubs.remove(&replica);
    }
}
