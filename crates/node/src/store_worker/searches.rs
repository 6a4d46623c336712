//! Runs the steps of searches on their views, on any thread.

use crate::turn::effect::SearchJob;
use crate::turn::event::{Event, StoreEvent};
use flotilla_protocol::request::{Failure, FailureReason, Reply};
use flotilla_protocol::search::SearchReply;
use flotilla_protocol::transaction::ShardReply;
use flotilla_search::{Answer, Listing, Rows, Task};
use flotilla_state_machine::ShardView;
use flotilla_storage::store::StoreError;
use flotilla_types::{Key, KeyRange, PlantedFault, Stored, ValueType};

struct ViewRows {
    view: ShardView,
    fault: Option<PlantedFault>,
}

impl Rows for ViewRows {
    type Error = StoreError;

    fn get(&self, key: &Key) -> Result<Option<Stored>, StoreError> {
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
        Ok(Listing { rows, stopped_at })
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

pub(super) fn run(job: SearchJob) -> Result<Reply, StoreError> {
    let SearchJob { view, task, changes, fault, .. } = job;
    let answer = match Task::decode(task) {
        Ok(task) => task.run(&ViewRows { view, fault }, changes)?,
        Err(error) => Answer::Refused(format!("the step of a search is invalid: {error}")),
    };
    Ok(Reply::Shard(ShardReply::Search(SearchReply::Answer(answer.encode()))))
}
