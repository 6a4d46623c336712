//! Runs store jobs one after the other: on the apply thread of the server, or inline in the
//! simulation. Only this worker writes to the store.

mod backlog;
mod cached_rows;
mod checkpoint;
mod local_rows;
mod reads;
mod searches;
#[cfg(test)]
mod tests;
mod view_reads;

pub use cached_rows::CachedRows;
pub use checkpoint::Checkpoint;
pub use local_rows::{LocalRows, LocalShard, RowLookup, RowSource};
pub use reads::{ReadAttempt, run_range, run_read};
pub use searches::{ViewRows, audit_indexes};

use crate::turn::effect::StoreJob;
use crate::turn::event::StoreEvent;
use flotilla_protocol::request::{Failure, FailureReason, Reply};
use flotilla_state_machine::{
    Applier, ApplyError, ChunkError, InstallError, PageStart, Prefetcher, ReplicaState, SharedView,
    StateMachineFaults,
};
use flotilla_storage::store::{StateStore, StoreError, StoreView};
use flotilla_types::{IdMap, PlantedFault, ReplicaKey};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use view_reads::SharedSnapshot;

/// Rows that one sweep job deletes.
const SWEEP_ROWS: usize = 1000;
const REPLACED: &str = "the shard's replica on this node was replaced or moved: try again";

/// The state of each replica in a store, or why it cannot be read.
pub type StoredStates = IdMap<ReplicaKey, Result<ReplicaState, String>>;

#[derive(Debug)]
pub struct StoreWorker<S: StateStore> {
    applier: Applier<S>,
    /// Views of snapshots being sent.
    sending: BTreeMap<u64, SharedSnapshot<S::View>>,
    faults: StateMachineFaults,
    /// Damage that the last job found.
    damage: Option<StoreEvent>,
}

