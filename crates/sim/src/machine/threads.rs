//! The apply thread and the reads of a simulated node. Each job takes simulated time, and its
//! result returns as an event.

use crate::checkers::Violation;
use crate::coverage::Capability;
use crate::machine::network::HostNumber;
use crate::verdict;
use crate::world::{SimEvent, World};
use bytes::Bytes;
use flotilla_node::store_worker::ReadAttempt;
use flotilla_node::turn::effect::RangeJob;
use flotilla_node::{Event, ReadJob, ReplyTo, StoreEvent, StoreJob, run_range, run_read};
use flotilla_protocol::message::PeerMessage;
use flotilla_protocol::request::Reply;
use flotilla_protocol::transaction::ShardReply;
use flotilla_state_machine::{Lookahead, Prefetcher, ReplicaState};
use flotilla_storage::store::simulated::InjectedFault;
use flotilla_storage::store::{StateStore, StoreError, layout};
use flotilla_types::{PlantedFault, ReplicaKey, Rng};
use std::time::Duration;

/// The prefetcher sees this many waiting jobs.
const LOOKAHEAD_JOBS: usize = 3;
/// A get that memory cannot answer waits up to this long, sometimes repeatedly.
const COLD_READ_MICROS_MAX: u64 = 3_000;

/// Reads some of the announced rows, and drops the others.
struct RandomPrefetcher<S> {
    store: S,
    rng: Rng,
}

impl<S: StateStore> Prefetcher for RandomPrefetcher<S> {
    fn get(&mut self, row: &[u8], lookahead: &mut Lookahead) -> Result<Option<Bytes>, StoreError> {
        let cold = std::iter::from_fn(|| lookahead.next_cold(&self.store));
        for later in cold.take(self.rng.below(8) as usize) {
            if self.rng.chance(1, 2) {
                let _ = self.store.get(&later);
            }
        }
        self.store.get(row)
    }
}

impl World {
    pub(crate) fn begin_store_job(&mut self, number: HostNumber) {
        let now = self.now;
        let host = &mut self.hosts[number];
        let incarnation = host.incarnation;
        let slow = host.slow_store;
        let Some(running) = host.running() else { return };
        if running.store_busy.is_some() {
            return;
        }
        running.store_busy = running.store_queue.pop_front();
        if running.store_busy.is_none() {
            return;
        }
        let mut latency = Self::draw(&mut self.rng.machines, self.scenario.store);
        if slow.0 > now {
            latency = (latency * slow.1 as u32).min(slow.0.since(now) + latency);
        }
        self.schedule(latency, SimEvent::StoreDone(number, incarnation));
    }

    pub(crate) fn store_done(&mut self, number: HostNumber) {
        let host = &mut self.hosts[number];
        let incarnation = host.incarnation;
        if host.paused_until > self.now {
            return self.queue.push(host.paused_until, SimEvent::StoreDone(number, incarnation));
        }
        let store = host.store.clone();
        let Some(running) = host.running() else { return };
        let applies = matches!(running.store_busy, Some(StoreJob::Apply(_)));
        if matches!(running.store_busy, Some(StoreJob::Persist)) {
            running.store_busy = None;
            self.begin_checkpoint(number);
            return self.begin_store_job(number);
        }
        if matches!(running.store_busy, Some(StoreJob::FinishInstall { .. } | StoreJob::Recover(_)))
        {
            // They write a checkpoint themselves, after the running one.
            self.finish_checkpoint(number);
        }
        let Some(running) = self.hosts[number].running() else { return };
        running.worker.set_prefetcher(RandomPrefetcher {
            store: store.clone(),
            rng: self.rng.machines.fork(),
        });
        let waiting = running.store_queue.iter().take(LOOKAHEAD_JOBS);
        running.worker.look_ahead(running.store_busy.iter().chain(waiting));
        // The ratio of the server. Most scenarios have small limits, which interrupt many jobs.
        let effort_bytes_max = self.scenario.node.memory.checkpoint_bytes as u64 / 2;
        for event in running.finish_store_job(effort_bytes_max) {
            if let (true, StoreEvent::Applied(groups)) = (applies, &event) {
                for group in groups {
                    self.observe_changes(group);
                }
                let replicas: Vec<ReplicaKey> = groups.iter().map(|group| group.replica).collect();
                for replica in replicas {
                    self.observe_hash(&store, replica);
                }
            }
            self.watch_store(&event);
            if let StoreEvent::SnapshotInstalled { state: Some(_), .. } = &event {
                self.coverage.capability(Capability::Snapshot, self.now);
            }
            self.deliver(number, Event::Store(event));
        }
        self.begin_store_job(number);
    }

