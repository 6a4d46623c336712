//! Measures the replicas on this node, for reports and metrics.

use super::Shards;
use crate::shards::budget::waiting;
use crate::turn::Context;
use flotilla_protocol::report::KeyLoad;
use flotilla_protocol::stats::NodeStats;
use flotilla_types::Key;
use flotilla_types::Timestamp;

impl Shards {
    /// The most that the clock of a shard led here is ahead of the node's time.
    pub(crate) fn clock_ahead_ms(&self, node_time: Timestamp, cx: &Context) -> u64 {
        let led = self.replicas.values().filter(|replica| replica.is_leader());
        led.map(|replica| replica.clock_ahead_ms(node_time, cx)).max().unwrap_or(0)
    }

    /// Averages the load of the groups led here. Call this before each report.
    pub(crate) fn measure_load(&mut self, cx: &Context) {
        for replica in self.replicas.values_mut() {
            if let Some(leader) = &mut replica.leader {
                leader.load.measure(cx.now.instant);
            }
            if let Some(shard) = replica.key().group.shard() {
                replica.slot_stats.measure(shard, cx.now.instant);
            }
        }
    }

    /// The executor has sampled a command on this key. Many commands share one commit.
    pub(crate) fn note_sampled_command(&mut self, key: &Key, cx: &Context) {
        if let Some(replica) = self.replicas.get_mut(&cx.group_of(key)) {
            replica.add_load(key, KeyLoad::PER_SAMPLE);
        }
    }

    /// Of the shards that this node leads.
    pub(crate) fn hottest_keys(&self) -> Vec<KeyLoad> {
        let led = self.replicas.values().filter(|replica| replica.is_leader());
        KeyLoad::hottest(led.flat_map(|replica| replica.slot_stats.recent_keys()).cloned())
    }

    /// Sets the gauges that describe the replicas.
    pub(crate) fn add_stats(&self, stats: &mut NodeStats) {
        let replicas = || self.replicas.values();
        let leaders = || replicas().filter(|replica| replica.is_leader());
        let lags =
            || replicas().map(|replica| replica.group.commit().0 - replica.applied().index().0);
        stats.replicas = self.replicas.len() as u64;
        stats.leaders = leaders().count() as u64;
        stats.leaderless =
            replicas().filter_map(|replica| replica.election.leaderless_since()).count() as u64;
        stats.damaged = self.repairs.damaged_keys().count() as u64;
        stats.unsure = replicas().filter(|replica| replica.group.is_unsure()).count() as u64;
        stats.term_max = replicas().map(|replica| replica.group.term().0).max().unwrap_or(0);
        stats.keys = replicas().map(|replica| replica.applied().database_keys()).sum();
        stats.key_bytes = self.bytes();
        stats.scrub_views = self.scrubs.views() as u64;

        stats.unapplied_entries = lags().sum();
        stats.unapplied_entries_max = lags().max().unwrap_or(0);
        stats.prepared_transactions =
            leaders().map(|leader| leader.waiting.locks().holder_count() as u64).sum();
        stats.lock_waiters = replicas().map(|replica| replica.waiting.lock_waiters() as u64).sum();
        stats.watch_requests = self.watches.len() as u64;

        stats.entry_bytes = replicas().map(|replica| replica.group.entries_bytes() as u64).sum();
        stats.unapplied_bytes = self.apply.unapplied_bytes() as u64;
        stats.unsynced_bytes = self.log.unsynced_bytes() as u64;
        stats.queued_bytes = waiting::queued_bytes(&self.replicas) as u64;
        let lock_bytes: usize = replicas().map(|replica| replica.waiting.held_bytes()).sum();
        stats.waiting_bytes = stats.queued_bytes + (lock_bytes + self.cursors.bytes()) as u64;
        stats.idempotency_bytes =
            replicas().map(|replica| replica.applied().idempotency().bytes as u64).sum();
        stats.session_bytes =
            replicas().map(|replica| replica.applied().session_bytes() as u64).sum();
        stats.snapshot_bytes = self.transfers.bytes() as u64;
        stats.history_bytes = self.watches.history_bytes as u64;
    }
}
