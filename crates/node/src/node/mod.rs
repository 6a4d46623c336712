//! The node: a deterministic state machine. [`Node::handle`] takes an event, [`Node::flush`]
//! returns the effects of a turn.
//!
//! A turn handles all waiting events, then flushes. Handling only records requests and steps Raft.
//! `flush` proposes the pending writes of each shard as one entry, begins one leadership check for
//! all waiting reads, and collects messages, one log job for all groups, and jobs for the apply
//! thread.
//!
//! [`Node`] passes each event to one of its parts, and delivers the [`FollowUp`]s that the parts
//! have for each other.

mod requests;
mod timer;
pub(crate) mod view;

use crate::boot::Identity;
use crate::boot::check::StartError;
use crate::cluster::recovery;
use crate::cluster::{Cluster, control_copy};
use crate::config::NodeConfig;
use crate::control::ControlState;
use crate::coordinator::Coordinator;
use crate::peers::Peers;
use crate::protocol::keyspace::SlotMap;
use crate::protocol::message::{PeerMessage, ScanForward};
use crate::protocol::report::Figures;
use crate::protocol::request::Request;
use crate::protocol::stats::NodeStats;
use crate::protocol::status::{GroupView, View};
use crate::router::Router;
use crate::shards::Shards;
use crate::store_worker::StoredStates;
use crate::turn::effect::{Effects, Notice, ReplyTo, Waiter};
use crate::turn::event::{Event, Now};
use crate::turn::{Context, ControlApplied, FollowUp, ScanPartRequest, Turn};
use flotilla_storage::log::Recovered;
use flotilla_types::{GroupId, Instant, NodeId, PlantedFault, ReplicaKey, Rng, Term, Timestamp};
use std::sync::Arc;
use std::time::Duration;

/// One Raft tick.
pub const TICK: Duration = Duration::from_millis(30);
/// A process that has handled no event for this long was paused or starved. It still has to read
/// the messages that arrived meanwhile.
const PAUSE_MIN: Duration = Duration::from_millis(500);
/// After this time with only heartbeats and reports, a node wakes up once per heartbeat instead of
/// once per tick.
const IDLE_AFTER: Duration = Duration::from_secs(2);
/// The delay of a report after a change of members.
const REPORT_SOON: Duration = Duration::from_millis(60);

/// The time between two batches of answers to watches.
const WATCH_PAUSE: Duration = Duration::from_micros(100);

/// The process of a removed node ends with this message.
pub const REMOVED: &str = "this node was removed from the cluster: delete its data directory";

pub struct Node {
    cx: Context,
    turn: Turn,
    identity: Identity,
    router: Router,
    coordinator: Coordinator,
    shards: Shards,
    cluster: Cluster,
    /// Requests that wait for the end of a pause or for a migration, each with its latest start.
    held: Vec<(Instant, Waiter, Request)>,
    next_tick: Instant,
    /// The node is idle after this time, unless something happens.
    busy_until: Instant,
    /// Ticks from `next_tick` on that the idle node sleeps through.
    idle_ticks: u32,
    next_reconcile: Instant,
    next_report: Instant,
    /// Another node has asked for a report.
    report_is_due: bool,
    figures: Figures,
}

impl Node {
    /// Starts a node with the contents of its log and its store. `stored` comes from
    /// [`crate::StoreWorker::open`].
    ///
    /// # Errors
    /// If the node has no cluster, or if Raft cannot continue with the recovered state.
    pub fn start(
        config: NodeConfig,
        identity: Identity,
        recovered: Recovered,
        stored: StoredStates,
        mut rng: Rng,
        now: Now,
    ) -> Result<Node, StartError> {
        let mut control = identity
            .last_control()
            .map_err(|error| {
                StartError::Damaged(format!("the control state in the identity: {error}"))
            })?
            .ok_or(StartError::NoCluster)?;
        // The store may have a later control state than the identity.
        for state in stored
            .iter()
            .filter(|(key, _)| key.group == GroupId::CONTROL)
            .filter_map(|(_, state)| state.as_ref().ok())
        {
            if let Some(later) =
                state.control.as_ref().filter(|stored| stored.epoch >= control.epoch)
            {
                control = ControlState::clone(later);
            }
        }
        let me = identity.node;
        let peers = Peers::new(me, now.instant);
        let cx = Context {
            config,
            me,
            started: now.instant,
            now,
            awake_since: now.instant,
            slots: Arc::new(control.layout.slots.clone()),
            control,
            peers,
            is_shutting_down: false,
            paused_until: Instant::ZERO,
        };
        let run = rng.next_u64();
        let mut turn = Turn::starting_at(run >> 16);
        let mut node = Node {
            router: Router::default(),
            coordinator: Coordinator::new(run),
            shards: Shards::start(recovered, stored, rng, &cx, &mut turn)?,
            cluster: Cluster::new(now.instant),
            held: Vec::new(),
            next_tick: now.instant + TICK,
            busy_until: now.instant + IDLE_AFTER,
            idle_ticks: 0,
            next_reconcile: now.instant,
            next_report: now.instant,
            report_is_due: false,
            figures: Figures::default(),
            identity,
            cx,
            turn,
        };
        node.deliver();
        node.turn.effects.peers = Some(node.cx.peers.list(&node.cx.control));
        Ok(node)
    }