    fn begin_checkpoint(&mut self, number: HostNumber) {
        let host = &mut self.hosts[number];
        let incarnation = host.incarnation;
        let Some(running) = host.running().filter(|running| running.checkpoint.is_none()) else {
            return;
        };
        if self.scenario.plant == Some(PlantedFault::AcknowledgeBeforeSync) {
            // If the store were newer than the log, the node would not start, and the check for
            // lost writes would not run.
            drop(running.log.sync());
        }
        let applied =
            running.checkpoint.insert(running.worker.begin_checkpoint()).applied().clone();
        if self.scenario.plant == Some(PlantedFault::PurgeBeforeCheckpoint) {
            self.deliver(number, Event::Store(StoreEvent::Persisted(applied)));
        }
        let after = Duration::from_micros(self.rng.machines.between(100, 300_000));
        self.schedule(after, SimEvent::CheckpointDone(number, incarnation));
    }

    /// Finishes the running checkpoint. Sometimes the disk is full, and then it is repeated.
    pub(crate) fn finish_checkpoint(&mut self, number: HostNumber) {
        let host = &mut self.hosts[number];
        let incarnation = host.incarnation;
        let engine = host.store.engine().clone();
        if host.paused_until > self.now {
            return self
                .queue
                .push(host.paused_until, SimEvent::CheckpointDone(number, incarnation));
        }
        let Some(mut checkpoint) = host.running().and_then(|running| running.checkpoint.take())
        else {
            return;
        };
        let is_full = self.rng.machines.chance(1, 8);
        engine.fail_writes(is_full.then_some(InjectedFault::DiskFull));
        let mut result = checkpoint.run();
        engine.fail_writes(None);
        if result.is_none() {
            self.coverage.capability(Capability::CheckpointFull, self.now);
            result = checkpoint.run();
        }
        if let Some(event) = result {
            self.watch_store(&event);
            self.deliver(number, Event::Store(event));
        }
    }

    /// Writes all rows of a node to its simulated disk.
    pub fn persist_store(&mut self, number: HostNumber) {
        if let Some(mut checkpoint) =
            self.hosts[number].running().and_then(|running| running.checkpoint.take())
            && let Some(event) = checkpoint.run()
        {
            self.deliver(number, Event::Store(event));
        }
        self.hosts[number].store.persist().expect("no fault of the store is planned");
    }

    /// The process ends during a checkpoint, which is written completely or not at all.
    pub(crate) fn interrupt_checkpoint(&mut self, number: HostNumber) {
        let host = &mut self.hosts[number];
        let Some(mut checkpoint) = host.running().and_then(|running| running.checkpoint.take())
        else {
            return;
        };
        self.coverage.capability(Capability::CheckpointCrash, self.now);
        if self.scenario.plant == Some(PlantedFault::TornCheckpoint) {
            host.store.engine().fail_writes(Some(InjectedFault::Torn));
        }
        if self.rng.machines.chance(1, 2) {
            checkpoint.run();
        }
    }

