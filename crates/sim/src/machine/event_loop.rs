//! The event loop of a simulated node, and the messages that it sends. `flotilla_runtime::driver`
//! does the same for a real node.

use crate::checkers::{memory, replica_agreement, time};
use crate::clients::history::Moment;
use crate::coverage::Capability;
use crate::machine::clock::true_time;
use crate::machine::network::{HostNumber, Pipe, Stream};
use crate::world::{SimEvent, World};
use bytes::{Bytes, BytesMut};
use flotilla_node::turn::effect::NoticeKind;
use flotilla_node::{Event, QuestionJob};
use flotilla_protocol::admin::REMOVED;
use flotilla_protocol::message::{Channel, PeerMessage};
use flotilla_protocol::request::Reply;
use flotilla_storage::disk::DiskError;
use flotilla_storage::log::LogError;
use flotilla_types::{Feature, GroupId, NodeId, PlantedFault};
use std::collections::BTreeMap;
use std::time::Duration;

/// Number of Raft messages per direction that may arrive again after a reconnect.
const REPEATS_MAX: usize = 8;
/// A request to remove a node can take effect for this time after it was sent.
const REMOVAL_LATE_MAX: Duration = Duration::from_secs(10);

impl World {
    pub(crate) fn timer(&mut self, number: HostNumber) {
        let now = self.now;
        let host = &mut self.hosts[number];
        let clock = host.clock;
        let Some(running) = host.running() else { return };
        if running.timer_scheduled > now {
            return;
        }
        running.timer_scheduled = Moment(0);
        if running.node.next_timer() > clock.now(now).instant {
            return self.schedule_timer(number);
        }
        if !running.turn_scheduled {
            running.turn_scheduled = true;
            self.turn(number);
        }
    }

    fn schedule_timer(&mut self, number: HostNumber) {
        let now = self.now;
        let host = &mut self.hosts[number];
        let (clock, incarnation) = (host.clock, host.incarnation);
        let Some(running) = host.running() else { return };
        // An event that wakes an idle node makes the timer earlier.
        let at = clock.when(running.node.next_timer()).max(Moment(now.0 + 1));
        if now < running.timer_scheduled && running.timer_scheduled <= at {
            return;
        }
        running.timer_scheduled = at;
        self.queue.push(at, SimEvent::Timer(number, incarnation));
    }

