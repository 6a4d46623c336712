//! Replicas whose log records or rows are damaged (decision 19).
//!
//! 1. The replica stops. If only some rows are unreadable, it continues, but does not lead. The
//!    node reports it. Its log records and rows stay on disk.
//! 2. The control group's leader replaces it by a new replica on the same node, as soon as the
//!    other undamaged voters are a quorum of the group's applied configuration. Until then, its
//!    data may still be needed.
//! 3. The node retires the old replica: a tombstone in the log ensures that it never votes again.
//! 4. When the group runs without the old replica, the new one has the data. Only then the old rows
//!    are deleted.

use crate::control::{HeldReplica, PlacementStatus};
use crate::shards::Shards;
use crate::shards::leadership::hand_over;
use crate::shards::replica::Replica;
use crate::state_machine::{ReplicaState, StopReason};
use crate::turn::effect::{Notice, StoreJob};
use crate::turn::{Context, FollowUp, Turn};
use flotilla_storage::log::{LogRecord, RecoveredReplica};
use flotilla_types::{Entry, ReplicaKey, Term};
use std::collections::{BTreeMap, BTreeSet};

/// The damaged and the retired replicas of a node.
#[derive(Debug, Default)]
pub(crate) struct Damaged {
    /// Damaged replicas that the control group has not replaced yet.
    replicas: BTreeMap<ReplicaKey, Option<Remains>>,
    /// Retired replicas that have rows in the store.
    retired: BTreeMap<ReplicaKey, Retired>,
}

#[derive(Debug)]
struct Retired {
    /// The log job with its tombstone.
    job: u64,
    /// The group can still lose all other replicas.
    remains: Option<Remains>,
}

/// The data of a stopped or retired replica. A group that lost its quorum can continue with it.
#[derive(Clone, Debug)]
pub(crate) struct Remains {
    pub(crate) held: HeldReplica,
    pub(crate) term: Term,
    /// The entries after the applied index, up to the first damaged one.
    pub(crate) entries: Vec<Entry>,
    /// The damaged row that stopped it.
    pub(crate) damage: Option<String>,
}

impl Remains {
    /// Of a replica that was found damaged at start-up.
    pub(crate) fn recovered(
        key: ReplicaKey,
        log: RecoveredReplica,
        state: &ReplicaState,
    ) -> Remains {
        let (applied, term) = state.applied;
        let mut entries: Vec<Entry> =
            log.entries.into_iter().skip_while(|entry| entry.index <= applied).collect();
        if entries.first().is_some_and(|first| first.index != applied.next()) {
            entries.clear();
        }
        let last = entries.last().map_or((term, applied), |entry| (entry.term, entry.index));
        let held = HeldReplica {
            key,
            last,
            commit: log.hard_state.commit.max(applied).min(last.1),
            applied,
            membership: state.membership.clone(),
            keys: state.key_count().databases,
            bytes: state.bytes,
            is_damaged: true,
        };
        Remains { held, term: log.hard_state.term, entries, damage: None }
    }

    /// Of a replica whose log records are lost.
    pub(crate) fn stored(key: ReplicaKey, state: &ReplicaState) -> Remains {
        Remains::recovered(key, RecoveredReplica::default(), state)
    }

    /// Of a replica that was running. Its state machine cannot go beyond the applied index.
    fn running(replica: &Replica) -> Remains {
        let last = (
            replica.group.term_at(replica.applied().index()).unwrap_or_default(),
            replica.applied().index(),
        );
        let held = HeldReplica {
            last,
            commit: replica.applied().index(),
            is_damaged: true,
            ..replica.inventory()
        };
        Remains { held, term: replica.group.term(), entries: Vec::new(), damage: None }
    }
}

impl Damaged {
    pub(crate) fn contains(&self, key: ReplicaKey) -> bool {
        self.replicas.contains_key(&key)
    }

    pub(crate) fn remains(&self, key: ReplicaKey) -> Option<&Remains> {
        self.all_remains().find(|remains| remains.held.key == key)
    }

    pub(crate) fn all_remains(&self) -> impl Iterator<Item = &Remains> {
        self.replicas
            .values()
            .flatten()
            .chain(self.retired.values().filter_map(|retired| retired.remains.as_ref()))
    }

    pub(crate) fn insert(&mut self, key: ReplicaKey, remains: Option<Remains>) {
        self.replicas.insert(key, remains);
    }

    /// Another replica has taken over the rows of this one.
    pub(crate) fn forget(&mut self, key: ReplicaKey) {
        self.replicas.remove(&key);
        self.retired.remove(&key);
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = ReplicaKey> {
        self.replicas.keys().copied()
    }

    /// The rows of a retired replica are deleted once the log job `job` is on disk and the control
    /// group allows it.
    pub(crate) fn keep_rows(&mut self, key: ReplicaKey, job: u64, remains: Option<Remains>) {
        self.retired.insert(key, Retired { job, remains });
    }
}

impl Shards {
    /// Whether a damaged replica, or the rows of one, waits for its replacement.
    pub(crate) fn has_damage(&self, cx: &Context) -> bool {
        let runs = |key| self.replicas.find(key).is_some_and(Replica::is_initialized);
        let mut desired = cx.control.replicas_on(cx.me).filter(|(_, placement_status)| {
            matches!(placement_status, PlacementStatus::Desired(_))
        });
        !self.damaged.replicas.is_empty()
            || !self.damaged.retired.is_empty()
            || !desired.all(|(key, _)| runs(key))
    }

    /// Stops a replica that cannot run, and reports it.
    pub(in crate::shards) fn stop_damaged(
        &mut self,
        key: ReplicaKey,
        reason: &str,
        remains: Option<Remains>,
        turn: &mut Turn,
    ) {
        let line = format!(
            "{key} is damaged and stopped: {reason}; it is replaced as soon as enough other \
             replicas have its data"
        );
        turn.notify(Notice::error(line).of_replica(key));
        self.dismiss(key, turn);
        self.damaged.replicas.insert(key, remains);
    }

