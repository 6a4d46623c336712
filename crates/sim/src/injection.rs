//! Injects faults into machines and links: selects the next fault, its target and its duration, and
//! ends it.

use crate::clients::history::Moment;
use crate::coverage::Fault;
use crate::lost_writes::Image;
use crate::machine::host::FlippedRow;
use crate::machine::network::{HostNumber, Pipe};
use crate::machine::sickness::Sickness;
use crate::scenario::Family;
use crate::verdict;
use crate::world::{SimEvent, Waiter, World};
use bytes::Bytes;
use flotilla_node::{Event, ReplyId};
use flotilla_protocol::admin::{AdminAction, AdminRequest, RemovalMode};
use flotilla_protocol::request::Request;
use flotilla_protocol::terms::PackedTerms;
use flotilla_storage::disk::Disk;
use flotilla_storage::log::{batch_ranges, stated_bytes};
use flotilla_storage::store::{RecentStore, SimulatedStore, StateStore, layout};
use flotilla_types::PlantedFault;
use std::ops::Range;
use std::time::Duration;

/// A step that follows a fault later, usually to end it.
#[derive(Debug)]
pub enum Ending {
    /// Cut these directions for this time.
    Cut(Vec<(HostNumber, HostNumber)>, Duration),
    /// End the cuts of these directions.
    Mend(Vec<(HostNumber, HostNumber)>),
    Undrain(HostNumber),
    Cure(HostNumber),
    ResumeRebalancing,
    /// This machine loses power, soon after its process died.
    PowerLoss(HostNumber),
    Rollback(HostNumber, Image),
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

impl World {
    /// Injects a fault and schedules the next one.
    pub(crate) fn fault(&mut self) {
        if self.healed {
            return;
        }
        let Some(&kind) = self.rng.faults.pick(&self.scenario.faults) else { return };
        self.inject(kind);
        let mean = self.scenario.fault_interval.as_millis() as u64;
        let after = ms(self.rng.faults.between(mean / 10, mean * 2));
        self.schedule(after, SimEvent::Fault);
    }

