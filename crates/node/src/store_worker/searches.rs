//! Runs the steps of searches and of the indexer on their views, on any thread.

use crate::config::IndexTuning;
use crate::turn::effect::{IndexJob, SearchJob};
use crate::turn::event::{Event, StoreEvent};
use bytes::Bytes;
use flotilla_protocol::request::{Failure, FailureReason, Reply};
use flotilla_protocol::search::SearchReply;
use flotilla_protocol::transaction::ShardReply;
use flotilla_search::{
    Answer, IndexVisitor, Listing, Rows, Scale, Task, Unreadable, audit, next_updates,
};
use flotilla_state_machine::ShardView;
use flotilla_storage::store::StoreError;
use flotilla_types::index::Indexes;
use flotilla_types::{
    Key, KeyRange, PlantedFault, Slots, Stored, Timestamp, ValueType, Version, planted_bug,
};
use std::cell::Cell;
use std::ops::Range;

pub struct ViewRows {
    view: ShardView,
    tuning: IndexTuning,
    rows_read: Cell<u64>,
    /// The cause of the last [`Unreadable`].
    failure: Cell<Option<StoreError>>,
    /// The number of an index with an invalid row.
    invalid_index: Cell<Option<u32>>,
}

impl ViewRows {
    pub fn new(view: ShardView, tuning: IndexTuning) -> ViewRows {
        let (rows_read, failure, invalid_index) = Default::default();
        ViewRows { view, tuning, rows_read, failure, invalid_index }
    }

    /// Without the keys of other types that a listing has passed.
    pub fn rows_read(&self) -> u64 {
        self.rows_read.get()
    }

    /// The result of some work on these rows, with the cause of its failure.
    pub fn explain<T>(&self, result: Result<T, Unreadable>) -> Result<T, StoreError> {
        result.map_err(|Unreadable| self.failure.take().expect("only these rows are unreadable"))
    }

    fn count(&self, rows: usize) {
        self.rows_read.update(|read| read + rows as u64);
    }

    fn keep_cause<T>(&self, result: Result<T, StoreError>) -> Result<T, Unreadable> {
        result.map_err(|error| {
            self.failure.set(Some(error));
            Unreadable
        })
    }
}

impl Rows for ViewRows {
    fn get(&self, key: &Key) -> Result<Option<Stored>, Unreadable> {
        self.count(1);
        self.keep_cause(self.view.get(key))
    }

    fn get_often(&self, key: &Key) -> Result<Option<Stored>, Unreadable> {
        self.count(1);
        self.keep_cause(self.view.get_often(key))
    }

    fn list(
        &self,
        ranges: &[KeyRange],
        value_type: ValueType,
        bytes_max: usize,
    ) -> Result<Listing, Unreadable> {
        let mut rows = Vec::new();
        let stopped_at =
            self.keep_cause(self.view.list(ranges, value_type, bytes_max, &mut rows))?;
        self.count(rows.len());
        Ok(Listing { rows, stopped_at })
    }

    fn version(&self, key: &Key) -> Result<Option<Version>, Unreadable> {
        self.count(1);
        self.keep_cause(self.view.version(key))
    }

    fn indexes(&self) -> Indexes {
        self.view.indexes().clone()
    }

    fn clock(&self) -> Timestamp {
        self.view.clock()
    }

    fn own_slots(&self) -> Option<Slots> {
        self.view.own_slots()
    }

    fn index_row(&self, number: u32, name: &[u8]) -> Result<Option<Bytes>, Unreadable> {
        self.count(1);
        self.keep_cause(self.view.index_row(number, name))
    }

    fn bulk_index_row(&self, number: u32, name: &[u8]) -> Result<Option<Bytes>, Unreadable> {
        self.count(1);
        self.keep_cause(self.view.bulk_index_row(number, name))
    }

    fn scan_index(
        &self,
        number: u32,
        names: Range<&[u8]>,
        visit: IndexVisitor<'_>,
    ) -> Result<(), Unreadable> {
        self.keep_cause(self.view.scan_index(number, names, &mut |name, value| {
            self.count(1);
            visit(name, value)
        }))
    }

    fn note_invalid_index(&self, number: u32) {
        self.invalid_index.set(Some(number));
    }

    fn scale(&self) -> Scale {
        self.tuning.scale
    }

    fn has_fault(&self, fault: PlantedFault) -> bool {
        self.tuning.fault == Some(fault)
    }
}

/// Describes the first entry that differs from its key. The view must hide no key.
///
/// # Errors
/// If the rows cannot be read.
pub fn audit_indexes(view: ShardView) -> Result<Option<String>, StoreError> {
    let rows = ViewRows::new(view, IndexTuning::default());
    rows.explain(audit(&rows))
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
    let SearchJob { view, task, changes, tuning, .. } = job;
    let rows = ViewRows::new(view.with_cached_index_rows(), tuning);
    let answer = match Task::decode(task) {
        Ok(task) => rows.explain(task.run(&rows, changes))?,
        Err(error) => Answer::Refused(format!("the step of a search is invalid: {error}")),
    };
    if rows.rows_read() > 0 {
        events.push(Event::Store(StoreEvent::SearchRowsRead(rows.rows_read())));
    }
    if let Some(number) = rows.invalid_index.get() {
        let replica = rows.view.replica();
        events.push(Event::Store(StoreEvent::InvalidIndex { replica, number }));
    }
    Ok(Reply::Shard(ShardReply::Search(SearchReply::Answer(answer.encode()))))
}

pub(super) fn index(IndexJob { view, work, tuning, .. }: IndexJob) -> Result<Reply, StoreError> {
    let mut rows = ViewRows::new(view.with_all_keys(), tuning);
    planted_bug!(rows, IndexerHidesForeignKeys, rows.view = rows.view.without_foreign_keys());
    let updates = rows.explain(next_updates(&rows, &|database| work.in_database(database)))?;
    Ok(Reply::Shard(ShardReply::IndexUpdates(updates)))
}
