//! The node: a deterministic state machine. [`Node::handle`] takes an event, [`Node::flush`]
//! returns the effects of a turn.
//!
//! A turn handles all waiting events, then flushes. Handling only records requests and steps Raft.
//! `flush` proposes the pending writes of each shard as one entry, begins one leadership check for
//! all waiting reads, and collects messages, one log job for all groups, and jobs for the apply
//! thread.
//!
//! [`Node`] passes each event to one of its parts, and delivers the follow-ups that the parts
//! have for each other.

mod control;
mod follow_ups;
mod links;
mod lost_writes;
mod messages;
mod requests;
mod timer;
mod view;

use crate::boot::Identity;
use crate::boot::check::StartError;
use crate::cluster::Cluster;
use crate::config::NodeConfig;
use crate::coordinator::Coordinator;
use crate::peers::Peers;
use crate::router::Router;
use crate::shards::Shards;
use crate::shards::databases::room::DiskUse;
use crate::shards::group_view::GroupView;
use crate::store_worker::{LocalRows, RowSource, StoredStates};
use crate::turn::effect::{Effects, ReplyTo, Waiter};
use crate::turn::event::{Event, Now};
use crate::turn::{Context, FollowUp, Turn};
use flotilla_control::ControlState;
use flotilla_protocol::admin::REMOVED;
use flotilla_protocol::keyspace::SlotMap;
use flotilla_protocol::message::PeerMessage;
use flotilla_protocol::report::{Figures, KeyLoad};
use flotilla_protocol::request::{Failure, Reply};
use flotilla_protocol::stats::NodeStats;
use flotilla_storage::log::Recovered;
pub use flotilla_types::failure_detection::TICK;
use flotilla_types::failure_detection::{FREEZE_MIN, PAUSE_MIN};
use flotilla_types::index::IndexScope;
use flotilla_types::{GroupId, Instant, NodeId, ReplicaKey, Rng, ShardId, Slots, Term, Timestamp};
use lost_writes::KnownEnds;
use requests::HeldRequest;
use std::sync::Arc;
use std::time::Duration;
pub use view::View;

/// After this time with only heartbeats and reports, a node wakes up once per heartbeat instead of
/// once per tick.
const IDLE_AFTER: Duration = Duration::from_secs(2);

/// The time between two batches of answers to watches.
const WATCH_PAUSE: Duration = Duration::from_micros(100);

pub struct Node {
    cx: Context,
    turn: Turn,
    identity: Identity,
    known_ends: KnownEnds,
    router: Router,
    coordinator: Coordinator,
    shards: Shards,
    cluster: Cluster,
    held: Vec<HeldRequest>,
    /// Empty lists. Most requests have follow-ups at several depths, so their memory is reused.
    spare_follow_ups: Vec<Vec<FollowUp>>,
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
    sentinel: Option<String>,
    has_clients: bool,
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
        let control = stored_control(&identity, &stored)?;
        let me = identity.node;
        let mut peers = Peers::new(me, now.instant);
        peers.recount(&control, now.instant);
        let cx = Context {
            config,
            me,
            started: now.instant,
            now,
            awake_since: now.instant,
            thawed_at: None,
            held_up_at: Default::default(),
            slots: Arc::new(control.layout.slots.clone()),
            control,
            peers,
            is_shutting_down: false,
            paused_until: Instant::ZERO,
            quick_read: Box::new(|_| None),
        };
        let run = rng.next_u64();
        let mut turn = Turn::starting_at(run >> 16);
        let loss = lost_writes::find_in_files(&recovered, &cx);

        let mut node = Node {
            known_ends: KnownEnds::new(&cx),
            router: Router::new(run as u32),
            coordinator: Coordinator::new(run, &cx.config.memory),
            shards: Shards::start(recovered, stored, rng, &cx, &mut turn)?,
            cluster: Cluster::new(now.instant),
            held: Vec::new(),
            spare_follow_ups: Vec::new(),
            next_tick: now.instant + TICK,
            busy_until: now.instant + IDLE_AFTER,
            idle_ticks: 0,
            next_reconcile: now.instant,
            next_report: now.instant,
            report_is_due: false,
            figures: Figures::default(),
            sentinel: None,
            has_clients: false,
            identity,
            cx,
            turn,
        };

        if let Some(reason) = loss {
            node.shards.become_unsure(&reason, &node.cx, &mut node.turn);
        }

