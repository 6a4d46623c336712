//! Reads the pages of watches, backups, migrations and counts.
//!
//! The apply thread takes a view, and a scan thread reads its rows. So a cold disk or a long run of
//! deleted rows does not delay writes.

use super::budget::Budget;
use super::deadlines::DeadlineRead;
use super::key::read_chunks;
use super::scan::{Row, SharedView, Source};
use crate::ReplicaState;
use crate::apply::{Applier, LoadedReplica};
use crate::read::databases::CandidateSearch;
use bytes::Bytes;
use flotilla_protocol::databases::Tally;
use flotilla_protocol::deadlines::DeadlineRequest;
use flotilla_protocol::migration::{Copied, Pace, Page, PageEnd};
use flotilla_protocol::request::Reply;
use flotilla_protocol::transaction::ShardReply;
use flotilla_protocol::watch::{
    ChangeKind, Filter, KeyChange, ListPage, ListRequest, Listed, Position, Spaces,
};
use flotilla_storage::store::layout::RowPrefix;
use flotilla_storage::store::{StateStore, StoreError};
use flotilla_types::{Key, ReplicaKey, Slot, Slots, Space, Timestamp, planted_bug};
use std::iter::once;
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
    /// Counts keys with a deadline.
    Deadlines(DeadlineRequest),
    /// Reads all keys, to find the bytes that the shard's tally lacks.
    Count,
    Candidates(CandidateSearch),
    /// Finds foreign rows.
    Clean {
        serial: u64,
        after: Option<Key>,
        bytes_max: u32,
    },
}

/// The result of a [`PageJob`] on the apply thread.
pub enum PageStart {
    Done(Reply),
    Read(PageRead),
}

/// The part of a [`PageJob`] that reads rows.
#[derive(Debug)]
pub struct PageRead {
    pub replica: ReplicaKey,
    rows: Rows,
    kind: ReadKind,
    /// Lets the pages of a split or merge overtake new keys.
    lead_bytes: usize,
}

/// The rows of a replica at one moment.
#[derive(Debug)]
pub(super) struct Rows {
    replica: ReplicaKey,
    pub(super) row_prefix: RowPrefix,
    pub(super) view: SharedView,
    /// The spaces that may have keys, in order.
    spaces: Vec<Space>,
}

#[derive(Debug)]
enum ReadKind {
    List(ListRequest, Position, Timestamp),
    Sizes(Option<Key>),
    Deadlines(DeadlineRead),
    Count(Box<Tally>),
    Candidates(CandidateSearch, Slots),
    /// `open` replaces the end of the page if the list ends.
    Copy {
        request: ListRequest,
        page: Box<Page>,
        open: Option<Box<PageEnd>>,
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
            PageJob::Deadlines(request) if !state.ownership.covers(request.slots) => {
                return Some(Ok(PageStart::Done(loaded.moved())));
            }
            PageJob::Deadlines(request) => ReadKind::Deadlines(DeadlineRead::new(request, loaded)),
            PageJob::Count => {
                ReadKind::Count(Box::new(state.tally.filter(|tally| !tally.is_counted)?))
            }
            PageJob::Candidates(search) => {
                ReadKind::Candidates(search, state.ownership.slots.unwrap_or(Slots::ALL))
            }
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
                    filter: Filter::all(Spaces::All),
                    after,
                    bytes_max,
                    is_for_restore: false,
                };
                ReadKind::Copy { request, page: Box::new(page), open: open.map(Box::new) }
            }
        };
        let lead_bytes = match &kind {
            ReadKind::Sizes(after)
            | ReadKind::Copy { request: ListRequest { after, .. }, .. }
            | ReadKind::Clean { after, .. } => loaded.new_rows.take_lead(after.as_ref()),
            _ => 0,
        };
        let rows = |view| Rows {
            replica,
            row_prefix: state.row_prefix(replica),
            view: SharedView(Arc::new(view)),
            spaces: once(Space::DEFAULT)
                .chain(state.spaces.iter().map(|(space, _)| space))
                .collect(),
        };
        let read = |view| PageRead { replica, rows: rows(view), kind, lead_bytes };
        Some(self.store.view().map(read).map(PageStart::Read))
    }
}

