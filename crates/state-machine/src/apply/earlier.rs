//! Applies the entries of earlier releases by their rules (decision 31).
//!
//! At an upgrade, replicas have applied different parts of their logs. Each must get the same rows
//! from the rest as those that applied it before. So an entry names its format, and the entries of
//! release 0.1, which were converted, have a mark.

use super::entry_applier::EntryApplier;
use super::idempotency::fingerprint;
use super::{EntryError, StopReason};
use crate::format::entry::{FORMAT, HEADER_BYTES, Item, Mutations};
use crate::maintenance::scrub;
use bytes::Bytes;
use flotilla_control::{ControlCommand, ControlState, Removal};
use flotilla_storage::store::StateStore;
use flotilla_types::wire::DecodeError;
use flotilla_types::{Entry, EntryKind, LogIndex};

/// The digest of a converted replica. Digests cover bytes that the conversion changes, so they
/// start again with the first new command or mutation, which has the same index on all replicas.
pub const DIGEST_PAUSED: u64 = u64::MAX;

/// Precedes the data of a converted entry. No other data starts with it.
const MARK: u8 = 0x81;
/// The size of the table of idempotent results in release 0.1.
const RECORDS_MAX: usize = 1 << 15;

/// What the format of an entry decides. Today's format has all of it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    /// From the first such entry on, the shard notes its removals.
    pub(crate) notes_removals: bool,
    /// Likewise, it has a tally.
    pub(crate) begins_tally: bool,
    /// Sessions keep the small parts of a large result.
    pub(crate) keeps_partial_results: bool,
    /// The entry names the factor of its limits.
    pub(crate) has_limit_factor: bool,
    /// The digest covers only the key and the checksum of a page.
    pub(crate) digests_page_checksums: bool,
    /// An edit of a large value writes only the chunks that it changes.
    pub(crate) keeps_chunks: bool,
}

impl Rules {
    /// `None` if a later release has written the entry.
    pub(crate) fn of(format: u8) -> Option<Rules> {
        (1..=FORMAT).contains(&format).then_some(Rules {
            notes_removals: format >= 2,
            begins_tally: format >= 3,
            keeps_partial_results: format >= 3,
            has_limit_factor: format >= 4,
            digests_page_checksums: format >= 5,
            keeps_chunks: format >= 6,
        })
    }
}

/// An entry of today's format, as an earlier release has written it. For tests of their replay.
pub fn in_format(format: u8, entry: &[u8]) -> Bytes {
    let rules = Rules::of(format).expect("a known format");
    let rest = HEADER_BYTES + usize::from(!rules.has_limit_factor);
    [&[format], &entry[1..HEADER_BYTES], &entry[rest..]].concat().into()
}

/// Whether an entry has a control command or mutations.
pub fn has_content(entry: &Entry) -> bool {
    entry.kind == EntryKind::Normal && !entry.data.is_empty() && !scrub::is_mark(&entry.data)
}

/// The data of a converted entry with this content.
pub fn mark(content: &[u8]) -> Bytes {
    [&[MARK], content].concat().into()
}

pub(crate) fn is_marked(data: &[u8]) -> bool {
    data.first() == Some(&MARK)
}

/// The content of an entry, converted or not.
pub(crate) fn content(data: &Bytes) -> Bytes {
    data.slice(usize::from(is_marked(data))..)
}

pub(crate) fn keeps_digest_paused(digest: u64, entry: &Entry) -> bool {
    digest == DIGEST_PAUSED && (is_marked(&entry.data) || !has_content(entry))
}

/// The command that has the effect which `command` had in release 0.1.
pub(crate) fn equivalent(command: ControlCommand, control: &ControlState) -> ControlCommand {
    match command {
        // It removed a node without replicas even if the node was active again.
        ControlCommand::RemoveNode { node, .. } if control.replicas_on(node).next().is_none() => {
            ControlCommand::RemoveNode { node, removal: Removal::Dead }
        }
        command => command,
    }
}

