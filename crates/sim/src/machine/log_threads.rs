//! The log threads of a simulated node. In some scenarios their syncs overlap, and end in any
//! order.

use crate::clients::history::Moment;
use crate::coverage::Capability;
use crate::machine::network::HostNumber;
use crate::scenario::Scenario;
use crate::world::{SimEvent, World};
use flotilla_node::turn::effect::LogRead;
use flotilla_node::{AppendedJobs, Event};
use flotilla_storage::disk::SimulatedDisk;
use flotilla_storage::log::{BegunSync, LocatedEntries, LogRecord, SYNCS_MAX};
use flotilla_types::{EntryKind, PlantedFault, ReplicaKey};
use std::time::Duration;

#[derive(Default)]
pub struct LogThreads {
    appended: AppendedJobs,
    activity: Activity,
    /// No sync begins beside another one before this time.
    next_sync_at: Moment,
    /// The bytes of entries in the largest batch that is written, and not reported.
    pub busy_bytes: usize,
    /// Whether the next sync fails that runs without the turn.
    pub fails_next_sync: bool,
}

/// What the thread with the turn does.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Activity {
    #[default]
    Idle,
    Appending,
    Syncing,
}

fn entry_bytes(record: &LogRecord) -> usize {
    match record {
        LogRecord::Entries { entries, .. } => entries.iter().map(|entry| entry.data.len()).sum(),
        _ => 0,
    }
}

impl World {
    /// A slow disk must not make the log queue grow without limit. Three large appends or a
    /// leader's entry may exceed it.
    pub(crate) fn check_log_queue(&mut self, number: HostNumber) {
        let Scenario { node, workload, tellers, .. } = &self.scenario;
        let entry_bytes_max = workload.clients as usize * (workload.value_bytes_max + 1_000)
            + *tellers as usize * 8_000;
        // A restore writes whole blocks, and a migration whole pages.
        let entry_bytes_max =
            entry_bytes_max + if self.scenario.family.has_feeds() { 256 << 10 } else { 0 };
        let item_bytes = entry_bytes_max.max(node.group.message_bytes_max as usize);
        let limit = node.memory.unsynced_bytes + 3 * item_bytes;
        let Some(running) = self.hosts[number].running() else { return };
        let queued: usize =
            running.log_queue.iter().flat_map(|job| &job.batch.records).map(entry_bytes).sum();
        if queued > limit {
            self.fail(
                "log queue",
                format!(
                    "n{} has {queued} bytes queued for the log, the limit is {limit}",
                    number + 1
                ),
            );
        }
    }

    /// Writes all waiting batches together. [`World::log_done`] or [`World::sync_done`] syncs them.
    pub(crate) fn begin_log_job(&mut self, number: HostNumber) {
        let now = self.now;
        let host = &mut self.hosts[number];
        let incarnation = host.incarnation;
        let sickness = host.sickness.at(now);
        let Some(running) = host.running() else { return };
        let is_early = running.log.is_syncing() && now < running.log_threads.next_sync_at;
        let is_busy = running.log_threads.activity != Activity::Idle;
        if is_busy || running.log_queue.is_empty() || is_early {
            return;
        }
        let mut failed = None;
        let mut seen = Vec::new();
        let mut written = Vec::new();
        while let Some(mut job) = running.log_queue.pop_front_if(|job| {
            !running.log.is_syncing() || running.log.continues_segment(&job.batch)
        }) {
            // With this bug, most writes are acknowledged before a later sync makes them durable.
            if self.scenario.plant == Some(PlantedFault::AcknowledgeBeforeSync) {
                job.must_sync &= self.rng.machines.chance(1, 4);
            }
            if self.move_kill.is_some() {
                written.extend(job.batch.records.iter().cloned());
            }
            for record in &job.batch.records {
                match record {
                    LogRecord::Purge { .. } => seen.push(Capability::Purge),
                    LogRecord::Entries { entries, .. }
                        if entries.iter().any(|e| e.kind == EntryKind::Membership) =>
                    {
                        seen.push(Capability::Membership)
                    }
                    _ => {}
                }
            }
            if let Err(error) = running.log_threads.appended.append(&job, &mut running.log) {
                failed = Some(error);
                break;
            }
            for LogRead { replica, range } in job.reads {
                // Meanwhile the log may purge the entries, and reuse their segment.
                let wait = Duration::from_micros(self.rng.machines.below(10_000)) + sickness.reads;
                let located = Box::new(running.log.locate(replica, range));
                self.queue
                    .push(now + wait, SimEvent::LogRead(number, incarnation, replica, located));
            }
            let bytes = job.batch.records.iter().map(entry_bytes).sum();
            running.log_threads.busy_bytes = running.log_threads.busy_bytes.max(bytes);
        }
        for capability in seen {
            self.coverage.capability(capability, now);
        }
        for record in &written {
            self.watch_record(record);
        }
        if let Some(error) = failed {
            return self.log_failed(number, &error);
        }
        self.begin_sync(number);
    }

