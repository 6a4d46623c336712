//! The latest reports of all nodes. The voters of the control group get them, and its leader plans
//! by them.

use crate::control::{NodeHealth, Observed};
use crate::protocol::message::DegradedReason;
use crate::protocol::report::{GroupReport, Report};
use crate::turn::Context;
use flotilla_types::{GroupId, Instant, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;

/// A node that has not reported for this long counts as down.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// An older report does not show the present state: nodes report every 500 ms.
const FRESH_TIME: Duration = Duration::from_millis(1_500);

#[derive(Debug)]
pub(crate) struct Reports {
    /// The last report of each node, and when it arrived.
    latest: BTreeMap<NodeId, (Instant, Report)>,
    /// Groups that no node reports to lead: the last report of their former leader, and when the
    /// next one lacked the group.
    led_before: BTreeMap<GroupId, (Instant, GroupReport)>,
    /// Since when a group has replicas that lag.
    lagging_since: BTreeMap<GroupId, Instant>,
    /// Since when this node can judge which others are down.
    watching_since: Instant,
    last_watch: Instant,
}

/// The latest report of a group's leader.
pub(crate) struct Led<'a> {
    pub(crate) report: &'a GroupReport,
    /// When it stopped leading, or answering.
    pub(crate) lost: Option<Instant>,
}

impl Reports {
    pub(super) fn new(now: Instant) -> Reports {
        Reports {
            latest: BTreeMap::new(),
            led_before: BTreeMap::new(),
            lagging_since: BTreeMap::new(),
            watching_since: now,
            last_watch: now,
        }
    }

    /// Records a report, and returns whether the groups that the node leads, or their members, have
    /// changed.
    pub(super) fn add(&mut self, from: NodeId, report: Report, now: Instant) -> bool {
        let led = |report: &Report| {
            report
                .groups
                .iter()
                .map(|(group, led)| {
                    (*group, led.membership.clone(), led.record_epoch, led.slots.finished)
                })
                .collect::<Vec<_>>()
        };
        for (group, led) in &report.groups {
            self.led_before.remove(group);
            match led.lagging.is_empty() {
                true => _ = self.lagging_since.remove(group),
                false => _ = self.lagging_since.entry(*group).or_insert(now),
            }
        }
        let after = led(&report);
        let Some((_, before)) = self.latest.insert(from, (now, report)) else { return true };
        let has_changed = led(&before) != after;
        for (group, led) in before.groups {
            if !after.iter().any(|(still_led, ..)| *still_led == group) {
                self.led_before.insert(group, (now, led));
            }
        }
        has_changed
    }

    /// The last report of a node, and when it arrived.
    pub(crate) fn last(&self, node: NodeId) -> Option<(Instant, &Report)> {
        self.latest.get(&node).map(|(at, report)| (*at, report))
    }

    /// The last report of a node, if it still shows the present state.
    pub(crate) fn fresh(&self, node: NodeId, now: Instant) -> Option<&Report> {
        self.last(node)
            .filter(|(at, _)| now.saturating_since(*at) < FRESH_TIME)
            .map(|(_, report)| report)
    }

    /// Whether a node has reported to this process, or had enough time to do so.
    pub(super) fn has_waited_for(&self, node: NodeId, cx: &Context) -> bool {
        self.latest.contains_key(&node)
            || cx.now.instant.saturating_since(cx.started) >= REPORT_TIMEOUT
    }

    /// Combines the reports for the planner.
    pub(crate) fn observed(&self, cx: &Context) -> Observed {
        let reports = || self.latest.values().map(|(_, report)| report);
        let damaged = reports().flat_map(|report| &report.damaged).copied().collect();
        let mut observed = Observed { damaged, epoch_min: cx.control.epoch, ..Observed::default() };
        for node in cx.control.nodes.keys() {
            let heard = self.last(*node).map(|(at, _)| at);
            let silent_since = heard.unwrap_or(cx.started);
            let health = match heard {
                _ if *node == cx.me => NodeHealth::Up,
                Some(at) if cx.now.instant.saturating_since(at) < REPORT_TIMEOUT => NodeHealth::Up,
                _ => NodeHealth::Down {
                    for_time: cx
                        .now
                        .instant
                        .saturating_since(silent_since.max(self.watching_since)),
                },
            };
            if let Some((_, report)) = self.last(*node).filter(|_| health == NodeHealth::Up) {
                observed.epoch_min = observed.epoch_min.min(report.epoch);
                observed
                    .free_bytes
                    .extend(report.figures.disk_free_bytes.map(|bytes| (*node, bytes)));
            }
            if matches!(
                cx.peers.degraded(*node, cx.now.instant),
                Some(DegradedReason::DiskFull | DegradedReason::StuckStore)
            ) {
                observed.full.insert(*node);
            }
            observed.nodes.insert(*node, health);
        }
        for (group, led) in reports()
            .flat_map(|report| &report.groups)
            .filter(|(group, _)| !cx.control.is_dropped(**group))
        {
            if observed.groups.get(group).is_none_or(|known| known.term < led.term) {
                observed.groups.insert(*group, led.clone());
            }
        }
        observed
    }

    /// The latest leader of each group. `own` is this node's report now.
    pub(crate) fn led<'a>(&'a self, own: &'a Report, cx: &Context) -> BTreeMap<GroupId, Led<'a>> {
        let mut led: BTreeMap<GroupId, Led<'a>> = BTreeMap::new();
        let mut add = |group: &GroupId, report: &'a GroupReport, lost| {
            let rank = |led: &Led<'_>| (led.report.term, led.lost.is_none());
            let found = Led { report, lost };
            if led.get(group).is_none_or(|known| rank(known) < rank(&found)) {
                led.insert(*group, found);
            }
        };
        own.groups.iter().for_each(|(group, report)| add(group, report, None));
        for (node, (at, report)) in &self.latest {
            let answers = *node != cx.me
                && self.fresh(*node, cx.now.instant).is_some()
                && cx.is_reachable(*node);
            report
                .groups
                .iter()
                .for_each(|(group, led)| add(group, led, (!answers).then_some(*at)));
        }
        self.led_before.iter().for_each(|(group, (at, report))| add(group, report, Some(*at)));
        led
    }

    /// For how long a group has had replicas that lag.
    pub(crate) fn lagging_for(&self, group: GroupId, now: Instant) -> Duration {
        self.lagging_since.get(&group).map_or(Duration::ZERO, |since| now.saturating_since(*since))
    }

    /// Checks regularly whether this node can judge which others are down. After a pause, or while
    /// it is cut off itself, it cannot.
    pub(super) fn watch(&mut self, cx: &Context) {
        let now = cx.now.instant;
        self.led_before.retain(|group, _| !cx.control.is_dropped(*group));
        let was_paused =
            now.saturating_since(std::mem::replace(&mut self.last_watch, now)) > REPORT_TIMEOUT;
        let is_heard = |node: NodeId| {
            node == cx.me
                || self.last(node).is_some_and(|(at, _)| now.saturating_since(at) < REPORT_TIMEOUT)
        };
        let heard = cx.control.members().filter(|(node, _)| is_heard(*node)).count();
        if was_paused || heard * 2 <= cx.control.members().count() {
            self.watching_since = now;
        }
    }
}