impl<S: StateStore> EntryApplier<'_, S> {
    /// No client waits for the results: all nodes were stopped for the conversion.
    pub(crate) fn apply_converted_mutations(
        &mut self,
        index: LogIndex,
        data: &Bytes,
    ) -> Result<(), EntryError> {
        let stop = |source| EntryError::Stop(StopReason::UnknownEntry { index, source });
        let mut mutations = Mutations::decode(content(data)).map_err(stop)?;
        self.writer.keeps_chunks = false;
        self.loaded.advance_clock(mutations.clock());
        self.sweep_records();
        while let Some(item) = mutations.next_item().map_err(stop)? {
            let Item::Mutation(mut mutation) = item else {
                return Err(stop(DecodeError::Format("a step", MARK)));
            };
            let Some(id) = mutation.request_id.take() else {
                self.apply_change(mutation)?;
                continue;
            };
            if self.loaded.idempotency.can_add(id, RECORDS_MAX) {
                let fingerprint = fingerprint(&mutation);
                let result = self.apply_change(mutation)?;
                self.record_converted(id, fingerprint, result);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Applier, GroupApply, MutationBatch, ReplicaState};
    use flotilla_control::NodeState;
    use flotilla_protocol::request::NodeProfile;
    use flotilla_storage::store::SimulatedStore;
    use flotilla_types::{
        Change, ClusterId, GroupId, Key, Membership, Mutation, NodeId, ReplicaId, ReplicaKey,
        RequestId, Term, Timestamp,
    };
    use std::ops::Range;
    use std::sync::Arc;

    /// The state of a converted replica after these entries.
    fn apply(control: Option<ControlState>, contents: Vec<Bytes>) -> ReplicaState {
        let group = if control.is_some() { GroupId::CONTROL } else { GroupId(1) };
        let replica = ReplicaKey { group, replica: ReplicaId(1) };
        let (mut applier, _) =
            Applier::open(SimulatedStore::new(), Default::default()).expect("an empty store");
        let empty = ReplicaState::new(Membership::default());
        let first = ReplicaState { hash: DIGEST_PAUSED, control: control.map(Arc::new), ..empty };
        applier.create(replica, first).expect("a new replica");
        let entry = |(index, data)| Entry {
            index: LogIndex(index),
            term: Term(1),
            kind: EntryKind::Normal,
            data,
        };
        let entries = (1..).zip(contents).map(entry).collect();
        let job = GroupApply { replica, entries, memberships: Vec::new(), needs_answers: false };
        assert_eq!(applier.apply(vec![job]).expect("no fault")[0].stopped, None);
        applier.state(replica).expect("it was created").clone()
    }

    fn increments(ids: Range<u128>) -> Bytes {
        let increment = Mutation::new(Key::new("n").expect("a key"), Change::Increment { by: 1 });
        let mut batch = MutationBatch::default();
        for id in ids {
            assert!(batch.push(&Mutation { request_id: Some(RequestId(id)), ..increment.clone() }));
        }
        batch.finish(Timestamp(5))
    }

    #[test]
    fn converted_entries_have_the_small_table_and_leave_the_clock() {
        let entries = (0..34).map(|number| mark(&increments(number * 990..number * 990 + 1000)));
        let state = apply(None, entries.collect());
        assert_eq!((state.version.0, state.clock), (32_768, Timestamp(5)));
    }

    #[test]
    fn digest_starts_with_the_first_new_content() {
        let mut entries = vec![Bytes::new(), mark(&increments(0..1)), scrub::mark()];
        assert_eq!(apply(None, entries.clone()).hash, DIGEST_PAUSED);
        entries.extend([increments(1..2), Bytes::new()]);
        assert_ne!(apply(None, entries).hash, DIGEST_PAUSED);
    }

    #[test]
    fn converted_removal_also_removes_an_active_node() {
        let profile = |name| NodeProfile::new(name, "h:1", "h:2");
        let node = NodeId(2);
        let mut control = ControlState::genesis(ClusterId(1), NodeId(1), profile("n1"), 1, 1);
        control.apply(&ControlCommand::AddNode { node, profile: profile("n2"), replaces: None });
        let removal = ControlCommand::RemoveNode { node, removal: Removal::Drained }.encode();
        let after = |data| {
            apply(Some(control.clone()), vec![data]).control.expect("a state").nodes[&node].state
        };
        assert_eq!(after(mark(&removal)), NodeState::Removed);
        assert_eq!(after(removal), NodeState::Active);
    }
}