    /// What the next reports say about the process.
    pub fn figures_mut(&mut self) -> &mut Figures {
        &mut self.figures
    }

    // ---- events ----

    fn set_time(&mut self, now: Now) {
        if now.instant.saturating_since(self.cx.now.instant) >= PAUSE_MIN + TICK * self.idle_ticks {
            self.cx.awake_since = now.instant;
            self.cx.peers.handle_pause(now.instant);
        }
        self.cx.now = now;
    }

    /// Handles an event. Its effects come with the next [`Node::flush`].
    pub fn handle(&mut self, event: Event, now: Now) {
        self.set_time(now);
        self.busy_until = self.busy_until.max(match &event {
            Event::Timer => Instant::ZERO,
            Event::Messages { messages, .. } if messages.iter().all(PeerMessage::is_periodic) => {
                Instant::ZERO
            }
            // Ticks enforce the deadline.
            Event::Request { expires, .. } => *expires + IDLE_AFTER,
            _ => now.instant + IDLE_AFTER,
        });
        let Node { cx, turn, shards, cluster, .. } = self;
        match event {
            Event::Request { ticket, request, expires } if cx.is_paused() && request.is_write() => {
                self.held.push((
                    now.instant + (expires - now.instant) / 2,
                    Waiter { to: ReplyTo::Local(ticket), expires },
                    request,
                ));
            }
            Event::Request { ticket, request, expires } => {
                self.handle_request(Waiter { to: ReplyTo::Local(ticket), expires }, request)
            }
            Event::Messages { from, messages } => {
                cx.peers.note_heard(from, now.instant);
                for message in messages {
                    self.handle_message(from, message);
                    self.deliver();
                }
            }
            Event::LinkUp { peer } => self.handle_link_up(peer),
            Event::LinkDown { peer, refused } => self.handle_link_down(peer, refused),
            Event::PeerAt { peer, address } => {
                cx.peers.note_address(peer, address, &cx.control, &mut turn.effects)
            }
            Event::Duplicate { peer } => cx.peers.duplicates.note(peer, cx.now.instant),
            Event::Removed { by } => {
                if cluster.control_copy.trusts_removal(by, &shards.control_group(), cx) {
                    turn.effects.fatal =
                        Some(format!("{REMOVED} (reported by {})", cx.control.name_of(by)));
                }
            }
            Event::LogSynced { job } => shards.handle_log_synced(job, cx, turn),
            Event::LogDiskFull => shards.handle_log_disk_full(turn),
            Event::DiskRoom { is_low } => shards.handle_disk_room(is_low, turn),
            Event::AppendUnsent { group, to } => shards.handle_append_unsent(group, to),
            Event::Store(event) => shards.handle_store(event, cx, turn),
            Event::Scanned { part, scanned } => shards.handle_scanned(part, scanned, cx, turn),
            Event::Timer => self.handle_timer(),
            Event::ShutDown => self.hand_over(),
        }
        self.deliver();
    }