    /// One turn of a node's loop: the node handles all waiting events, then its effects are carried
    /// out.
    pub(crate) fn turn(&mut self, number: HostNumber) {
        self.note_wrong_clocks(number);
        let host = &self.hosts[number];
        let incarnation = host.incarnation;
        let runs_at = host.paused_until.max(host.sickness.next_turn(self.now));
        if runs_at > self.now {
            return self.queue.push(runs_at, SimEvent::Turn(number, incarnation));
        }
        if self.now == host.paused_until {
            // As in the server, connections look at their sockets first.
            self.serve(number);
        }
        self.note_time_of_writes(number);
        let host = &mut self.hosts[number];
        let now = host.clock.now(self.now);
        let Some(running) = host.running() else { return };
        running.turn_scheduled = false;
        let count = running.inbox.len();
        for event in running.inbox.drain(..) {
            running.node.handle(event, now);
        }
        // As in the server, waiting events come first: after a pause, a heartbeat may be among
        // them.
        if running.node.next_timer() <= now.instant {
            // Each node holds its writes back in some seconds, and not in others.
            let seconds = now.instant.as_nanos() / 1_000_000_000;
            let is_limit = (seconds + number as u64).is_multiple_of(3);
            running.node.handle(Event::DiskPace { is_limit }, now);
            running.node.handle(Event::Timer, now);
        }
        let effects = running.node.flush(now);
        let led: Vec<_> = running.node.leaderships().collect();
        let stats = *running.node.stats();
        let was = std::mem::replace(&mut running.elections_won, stats.elections_won);
        let scrubs_were = std::mem::replace(&mut running.scrubs_whole, stats.scrubs_whole);
        let unlogged = stats.writes_without_effect;
        if std::mem::replace(&mut running.writes_without_effect, unlogged) < unlogged {
            self.coverage.capability(Capability::NoEffect, self.now);
        }
        self.trace.note(self.now, "turn", &[number as u64, count as u64], || {
            format!("n{}: {count} events", number + 1)
        });
        self.trace_groups(number);
        self.check_sent_calls(number, &effects);
        self.check_control_copy(number);
        self.watch_turn(number);
        self.check_time(number);
        let budget = &self.scenario.node.memory;
        if let Err(violation) = memory::check(&stats, budget, self.scenario.item_bytes_max()) {
            self.note_violation(violation);
        }
        for (key, term) in led {
            if let Err(violation) = self.leaders.observe(key.group, term, key.replica) {
                self.note_violation(violation);
            }
        }
        for _ in was..stats.elections_won {
            self.coverage.capability(Capability::Election, self.now);
        }
        for _ in scrubs_were..stats.scrubs_whole {
            self.coverage.capability(Capability::Scrub, self.now);
        }
        let is_planted = self.scenario.plant.is_some_and(PlantedFault::is_to_be_healed);
        let is_damaged = !self.hosts[number].flipped_rows.is_empty();
        if !is_planted && !is_damaged && stats.scrub_differing + stats.scrub_damage > 0 {
            self.fail("scrub", format!("n{} found that rows differ, or are damaged", number + 1));
        }
        if let Some(peers) = effects.peers {
            let numbered = peers
                .linked
                .into_iter()
                .filter_map(|(node, peer)| Some((node, self.host_at(&peer.address)?)))
                .collect();
            let is_removed = |other: &HostNumber| {
                self.network
                    .peer_of(number, *other)
                    .is_some_and(|node| peers.removed.contains(&node))
            };
            let ending: Vec<HostNumber> = (0..self.hosts.len()).filter(is_removed).collect();
            if let Some(running) = self.hosts[number].running() {
                running.peers = numbered;
                running.removed = peers.removed;
            }
            for other in ending {
                self.close_end(number, other, false);
            }
        }
        for notice in effects.notices {
            // The node replaces such a replica. That must not hide the loss.
            if let Some(kind) = notice.kind {
                let property = match kind {
                    NoticeKind::Diverged => replica_agreement::PROPERTY,
                    NoticeKind::LostEntries => "log",
                };
                self.fail(property, format!("n{}: {}", number + 1, notice.line));
            }
            self.trace.note(self.now, "notice", &[number as u64], || {
                format!("n{}: {notice:?}", number + 1)
            });
        }
        self.send_all(number, effects.messages);
        for (reply_id, reply) in effects.replies {
            let after = Duration::from_micros(self.rng.clients.between(20, 400));
            self.schedule(after, SimEvent::Replied(reply_id.0, Box::new(reply)));
        }
        let read_delay = self.hosts[number].sickness.at(self.now).reads;
        for job in effects.reads {
            // Some reads run immediately, others on another thread.
            let after = Duration::from_micros(if self.rng.machines.chance(1, 2) {
                0
            } else {
                self.rng.machines.below(1_000)
            });
            self.schedule(after + read_delay, SimEvent::Read(number, incarnation, Box::new(job)));
        }
        for QuestionJob { from, number: asked, question } in effects.questions {
            self.pass_to_sentinel(number, &question);
            self.deliver(number, Event::Answered { to: from, number: asked, body: question.body });
        }
        self.pass_to_executor(number, effects.calls, effects.garbage, effects.due_hashes);
        let (slow_until, delay) = self.hosts[number].slow_scans;
        let scan_delay = if self.now < slow_until { delay } else { Duration::ZERO };
        for job in effects.scans {
            let after = scan_delay + Duration::from_micros(self.rng.machines.below(2_000));
            self.schedule(after + read_delay, SimEvent::Scan(number, incarnation, Box::new(job)));
        }
        if let Some(running) = self.hosts[number].running() {
            running.log_queue.extend(effects.log);
            running.store_queue.extend(effects.store);
        }
        self.check_log_queue(number);
        self.begin_log_job(number);
        self.begin_store_job(number);
        if let Some(reason) = effects.fatal {
            self.stopped(number, &reason);
        } else {
            self.schedule_timer(number);
        }
    }

