//! Returns the entries that an apply job did not reach to the queue of jobs. They go as far back as
//! possible, so that the backlog of one shard does not delay the others.

use crate::turn::effect::StoreJob;
use flotilla_state_machine::GroupApply;
use flotilla_types::GroupId;
use std::collections::VecDeque;

/// Puts `rest` before the first job that may depend on it. It absorbs the later entries of its
/// replica on the way.
pub(super) fn requeue(mut rest: GroupApply, queue: &mut VecDeque<StoreJob>) {
    let replica = rest.replica;
    let place = queue.iter().take_while(|job| may_pass(job, replica.group)).count();
    for job in queue.range_mut(..place) {
        if let StoreJob::Apply(runs) = job {
            for later in runs.extract_if(.., |run| run.replica == replica) {
                rest.extend(later);
            }
        }
    }
    queue.insert(place, StoreJob::Apply(vec![rest]));
    queue.retain(|job| !matches!(job, StoreJob::Apply(runs) if runs.is_empty()));
}

/// Whether a job may run before earlier entries of a group.
fn may_pass(job: &StoreJob, group: GroupId) -> bool {
    match job {
        // A checkpoint reports the indexes that it really contains.
        StoreJob::Apply(_)
        | StoreJob::Persist
        | StoreJob::Sweep
        | StoreJob::MeasureSpace { .. }
        | StoreJob::ReleaseReserve
        | StoreJob::CloseSnapshot { .. } => true,
        StoreJob::ReadSnapshot { replica, .. }
        | StoreJob::InstallRows { replica, .. }
        | StoreJob::Scrub { replica, .. }
        | StoreJob::CloseScrub { replica }
        | StoreJob::FindExpired { replica, .. }
        | StoreJob::ReadPart { replica, .. }
        | StoreJob::ViewShard { replica, .. }
        | StoreJob::ReadPage { replica, .. } => replica.group != group,
        StoreJob::View { shards, .. } => shards.iter().all(|(replica, _)| replica.group != group),
        StoreJob::Create { .. }
        | StoreJob::Recover(_)
        | StoreJob::Destroy { .. }
        | StoreJob::FinishInstall { .. }
        | StoreJob::AbortInstall { .. } => false,
    }
}