    fn handle_message(&mut self, from: NodeId, message: PeerMessage) {
        let Node { cx, turn, router, shards, cluster, .. } = self;
        let now = cx.now.instant;
        match message {
            // Replicas.
            PeerMessage::Raft { group, message } => {
                shards.handle_raft(from, group, message, cx, turn)
            }
            PeerMessage::Gone { group, replica } => shards.handle_gone(group, replica, cx, turn),
            PeerMessage::ReadConfirm(question) => shards.handle_read_confirm(from, &question, turn),
            PeerMessage::ReadConfirmed(answer) => shards.handle_read_confirmed(from, &answer),
            PeerMessage::SnapshotChunk { .. } => {
                shards.handle_snapshot_chunk(from, message, cx, turn)
            }
            PeerMessage::SnapshotTaken { transfer, number, accepted, .. } => {
                shards.handle_snapshot_taken(from, transfer, number, accepted, cx, turn);
            }
            PeerMessage::LeaderCommits(commits) => shards.handle_commits(from, &commits, cx, turn),
            PeerMessage::Digest { group, replica, index, hash } => {
                shards.handle_checkpoint(group, replica, index, hash, turn)
            }
            PeerMessage::Scrubbed { group, replica, index, term, hash } => {
                shards.handle_scrub_answer(group, replica, (index, term), hash, cx, turn);
            }
            PeerMessage::Diverged { group, replica, index } => {
                shards.handle_diverged(group, replica, index, turn)
            }
            PeerMessage::InventoryRequest { number } => {
                turn.send(
                    from,
                    PeerMessage::Inventory { number, inventory: shards.inventory(cx).encode() },
                );
            }
            // Requests of clients.
            PeerMessage::Forward(forward) => {
                router.handle_forward(from, forward, &|group| shards.local(group), cx, turn)
            }
            PeerMessage::Reply { id, reply, leader } => {
                router.handle_reply(
                    from,
                    (id, reply, leader),
                    &|group| shards.local(group),
                    cx,
                    turn,
                );
            }
            PeerMessage::Scan(ScanForward { number, expires_in_ms, groups, request }) => {
                let expires = now + Duration::from_millis(u64::from(expires_in_ms));
                shards.serve_scan(
                    ScanPartRequest { id: (from, number), groups, request, expires },
                    cx,
                    turn,
                );
            }
            PeerMessage::Pause(ms) => self.pause(ms),
            PeerMessage::Finish(id, participants) => {
                self.coordinator.finish(id, participants, cx, turn)
            }
            PeerMessage::ScanPart { number, answer } => {
                router.handle_scan_part(
                    (from, number),
                    answer,
                    &|group| shards.local(group),
                    cx,
                    turn,
                );
            }
            // The cluster.
            PeerMessage::Report(bytes) => {
                cluster.handle_report(from, bytes, &shards.control_group(), cx, turn)
            }
            PeerMessage::ReportAsk => self.report_is_due = true,
            PeerMessage::ControlCopy(bytes) => {
                if let Some(control) =
                    cluster.control_copy.handle_copy(from, bytes, &shards.control_group(), cx, turn)
                {
                    self.adopt_control(&control);
                }
            }
            PeerMessage::ControlAsk { epoch, orphan } => {
                control_copy::handle_ask(from, epoch, orphan, cx, turn)
            }
            PeerMessage::ControlEpoch { epoch, report_at } => {
                cluster.control_copy.handle_epoch(
                    from,
                    (epoch, report_at),
                    &shards.control_group(),
                    cx,
                    turn,
                );
            }
            PeerMessage::Inventory { number, inventory } => {
                cluster.handle_inventory(
                    from,
                    number,
                    inventory,
                    &shards.control_group(),
                    cx,
                    turn,
                );
            }
            PeerMessage::RecoveryOrder(order) => recovery::handle_order(order, cx, turn),
            // The other nodes.
            PeerMessage::Addresses(addresses) => {
                cx.peers.handle_addresses(addresses, &cx.control, &mut turn.effects)
            }
            PeerMessage::LeaderCommitsSeen { asked, clock } => {
                cx.peers.handle_monotonic_clock(from, asked, clock, now)
            }
            PeerMessage::Degraded { reason } => cx.peers.handle_degraded(from, reason, now),
            PeerMessage::Clock { wall } => cx.peers.handle_clock(from, wall, cx.now),
        }
    }