        node.begin_log_format();
        node.deliver();
        node.turn.effects.peers = Some(node.cx.peers.list(&node.cx.control));
        Ok(node)
    }

    /// The measurements of the process, for the next reports.
    pub fn figures_mut(&mut self) -> &mut Figures {
        &mut self.figures
    }

    /// HOST:PORT of this node's Sentinel, for the status.
    pub fn set_sentinel(&mut self, address: String) {
        self.sentinel = Some(address);
    }

    /// Without it, writes that have no effect go to the log too.
    pub fn set_quick_read(&mut self, read: crate::turn::QuickRead) {
        self.cx.quick_read = read;
    }

    /// Whether clients are connected, or can connect. The removal of this node waits for them.
    pub fn set_has_clients(&mut self, has_clients: bool) {
        self.has_clients = has_clients;
    }

    /// Caches give way according to these figures.
    pub fn note_disk_use(&mut self, disk: Option<DiskUse>) {
        self.figures.disk_free_bytes = disk.map(|disk| disk.free_bytes);
        self.shards.note_disk_use(disk);
    }

    fn set_time(&mut self, now: Now) {
        if now.instant.saturating_since(self.cx.now.instant) >= PAUSE_MIN + TICK * self.idle_ticks {
            if now.instant >= self.cx.now.instant + FREEZE_MIN {
                self.cx.thawed_at = Some(now.instant);
            }
            self.cx.awake_since = now.instant;
            self.cx.peers.handle_pause(now.instant);
        }
        if self.cx.peers.time.look_for_leap(self.cx.now, now) {
            self.cx.peers.ask_for_clocks(&mut self.turn.effects, now);
        }
        self.cx.now = now;
    }

    /// Postpones the idle state, unless an idle node gets such events too.
    fn stay_busy_for(&mut self, event: &Event) {
        let ends = match event {
            Event::Timer | Event::DiskPace { .. } | Event::Probed(_) => return,
            Event::Messages { messages, .. } if messages.iter().all(PeerMessage::is_periodic) => {
                return;
            }
            // Ticks enforce the deadline.
            Event::Request { expires, .. } => *expires,
            _ => self.cx.now.instant,
        };
        self.busy_until = self.busy_until.max(ends + IDLE_AFTER);
    }

    /// Handles an event. Its effects come with the next [`Node::flush`].
    pub fn handle(&mut self, event: Event, now: Now) {
        self.set_time(now);
        self.stay_busy_for(&event);
        let Node { cx, turn, shards, cluster, .. } = self;
        match event {
            Event::Request { reply_id, request, terms, expires, recipient } => {
                let may_write = request.may_change_something();
                let waiter = Waiter {
                    began: now.instant,
                    terms,
                    recipient,
                    may_write,
                    ..Waiter::new(ReplyTo::Local(reply_id), expires)
                };
                let must_be_held = waiter.must_be_held(cx) && request.is_write();
                if must_be_held && request.is_batch() {
                    turn.answer(waiter.to, Reply::Failed(Failure::interrupted()));
                } else if must_be_held {
                    let latest_start = now.instant + (expires - now.instant) / 2;
                    self.held.push(HeldRequest { latest_start, is_new: true, waiter, request });
                } else {
                    self.handle_request(waiter, request);
                }
            }
            Event::ClientGaveUp => self.router.note_departure(),
            Event::Messages { from, messages } => {
                cx.peers.note_heard(from, now.instant);
                for message in messages {
                    if message.relies_on_log() && self.known_ends.awaits(from) {
                        continue;
                    }
                    self.handle_message(from, message);
                    self.deliver();
                }
                self.known_ends.note_heard();
            }
            Event::Unsent { to, answer } => self.handle_message(to, *answer),
            Event::LinkUp { peer } => self.handle_link_up(peer),
            Event::LinkDown { peer, refused } => self.handle_link_down(peer, refused),
            Event::PeerAt { peer, address } => {
                cx.peers.note_address(peer, address, &cx.control, &mut turn.effects)
            }
            Event::Stranger { peer } => cx.peers.strangers.note(peer, cx.now.instant),
            Event::Duplicate { peer } => cx.peers.duplicates.note(peer, cx.now.instant),
            Event::SeedState { member, state } => self.handle_control_copy(member, state),
            Event::Removed { by } => {
                if cluster.control_copy.trusts_removal(by, &shards.control_group(), cx) {
                    turn.effects.fatal =
                        Some(format!("{REMOVED} (reported by {})", cx.control.name_of(by)));
                }
            }
            Event::LogSynced { job, end } => {
                self.known_ends.note_synced(end);
                shards.handle_log_synced(job, cx, turn);
            }
            Event::LogDiskFull => shards.handle_log_disk_full(turn),
            Event::DiskRoom { is_low } => shards.handle_disk_room(is_low, turn),
            Event::DiskReserve { is_spent } => shards.handle_disk_reserve(is_spent),
            Event::DiskPace { is_limit } => shards.handle_disk_pace(is_limit),
            Event::Probed(sample) => cx.peers.handle_sample(sample, now.instant),
            Event::LogRead { replica, entries } => shards.handle_log_read(replica, entries, turn),
            Event::AppendUnsent { group, to } => shards.handle_append_unsent(group, to),
            Event::Store(event) => shards.handle_store(event, cx, turn),
            Event::Scanned { part, scanned } => shards.handle_scanned(part, scanned, cx, turn),
            Event::CommandSampled(key) => shards.note_sampled_command(&key, cx),
            Event::CallEnded { id, reply } => self.router.calls.handle_ended(id, reply, cx, turn),
            Event::Answered { to, number, body } if to == cx.me => {
                self.router.questions.handle_answer(to, number, body, turn)
            }
            Event::Answered { to, number, body } => {
                turn.send(to, PeerMessage::Answer { number, body })
            }
            Event::Timer => self.handle_timer(),
            Event::ShutDown => self.hand_over(),
        }
        self.deliver();
    }

    /// Ends the turn, and returns its effects.
    pub fn flush(&mut self, now: Now) -> Effects {
        self.set_time(now);
        self.router.handle_departures(&self.cx, &mut self.turn);
        self.shards.advance_copies(&self.cx, &mut self.turn);
        self.deliver();
        while self.shards.advance_group(&self.cx, &mut self.turn) {
            self.deliver();
        }
        self.shards.begin_reads(&self.cx, &mut self.turn);
        self.deliver();
        self.shards.send_jobs(&self.cx, &mut self.turn);
        self.withhold_unchecked_terms();
        // The next turn usually has as many.
        let Effects { messages, replies, .. } = &self.turn.effects;
        let mut next = Effects {
            messages: Vec::with_capacity(messages.len()),
            replies: Vec::with_capacity(replies.len()),
            ..Effects::default()
        };
        // A call computes deadlines from the time at which it runs.
        if self.cx.awaits_clocks() {
            next.calls = std::mem::take(&mut self.turn.effects.calls);
        }
        std::mem::replace(&mut self.turn.effects, next)
    }

    /// When [`Event::Timer`] is due.
    pub fn next_timer(&self) -> Instant {
        if self.shards.has_due_watches() {
            return self.next_tick.min(self.cx.now.instant + WATCH_PAUSE);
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

    /// The indexes whose writers may have to wait. The pointer changes with them.
    pub fn lagging_indexes(&self) -> &Arc<Vec<Arc<IndexScope>>> {
        self.shards.lagging_indexes()
    }

    /// The cluster and this node, as of the last event.
    pub fn view(&self) -> View<'_> {
        View { cx: &self.cx, shards: &self.shards, cluster: &self.cluster, router: &self.router }
    }

    /// The time of a majority as of the last event, or this node's own while that is unknown.
    pub fn time(&self) -> Timestamp {
        let time = self.cx.time();
        if time == Timestamp(0) { self.cx.now.wall } else { time }
    }

    /// The node that would get a request for the group now.
    pub fn route_of(&self, group: GroupId) -> Option<NodeId> {
        self.router.route_of(group, &self.shards, &self.cx)
    }

    /// Lets another thread read the replicas on this node.
    pub fn local_rows(&self, store: Arc<dyn RowSource>) -> LocalRows {
        LocalRows::new(self.shards.readable(&self.cx), store)
    }

    /// The shards that this node leads, with their slots.
    pub fn led_shards(&self) -> Vec<(ShardId, Slots)> {
        self.shards.led(&self.cx)
    }

    /// The keys with the most load in the shards that this node leads.
    pub fn hottest_keys(&self) -> Vec<KeyLoad> {
        self.shards.hottest_keys()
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

        stats.shards = self.cx.slots.shard_count().into();
        stats.migrations = self.cx.control.layout.ended;
        stats.scan_bytes = self.router.scan_bytes() as u64;
        stats
    }
}

/// The latest control state in the identity and the store.
fn stored_control(identity: &Identity, stored: &StoredStates) -> Result<ControlState, StartError> {
    let damaged =
        |error| StartError::Damaged(format!("the control state in the identity: {error}"));
    let mut latest = identity.last_control().map_err(damaged)?.ok_or(StartError::NoCluster)?;
    for (key, state) in stored {
        if key.group == GroupId::CONTROL
            && let Ok(state) = state
            && let Some(control) = &state.control
            && control.epoch >= latest.epoch
        {
            latest = ControlState::clone(control);
        }
    }
    Ok(latest)
}

#[cfg(test)]
mod tests;