    fn inject(&mut self, fault: Fault) {
        let rng = &mut self.rng.faults;
        let short = ms(rng.between(20, 300).max(rng.between(1, 40) * rng.between(1, 100)));
        let until = self.now + short;
        let Some(host) = self.choose_host() else { return };
        self.trace.note(self.now, "fault", &[fault as u64, host as u64], || {
            format!("{fault:?}, n{} for {} ms", host + 1, short.as_millis())
        });
        let others = || (0..self.hosts.len()).filter(move |other| *other != host);
        match fault {
            Fault::Crash if self.is_member(host) && self.rng.faults.chance(1, 3) => {
                let fails_log = self.scenario.overlaps_syncs && self.rng.faults.chance(1, 2);
                return match self.hosts[host].running() {
                    Some(running) if fails_log => running.log_threads.fails_next_sync = true,
                    _ => self.hosts[host].disk.fail_sync_dir(true),
                };
            }
            Fault::Crash => {
                let power_lost = self.rng.faults.chance(1, 2);
                self.kill(host, power_lost);
                self.schedule(short, SimEvent::Start(host, self.hosts[host].incarnation));
            }
            Fault::PowerCut => {
                for host in 0..self.hosts.len() {
                    if self.hosts[host].process.is_some() {
                        self.kill(host, true);
                        let after = ms(self.rng.faults.between(10, 1_500));
                        self.schedule(after, SimEvent::Start(host, self.hosts[host].incarnation));
                    }
                }
            }
            Fault::Pause if self.scenario.family == Family::Reads => {
                // It is cut off while it is paused. So it continues as the old leader after the
                // election of a new one, and its inbox has old answers of its followers.
                let cuts: Vec<_> =
                    others().flat_map(|other| [(host, other), (other, host)]).collect();
                let pause = ms(self.rng.faults.between(1_300, 4_000));
                self.hosts[host].paused_until = self.now + pause;
                let after = ms(self.rng.faults.between(5, 100));
                self.schedule(after, SimEvent::EndFault(Ending::Cut(cuts, pause)));
            }
            Fault::Pause => self.hosts[host].paused_until = until,
            Fault::Partition => {
                let side: Vec<bool> =
                    (0..self.hosts.len()).map(|_| self.rng.faults.chance(1, 2)).collect();
                let across = |(a, b): &(usize, usize)| side[*a] != side[*b];
                let cuts: Vec<_> = (0..side.len())
                    .flat_map(|a| (0..side.len()).map(move |b| (a, b)))
                    .filter(across)
                    .collect();
                if cuts.is_empty() {
                    return;
                }
                self.cut(cuts, short);
            }
            Fault::OneWayCut => {
                let other = others()
                    .nth(self.rng.faults.below(self.hosts.len() as u64 - 1) as usize)
                    .expect("there are others");
                // One link stays cut for longer than a request lasts.
                let time_left = (Moment(0) + self.scenario.fault_time).since(self.now);
                let is_long = (host, other) == (1, 2);
                self.cut(
                    vec![(host, other)],
                    if is_long { (short * 10).min(time_left) } else { short },
                );
            }
            Fault::Isolation => {
                let cuts = others().flat_map(|other| [(host, other), (other, host)]).collect();
                // Only one machine is away for long, so that the others can replace each other.
                let is_long = self.scenario.family == Family::Keys && host == 1;
                self.isolated_quorum |= is_long && self.has_group_with_voters(1..3);
                let time_left = (Moment(0) + self.scenario.fault_time).since(self.now);
                self.cut(cuts, if is_long { (short * 20).min(time_left) } else { short });
            }
            Fault::Loss => self.loss = (until, self.rng.faults.between(10, 400)),
            Fault::Delay => self.delay = (until, self.rng.faults.between(5, 400)),
            Fault::Reconnect => {
                let others: Vec<HostNumber> = others().collect();
                for other in others {
                    if self.rng.faults.chance(1, 2) {
                        let (at, peer) = if self.rng.faults.chance(1, 2) {
                            (host, other)
                        } else {
                            (other, host)
                        };
                        self.close_end(at, peer, false);
                    }
                }
            }
            Fault::SlowDisk => {
                self.hosts[host].slow_disk =
                    (until, *self.rng.faults.pick(&[10, 100, 100_000]).expect("not empty"))
            }
            Fault::SlowStore => {
                self.hosts[host].slow_store =
                    (until, *self.rng.faults.pick(&[10, 100, 100_000]).expect("not empty"))
            }
            Fault::Clock => {
                let (drift, offset) = (
                    self.rng.faults.between(0, 100_000) as i64 - 50_000,
                    self.rng.faults.between(0, 7_200_000) as i64 - 3_600_000,
                );
                let now = self.now;
                let clock = &mut self.hosts[host].clock;
                clock.set_drift(drift, now);
                clock.set_wall_offset(offset);
            }
            Fault::Wipe | Fault::BitFlip => return self.lose_disk(fault, host, short),
            Fault::BadSector => return self.inject_bad_sector(host, short),
            Fault::Rollback => return self.begin_rollback(host, short * 3),
            Fault::Growth => return,
            Fault::Sickness if self.hosts.iter().any(|one| one.sickness != Sickness::default()) => {
                return;
            }
            Fault::Sickness => {
                self.hosts[host].sickness = Sickness::draw(&mut self.rng.faults);
                let time = ms(self.rng.faults.between(5_000, 30_000));
                self.schedule(time, SimEvent::EndFault(Ending::Cure(host)));
                return self.coverage.fault(fault, self.now + time);
            }
            Fault::Operator => self.operate(host, short * 10),
        }
        self.coverage.fault(fault, until);
    }

    /// Sends a random request of an operator. Draining and pausing end after `duration`.
    fn operate(&mut self, host: HostNumber, duration: Duration) {
        let node = self.hosts[host].name.clone();
        match self.rng.faults.below(10) {
            0..4 => {
                self.request_as_operator(AdminAction::Drain { node });
                self.schedule(duration, SimEvent::EndFault(Ending::Undrain(host)));
            }
            4..7 => self.request_as_operator(AdminAction::Remove { node, mode: RemovalMode::Safe }),
            7 if !self.has_unreported_loss() => {
                self.removal_forced = Some(self.now);
                self.request_as_operator(AdminAction::Remove { node, mode: RemovalMode::Force });
            }
            8 => {
                let shard = self.rng.faults.below(u64::from(self.scenario.shards)) as u32;
                self.request_as_operator(AdminAction::MoveLeader { shard, to: None });
            }
            _ => {
                self.request_as_operator(AdminAction::SetRebalancing {
                    paused: Some(true),
                    bytes_per_second: None,
                });
                self.schedule(duration, SimEvent::EndFault(Ending::ResumeRebalancing));
            }
        }
    }