    /// Compares a replica's hash with the hashes of the others at the same index.
    fn observe_hash(&mut self, store: &impl StateStore, replica: ReplicaKey) {
        match read_state(store, replica) {
            Ok(Some(state)) => {
                if self.trace.has_lines() {
                    let applied = state.applied.0;
                    let version = state.version;
                    let keys = state.keys;
                    let hash = state.hash;
                    self.trace.add_line(
                        self.now,
                        &format!(
                            "applied {replica} {applied}: version {version}, {keys} keys, hash \
                             {hash:016x}"
                        ),
                    );
                }
                if let Err(violation) =
                    self.hashes.observe(replica.group, replica.replica, state.applied.0, state.hash)
                    && self.ends_run(&violation)
                {
                    let rows = verdict::differing_rows(self, replica.group);
                    self.note_violation(Violation {
                        detail: format!("{}{rows}", violation.detail),
                        ..violation
                    });
                }
            }
            Ok(None) => {}
            Err(error) => self.fail("stores", error),
        }
    }

    pub(crate) fn run_read(&mut self, number: HostNumber, job: Box<ReadJob>) {
        let host = &mut self.hosts[number];
        if host.paused_until > self.now {
            let at = host.paused_until;
            let incarnation = host.incarnation;
            return self.queue.push(at, SimEvent::Read(number, incarnation, job));
        }
        let (reply, damage) = match job.read_cached(&host.store, usize::MAX) {
            _ if job.batch.is_some() => {
                let is_disk_fast = self.rng.machines.chance(3, 4);
                let read = |one: &ReadJob| is_disk_fast.then(|| one.read(&host.store, 0));
                (job.read_batch(&host.store, read), None)
            }
            Some(ReadAttempt::Done(reply, damage)) => (reply, damage),
            // Later gets and writes overtake it.
            _ if self.rng.machines.chance(1, 2) => {
                let slowdown = if host.slow_store.0 > self.now {
                    host.slow_store.1.min(100) as u32
                } else {
                    1
                };
                let wait = Duration::from_micros(self.rng.machines.below(COLD_READ_MICROS_MAX));
                let event = SimEvent::Read(number, host.incarnation, job);
                return self.schedule(wait * slowdown, event);
            }
            _ => match job.refusal_at(host.clock.now(self.now).instant) {
                Some(refusal) => (refusal, None),
                None => run_read(&host.store, &job),
            },
        };
        if let Some(damage) = damage {
            self.deliver(number, Event::Store(damage));
        }
        match job.to {
            ReplyTo::Local(reply_id) => {
                let after = Duration::from_micros(self.rng.clients.between(20, 400));
                self.schedule(after, SimEvent::Replied(reply_id.0, Box::new(reply)));
            }
            ReplyTo::Task { .. } | ReplyTo::Session { .. } | ReplyTo::SessionStep(_) => {
                unreachable!("it sends no gets")
            }
            ReplyTo::Peer { node, id } => {
                self.send_all(number, vec![(node, PeerMessage::Reply { id, reply, leader: None })])
            }
        }
    }

    pub(crate) fn run_scan(&mut self, number: HostNumber, job: Box<RangeJob>) {
        let host = &mut self.hosts[number];
        if host.paused_until > self.now {
            let at = host.paused_until;
            let incarnation = host.incarnation;
            return self.queue.push(at, SimEvent::Scan(number, incarnation, job));
        }
        match crate::checkers::index_rows::check(&job) {
            Ok(true) => self.coverage.capability(Capability::IndexRows, self.now),
            Ok(false) => {}
            Err(violation) => self.fail(violation.property, violation.detail),
        }
        for event in run_range(*job) {
            if let Some(calls) = &self.calls
                && let Event::Store(StoreEvent::PartRead {
                    reply: Reply::Shard(ShardReply::Candidates(found)),
                    ..
                }) = &event
            {
                calls
                    .candidates
                    .borrow_mut()
                    .extend(found.iter().map(|one| (one.key.clone(), one.version)));
            }
            self.deliver(number, event);
        }
    }
}

/// Reads a replica's state row.
///
/// # Errors
/// If the row cannot be read.
pub fn read_state(
    store: &impl StateStore,
    replica: ReplicaKey,
) -> Result<Option<ReplicaState>, String> {
    let key = layout::state_key(replica);
    let Some(row) = store.get(&key).map_err(|error| error.to_string())? else { return Ok(None) };
    let body = layout::verify_shared(&key, row).map_err(|error| error.to_string())?;
    ReplicaState::decode(body).map(Some).map_err(|error| error.to_string())
}