impl<S: StateStore> StoreWorker<S> {
    /// Opens the store. [`crate::Node::start`] takes the states that it contains.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub fn open(
        store: S,
        fault: Option<PlantedFault>,
    ) -> Result<(StoreWorker<S>, StoredStates), ApplyError> {
        let faults = StateMachineFaults { planted: fault };
        let (applier, states) = Applier::open(store, faults)?;
        let damaged = applier.damaged().iter().map(|(key, reason)| (*key, Err(reason.clone())));
        let states =
            states.into_iter().map(|(key, state)| (key, Ok(state))).chain(damaged).collect();
        Ok((StoreWorker { applier, sending: BTreeMap::new(), faults, damage: None }, states))
    }

    /// The store, for reads.
    pub fn store(&self) -> &S {
        self.applier.store()
    }

    /// Returns the damage that the last job found without failing.
    pub fn take_damage(&mut self) -> Option<StoreEvent> {
        self.damage.take()
    }

    /// From now on, jobs read keys that are not in memory through `prefetcher`.
    pub fn set_prefetcher(&mut self, prefetcher: impl Prefetcher + 'static) {
        self.applier.set_prefetcher(Box::new(prefetcher));
    }

    /// Announces the next jobs to the prefetcher. Their entries stay in memory until the next call.
    pub fn look_ahead<'a>(&mut self, jobs: impl IntoIterator<Item = &'a StoreJob>) {
        self.applier.clear_lookahead();
        for job in jobs {
            match job {
                StoreJob::Apply(runs) => {
                    for run in runs {
                        self.applier.expect_entries(run);
                    }
                }
                StoreJob::ReadPart { replica, read, .. } => {
                    self.applier.expect_read(*replica, read)
                }
                _ => {}
            }
        }
    }

    /// Whether the job takes a few microseconds, and never waits for the disk.
    pub fn is_quick(&self, job: &StoreJob) -> bool {
        match job {
            StoreJob::Apply(runs) => self.applier.is_quick(runs),
            StoreJob::ReadPart { replica, read, .. } => self.applier.is_quick_read(*replica, read),
            _ => false,
        }
    }

    /// Runs a job, and returns its result.
    pub fn run(&mut self, job: StoreJob) -> Option<StoreEvent> {
        event_of(self.try_run(job))
    }

    /// Like [`StoreWorker::run`], but an apply job ends once its work exceeds a limit. Its other
    /// entries return to `queue`, which has the jobs after this one.
    pub fn run_some(
        &mut self,
        job: StoreJob,
        effort_bytes_max: u64,
        queue: &mut VecDeque<StoreJob>,
    ) -> Option<StoreEvent> {
        let StoreJob::Apply(groups) = job else { return self.run(job) };
        let mut groups = VecDeque::from(groups);
        let applied = self.applier.apply_some(&mut groups, effort_bytes_max);
        if applied.is_ok() {
            for rest in groups {
                backlog::requeue(rest, queue);
            }
        }
        event_of(applied.map(|applied| Some(StoreEvent::Applied(applied))))
    }

    fn try_run(&mut self, job: StoreJob) -> Result<Option<StoreEvent>, ApplyError> {
        Ok(match job {
            StoreJob::Apply(groups) => Some(StoreEvent::Applied(self.applier.apply(groups)?)),
            StoreJob::Persist => self.begin_checkpoint().run(),
            StoreJob::Create { replica, state } => {
                self.applier.create(replica, *state)?;
                None
            }
            StoreJob::Recover(job) => {
                let replica = job.to;
                let state = self.applier.recover(*job)?.map(Box::new);
                Some(StoreEvent::Recovered { replica, state })
            }
            StoreJob::Destroy { replica } => {
                self.applier.destroy(replica)?;
                None
            }
            StoreJob::ReadSnapshot { transfer, replica, first: true, bytes_max } => {
                Some(self.open_snapshot(transfer, replica, bytes_max)?)
            }
            StoreJob::ReadSnapshot { transfer, replica, first: false, bytes_max } => {
                Some(self.continue_snapshot(transfer, replica, bytes_max))
            }
            StoreJob::CloseSnapshot { transfer } => {
                self.sending.remove(&transfer);
                None
            }
            StoreJob::MeasureSpace { replica, old } => {
                let old_rows = old.map(|old| self.measure_rows(old)).transpose()?.flatten();
                let space = self.store().copy_space();
                Some(StoreEvent::SpaceMeasured { replica, space, old_rows })
            }
            StoreJob::ReleaseReserve => {
                self.store().release_reserve();
                None
            }
            StoreJob::InstallRows { replica, generation, first, chunk } => {
                let begun =
                    if first { self.applier.begin_install(replica, generation) } else { Ok(()) };
                let written =
                    begun.and_then(|()| self.applier.install_rows(replica, generation, chunk));
                let is_disk_full = matches!(
                    written,
                    Err(InstallError::Refused { source: ChunkError::DiskFull, .. })
                );
                let accepted = accepted(written)?.is_some();
                Some(StoreEvent::SnapshotRows { replica, generation, accepted, is_disk_full })
            }
            StoreJob::FinishInstall { replica, generation, state } => {
                let state = accepted(self.applier.finish_install(replica, generation, *state))?
                    .map(Box::new);
                Some(StoreEvent::SnapshotInstalled { replica, generation, state })
            }
            StoreJob::AbortInstall { replica, generation } => {
                self.applier.abort_install(replica, generation);
                None
            }
            StoreJob::Scrub { replica, index, bytes_max } => {
                Some(self.continue_scrub(replica, index, bytes_max))
            }
            StoreJob::CloseScrub { replica } => {
                self.applier.close_scrub(replica);
                None
            }
            StoreJob::FindExpired { replica, clock, is_read_only } => {
                if is_read_only {
                    self.applier.pass_over_expired(replica);
                }
                let found = self.applier.find_expired(replica, clock)?;
                Some(StoreEvent::ExpiredFound { replica, found })
            }
            StoreJob::View { part, shards, skips_damage } => {
                let mut view = self.store().view()?;
                if skips_damage {
                    view.skip_damage();
                }
                Some(StoreEvent::Viewed { part, shards, view: SharedView(Arc::new(view)) })
            }
            StoreJob::ViewShard { to, replica, database, slots, until } => {
                Some(match self.applier.view_shard(replica, slots)? {
                    Some(Ok(view)) => {
                        StoreEvent::ShardViewed { to, database, view: Box::new(view), until }
                    }
                    Some(Err(reply)) => StoreEvent::PartRead { to, reply: *reply },
                    None => StoreEvent::PartRead { to, reply: self.reply_of(replica, None)? },
                })
            }
            StoreJob::ReadPart { to, replica, read, now } => {
                let read = self.applier.read_part(replica, &read, now);
                Some(StoreEvent::PartRead { to, reply: self.reply_of(replica, read)? })
            }
            StoreJob::ReadPage { to, replica, job } => {
                Some(match self.applier.begin_page(replica, *job).transpose()? {
                    Some(PageStart::Read(read)) => {
                        StoreEvent::PageViewed { to, read: Box::new(read) }
                    }
                    Some(PageStart::Done(reply)) => StoreEvent::PartRead { to, reply },
                    None => StoreEvent::PartRead { to, reply: self.reply_of(replica, None)? },
                })
            }
            StoreJob::Sweep => {
                self.applier.sweep(SWEEP_ROWS)?.then_some(StoreEvent::SweepUnfinished)
            }
        })
    }

    fn reply_of(
        &mut self,
        replica: ReplicaKey,
        read: Option<Result<Reply, StoreError>>,
    ) -> Result<Reply, StoreError> {
        match read {
            Some(Err(StoreError::Damaged(detail))) => {
                self.damage = Some(StoreEvent::Damaged { replica, detail: detail.clone() });
                Ok(Reply::Failed(Failure::not_applied(FailureReason::Damaged, detail)))
            }
            Some(read) => read,
            None => Ok(Reply::Failed(Failure::not_applied(FailureReason::NoQuorum, REPLACED))),
        }
    }
}

/// A refused chunk is an expected result (`None`), a failed store is an error.
fn accepted<T>(result: Result<T, InstallError>) -> Result<Option<T>, ApplyError> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(InstallError::Apply(error)) => Err(error),
        Err(InstallError::Refused { .. } | InstallError::NotInProgress { .. }) => Ok(None),
    }
}

fn event_of(result: Result<Option<StoreEvent>, ApplyError>) -> Option<StoreEvent> {
    match result {
        Ok(event) => event,
        // The process is about to end.
        Err(ApplyError::FailedBefore) => None,
        Err(error) => Some(failed(&error)),
    }
}

fn failed(error: &ApplyError) -> StoreEvent {
    let disk_full = matches!(error, ApplyError::Store(StoreError::DiskFull(_)));
    StoreEvent::Failed { disk_full, detail: describe(error) }
}

fn describe(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text = format!("{text}: {cause}");
        source = cause.source();
    }
    text
}
