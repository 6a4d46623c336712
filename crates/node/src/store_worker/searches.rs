//! Runs the steps of searches and of the indexer on their views, on any thread.

use crate::turn::effect::{IndexJob, SearchJob};
use crate::turn::event::{Event, StoreEvent};
use bytes::Bytes;
use flotilla_protocol::request::{Failure, FailureReason, Reply};
use flotilla_protocol::search::SearchReply;
use flotilla_protocol::transaction::ShardReply;
use flotilla_search::{Answer, IndexVisitor, Listing, Rows, Task, next_updates};
use flotilla_state_machine::ShardView;
use flotilla_storage::store::StoreError;
use flotilla_types::index::Indexes;
use flotilla_types::{Key, KeyRange, PlantedFault, Stored, ValueType};
use std::cell::Cell;
use std::ops::Range;

pub struct ViewRows {
    view: ShardView,
    fault: Option<PlantedFault>,
    rows_read: Cell<u64>,
}

impl ViewRows {
    pub fn new(view: ShardView, fault: Option<PlantedFault>) -> ViewRows {
        ViewRows { view, fault, rows_read: Cell::new(0) }
    }

    /// Without the keys of other types that a listing has passed.
    pub fn rows_read(&self) -> u64 {
        self.rows_read.get()
    }

    fn count(&self, rows: usize) {
        self.rows_read.update(|read| read + rows as u64);
    }
}

impl Rows for ViewRows {
    type Error = StoreError;

    fn get(&self, key: &Key) -> Result<Option<Stored>, StoreError> {
        self.count(1);
        self.view.get(key)
    }

    fn list(
        &self,
        ranges: &[KeyRange],
        value_type: ValueType,
        bytes_max: usize,
    ) -> Result<Listing, StoreError> {
        let mut rows = Vec::new();
        let stopped_at = self.view.list(ranges, value_type, bytes_max, &mut rows)?;
        self.count(rows.len());
        Ok(Listing { rows, stopped_at })
    }

    fn indexes(&self) -> Indexes {
        self.view.indexes().clone()
    }

    fn has_foreign_rows(&self) -> bool {
        self.view.has_foreign_rows()
    }

    fn index_row(&self, number: u32, name: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.count(1);
        self.view.index_row(number, name)
    }

    fn scan_index(
        &self,
        number: u32,
        names: Range<&[u8]>,
        visit: IndexVisitor<'_>,
    ) -> Result<(), StoreError> {
        self.view.scan_index(number, names, &mut |name, value| {
            self.count(1);
            visit(name, value)
        })
    }

    fn has_fault(&self, fault: PlantedFault) -> bool {
        self.fault == Some(fault)
    }
}

impl SearchJob {
    /// The end of a step that has found no thread in time.
    pub fn refusal(&self) -> Event {
        let detail = "too many searches wait for this node: try again, or raise --memory-bytes";
        let reply = Reply::Failed(Failure::not_applied(FailureReason::Overloaded, detail));
        Event::Store(StoreEvent::PartRead { to: self.to, reply })
    }
}

pub(super) fn run(job: SearchJob, events: &mut Vec<Event>) -> Result<Reply, StoreError> {
    let SearchJob { view, task, changes, fault, .. } = job;
    let rows = ViewRows::new(view, fault);
    let answer = match Task::decode(task) {
        Ok(task) => task.run(&rows, changes)?,
        Err(error) => Answer::Refused(format!("the step of a search is invalid: {error}")),
    };
    if rows.rows_read() > 0 {
        events.push(Event::Store(StoreEvent::SearchRowsRead(rows.rows_read())));
    }
    Ok(Reply::Shard(ShardReply::Search(SearchReply::Answer(answer.encode()))))
}

pub(super) fn index(IndexJob { view, work, fault, .. }: IndexJob) -> Result<Reply, StoreError> {
    let updates = next_updates(&ViewRows::new(view.with_all_keys(), fault), work)?;
    Ok(Reply::Shard(ShardReply::IndexUpdates(updates)))
}