    /// Passes the follow-ups of the last call to their parts. Each one is complete, with its own
    /// follow-ups, before the next one.
    fn deliver(&mut self) {
        if self.turn.follow_ups.is_empty() {
            return;
        }
        let mut follow_ups = std::mem::take(&mut self.turn.follow_ups);
        for follow_up in follow_ups.drain(..) {
            let Node { cx, turn, router, shards, cluster, .. } = self;
            match follow_up {
                FollowUp::Serve(served) => match served.request {
                    request @ (Request::Join(_) | Request::Admin(_) | Request::ClusterStatus) => {
                        cluster.handle_request(
                            served.waiter,
                            request,
                            &shards.control_group(),
                            cx,
                            turn,
                        );
                    }
                    _ => shards.serve(served, cx, turn),
                },
                FollowUp::Route { group, waiter, request } => {
                    router.route_again(
                        group,
                        waiter,
                        request,
                        &|group| shards.local(group),
                        cx,
                        turn,
                    );
                }
                FollowUp::Send { waiter, request } => {
                    router.route(waiter, request, &|group| shards.local(group), cx, turn)
                }
                FollowUp::Answered { task, reply, .. } if shards.has_migration_task(task) => {
                    shards.handle_migration_reply(task, reply, cx, turn)
                }
                FollowUp::Answered { task, participant, reply } => {
                    self.coordinator.handle_reply(task, participant, reply, cx, turn)
                }
                FollowUp::Moved { waiter, request, released } => {
                    self.handle_moved(waiter, request, released)
                }
                FollowUp::Finish(id, participants) => {
                    self.coordinator.finish(id, participants, cx, turn)
                }
                FollowUp::LeaderFound(group) => {
                    router.handle_leader_found(group, &|group| shards.local(group), cx, turn)
                }
                FollowUp::ServeScan(part) => shards.serve_scan(part, cx, turn),
                FollowUp::ScanServed { part, answer } => {
                    router.handle_scan_served(part, answer, &|group| shards.local(group), cx, turn);
                }
                FollowUp::ControlApplied(applied) => self.handle_control_applied(applied),
                FollowUp::ControlConfirmed => shards.replace_hidden_replicas(cx, turn),
                FollowUp::ReportSoon => {
                    self.next_report = self.next_report.min(cx.now.instant + REPORT_SOON)
                }
                FollowUp::Propose { mut command, proposer } => {
                    if cx.config.has_fault(PlantedFault::OpenWithFewerVoters) {
                        command.plant_single_voter();
                    }
                    let at = shards.propose_control(&command, turn);
                    cluster.handle_proposed(proposer, at, turn);
                }
                FollowUp::RecoverControl(recovery) => {
                    shards.begin_control_recovery(*recovery, cx, turn)
                }
            }
            self.deliver();
        }
        // Most requests have a follow-up, so the memory is reused.
        self.turn.follow_ups = follow_ups;
    }

    // ---- the control state ----

    fn handle_control_applied(&mut self, applied: ControlApplied) {
        if let Some(control) = &applied.state {
            self.adopt_control(control);
        }
        let Node { cx, turn, shards, cluster, .. } = self;
        if applied.is_recovered {
            // The other nodes do not know yet which node to report to.
            for node in cx.peers.linked() {
                turn.send(node, PeerMessage::ControlCopy(cx.control.encode()));
            }
        }
        for (index, term, answer) in applied.answers {
            cluster.handle_answer((index, term), &answer, &shards.control_group(), cx, turn);
        }
    }

    /// Replaces the control state by a newer one.
    fn adopt_control(&mut self, control: &ControlState) {
        let Node { cx, turn, router, shards, identity, .. } = self;
        if control.epoch < cx.control.epoch {
            return;
        }
        let has_only_voter =
            |control: &ControlState| control.groups.values().any(|record| record.is_only_on(cx.me));
        let (peers_before, had_only_voter) =
            (cx.peers.list(&cx.control), has_only_voter(&cx.control));
        let has_only_voter = has_only_voter(control);
        let has_new_access = (&control.users, &control.authorities, &control.join_tokens)
            != (&cx.control.users, &cx.control.authorities, &cx.control.join_tokens);
        let has_new_layout = control.layout != cx.control.layout;
        if has_new_layout {
            cx.slots = Arc::new(control.layout.slots.clone());
            turn.follow_ups.push(FollowUp::ReportSoon);
        }
        cx.control = control.clone();
        cx.peers.drop_agreed_addresses(&cx.control);
        let peers = cx.peers.list(&cx.control);
        let has_new_peers = peers != peers_before;
        if has_new_peers {
            if !cx.config.has_fault(PlantedFault::RemovedKeyAccepted)
                || peers.removed == peers_before.removed
            {
                turn.effects.peers = Some(peers);
            }
            for node in cx.peers.drop_removed(&cx.control) {
                router.handle_link_down(node, cx, turn);
                shards.handle_link_down(node, false, cx, turn);
            }
        }
        // A node that restarts without a control replica must know its peers, its users, the slots,
        // and whether others have its data.
        if has_new_peers || has_new_access || has_new_layout || has_only_voter != had_only_voter {
            identity.control = cx.control.encode();
            shards.save_identity(identity.encode());
        }
        if cx.is_removed(cx.me) {
            turn.effects.fatal = Some(REMOVED.to_owned());
        }
        shards.handle_control(cx, turn);
        let control = shards.control_group();
        if control.leads {
            for (node, _) in cx
                .control
                .members()
                .filter(|(node, _)| cx.peers.is_linked(*node) && !control.has_replica_on(*node))
            {
                turn.send(node, PeerMessage::ControlCopy(cx.control.encode()));
            }
        }
    }

    // ---- connections ----