    /// Sends a request of an operator to a random member.
    pub fn request_as_operator(&mut self, action: AdminAction) {
        let Some(host) = self.any_member() else { return };
        self.send_operator_request(host, AdminRequest { action, dry_run: false, token: None });
    }

    pub(crate) fn any_member(&mut self) -> Option<HostNumber> {
        let members: Vec<HostNumber> =
            (0..self.hosts.len()).filter(|host| self.is_member(*host)).collect();
        self.rng.faults.pick(&members).copied()
    }

    /// Sends a request of an operator to this machine.
    pub fn send_operator_request(&mut self, host: HostNumber, request: AdminRequest) {
        self.trace.note(self.now, "operator", &[host as u64], || {
            format!("asks n{}: {:?}", host + 1, request.action)
        });
        if let AdminAction::Remove { node, .. } = &request.action {
            let removed = self.host_at(node).expect("each machine has a node");
            self.hosts[removed].removal_requested = Some(self.now);
        }
        self.send_as_operator(host, Request::Admin(request), Waiter::Operator);
    }

    pub(crate) fn send_as_operator(&mut self, host: HostNumber, request: Request, waiter: Waiter) {
        let reply_id = self.add_waiter(waiter, host);
        let expires = self.hosts[host].clock.now(self.now).instant + ms(3_000);
        self.deliver(
            host,
            Event::Request {
                reply_id: ReplyId(reply_id),
                recipient: None,
                terms: PackedTerms::NONE,
                request,
                expires,
            },
        );
    }

    /// Selects a machine with a process, often the one that leads the most groups.
    fn choose_host(&mut self) -> Option<HostNumber> {
        let alive: Vec<HostNumber> =
            (0..self.hosts.len()).filter(|host| self.hosts[*host].process.is_some()).collect();
        let mut chosen = *self.rng.faults.pick(&alive)?;
        if self.rng.faults.chance(1, 2) {
            let mut most = 0;
            for host in alive {
                let leads =
                    self.hosts[host].running().map_or(0, |running| running.node.stats().leaders);
                if leads > most {
                    most = leads;
                    chosen = host;
                }
            }
        }
        Some(chosen)
    }

    /// Deletes a data directory or flips a bit of its log, but only while all other replicas are
    /// complete. Bits of stored rows can flip at any time.
    fn lose_disk(&mut self, fault: Fault, host: HostNumber, down: Duration) {
        let recently = self.disk_lost.is_some_and(|lost| self.now.since(lost) < ms(5_000));
        if recently {
            return;
        }
        let is_complete = self.hosts.len() >= 3
            && (0..self.hosts.len()).all(|h| self.is_member(h))
            && !self.has_unsure_replicas()
            && verdict::is_placed(self);
        // With a planted bug, no other damage may be found.
        if fault == Fault::BitFlip
            && self.scenario.plant.is_none()
            && (!is_complete || self.rng.faults.chance(1, 2))
        {
            return self.flip_row(host, down);
        }
        // With a damaged row on another machine, a group of three could lose its quorum: see the
        // limits in docs/concepts/guarantees.md.
        let is_second =
            (0..self.hosts.len()).any(|other| other != host && self.has_flipped_row(other));
        if !is_complete || (is_second && self.has_group_with_voters(1..5)) {
            return;
        }
        self.disk_lost = Some(self.now);
        let keeps_id = fault == Fault::Wipe
            && self.scenario.plant == Some(PlantedFault::ReseedUnderOldReplicaId);
        self.hosts[host].kept_id = if keeps_id { self.hosts[host].node_id() } else { None };
        self.kill(host, self.now.0.is_multiple_of(2));
        if fault == Fault::Wipe {
            self.coverage.fault(fault, self.now + down);
            self.empty_data_dir(host);
        } else if let Some((file, offset)) = self.flip_synced_bit(host) {
            self.trace.note(self.now, "bit flip", &[host as u64, offset], || {
                format!("n{}: {file} at {offset}", host + 1)
            });
            self.coverage.fault(fault, self.now + down);
            self.hosts[host].flipped_file = Some(file);
        }
        self.schedule(down, SimEvent::Start(host, self.hosts[host].incarnation));
    }

