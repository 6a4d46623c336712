//! The entries of an index match their keys, and a search finds what the oracle does, in the same
//! order and with the same scores. Both are checked on each view of a search or of the indexer.

use super::Violation;
use flotilla_node::IndexTuning;
use flotilla_node::store_worker::ViewRows;
use flotilla_node::turn::effect::{IndexJob, RangeJob, SearchJob};
use flotilla_search::{Output, Scan, Statistics, Step, Task, audit, next_updates, oracle};
use flotilla_state_machine::ShardView;
use flotilla_types::index::{IndexStage, IndexUpdate};

pub const PROPERTY: &str = "index rows";

/// Returns whether it has compared a search on a complete index. Damaged rows are not its subject.
///
/// # Errors
/// The first difference.
pub fn check(job: &RangeJob) -> Result<bool, Violation> {
    let (view, result) = match job {
        RangeJob::Search(job) => (&job.view, check_search(job)),
        RangeJob::Index(job) => (&job.view, check_indexer(job).map(|()| false)),
        _ => return Ok(false),
    };
    result.map_err(|detail| Violation::new(PROPERTY, format!("{}: {detail}", view.replica())))
}

fn check_entries(view: &ShardView) -> Result<(), String> {
    let all_keys = ViewRows::new(view.clone().with_all_keys(), IndexTuning::default());
    audit(&all_keys).ok().flatten().map_or(Ok(()), Err)
}

fn check_search(SearchJob { view, task, tuning, .. }: &SearchJob) -> Result<bool, String> {
    let Some(task) = Task::decode(task.clone()).ok().filter(is_first_scan) else {
        return Ok(false);
    };
    check_entries(view)?;
    let is_compared = oracle::compare(&ViewRows::new(view.clone(), *tuning), &task)?;
    Ok(is_compared && view.indexes().find(task.index).is_some_and(|(_, index)| index.is_complete()))
}

/// A scan with statistics follows the one that has counted them in the same view.
fn is_first_scan(task: &Task) -> bool {
    let Step::Scan(Scan { from: None, output, .. }) = &task.step else { return false };
    match output {
        Output::Hits(sums) | Output::Ranked { statistics: Some(sums), .. } => {
            *sums == Statistics::default()
        }
        Output::Rows { statistics, .. } => *statistics == Statistics::default(),
        Output::Statistics
        | Output::Counts
        | Output::Tags(_)
        | Output::Ranked { statistics: None, .. } => true,
    }
}

/// The indexer drops an index with an invalid row. The new index would hide that from all checks.
fn check_indexer(IndexJob { view, work, tuning, .. }: &IndexJob) -> Result<(), String> {
    check_entries(view)?;
    let all_keys = ViewRows::new(view.clone().with_all_keys(), *tuning);
    for IndexUpdate { number, progress, .. } in
        next_updates(&all_keys, &|database| work.in_database(database)).unwrap_or_default()
    {
        let index = view.indexes().get(number).expect("the update is from this view");
        let is_dropped = progress.is_none_or(|new| matches!(new.stage, IndexStage::Dropped { .. }));
        if is_dropped && !index.is_dropped() {
            return Err(format!("the indexer finds an invalid row in {index:?}"));
        }
    }
    Ok(())
}
