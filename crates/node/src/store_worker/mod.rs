//! Runs store jobs one after the other: on the apply thread of the server, or inline in the
//! simulation. Only this worker writes to the store.

mod backlog;

use crate::protocol::request::{Failure, FailureReason, Reply};
use crate::state_machine::read::key;
use crate::state_machine::{
    Applier, ApplyError, InstallError, PageStart, ReplicaState, SharedView, SnapshotReader,
    StateMachineFaults, run_scan,
};
use crate::turn::effect::{RangeJob, ReadJob, StoreJob};
use crate::turn::event::{Event, SnapshotRead, StoreEvent};
use flotilla_storage::store::layout::RowKind;
use flotilla_storage::store::{Persist, StateStore, StoreError, StoreView};
use flotilla_types::{LogIndex, PlantedFault, ReplicaKey};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// Rows that one sweep job deletes.
const SWEEP_ROWS: usize = 1000;
const REPLACED: &str = "the shard's replica on this node was replaced or moved: try again";

/// The state of each replica in a store, or why it cannot be read.
pub type StoredStates = BTreeMap<ReplicaKey, Result<ReplicaState, String>>;

#[derive(Debug)]
pub struct StoreWorker<S: StateStore> {
    applier: Applier<S>,
    /// Views of snapshots being sent.
    sending: BTreeMap<u64, SnapshotReader<S::View>>,
    /// A planted bug.
    not_in_snapshot: Option<RowKind>,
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
        let fault = fault.filter(|_| PlantedFault::ENABLED);
        let faults = StateMachineFaults { planted: fault };
        let not_in_snapshot = match fault {
            Some(PlantedFault::TableNotInSnapshot) => Some(RowKind::Idempotency),
            Some(PlantedFault::RowsNotInSnapshot) => Some(RowKind::Transaction),
            _ => None,
        };
        let (applier, states) = Applier::open(store, faults)?;
        let damaged = applier.damaged().iter().map(|(key, reason)| (*key, Err(reason.clone())));
        let states =
            states.into_iter().map(|(key, state)| (key, Ok(state))).chain(damaged).collect();
        Ok((
            StoreWorker { applier, sending: BTreeMap::new(), not_in_snapshot, damage: None },
            states,
        ))
    }

    /// The store, for reads.
    pub fn store(&self) -> &S {
        self.applier.store()
    }

    /// Returns the damage that the last job found without failing.
    pub fn take_damage(&mut self) -> Option<StoreEvent> {
        self.damage.take()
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

    /// Begins a [`StoreJob::Persist`]. The rest may run on another thread, beside later jobs.
    pub fn begin_checkpoint(&self) -> Checkpoint<S> {
        let (applied, write) = match self.applier.applied() {
            Ok(applied) => (applied, self.store().begin_persist().map_err(ApplyError::from)),
            Err(error) => (BTreeMap::new(), Err(error)),
        };
        Checkpoint { store: self.store().clone(), applied, write: Some(write) }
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
                Some(StoreEvent::Recovered {
                    replica,
                    state: self.applier.recover(*job)?.map(Box::new),
                })
            }
            StoreJob::Destroy { replica } => {
                self.applier.destroy(replica)?;
                None
            }
            StoreJob::ReadSnapshot { transfer, replica, first, bytes_max } => {
                Some(StoreEvent::SnapshotChunk {
                    transfer,
                    chunk: self.read_snapshot(transfer, replica, first, bytes_max)?.map(Box::new),
                })
            }
            StoreJob::CloseSnapshot { transfer } => {
                self.sending.remove(&transfer);
                None
            }
            StoreJob::InstallRows { replica, generation, first, chunk } => {
                let begun =
                    if first { self.applier.begin_install(replica, generation) } else { Ok(()) };
                let accepted = accepted(
                    begun.and_then(|()| self.applier.install_rows(replica, generation, chunk)),
                )?
                .is_some();
                Some(StoreEvent::SnapshotRows { replica, generation, accepted })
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
                let step = self.applier.scrub(replica, index, bytes_max)?;
                Some(StoreEvent::Scrubbed { replica, index, step })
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

    fn read_snapshot(
        &mut self,
        transfer: u64,
        replica: ReplicaKey,
        first: bool,
        bytes_max: usize,
    ) -> Result<Option<SnapshotRead>, ApplyError> {
        if first {
            let Some(mut reader) = SnapshotReader::open(self.applier.store().view()?, replica)?
            else {
                return Ok(None);
            };
            if let Some(kind) = self.not_in_snapshot {
                reader.leave_out(kind);
            }
            self.sending.insert(transfer, reader);
        }
        let Some(reader) = self.sending.get_mut(&transfer) else { return Ok(None) };
        let chunk = match reader.next_chunk(bytes_max) {
            Ok(chunk) => chunk,
            // Other replicas must not get damaged rows.
            Err(StoreError::Damaged(detail)) => {
                self.damage = Some(StoreEvent::Damaged { replica, detail });
                None
            }
            Err(error) => return Err(error.into()),
        };
        let Some(bytes) = chunk else {
            self.sending.remove(&transfer);
            return Ok(None);
        };
        Ok(Some(SnapshotRead {
            group: replica.group,
            state: reader.state().clone(),
            bytes,
            last: reader.is_finished(),
        }))
    }
}

/// Runs a scan or reads a page. Returns the events for the node.
pub fn run_range(job: RangeJob) -> Vec<Event> {
    let (to, replica, result) = match job {
        RangeJob::Scan(job) => {
            return vec![Event::Scanned { part: job.part, scanned: run_scan(&job) }];
        }
        RangeJob::Page(to, read) => (to, read.replica, read.run()),
    };
    let damage = if let Err(StoreError::Damaged(detail)) = &result {
        Some(StoreEvent::Damaged { replica, detail: detail.clone() })
    } else {
        None
    };
    let reply = result.unwrap_or_else(|error| {
        Reply::Failed(Failure::not_applied(FailureReason::Damaged, error.to_string()))
    });
    damage.into_iter().chain([StoreEvent::PartRead { to, reply }]).map(Event::Store).collect()
}

/// Makes the rows durable that were applied before it began.
pub struct Checkpoint<S> {
    store: S,
    applied: BTreeMap<ReplicaKey, LogIndex>,
    /// `None` if it is repeated.
    write: Option<Result<Persist, ApplyError>>,
}

impl<S: StateStore> Checkpoint<S> {
    /// The last applied entry of each replica.
    pub fn applied(&self) -> &BTreeMap<ReplicaKey, LogIndex> {
        &self.applied
    }

    /// Returns the result, or `None` if the disk is full. Then it may be repeated.
    pub fn run(&mut self) -> Option<StoreEvent> {
        let written = match self.write.take() {
            Some(Ok(write)) => write(),
            Some(Err(ApplyError::Store(error))) => Err(error),
            Some(Err(error)) => return Some(failed(&error)),
            None => self.store.persist(),
        };
        match written {
            Ok(()) => Some(StoreEvent::Persisted(self.applied.clone())),
            Err(StoreError::DiskFull(_)) => None,
            Err(error) => Some(failed(&error.into())),
        }
    }
}

/// A refused chunk is an expected result (`None`), a failed store is an error.
fn accepted<T>(result: Result<T, InstallError>) -> Result<Option<T>, ApplyError> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(InstallError::Apply(error)) => Err(error),
        Err(InstallError::Refused { .. } | InstallError::NotUnderWay { .. }) => Ok(None),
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

/// Reads a key, on any thread. The event reports damaged rows.
pub fn run_read<S: StateStore>(store: &S, job: &ReadJob) -> (Reply, Option<StoreEvent>) {
    let mut damage = None;
    let reply = read_reply(store, job, &mut damage);
    (reply, damage)
}

fn read_reply<S: StateStore>(store: &S, job: &ReadJob, damage: &mut Option<StoreEvent>) -> Reply {
    let found = key::get_at(store, job.filing, &job.key, job.clock);
    // The rows may have been deleted meanwhile, after a snapshot or a move.
    if !matches!(found, Ok(Some(_)))
        && matches!(
            key::is_in_force(store, job.replica, job.filing.generation, &job.key),
            Ok(false)
        )
    {
        return Reply::Failed(Failure::not_applied(FailureReason::NoQuorum, REPLACED));
    }
    let reply = match found {
        Ok(Some((head, value))) => {
            Reply::Value { version: head.version, value, expires_at: head.deadline }
        }
        Ok(None) => Reply::Absent,
        Err(error) => {
            let detail = format!("reading {} from {}: {}", job.key, job.replica, describe(&error));
            if let StoreError::Damaged(_) = error {
                *damage =
                    Some(StoreEvent::Damaged { replica: job.replica, detail: detail.clone() });
            }
            return Reply::Failed(Failure::not_applied(FailureReason::Damaged, detail));
        }
    };
    match job.lag_ms {
        Some(lag_ms) => Reply::Stale { lag_ms, reply: Box::new(reply) },
        None => reply,
    }
}