    /// Flips a bit below the sync mark of a log. Most bytes are padding, so it usually aims at a
    /// batch. Returns the file and the offset.
    fn flip_synced_bit(&mut self, host: HostNumber) -> Option<(String, u64)> {
        let disk = &self.hosts[host].disk;
        let rng = &mut self.rng.faults;
        if rng.chance(1, 4) {
            return disk.flip_bit_within(rng, stated_bytes);
        }
        let mut batches = Vec::new();
        for file in disk.list().ok()? {
            let content = disk.content(&file)?;
            let mark = stated_bytes(&file, &content);
            let synced =
                batch_ranges(&file, &content).into_iter().filter(|batch| batch.end <= mark);
            batches.extend(synced.map(|batch| (file.clone(), batch)));
        }
        let (file, batch) = rng.pick(&batches)?.clone();
        let offset = rng.between(batch.start, batch.end - 1);
        disk.flip_bit_at(&file, offset, rng.below(8) as u8).then_some((file, offset))
    }

    /// Flips a bit of a stored row while the process is down. The row may be in the only replica
    /// with this data. Then the node must keep all other rows, so that no data is lost after the
    /// row is restored ([`World::heal`]).
    fn flip_row(&mut self, host: HostNumber, down: Duration) {
        self.kill(host, false);
        let table =
            if self.rng.faults.chance(1, 2) { layout::TABLE_STATE } else { layout::TABLE_DATA };
        let rows: Vec<_> = self.hosts[host]
            .store
            .engine()
            .rows()
            .into_iter()
            .filter(|(key, value)| key[0] == table && !value.is_empty())
            .collect();
        if let Some((key, good)) = self.rng.faults.pick(&rows).cloned() {
            let mut bad = good.to_vec();
            let bit = self.rng.faults.below(bad.len() as u64 * 8) as usize;
            bad[bit / 8] ^= 1 << (bit % 8);
            let bad = Bytes::from(bad);
            self.trace.note(self.now, "row flip", &[host as u64], || {
                format!("n{}: {}", host + 1, key.escape_ascii())
            });
            self.hosts[host].store.engine().tamper(&key, Some(bad.clone()));
            self.hosts[host].flipped_rows.push(FlippedRow { key, good, bad });
            self.disk_lost = Some(self.now);
            self.coverage.fault(Fault::BitFlip, self.now + down);
        }
        self.schedule(down, SimEvent::Start(host, self.hosts[host].incarnation));
    }

    fn has_group_with_voters(&self, count: Range<usize>) -> bool {
        verdict::views(self).iter().any(|(_, view)| count.contains(&view.membership.voters.len()))
    }

    fn has_flipped_row(&self, number: HostNumber) -> bool {
        let host = &self.hosts[number];
        host.flipped_rows.iter().any(|row| {
            host.store.engine().get(&row.key).is_ok_and(|value| value.as_ref() == Some(&row.bad))
        })
    }

    /// Restores the flipped rows, unless they were replaced since.
    fn restore_rows(&mut self, number: HostNumber) {
        if self.hosts[number].flipped_rows.is_empty() {
            return;
        }
        self.kill(number, false);
        let host = &mut self.hosts[number];
        // A row may have been flipped twice.
        for FlippedRow { key, good, bad } in
            std::mem::take(&mut host.flipped_rows).into_iter().rev()
        {
            if host.store.engine().get(&key).is_ok_and(|value| value == Some(bad)) {
                host.store.engine().tamper(&key, Some(good));
            }
        }
    }

    /// Gives the machine an empty data directory, so that it becomes a new node.
    pub fn empty_data_dir(&mut self, number: HostNumber) {
        let host = &mut self.hosts[number];
        host.disk = flotilla_storage::disk::SimulatedDisk::new();
        host.store = RecentStore::new(SimulatedStore::new());
        host.replaces = true;
        host.flipped_rows.clear();
    }

    /// A process dies of a failed sync of its log, or of the directory with new files. It restarts,
    /// and then its machine loses power.
    pub(crate) fn die_before_power_loss(&mut self, number: HostNumber) {
        self.kill(number, false);
        self.schedule(ms(10), SimEvent::Start(number, self.hosts[number].incarnation));
        let after = ms(self.rng.faults.between(100, 3_000));
        self.coverage.fault(Fault::Crash, self.now + after);
        self.schedule(after, SimEvent::EndFault(Ending::PowerLoss(number)));
    }