impl PageRead {
    pub fn run(self) -> Result<Reply, StoreError> {
        let rows = self.rows;
        let all = Filter::all(Spaces::All);
        Ok(match self.kind {
            ReadKind::List(request, position, clock) => {
                let (keys, listed) = rows.list(&request, self.lead_bytes)?;
                Reply::Shard(ShardReply::Listed(ListPage { keys, position, clock, listed }))
            }
            ReadKind::Deadlines(read) => {
                Reply::Shard(ShardReply::Deadlines(Box::new(read.run(&*rows.view.0)?)))
            }
            ReadKind::Count(tally) => {
                Reply::Shard(ShardReply::Counts(Box::new(rows.bytes_before(&tally)?)))
            }
            ReadKind::Candidates(search, slots) => {
                Reply::Shard(ShardReply::Candidates(rows.candidates(search, slots)?))
            }
            ReadKind::Sizes(after) => {
                let mut sizes = Vec::new();
                let add = |Row { key, head, .. }| {
                    sizes.push((key.slot().0, key.as_bytes().len() as u32 + head.value_bytes));
                    Ok(0)
                };
                let budget = Budget::of(SIZES_BYTES + self.lead_bytes);
                let listed = rows.walk(&all, after.as_ref(), budget, |_| true, add)?;
                Reply::Shard(ShardReply::Sizes(sizes, listed.cursor()))
            }
            ReadKind::Copy { request, mut page, open } => {
                let (keys, listed) = rows.list(&request, self.lead_bytes)?;
                page.changes.extend(keys);
                match (open, &mut page.end) {
                    (Some(open), end) if listed == Listed::All => *end = *open,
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
                let is_foreign = |slot| !owned.contains(slot);
                let budget = Budget::of(bytes_max as usize).with_lead(self.lead_bytes);
                let listed = rows.walk(&all, after.as_ref(), budget, is_foreign, add)?;
                let end = PageEnd::Cleaned(foreign, listed.cursor());
                reply_of(Page { serial, changes: Vec::new(), results: Vec::new(), end })
            }
        })
    }
}

impl Rows {
    /// The keys of one page, and how far the list has come.
    fn list(
        &self,
        request: &ListRequest,
        lead_bytes: usize,
    ) -> Result<(Vec<KeyChange>, Listed), StoreError> {
        let mut keys = Vec::new();
        let add = |Row { key, head, inline }| {
            let value = match (request.filter.keys_only, head.chunks) {
                (true, _) => Bytes::new(),
                (false, 0) => inline,
                (false, _) => read_chunks(&*self.view.0, self.row_prefix, &key, head)?,
            };
            let bytes = if head.chunks > 0 { value.len() } else { 0 };
            keys.push(KeyChange {
                kind: ChangeKind::Create,
                key,
                version: head.version,
                tag: head.tag,
                deadline: head.deadline,
                value,
            });
            Ok(bytes)
        };
        let ListRequest { filter, after, bytes_max, slots, .. } = request;
        let is_selected = |slot| slots.contains(slot);
        let budget = Budget::of(*bytes_max as usize).with_lead(lead_bytes);
        let listed = self.walk(filter, after.as_ref(), budget, is_selected, add)?;
        Ok((keys, listed))
    }

    /// Like [`Source::walk`], through one space after the other.
    pub(super) fn walk(
        &self,
        filter: &Filter,
        after: Option<&Key>,
        mut budget: Budget,
        is_selected: impl Fn(Slot) -> bool,
        mut visit: impl FnMut(Row) -> Result<usize, StoreError>,
    ) -> Result<Listed, StoreError> {
        for &space in self.spaces.iter().filter(|space| filter.spaces.contains(**space)) {
            let range = filter.range().in_space(space);
            let range = match after {
                Some(key) if key.space() > space => continue,
                Some(key) if key.space() == space => {
                    range.intersection(&range.behind(key.as_bytes()))
                }
                _ => range,
            };
            let source = Source::new(&*self.view.0, self.replica, self.row_prefix, &range);
            let listed = source.walk(&mut budget, &is_selected, &mut visit)?;
            if listed != Listed::All {
                return Ok(listed);
            }
        }
        Ok(Listed::All)
    }
}
