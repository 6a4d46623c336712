//! Holds writes back briefly while healthy voters lack nearly as many entries as the node retains.
//!
//! With a small budget, one slow checkpoint of a follower would otherwise cost it snapshots of
//! whole shards. Writes never wait for a voter that is silent, degraded or in need of a snapshot.

use crate::shards::budget::Usage;
use crate::shards::replica::Replica;
use crate::shards::replica::table::Replicas;
use crate::turn::Context;
use flotilla_types::{GroupId, IdSet, Instant, NodeId, ReplicaId};
use std::time::Duration;

/// Voters that do not halve their lag within this time are left behind.
const HOLD_TIME_MAX: Duration = Duration::from_secs(1);
/// A voter that has missed two heartbeats may be down.
const SILENCE_MAX: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct SlowVoters {
    /// Set when the lag exceeds half of the share, until it is below a quarter.
    lagging_since: Option<Instant>,
    held: IdSet<GroupId>,
}

impl SlowVoters {
    pub(super) fn holds_back(&self, group: GroupId) -> bool {
        self.held.contains(&group)
    }
}

/// The committed bytes that the slowest healthy voter lacks.
fn lag_bytes(leader: &Replica, cx: &Context) -> usize {
    let now = cx.now.instant;
    let matched = |(voter, node): (&ReplicaId, &NodeId)| {
        let progress = leader.group.progress(*voter)?;
        let responds = now.saturating_since(leader.last_heard(*voter)?) < SILENCE_MAX;
        let is_healthy =
            responds && cx.peers.is_linked(*node) && cx.peers.degraded(*node, now).is_none();
        let follows_log = !progress.in_snapshot && !progress.needs_snapshot;
        (is_healthy && follows_log).then_some(progress.matched)
    };
    let slowest = leader.group.membership().voters.iter().filter_map(matched).min();
    slowest.map_or(0, |matched| leader.group.bytes_between(matched, leader.group.commit()))
}

impl Usage {
    /// Call this with each tick.
    pub(crate) fn wait_for_slow_voters(&mut self, replicas: &Replicas, cx: &Context) {
        let now = cx.now.instant;
        let share = cx.config.memory.retained_bytes;
        let harmless_bytes = replicas.fair_part(share / 4);
        let leaders = || replicas.values().filter(|replica| replica.is_leader());
        let total_bytes: usize = leaders().map(|leader| lag_bytes(leader, cx)).sum();
        let SlowVoters { lagging_since, held } = &mut self.slow_voters;
        if total_bytes > share / 2 {
            lagging_since.get_or_insert(now);
        } else if total_bytes <= share / 4 {
            *lagging_since = None;
        }
        held.clear();
        if lagging_since.is_some_and(|since| now - since < HOLD_TIME_MAX) {
            let lagging = leaders().filter(|leader| lag_bytes(leader, cx) > harmless_bytes);
            held.extend(lagging.map(|leader| leader.key().group));
        }
    }
}