    /// Ends a process. If its machine loses power too, unsynced data can be lost.
    pub fn kill(&mut self, number: HostNumber, power_lost: bool) {
        self.hosts[number].note_end();
        self.interrupt_checkpoint(number);
        let host = &mut self.hosts[number];
        if host.process.take().is_none() {
            return;
        }
        self.trace.note(self.now, "kill", &[number as u64], || format!("n{}", number + 1));
        host.incarnation += 1;
        host.paused_until = Moment(0);
        if power_lost {
            host.disk.crash(&mut self.rng.machines);
        } else {
            host.disk.end_process();
        }
        // Checkpoints are durable, and nothing else is on the disk.
        host.store = RecentStore::new(host.store.engine().crash_keeping(0));
        self.drop_clients(number);
        for other in (0..self.hosts.len()).filter(|other| *other != number) {
            let Some(connection) = self.network.connection(number, other).map(|c| c.number) else {
                continue;
            };
            self.network.close_end(number, other);
            let is_noticed_immediately = !power_lost && self.network.is_passable(number, other);
            let after = ms(if is_noticed_immediately {
                self.rng.network.between(0, 40)
            } else {
                self.rng.network.between(200, 3_000)
            });
            let refused = is_noticed_immediately && self.rng.network.chance(1, 2);
            self.schedule(
                after,
                SimEvent::LinkDown { at: other, other: number, connection, refused },
            );
        }
    }

    /// Cuts directions for a while. An end that waits too long closes its connection.
    pub fn cut(&mut self, cuts: Vec<(HostNumber, HostNumber)>, duration: Duration) {
        for (from, to) in &cuts {
            self.network.cut(*from, *to);
            if let Some(connection) = self.network.connection(*from, *to).map(|c| c.number) {
                for (at, other) in [(*from, *to), (*to, *from)] {
                    let after = ms(self.rng.network.between(300, 4_000));
                    self.schedule(
                        after,
                        SimEvent::LinkDown { at, other, connection, refused: false },
                    );
                }
            }
        }
        self.schedule(duration, SimEvent::EndFault(Ending::Mend(cuts)));
    }

    pub fn end_fault(&mut self, ending: Ending) {
        match ending {
            Ending::Cut(cuts, duration) => self.cut(cuts, duration),
            Ending::Undrain(host) => self
                .request_as_operator(AdminAction::Undrain { node: self.hosts[host].name.clone() }),
            Ending::PowerLoss(host) if !self.healed && self.hosts[host].process.is_some() => {
                self.kill(host, true);
                self.schedule(ms(100), SimEvent::Start(host, self.hosts[host].incarnation));
            }
            Ending::Rollback(host, image) => self.finish_rollback(host, image),
            Ending::PowerLoss(_) => {}
            Ending::Cure(host) => self.hosts[host].sickness = Sickness::default(),
            Ending::ResumeRebalancing => self.request_as_operator(AdminAction::SetRebalancing {
                paused: Some(false),
                bytes_per_second: None,
            }),
            Ending::Mend(cuts) => {
                for (from, to) in cuts {
                    let waiting: Vec<Pipe> = self.network.mend(from, to);
                    for pipe in waiting {
                        let after = Self::draw(&mut self.rng.network, self.scenario.link);
                        self.schedule(after, SimEvent::Arrive(pipe));
                    }
                }
            }
        }
    }

    /// Ends all faults and starts all machines. Current cuts and pauses end on their own schedule.
    pub fn heal(&mut self) {
        self.trace.note(self.now, "heal", &[], String::new);
        self.healed = true;
        self.loss = (Moment(0), 0);
        self.delay = (Moment(0), 0);
        for number in 0..self.hosts.len() {
            self.restore_rows(number);
            let now = self.now;
            let host = &mut self.hosts[number];
            host.clock.set_drift(0, now);
            host.clock.set_wall_offset(0);
            host.slow_disk = (Moment(0), 1);
            host.slow_store = (Moment(0), 1);
            host.sickness = Sickness::default();
            host.disk.fail_sync_dir(false);
            if let Some(running) = host.running() {
                running.log_threads.fails_next_sync = false;
            }
            if host.process.is_none() {
                self.schedule(ms(10), SimEvent::Start(number, self.hosts[number].incarnation));
            }
        }
    }
}
