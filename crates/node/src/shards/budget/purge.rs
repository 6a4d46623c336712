//! Frees the entries that a checkpoint contains (decision 88).
//!
//! Memory keeps only a short tail of them. The log on disk also keeps those that other members
//! need, since a replica that lacks purged entries needs a snapshot. If they do not fit, the least
//! useful ones go first.

use super::needed::{Members, needed_after};
use crate::shards::replica::Replica;
use crate::shards::replica::table::Replicas;
use crate::shards::replication::log_queue::LogQueue;
use crate::shards::snapshot::sender::Transfers;
use crate::turn::Context;
use flotilla_consensus::EVICTED_ENTRY_BYTES;
use flotilla_storage::log::LogRecord;
use flotilla_types::{IdMap, LogIndex, ReplicaKey};
use std::cmp::Reverse;

struct Plan<'a> {
    replica: &'a Replica,
    persisted: LogIndex,
    through: LogIndex,
}

impl Plan<'_> {
    fn kept_bytes(&self) -> usize {
        self.replica.group.bytes_between(self.through, self.persisted)
    }

    /// The memory of the kept entries once they are evicted.
    fn index_bytes(&self) -> usize {
        let first = self.through.next().max(self.replica.group.first_index());
        self.persisted.next().0.saturating_sub(first.0) as usize * EVICTED_ENTRY_BYTES
    }

    fn raise(&mut self, through: LogIndex) {
        self.through = through.clamp(self.through, self.persisted);
    }
}

/// What each replica keeps in any case, for the followers of a later leader.
pub(super) fn tail_bytes(replicas: &Replicas, cx: &Context) -> usize {
    replicas.fair_part(cx.config.memory.retained_bytes / 4)
}

/// The entries after this one have at most `bytes`.
fn before_tail(replica: &Replica, bytes: usize) -> LogIndex {
    let raft = &replica.group;
    let point = raft.purge_point(bytes);
    if raft.bytes_between(point, raft.last_index()) > bytes { point.next() } else { point }
}

/// The store has synced the entries up to `indexes`. Returns the bytes of those that stay.
pub(crate) fn purge_entries(
    indexes: &IdMap<ReplicaKey, LogIndex>,
    kept_bytes_max: usize,
    replicas: &mut Replicas,
    log: &mut LogQueue,
    transfers: &Transfers,
    cx: &Context,
) -> usize {
    let mut kept_bytes = 0;
    let memory_bytes = 2 * tail_bytes(replicas, cx);
    for (key, through) in choose_purges(indexes, kept_bytes_max, replicas, transfers, cx) {
        let persisted = indexes[&key];
        assert!(through <= persisted, "{key} would purge entries that the store may lose");
        let Some(replica) = replicas.find_mut(key) else { continue };
        kept_bytes += replica.group.bytes_between(through, persisted);
        purge(replica, through, log);
        replica.group.evict(persisted.min(before_tail(replica, memory_bytes)));
    }
    kept_bytes
}

/// A checkpoint must contain the entries.
pub(crate) fn purge(replica: &mut Replica, through: LogIndex, log: &mut LogQueue) {
    if through >= replica.group.first_index()
        && let Some(term) = replica.group.term_at(through)
    {
        log.push_without_sync(LogRecord::Purge { replica: replica.key(), through, term });
        replica.group.purge(through);
    }
}

fn choose_purges(
    indexes: &IdMap<ReplicaKey, LogIndex>,
    kept_bytes_max: usize,
    replicas: &Replicas,
    transfers: &Transfers,
    cx: &Context,
) -> Vec<(ReplicaKey, LogIndex)> {
    let share = cx.config.memory.retained_bytes;
    let unneeded = |members, replica: &Replica| {
        before_tail(replica, tail_bytes(replicas, cx))
            .min(needed_after(members, replica, transfers, cx))
    };
    let mut plans = Vec::new();
    for (key, persisted) in indexes {
        let Some(replica) = replicas.find(*key).filter(|one| !one.receiver.is_installing()) else {
            continue;
        };
        let mut plan = Plan { replica, persisted: *persisted, through: LogIndex(0) };
        plan.raise(unneeded(Members::All, replica));
        // A member that is down gets a snapshot if that is much smaller.
        if plan.kept_bytes() > (share / 4).max(replica.snapshot_bytes() as usize * 2) {
            plan.raise(unneeded(Members::Answering, replica));
        }
        plans.push(plan);
    }
    shrink(&mut plans, kept_bytes_max, cx, &|plan| unneeded(Members::Answering, plan.replica));
    shrink(&mut plans, kept_bytes_max, cx, &|plan| plan.persisted);
    plans.iter().map(|plan| (plan.replica.key(), plan.through)).collect()
}

/// Raises plans to `point` until the kept entries fit into the log, and their index into memory.
fn shrink(
    plans: &mut [Plan],
    kept_bytes_max: usize,
    cx: &Context,
    point: &dyn Fn(&Plan) -> LogIndex,
) {
    // The other half is for the tails.
    let index_bytes_max = cx.config.memory.retained_bytes / 2;
    let mut kept_bytes: usize = plans.iter().map(Plan::kept_bytes).sum();
    let mut index_bytes: usize = plans.iter().map(Plan::index_bytes).sum();

    // The largest go first, so that few groups need snapshots.
    plans.sort_by_key(|plan| Reverse(plan.kept_bytes()));
    for plan in plans {
        if kept_bytes <= kept_bytes_max && index_bytes <= index_bytes_max {
            break;
        }
        kept_bytes -= plan.kept_bytes();
        index_bytes -= plan.index_bytes();
        plan.raise(point(plan));
        kept_bytes += plan.kept_bytes();
        index_bytes += plan.index_bytes();
    }
}