    fn check_control_copy(&mut self, number: HostNumber) {
        let Some(running) = self.hosts[number].running() else { return };
        if let Err(violation) = self.control_copies.observe(running.id, running.node.control()) {
            self.note_violation(violation);
        }
    }

    /// Wrong clocks may set a node's time only if they are half of the counted nodes. That is a
    /// limit in docs/concepts/guarantees.md.
    fn note_wrong_clocks(&mut self, number: HostNumber) {
        if self.hosts.iter().all(|host| !host.clock.is_wrong()) || self.time_lost.is_some() {
            return;
        }
        let Some(running) = self.hosts[number].running() else { return };
        let control = running.node.control();
        let names =
            Vec::from_iter(control.counted_nodes().into_iter().map(|id| control.name_of(id)));
        let wrong =
            self.hosts.iter().filter(|host| host.clock.is_wrong() && names.contains(&host.name));
        if 2 * wrong.count() >= names.len() {
            self.time_lost = Some(self.now);
        }
    }

    /// Tests that set clocks do so in a healed world.
    fn check_time(&mut self, number: HostNumber) {
        // The turn may have changed which nodes count.
        self.note_wrong_clocks(number);
        if self.healed || self.time_lost.is_some() {
            return;
        }
        let host = &mut self.hosts[number];
        let Some(used) = host.running().map(|running| running.node.view().time()) else { return };
        if let Err(violation) = time::check(&host.name, used, true_time(self.now)) {
            self.note_violation(violation);
        }
    }

    /// Adds changes of a node's groups to the trace, if it is kept.
    fn trace_groups(&mut self, number: HostNumber) {
        if !self.trace.has_lines() {
            return;
        }
        let Some(running) = self.hosts[number].running() else { return };
        let views: Vec<_> = running.node.inspect().collect();
        for view in views {
            let (voters, outgoing) = (
                view.membership.voters.keys().collect::<Vec<_>>(),
                view.membership.outgoing.keys().collect::<Vec<_>>(),
            );
            let learners = view.membership.learners.keys().collect::<Vec<_>>();
            let text = format!(
                "n{} {}/{} {:?} in {} of {:?}, voters {voters:?} out {outgoing:?} learners \
                 {learners:?}",
                number + 1,
                view.group,
                view.replica,
                view.role,
                view.term,
                view.leader
            );
            if self.shown.get(&(number, view.group)) != Some(&text) {
                self.trace.add_line(
                    self.now,
                    &format!("group {text} (applied {}, commit {})", view.applied, view.commit),
                );
                self.shown.insert((number, view.group), text);
            }
        }
    }

    /// A node has stopped itself.
    fn stopped(&mut self, number: HostNumber, reason: &str) {
        self.trace
            .note(self.now, "stopped", &[number as u64], || format!("n{}: {reason}", number + 1));
        if reason.starts_with(REMOVED)
            && let Some(asked) = self.hosts[number].removal_requested
        {
            // The machine becomes a new node with the same name. A late request can still remove
            // it.
            self.hosts[number].removal_requested =
                Some(asked).filter(|asked| self.now.since(*asked) < REMOVAL_LATE_MAX);
            self.coverage.capability(Capability::Removal, self.now);
            self.kill(number, false);
            self.empty_data_dir(number);
            let after = Duration::from_millis(self.rng.machines.between(100, 3_000));
            return self.schedule(after, SimEvent::Start(number, self.hosts[number].incarnation));
        }
        self.fail("stop", format!("n{} stopped: {reason}", number + 1));
    }

    /// The log failed. Here, the simulation injects only failures of directory syncs.
    pub(crate) fn log_failed(&mut self, number: HostNumber, error: &LogError) {
        match error {
            LogError::Disk(DiskError::Io { attempted: "sync directory", .. }) => {
                self.die_before_power_loss(number)
            }
            error => self.stopped(number, &format!("the log failed: {error}")),
        }
    }

    pub(crate) fn host_at(&self, address: &str) -> Option<HostNumber> {
        let name = address.split(':').next()?;
        self.hosts.iter().position(|host| host.name == name)
    }