    fn begin_sync(&mut self, number: HostNumber) {
        let incarnation = self.hosts[number].incarnation;
        let Some(running) = self.hosts[number].running() else { return };
        let must_sync = running.log_threads.appended.take_sync_request(&running.log);
        let is_beside = running.log.is_syncing();
        let may_overlap = must_sync && self.scenario.overlaps_syncs;
        let begun = if may_overlap { running.log.begin_sync() } else { Ok(None) };
        match begun {
            Ok(Some(sync)) => {
                let interval = Self::draw(&mut self.rng.machines, self.scenario.disk);
                let due = self.now + interval / SYNCS_MAX as u32;
                running.log_threads.next_sync_at = due;
                self.queue.push(due, SimEvent::SyncDue(number, incarnation));
                let latency = self.sync_latency(number);
                self.schedule(latency, SimEvent::SyncDone(number, incarnation, Box::new(sync)));
                if is_beside {
                    self.coverage.capability(Capability::OverlappingSyncs, self.now);
                }
            }
            // The end of the last running sync continues with these jobs.
            Ok(None) if is_beside && must_sync => running.log_threads.activity = Activity::Syncing,
            Ok(None) if is_beside => {}
            Ok(None) => {
                running.log_threads.activity =
                    if must_sync { Activity::Syncing } else { Activity::Appending };
                let latency =
                    if must_sync { self.sync_latency(number) } else { Duration::from_micros(5) };
                self.schedule(latency, SimEvent::LogDone(number, incarnation));
            }
            Err(error) => self.log_failed(number, &error),
        }
    }

    fn sync_latency(&mut self, number: HostNumber) -> Duration {
        let host = &self.hosts[number];
        let (slow_until, factor) = host.slow_disk;
        let latency = Self::draw(&mut self.rng.machines, self.scenario.disk)
            + host.sickness.at(self.now).syncs;
        if slow_until <= self.now {
            return latency;
        }
        (latency * factor as u32).min(slow_until.since(self.now) + latency)
    }

    /// A sync ends that has run without the turn.
    pub(crate) fn sync_done(&mut self, number: HostNumber, sync: Box<BegunSync<SimulatedDisk>>) {
        let host = &mut self.hosts[number];
        let incarnation = host.incarnation;
        if host.paused_until > self.now {
            let event = SimEvent::SyncDone(number, incarnation, sync);
            return self.queue.push(host.paused_until, event);
        }
        let disk = host.disk.clone();
        let Some(running) = host.running() else { return };
        if std::mem::take(&mut running.log_threads.fails_next_sync) {
            disk.fail_call(Some(disk.calls()));
        }
        if running.log.end_sync(sync.run(&disk)).is_err() {
            return self.die_before_power_loss(number);
        }
        running.log.prepare_spare();
        if !running.log.is_syncing() && running.log_threads.activity != Activity::Idle {
            let latency = self.sync_latency(number);
            self.schedule(latency, SimEvent::LogDone(number, incarnation));
        }
        self.report_log_jobs(number);
    }

    /// The thread with the turn ends its work.
    pub(crate) fn log_done(&mut self, number: HostNumber) {
        let host = &mut self.hosts[number];
        let incarnation = host.incarnation;
        if host.paused_until > self.now {
            return self.queue.push(host.paused_until, SimEvent::LogDone(number, incarnation));
        }
        let Some(running) = host.running() else { return };
        let mut result = match std::mem::take(&mut running.log_threads.activity) {
            Activity::Idle => return,
            Activity::Appending => Ok(()),
            Activity::Syncing => running.log.sync(),
        };
        if running.log_queue.is_empty() && result.is_ok() {
            result = running.log.seal();
        }
        if let Err(error) = result {
            return self.log_failed(number, &error);
        }
        self.report_log_jobs(number);
    }

    fn report_log_jobs(&mut self, number: HostNumber) {
        let Some(running) = self.hosts[number].running() else { return };
        if !running.log.is_syncing() && running.log_threads.activity == Activity::Idle {
            running.log_threads.busy_bytes = 0;
        }
        if let Some(event) = running.log_threads.appended.take_done(running.log.synced_end()) {
            self.deliver(number, event);
        }
        self.begin_log_job(number);
    }

    pub(crate) fn read_log(
        &mut self,
        number: HostNumber,
        replica: ReplicaKey,
        located: &LocatedEntries,
    ) {
        let entries = located.read(&self.hosts[number].disk).map_err(|error| error.to_string());
        self.coverage.capability(Capability::LogRead, self.now);
        self.deliver(number, Event::LogRead { replica, entries });
    }
}
