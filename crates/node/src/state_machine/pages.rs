//! Reads the pages of a migration on the apply thread. Each takes a short time, however many rows it skips.

use super::apply::{Applier, Live};
use super::scan::{Row, Source, list, range_after};
use super::state::ReplicaState;
use crate::protocol::migration::{Copied, Pace, Page, PageEnd};
use crate::protocol::transaction::ShardReply;
use crate::protocol::watch::{Filter, KeyChange, ListRequest, Listed, Position};
use flotilla_storage::store::{StateStore, StoreError, StoreView};
use flotilla_types::{Key, KeyRange, PlantedFault, ReplicaKey, Slots};

const SIZES_BYTES: usize = 1 << 20;
const RESULTS_BYTES: usize = 256 << 10;
/// Deleting a chunk costs as much as reading this many bytes.
const CHUNK_COST: usize = 256;

#[derive(Debug)]
pub enum PageJob {
    /// Adds rows and results to the changes from the history.
    Copy { serial: u64, slots: Slots, changes: Vec<KeyChange>, copied: Copied, pace: Pace, may_open: bool, bytes_max: u32 },
    /// Finds foreign rows.
    Clean { serial: u64, after: Option<Key>, bytes_max: u32 },
}

impl<S: StateStore> Applier<S> {
    /// `None` if the replica has stopped or left.
    pub fn read_page(&self, replica: ReplicaKey, job: PageJob) -> Option<Result<Page, StoreError>> {
        let live = self.replicas.get(&replica).filter(|live| live.stopped.is_none() && !self.failed)?;
        Some(self.store.view().and_then(|view| self.fill_page(&view, replica, live, job)))
    }

    fn fill_page(&self, view: &dyn StoreView, replica: ReplicaKey, live: &Live, job: PageJob) -> Result<Page, StoreError> {
        let state = &live.state;
        match job {
            PageJob::Copy { serial, slots, mut changes, mut copied, pace, may_open, bytes_max } => {
                if bytes_max > 0 && copied.listed != Listed::All {
                    let request =
                        ListRequest { slots, filter: Filter::default(), after: copied.listed.cursor(), bytes_max, is_for_restore: false };
                    let page = list(view, replica, state, &request)?;
                    changes.extend(page.keys);
                    copied.listed = page.listed;
                }
                let slots = if self.faults.has(PlantedFault::ResultsNotCopied) { Slots::NONE } else { slots };
                let (results, rest) = live.idempotency.export(slots, copied.results_from, RESULTS_BYTES);
                copied.results_from = rest.unwrap_or(state.clock);
                let end = if may_open && rest.is_none() && copied.listed == Listed::All {
                    PageEnd::Open {
                        position: Position::of(state.version),
                        clock: state.clock,
                        restore: state.restore,
                        is_recovered: state.ownership.is_recovered,
                    }
                } else {
                    PageEnd::Copied(copied, rest.map_or(pace, |_| Pace::Urgent))
                };
                Ok(Page { serial, changes, results, end })
            }
            PageJob::Clean { serial, after, bytes_max } => {
                let (mut rows, is_foreign) = (Vec::new(), |slot| !state.ownership.covers(Slots::only(slot)));
                let listed = rows_after(view, replica, state, after.as_ref()).walk(
                    bytes_max as usize,
                    is_foreign,
                    |Row { key, head, .. }| {
                        rows.push((key, head));
                        Ok(head.chunks as usize * CHUNK_COST)
                    },
                )?;
                Ok(Page { serial, changes: Vec::new(), results: Vec::new(), end: PageEnd::Cleaned(rows, listed.cursor()) })
            }
        }
    }
}

pub(super) fn sizes(
    view: &dyn StoreView,
    replica: ReplicaKey,
    state: &ReplicaState,
    after: Option<&Key>,
) -> Result<ShardReply, StoreError> {
    let mut sizes = Vec::new();
    let listed = rows_after(view, replica, state, after).walk(
        SIZES_BYTES,
        |_| true,
        |Row { key, head, .. }| {
            sizes.push((key.slot().0, key.as_bytes().len() as u32 + head.value_bytes));
            Ok(0)
        },
    )?;
    Ok(ShardReply::Sizes(sizes, listed.cursor()))
}

fn rows_after<'a>(view: &'a dyn StoreView, replica: ReplicaKey, state: &ReplicaState, after: Option<&Key>) -> Source<'a> {
    Source::new(view, replica, state.filing(replica), &range_after(KeyRange::default(), after))
}
