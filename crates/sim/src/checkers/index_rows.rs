//! The entries of an index match their keys, and a search finds what the oracle does, in the same
//! order and with the same scores. Both are checked on each view that a search or the indexer reads.

use super::Violation;
use flotilla_node::store_worker::ViewRows;
use flotilla_node::turn::effect::{IndexTuning, RangeJob};
use flotilla_search::{Scan, Step, Task, audit, oracle};

pub const PROPERTY: &str = "index rows";

/// Returns whether it has compared a search on a complete index. Damaged rows are not its subject.
///
/// # Errors
/// The first difference.
pub fn check(job: &RangeJob) -> Result<bool, Violation> {
    let (view, tuning, task) = match job {
        RangeJob::Search(job) => (&job.view, job.tuning, Task::decode(job.task.clone()).ok()),
        RangeJob::Index(job) => (&job.view, job.tuning, None),
        _ => return Ok(false),
    };
    let fail = |detail| Violation::new(PROPERTY, format!("{}: {detail}", view.replica()));
    let is_first_scan = |task: &Task| matches!(task.step, Step::Scan(Scan { from: None, .. }));
    let all_keys = ViewRows::new(view.clone().with_all_keys(), IndexTuning::default());
    if task.as_ref().is_none_or(is_first_scan)
        && let Ok(Some(fault)) = audit(&all_keys)
    {
        return Err(fail(fault));
    }
    let Some(task) = task.filter(is_first_scan) else { return Ok(false) };
    let is_compared = oracle::compare(&ViewRows::new(view.clone(), tuning), &task).map_err(fail)?;
    Ok(is_compared && view.indexes().find(task.index).is_some_and(|(_, index)| index.is_complete()))
}
