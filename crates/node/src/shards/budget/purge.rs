//! Purges the entries that a checkpoint contains, from memory and from the log.
//!
//! Some are retained for other replicas, since a replica that lacks purged entries needs a
//! snapshot. The least useful ones go first, until the rest fits into `retained_bytes`.

use crate::shards::replica::Replica;
use crate::shards::replica::table::Replicas;
use crate::shards::replication::log_queue::LogQueue;
use crate::shards::snapshot::sender::Transfers;
use crate::turn::Context;
use flotilla_storage::log::LogRecord;
use flotilla_types::{ColdSort, IdMap, LogIndex, ReplicaKey};
use std::cmp::Reverse;

/// The entries that a step of the purge gives up.
#[derive(Clone, Copy)]
enum Step {
    /// In groups above their fair part, those that no responding replica needs.
    UnneededInLargeGroups,
    /// Those that all members have, except for a short tail.
    Replicated,
    /// Those that no responding replica needs.
    Unneeded,
    All,
}

/// The part of the share for members that are down, and for the followers of a later leader.
fn spare_bytes(cx: &Context) -> usize {
    cx.config.memory.retained_bytes / 4
}

struct Plan<'a> {
    replica: &'a Replica,
    persisted: LogIndex,
    through: LogIndex,
}

impl Plan<'_> {
    fn retained_bytes(&self) -> usize {
        self.replica.group.bytes_between(self.through, self.persisted)
    }
}

/// The store has synced the entries up to `indexes`.
pub(crate) fn purge_entries(
    indexes: &IdMap<ReplicaKey, LogIndex>,
    replicas: &mut Replicas,
    log: &mut LogQueue,
    transfers: &Transfers,
    cx: &Context,
) {
    for (key, through) in choose_purges(indexes, replicas, transfers, cx) {
        assert!(through <= indexes[&key], "{key} would purge entries that the store may lose");
        if let Some(replica) = replicas.find_mut(key)
            && through >= replica.group.first_index()
            && let Some(term) = replica.group.term_at(through)
        {
            log.push_without_sync(LogRecord::Purge { replica: key, through, term });
            replica.group.purge(through);
        }
    }
}

fn choose_purges(
    indexes: &IdMap<ReplicaKey, LogIndex>,
    replicas: &Replicas,
    transfers: &Transfers,
    cx: &Context,
) -> Vec<(ReplicaKey, LogIndex)> {
    let mut plans = Vec::new();
    for (key, persisted) in indexes {
        if let Some(replica) = replicas.find(*key)
            && !replica.receiver.is_installing()
        {
            plans.push(Plan { replica, persisted: *persisted, through: LogIndex(0) });
        }
    }
    let share = cx.config.memory.retained_bytes;
    let steps = [
        (Step::UnneededInLargeGroups, spare_bytes(cx)),
        (Step::Replicated, 0),
        (Step::Unneeded, share),
        (Step::All, share),
    ];
    let mut retained_bytes: usize = plans.iter().map(Plan::retained_bytes).sum();
    for (step, bytes_max) in steps {
        // The largest go first, so that few groups need snapshots.
        plans.cold_sort_by_key(|plan| Reverse(plan.retained_bytes()));
        for plan in &mut plans {
            if retained_bytes <= bytes_max {
                break;
            }
            retained_bytes -= plan.retained_bytes();
            plan.through = purge_point(plan, step, replicas, transfers, cx)
                .clamp(plan.through, plan.persisted);
            retained_bytes += plan.retained_bytes();
        }
    }
    plans.iter().map(|plan| (plan.replica.key(), plan.through)).collect()
}

fn purge_point(
    plan: &Plan,
    step: Step,
    replicas: &Replicas,
    transfers: &Transfers,
    cx: &Context,
) -> LogIndex {
    let replica = plan.replica;
    let tail_bytes = replicas.fair_part(spare_bytes(cx));
    let before_tail = replica.group.purge_point(tail_bytes);
    match step {
        Step::Replicated => before_tail.min(replica.matched_by_all()),
        Step::UnneededInLargeGroups if plan.retained_bytes() <= tail_bytes => plan.through,
        Step::UnneededInLargeGroups | Step::Unneeded => {
            let matched = replica.matched_by_others(cx.now.instant).unwrap_or(before_tail);
            // The receiver of a snapshot needs all later entries.
            let sent = transfers.oldest_index(replica.key().group);
            sent.map_or(matched, |sent| sent.min(matched))
        }
        Step::All => plan.persisted,
    }
}
