//! The periodic work of the node: ticks, reports, and moving groups towards the control state.

use super::{Node, TICK};
use crate::peers::{Partners, Signs};
use crate::turn::effect::StoreJob;
use flotilla_protocol::message::PeerMessage;
use flotilla_protocol::report::Report;
use flotilla_protocol::request::Reply;
use flotilla_types::failure_detection::{PAUSE_MIN, REPORT_INTERVAL};
use std::time::Duration;

/// How often the node compares its groups with the control state.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(100);

impl Node {
    pub(super) fn handle_timer(&mut self) {
        let now = self.cx.now.instant;
        if now < self.next_tick {
            return;
        }
        // Only ticks of a planned sleep count. After a pause, the waiting events come first, and
        // missed ticks are dropped.
        let ticks_late = now.saturating_since(self.next_tick).as_nanos() / TICK.as_nanos();
        let missed = ticks_late.min(self.idle_ticks.into()) as u32;
        self.cx.peers.note_loop_delay(now - (self.next_tick + TICK * missed));
        self.next_tick = (self.next_tick + TICK * (missed + 1)).max(now + TICK / 2);
        self.watch_own_health();
        if std::mem::take(&mut self.report_is_due) {
            self.report();
        }
        self.answer_status_requests();
        self.release_held();
        let dropped = ticks_late - u128::from(missed);
        if (1..PAUSE_MIN.as_nanos() / TICK.as_nanos()).contains(&dropped) {
            self.shards.make_up_ticks(dropped as usize, &self.cx);
        }
        self.tick_parts(missed);
        if now >= self.next_reconcile {
            self.next_reconcile = now + RECONCILE_INTERVAL;
            self.reconcile();
        }
        if now >= self.next_report {
            self.next_report = now + REPORT_INTERVAL;
            self.report();
            let Node { cx, turn, shards, cluster, .. } = self;
            cluster.plan(&shards.control_group(), cx, turn);
            if let Some(allowances) = cluster.send_allowances(&shards.control_group(), cx, turn) {
                shards.handle_allowances(allowances, cx);
            }
            turn.effects.store.push(StoreJob::Sweep);
        }
    }

    fn tick_parts(&mut self, missed: u32) {
        let Node { cx, turn, router, shards, .. } = self;
        shards.tick(missed as usize, cx, turn);
        let is_idle = cx.now.instant > self.busy_until;
        self.idle_ticks = if is_idle { shards.idle_ticks(cx) as u32 } else { 0 };
        cx.peers.look_for_fault(&cx.control, cx.now.instant);
        router.tick(shards, cx, turn);
        self.deliver();
        let Node { cx, turn, router, shards, .. } = self;
        router.sessions.tick(cx, turn);
        self.coordinator.tick(&|group| router.route_of(group, shards, cx).is_some(), cx, turn);
        cx.peers.time.advance(&cx.control, cx.now);
        self.monitor_peers();
        if self.shards.is_heartbeat_tick(&self.cx) {
            self.announce_log_end();
        }
        self.deliver();
    }

    fn monitor_peers(&mut self) {
        let Node { cx, turn, router, shards, .. } = self;
        let effects = &mut turn.effects;
        let leads = shards.control_group().leads;
        if shards.is_heartbeat_tick(cx) {
            let partners =
                if leads { Partners::All } else { Partners::Only(shards.member_nodes()) };
            cx.peers.send_heartbeats(&partners, router.awaited(), effects, cx.now);
        }
        if leads {
            cx.peers.announce_unreachable(effects, cx.now.instant);
        }
    }

    /// Looks for losses, and moves the groups towards their desired members and leaders.
    fn reconcile(&mut self) {
        let Node { cx, turn, shards, cluster, .. } = self;
        cx.peers.watch(&cx.control, cx.is_shutting_down, &mut turn.effects, cx.now.instant);
        if let Some(at) = shards.control_confirmed_at(cx) {
            cluster.control_copy.note_quorum(at);
        }
        cluster.watch(&shards.control_group(), cx, turn);
        let confirmed = cluster.control_copy.confirmed(cx.now.instant);
        if let Some(at) = shards.reaches_a_leader(cx).then_some(cx.now.instant).or(confirmed) {
            self.router.note_leader_reached(at);
        }
        shards.reconcile(confirmed, cx, turn);
        self.deliver();
        if self.cx.is_shutting_down {
            self.hand_over(); // A transfer may have failed, or this node was elected again.
        }
    }

    /// Sends a report to the voters of the control group.
    fn report(&mut self) {
        let Node { cx, turn, shards, cluster, figures, .. } = self;
        if shards.control_group().is_current {
            shards.replace_hidden_replicas(cx, turn);
        }
        shards.measure_load(cx);
        shards.note_free_bytes(figures.disk_free_bytes);
        let sentinel = self.sentinel.clone();
        let mut report = Report { figures: figures.clone(), sentinel, ..shards.report(cx) };
        report.shutting_down |= !self.has_clients && cx.control.awaits_removal(cx.me);
        let encoded = report.encode();
        for voter in cx.control.planners() {
            if voter == cx.me {
                cluster.add_own_report(report.clone(), cx);
            } else if cx.peers.is_linked(voter) {
                turn.send(voter, PeerMessage::Report(encoded.clone()));
            }
        }
    }

    fn answer_status_requests(&mut self) {
        let due = self.cluster.take_status_requests(&self.cx);
        if due.is_empty() {
            return;
        }
        let json = self.view().cluster_status().to_json();
        for waiter in due {
            self.turn.answer(waiter.to, Reply::Status(json.clone()));
        }
    }

    fn watch_own_health(&mut self) {
        let Node { cx, turn, shards, .. } = self;
        let signs = Signs {
            planned_sleep: TICK * self.idle_ticks,
            oldest_log_job: shards.oldest_log_job(),
            oldest_apply_job: shards.oldest_apply_job(cx),
            has_full_disk: shards.has_full_disk(),
            has_damaged_table: shards.has_damaged_table(),
            has_merge_backlog: shards.has_merge_backlog(cx),
            has_stuck_store: shards.is_store_stuck(cx),
            is_shutting_down: cx.is_shutting_down,
        };
        cx.peers.watch_own_health(signs, &mut turn.effects, cx.now);
    }

    /// Hands over all leaderships before the process ends.
    pub(super) fn hand_over(&mut self) {
        self.cx.is_shutting_down = true;
        // This goes first. Otherwise, the new leaders would hand the leaderships back.
        self.watch_own_health();
        self.shards.hand_over_all(&self.cx);
        self.report();
    }
}