    pub(crate) fn send_all(&mut self, number: HostNumber, messages: Vec<(NodeId, PeerMessage)>) {
        let mut frames: BTreeMap<(HostNumber, Stream), BytesMut> = BTreeMap::new();
        let mut larges: Vec<(Pipe, Option<GroupId>, Bytes)> = Vec::new();
        for (node, message) in messages {
            self.watch_message(&message);
            if matches!(message, PeerMessage::Left(_))
                && !Feature::WaitedDepartures.is_allowed_at(self.scenario.formats.max)
            {
                self.fail("messages", format!("the format level does not allow {message:?}"));
            }
            let Some(to) = (0..self.hosts.len())
                .find(|to| *to != number && self.network.peer_of(number, *to) == Some(node))
            else {
                continue;
            };
            let carries_data = match &message {
                PeerMessage::Raft { group, message } => {
                    (message.entry_count() > 0).then_some(*group)
                }
                PeerMessage::SnapshotChunk { group, .. } => Some(*group),
                PeerMessage::ControlCopy(_) | PeerMessage::ControlChanges(_) => {
                    Some(GroupId::CONTROL)
                }
                _ => None,
            };
            match &mut self.last_messages {
                Some((host, 0)) if *host == number => break,
                Some((host, left)) if *host == number => {
                    *left -= usize::from(
                        carries_data.is_some()
                            || matches!(
                                message,
                                PeerMessage::Forward(_) | PeerMessage::Reply { .. }
                            ),
                    );
                }
                _ => {}
            }
            if carries_data.is_some_and(|group| self.isolated == Some((group, to))) {
                continue;
            }
            let raft = if let PeerMessage::Raft { group, message } = &message {
                Some((*group, message))
            } else {
                None
            };
            if let Some((group, raft)) = raft
                && self.loss.0 > self.now
                && self.rng.network.below(1_000) < self.loss.1
            {
                // It is lost on the way, or the link is full. In that case the link reports it.
                if raft.entry_count() > 0 && self.rng.network.chance(1, 2) {
                    self.deliver(number, Event::AppendUnsent { group, to: raft.to() });
                }
                continue;
            }
            let updates_copy = matches!(
                message,
                PeerMessage::ControlCopy(_)
                    | PeerMessage::ControlChanges(_)
                    | PeerMessage::ControlFetch { .. }
            );
            if updates_copy && self.loss.0 > self.now && self.rng.network.below(1_000) < self.loss.1
            {
                continue;
            }
            let is_raft = raft.is_some();
            if let PeerMessage::Reply { reply, .. } = &message
                && !matches!(reply, Reply::Failed(_))
            {
                self.coverage.capability(Capability::Forward, self.now);
            }
            let ordered_by = message.ordered_by();
            let large = Pipe { from: number, to, stream: Stream::Large };
            let is_large = message.encoded_bytes_about() > self.scenario.small_bytes_max
                || ordered_by.is_some_and(|group| {
                    self.network.holds(large, group)
                        || larges.iter().any(|(pipe, of, _)| (*pipe, *of) == (large, ordered_by))
                });
            let mut apart = BytesMut::new();
            let frame = match message.channel() {
                Channel::Bulk => frames.entry((to, Stream::Bulk)).or_default(),
                Channel::Main if is_large => &mut apart,
                Channel::Main => frames.entry((to, Stream::Main)).or_default(),
            };
            let start = frame.len();
            frame.reserve(message.encoded_bytes_about());
            message.encode(frame);
            if is_raft && self.rng.network.chance(1, 64) {
                let repeats = self.repeats.entry((number, to)).or_default();
                repeats.push_back(Bytes::copy_from_slice(&frame[start..]));
                if repeats.len() > REPEATS_MAX {
                    repeats.pop_front();
                }
            }
            if !apart.is_empty() {
                larges.push((large, ordered_by, apart.freeze()));
            }
        }
        for ((to, stream), frame) in frames {
            self.send(Pipe { from: number, to, stream }, None, frame.freeze());
        }
        for (pipe, group, frame) in larges {
            self.send(pipe, group, frame);
        }
    }
}