    fn handle_link_up(&mut self, peer: NodeId) {
        let Node { cx, turn, router, shards, .. } = self;
        if cx.is_removed(peer) {
            return; // It was removed while this event waited.
        }
        cx.peers.handle_link_up(peer, cx.now.instant);
        router.handle_link_up();
        shards.handle_link_up(peer);
        turn.notify(Notice::info("the link is up").of_peer(cx.control.name_of(peer)));
        turn.send(peer, PeerMessage::Clock { wall: cx.now.wall });
        // After a restart, the control state here may be old, and may not even have the present
        // control voters.
        turn.send(peer, PeerMessage::ControlAsk { epoch: cx.control.epoch, orphan: None });
        cx.peers.send_addresses(peer, &mut turn.effects);
    }

    fn handle_link_down(&mut self, peer: NodeId, refused: bool) {
        let Node { cx, turn, router, shards, .. } = self;
        let was_up = cx.peers.handle_link_down(peer, cx.now.instant);
        let line =
            if refused { "the link is down: its process has ended" } else { "the link is down" };
        let notice = if was_up { Notice::info(line) } else { Notice::debug(line) };
        turn.notify(notice.of_peer(cx.control.name_of(peer)));
        router.handle_link_down(peer, cx, turn);
        shards.handle_link_down(peer, refused, cx, turn);
    }

    /// Ends the turn, and returns its effects.
    pub fn flush(&mut self, now: Now) -> Effects {
        self.set_time(now);
        self.shards.resume_transfers(&self.cx, &mut self.turn);
        self.shards.advance_migrations(&self.cx, &mut self.turn);
        self.deliver();
        while self.shards.advance_group(&self.cx, &mut self.turn) {
            self.deliver();
        }
        self.shards.begin_reads(&self.cx, &mut self.turn);
        self.deliver();
        self.shards.send_jobs(&self.cx, &mut self.turn);
        // The next turn usually has as many.
        let Effects { messages, replies, .. } = &self.turn.effects;
        let next = Effects {
            messages: Vec::with_capacity(messages.len()),
            replies: Vec::with_capacity(replies.len()),
            ..Effects::default()
        };
        std::mem::replace(&mut self.turn.effects, next)
    }

    /// When [`Event::Timer`] is due.
    pub fn next_timer(&self) -> Instant {
        if self.shards.has_due_watches() {
            return self.cx.now.instant + WATCH_PAUSE;
        }
        if let Some(due) = self.shards.next_copy_step() {
            return due.max(self.cx.now.instant).min(self.next_tick);
        }
        if self.cx.now.instant > self.busy_until {
            self.next_tick + TICK * self.idle_ticks
        } else {
            self.next_tick
        }
    }

    pub fn id(&self) -> NodeId {
        self.cx.me
    }

    /// The latest control state that this node has.
    pub fn control(&self) -> &ControlState {
        &self.cx.control
    }

    /// The shards that this node sends requests to.
    pub fn slots(&self) -> &Arc<SlotMap> {
        &self.cx.slots
    }

    /// The cluster and this node, as of the last event.
    pub fn view(&self) -> View<'_> {
        View { cx: &self.cx, shards: &self.shards, cluster: &self.cluster, router: &self.router }
    }

    /// The time of a majority as of the last event, or this node's own while that is unknown.
    pub fn time(&self) -> Timestamp {
        Some(self.cx.time()).filter(|time| *time != Timestamp(0)).unwrap_or(self.cx.now.wall)
    }

    /// The node that would get a request for the group now.
    pub fn route_of(&self, group: GroupId) -> Option<NodeId> {
        self.router.route_of(group, &|group| self.shards.local(group), &self.cx)
    }

    /// The replicas on this node.
    pub fn inspect(&self) -> impl Iterator<Item = GroupView> + '_ {
        self.shards.views()
    }

    /// The replicas that lead, with their terms.
    pub fn leaderships(&self) -> impl Iterator<Item = (ReplicaKey, Term)> + '_ {
        self.shards.leaderships()
    }

    pub fn stats(&mut self) -> &NodeStats {
        let stats = &mut self.turn.stats;
        self.shards.add_stats(stats);
        stats.lock_waiters += self.coordinator.queued() as u64;
        let time = self.cx.time();
        stats.time_ahead_ms = time.0.saturating_sub(self.cx.now.wall.0);
        stats.shard_clock_ahead_ms = self.shards.clock_ahead_ms(time, &self.cx);
        stats.last_backup_ms = self.cx.control.last_backup.0;
        (stats.shards, stats.migrations) =
            (self.cx.slots.shard_count().into(), self.cx.control.layout.ended);
        stats.scan_bytes = self.router.scan_bytes() as u64;
        stats
    }
}

#[cfg(test)]
mod tests;
