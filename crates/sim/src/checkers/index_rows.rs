//! Index rows match their keys, and a search has the same result without them. Both are checked on
//! each view that a search or the indexer reads.

use super::Violation;
use flotilla_node::store_worker::ViewRows;
use flotilla_node::turn::effect::RangeJob;
use flotilla_search::{Answer, Changes, Listing, Rows, Scan, Step, Task, audit};
use flotilla_types::{Key, KeyRange, Stored, ValueType};

pub const PROPERTY: &str = "index rows";

/// The same keys, in a shard that has no index rows.
struct OnlyKeys<'a>(&'a ViewRows);

impl Rows for OnlyKeys<'_> {
    type Error = <ViewRows as Rows>::Error;

    fn get(&self, key: &Key) -> Result<Option<Stored>, Self::Error> {
        self.0.get(key)
    }

    fn list(&self, ranges: &[KeyRange], of: ValueType, max: usize) -> Result<Listing, Self::Error> {
        self.0.list(ranges, of, max)
    }
}

/// Returns whether it has compared a search on complete rows. Damaged rows are not its subject.
///
/// # Errors
/// The first difference.
pub fn check(job: &RangeJob) -> Result<bool, Violation> {
    let (view, task) = match job {
        RangeJob::Search(job) => (&job.view, Task::decode(job.task.clone()).ok()),
        RangeJob::Index(job) => (&job.view, None),
        _ => return Ok(false),
    };
    let fail = |detail| Violation::new(PROPERTY, format!("{}: {detail}", view.replica()));
    let is_first_scan = |task: &Task| matches!(task.step, Step::Scan(Scan { from: None, .. }));
    if task.as_ref().is_none_or(is_first_scan)
        && let Ok(Some(fault)) = audit(&ViewRows::new(view.clone().with_all_keys(), None))
    {
        return Err(fail(fault));
    }
    let Some(task) = task.filter(is_first_scan) else { return Ok(false) };
    let rows = ViewRows::new(view.clone(), None);
    let with = task.run(&rows, Changes::default()).ok().and_then(matches_of);
    let without = task.run(&OnlyKeys(&rows), Changes::default()).ok().and_then(matches_of);
    let (Some(with), Some(without)) = (with, without) else { return Ok(false) };
    if with != without {
        return Err(fail(format!("{:?} finds {with:?} with rows, and {without:?}", task.search)));
    }
    Ok(view.indexes().find(task.index).is_some_and(|(_, index)| index.is_complete()))
}

/// `None` unless this one step has found all.
fn matches_of(answer: Answer) -> Option<(u64, Vec<Key>)> {
    let Answer::Scanned(scanned) = answer else { return None };
    let mut keys: Vec<Key> = scanned.hits.iter().map(|hit| hit.key.clone()).collect();
    keys.sort();
    scanned.next.is_none().then_some((scanned.matches, keys))
}