    /// The state machine of a replica cannot continue.
    pub(in crate::shards) fn stop_replica(
        &mut self,
        key: ReplicaKey,
        reason: &StopReason,
        turn: &mut Turn,
    ) {
        match reason {
            StopReason::Damaged(detail) => {
                let remains = self.replicas.find(key).map(Remains::running);
                let remains =
                    remains.map(|remains| Remains { damage: Some(detail.clone()), ..remains });
                self.stop_damaged(key, detail, remains, turn);
            }
            // Every replica of this version stops at such an entry: another replica would not help.
            reason => turn.effects.fatal = Some(format!("{key} cannot continue: {reason}")),
        }
    }

    /// A read found a damaged row. The replica continues with the rows that it can read, and lets
    /// another one lead.
    pub(crate) fn handle_damaged_rows(
        &mut self,
        key: ReplicaKey,
        detail: &str,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let Some(replica) = self.replicas.find_mut(key) else {
            return;
        };
        // A write of that row would stop the replica, and no majority can replace it.
        replica.is_read_only |= replica.group.membership().voters.len() < 3;
        let leads = replica.is_leader();
        if !self.damaged.contains(key) {
            let line = format!(
                "{key} has damaged rows: {detail}; it is replaced as soon as enough other \
                 replicas have its data"
            );
            turn.notify(Notice::error(line).of_replica(key));
            self.damaged.replicas.insert(key, None);
            turn.follow_ups.push(FollowUp::ReportSoon);
        }
        if leads {
            hand_over::to_best_successor(key.group, &mut self.replicas, cx);
        }
    }

    /// Retires a replica that may have lost votes or entries, or differs from the majority, and
    /// reports it.
    pub(in crate::shards) fn retire_damaged(&mut self, key: ReplicaKey, turn: &mut Turn) {
        self.retire(key, turn);
        self.damaged.replicas.insert(key, None);
    }

    /// Removes a replica permanently: it never votes again. [`Shards::delete_retired_rows`] deletes
    /// its rows later.
    pub(in crate::shards) fn retire(&mut self, key: ReplicaKey, turn: &mut Turn) {
        let running = self.replicas.find(key).filter(|replica| replica.is_initialized());
        let stopped = self.damaged.replicas.remove(&key).flatten();
        let remains = stopped.or_else(|| running.map(Remains::running));
        self.tombstones.insert(key);
        self.log.push(LogRecord::Tombstone { replica: key });
        self.damaged.keep_rows(key, self.log.next_job(), remains);
        self.dismiss(key, turn);
    }

    /// The control state is current. Replicas that should be here and are not in the log may have
    /// been hidden by damage, and may have voted: they never run again.
    pub(crate) fn replace_hidden_replicas(&mut self, cx: &Context, turn: &mut Turn) {
        if !std::mem::take(&mut self.may_hide_replicas) {
            return;
        }
        let here: Vec<ReplicaKey> = cx.control.replicas_on(cx.me).map(|(key, _)| key).collect();
        let is_known = |key: &ReplicaKey| {
            self.replicas.has(*key)
                || self.damaged.contains(*key)
                || self.tombstones.contains(key)
                || self.recoveries.is_source(*key)
        };
        let hidden: Vec<ReplicaKey> = here
            .into_iter()
            .filter(|key| !is_known(key) && !cx.control.is_to_be_recovered(*key))
            .collect();
        for key in hidden {
            let line = format!(
                "the log is damaged, and may have lost all records of {key}: it is replaced"
            );
            turn.notify(Notice::error(line).of_replica(key));
            self.retire_damaged(key, turn);
        }
        self.log.push(LogRecord::HiddenReplicas(false));
    }

    /// Retires the damaged replicas that the control group has replaced, including those that look
    /// intact after a restart.
    pub(in crate::shards) fn retire_replaced(&mut self, cx: &Context, turn: &mut Turn) {
        let running = self.replicas.values().map(|replica| replica.key);
        let running =
            running.filter(|key| cx.control.placement_status(*key) != PlacementStatus::Removed);
        let replaced: BTreeSet<ReplicaKey> =
            self.damaged.keys().chain(running).filter(|key| cx.control.is_replaced(*key)).collect();
        for key in replaced {
            if self.tombstones.contains(&key) {
                self.damaged.replicas.remove(&key);
            } else {
                self.retire(key, turn);
            }
        }
    }

    /// Deletes rows of retired replicas whose tombstone is on disk and whose group runs without
    /// them.
    pub(in crate::shards) fn delete_retired_rows(&mut self, cx: &Context, turn: &mut Turn) {
        let synced = self.log.synced_job();
        let is_source = |key: &ReplicaKey| {
            cx.control
                .recovery_of(key.group)
                .is_some_and(|recovery| recovery.from == Some(key.replica))
        };
        let is_due = |key: &ReplicaKey, retired: &mut Retired| {
            retired.job <= synced
                && cx.control.placement_status(*key) == PlacementStatus::Removed
                && !is_source(key)
        };
        for (replica, _) in self.damaged.retired.extract_if(.., is_due) {
            turn.effects.store.push(StoreJob::Destroy { replica });
        }
    }

    /// The damaged replicas, also those of which only the tombstone is left since a restart.
    pub(in crate::shards) fn reported_damage(&self, cx: &Context) -> Vec<ReplicaKey> {
        let retired = self.tombstones.iter().copied().filter(|key| cx.control.is_desired(*key));
        self.damaged.keys().chain(retired).collect::<BTreeSet<_>>().into_iter().collect()
    }
}
