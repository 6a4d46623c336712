//! Reads the pages of watches, backups and migrations.
//!
//! The apply thread takes a view, and a scan thread reads its rows. So a cold disk or a long run of
//! deleted rows does not delay writes.

use super::scan::{Row, SharedView, Source, range_after};
use crate::protocol::migration::{Copied, Pace, Page, PageEnd};
use crate::protocol::request::Reply;
use crate::protocol::transaction::ShardReply;
use crate::protocol::watch::{Filter, KeyChange, ListPage, ListRequest, Listed, Position};
use crate::state_machine::ReplicaState;
use crate::state_machine::apply::{Applier, LoadedReplica};
use flotilla_storage::store::layout::Filing;
use flotilla_storage::store::{StateStore, StoreError};
use flotilla_types::{Key, KeyRange, ReplicaKey, Slots, Timestamp, planted_bug};
use std::sync::Arc;

const SIZES_BYTES: usize = 1 << 20;
const RESULTS_BYTES: usize = 256 << 10;
/// Deleting a chunk costs as much as reading this many bytes.
const CHUNK_COST: usize = 256;

#[derive(Debug)]
pub enum PageJob {
    /// Keys and values for a watch.
    List(ListRequest),
    /// The sizes of some rows after this key.
    Sizes(Option<Key>),
    /// Adds rows and results to the changes from the history.
    Copy {
        serial: u64,
        slots: Slots,
        changes: Vec<KeyChange>,
        copied: Copied,
        pace: Pace,
        may_open: bool,
        bytes_max: u32,
    },
    /// Finds foreign rows.
    Clean { serial: u64, after: Option<Key>, bytes_max: u32 },
}

/// The result of a [`PageJob`] on the apply thread.
pub enum PageStart {
    Done(Reply),
    Read(PageRead),
}

/// The part of a [`PageJob`] that reads rows.
#[derive(Debug)]
pub struct PageRead {
    pub(crate) replica: ReplicaKey,
    filing: Filing,
    view: SharedView,
    kind: ReadKind,
}

#[derive(Debug)]
enum ReadKind {
    List(ListRequest, Position, Timestamp),
    Sizes(Option<Key>),
    /// `open` replaces the end of the page if the list ends.
    Copy {
        request: ListRequest,
        page: Box<Page>,
        open: Option<PageEnd>,
    },
    Clean {
        serial: u64,
        after: Option<Key>,
        bytes_max: u32,
        owned: Slots,
    },
}

/// The end of the last page of a migration.
fn open_at(state: &ReplicaState) -> PageEnd {
    PageEnd::Open {
        position: Position::of(state.version),
        clock: state.clock,
        restore: state.restore,
        is_recovered: state.ownership.is_recovered,
    }
}

fn reply_of(page: Page) -> Reply {
    Reply::Shard(ShardReply::Page(Box::new(page)))
}

impl<S: StateStore> Applier<S> {
    /// `None` if the replica has stopped or left.
    pub fn begin_page(
        &self,
        replica: ReplicaKey,
        job: PageJob,
    ) -> Option<Result<PageStart, StoreError>> {
        let loaded @ LoadedReplica { state, .. } = self.running(replica)?;
        let position = Position::of(state.version);
        let kind = match job {
            // With a position after the release, a watch would never notice it.
            PageJob::List(request) if !state.ownership.covers(request.slots) => {
                return Some(Ok(PageStart::Done(loaded.moved())));
            }
            PageJob::List(request) => ReadKind::List(request, position, state.clock),
            PageJob::Sizes(after) => ReadKind::Sizes(after),
            PageJob::Clean { serial, after, bytes_max } => ReadKind::Clean {
                serial,
                after,
                bytes_max,
                owned: state.ownership.slots.unwrap_or(Slots::ALL),
            },
            PageJob::Copy { serial, slots, changes, mut copied, pace, may_open, bytes_max } => {
                let mut exported = slots;
                planted_bug!(self.faults, ResultsNotCopied, exported = Slots::NONE);
                let (results, rest) =
                    loaded.idempotency.export(exported, copied.results_from, RESULTS_BYTES);
                copied.results_from = rest.unwrap_or(state.clock);
                let has_all_results = rest.is_none();
                let open = (may_open && has_all_results).then(|| open_at(state));
                let is_listed = copied.listed == Listed::All;
                let after = copied.listed.cursor();
                let pace = if has_all_results { pace } else { Pace::Urgent };
                let mut page =
                    Page { serial, changes, results, end: PageEnd::Copied(copied, pace) };
                if is_listed || bytes_max == 0 {
                    if is_listed && let Some(open) = open {
                        page.end = open;
                    }
                    return Some(Ok(PageStart::Done(reply_of(page))));
                }
                let request = ListRequest {
                    slots,
                    filter: Filter::default(),
                    after,
                    bytes_max,
                    is_for_restore: false,
                };
                ReadKind::Copy { request, page: Box::new(page), open }
            }
        };
        let read = |view| PageRead {
            replica,
            filing: state.filing(replica),
            view: SharedView(Arc::new(view)),
            kind,
        };
        Some(self.store.view().map(read).map(PageStart::Read))
    }
}

impl PageRead {
    pub(crate) fn run(self) -> Result<Reply, StoreError> {
        let rows = |range, after: &Option<Key>| {
            let range = range_after(range, after.as_ref());
            Source::new(&*self.view.0, self.replica, self.filing, &range)
        };
        let list =
            |request: &ListRequest| rows(request.filter.range(), &request.after).list(request);
        Ok(match self.kind {
            ReadKind::List(request, position, clock) => {
                let (keys, listed) = list(&request)?;
                Reply::Shard(ShardReply::Listed(ListPage { keys, position, clock, listed }))
            }
            ReadKind::Sizes(after) => {
                let mut sizes = Vec::new();
                let add = |Row { key, head, .. }| {
                    sizes.push((key.slot().0, key.as_bytes().len() as u32 + head.value_bytes));
                    Ok(0)
                };
                let listed = rows(KeyRange::default(), &after).walk(SIZES_BYTES, |_| true, add)?;
                Reply::Shard(ShardReply::Sizes(sizes, listed.cursor()))
            }
            ReadKind::Copy { request, mut page, open } => {
                let (keys, listed) = list(&request)?;
                page.changes.extend(keys);
                match (open, &mut page.end) {
                    (Some(open), end) if listed == Listed::All => *end = open,
                    (_, PageEnd::Copied(copied, _)) => copied.listed = listed,
                    _ => unreachable!("the page is not the last one yet"),
                }
                reply_of(*page)
            }
            ReadKind::Clean { serial, after, bytes_max, owned } => {
                let mut foreign = Vec::new();
                let add = |Row { key, head, .. }| {
                    foreign.push((key, head));
                    Ok(head.chunks as usize * CHUNK_COST)
                };
                let source = rows(KeyRange::default(), &after);
                let listed = source.walk(bytes_max as usize, |slot| !owned.contains(slot), add)?;
                let end = PageEnd::Cleaned(foreign, listed.cursor());
                reply_of(Page { serial, changes: Vec::new(), results: Vec::new(), end })
            }
        })
    }
}
