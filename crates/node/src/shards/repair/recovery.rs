//! Makes the last replica of a group its only voter, under a new replica id (decision 17).
//!
//! 1. The old replica stops. All entries after its applied index are kept: they may have been
//!    acknowledged, even if no majority is known to have them. Membership changes among them become
//!    empty entries, because the new configuration has one voter.
//! 2. The store applies these entries, and turns the state of the old replica into that of the new
//!    one, in one durable write. A crash before this write leaves the group as it was, a crash
//!    after it leaves the recovered group.
//! 3. The log records the new replica and the tombstone of the old one, in one write. If the
//!    process ends before that, the next start finds the new state and the old log, and repeats
//!    this step.

use crate::control::Inventory;
use crate::shards::Shards;
use crate::state_machine::{NextControlState, RecoveryJob, ReplicaState, is_scrub_mark};
use crate::turn::effect::{Notice, StoreJob};
use crate::turn::{Context, ControlApplied, ControlRecovery, FollowUp, Turn};
use bytes::Bytes;
use flotilla_storage::log::{LogRecord, RecoveredReplica};
use flotilla_types::{Entry, EntryKind, GroupId, HardState, ReplicaKey, Term};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Nodes that are lost may have had leaders of later terms than any term that is known here.
const TERM_MARGIN: u64 = 1 << 20;

/// The recoveries on this node.
#[derive(Debug, Default)]
pub(crate) struct Recoveries {
    running: BTreeMap<GroupId, Running>,
    /// The epoch of the last control state that needs no recovery on this node.
    settled: Option<u64>,
}

#[derive(Debug)]
struct Running {
    to: ReplicaKey,
    from: Option<ReplicaKey>,
    /// The term of the old replica.
    term: Term,
}

impl Recoveries {
    /// Whether a new replica is being made of this one.
    pub(crate) fn is_source(&self, key: ReplicaKey) -> bool {
        self.running.get(&key.group).is_some_and(|running| running.from == Some(key))
    }
}

impl Shards {
    /// The replicas on this node, for the plan of a recovery.
    pub(crate) fn inventory(&self, cx: &Context) -> Inventory {
        let running = self
            .replicas
            .values()
            .filter(|replica| replica.is_initialized())
            .map(|replica| replica.inventory());
        let stopped = self.damaged.all_remains().map(|remains| remains.held.clone());
        Inventory {
            reaches: cx.peers.linked(),
            control: cx.control.clone(),
            under_way: self.recoveries.running.keys().copied().collect(),
            replicas: running.chain(stopped).collect(),
        }
    }

    /// Begins the recoveries that the control state has for this node.
    pub(in crate::shards) fn begin_recoveries(&mut self, cx: &Context, turn: &mut Turn) {
        if self.recoveries.settled == Some(cx.control.epoch) {
            return;
        }
        let desired = cx.control.groups.iter().filter_map(|(group, record)| {
            let recovery = record.recovery?;
            let is_here = record
                .voters
                .iter()
                .any(|member| member.replica == recovery.voter && member.node == cx.me);
            // Damage may hide a replica of a group that seems to have none.
            let may_begin = recovery.from.is_some() || !self.may_hide_replicas;
            let key = |replica| ReplicaKey { group: *group, replica };
            (is_here && may_begin).then_some((key(recovery.voter), recovery.from.map(key)))
        });
        let exists = |to: &ReplicaKey| {
            self.replicas.has(*to) || self.damaged.contains(*to) || self.tombstones.contains(to)
        };
        let missing: Vec<_> = desired.filter(|(to, _)| !exists(to)).collect();
        if missing.is_empty() && !self.may_hide_replicas {
            self.recoveries.settled = Some(cx.control.epoch);
        }
        for (to, from) in missing {
            self.begin_recovery(to, from, None, cx, turn);
        }
    }

    /// Recovers the control group. No control state has this recovery yet.
    pub(crate) fn begin_control_recovery(
        &mut self,
        recovery: ControlRecovery,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let ControlRecovery { to, from, copy, command } = recovery;
        // A replica without data waits for a snapshot that will never arrive.
        if from.is_none()
            && let Some(replica) = self.replicas.get(&to.group)
            && !replica.is_initialized()
        {
            self.remove_replica(replica.key, cx, turn);
        }
        let control = NextControlState { copy: Some(Arc::new(copy)), command };
        self.begin_recovery(to, from, Some(control), cx, turn);
    }

    /// Begins a recovery if the old replica is here and installs no snapshot. Otherwise, the next
    /// call tries again.
    fn begin_recovery(
        &mut self,
        to: ReplicaKey,
        from: Option<ReplicaKey>,
        control: Option<NextControlState>,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let here = self.replicas.get(&to.group);
        let remains = from.and_then(|from| self.damaged.remains(from));
        if self.recoveries.running.contains_key(&to.group)
            || (remains.is_none() && here.map(|replica| replica.key) != from)
        {
            return;
        }
        let mut entries = Vec::new();
        let mut term = Term(0);
        if let Some(remains) = remains {
            entries = remains.entries.clone();
            term = remains.term;
        } else if let Some(replica) = here {
            if replica.receiver.is_installing() {
                return;
            }
            let Some(tail) = replica.group.entries_after(replica.applied().index()) else { return };
            entries = tail;
            term = replica.group.term();
        }
        let entries = entries.into_iter().map(without_effect_on_members).collect();
        if let Some(from) = from {
            self.dismiss(from, turn);
        }
        self.recoveries.running.insert(to.group, Running { to, from, term });
        let job = RecoveryJob {
            to,
            node: cx.me,
            from,
            entries,
            control,
            now: cx.now.wall,
            assignment: cx.control.assignment(to.group),
        };
        turn.effects.store.push(StoreJob::Recover(Box::new(job)));
    }

    /// The store has the new replica.
    pub(in crate::shards) fn handle_recovered(
        &mut self,
        to: ReplicaKey,
        state: Result<Box<ReplicaState>, String>,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let Some(Running { from, term, .. }) =
            self.recoveries.running.remove(&to.group).filter(|running| running.to == to)
        else {
            return;
        };
        match state {
            Ok(state) => {
                let damage = from.and_then(|from| self.damaged.remains(from)?.damage.clone());
                self.take_over(to, from, term, *state, cx, turn);
                // It has the same rows, so a repeated write would stop it again.
                if let Some(detail) = damage {
                    self.handle_damaged_rows(to, &detail, cx, turn);
                }
            }
            Err(reason) => {
                turn.effects.fatal = Some(format!(
                    "{} cannot be recovered: {reason}; restart the node and try again",
                    to.group
                ));
            }
        }
    }

    /// Starts the new replica, and records it in the log.
    pub(in crate::shards) fn take_over(
        &mut self,
        to: ReplicaKey,
        from: Option<ReplicaKey>,
        term: Term,
        state: ReplicaState,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let start = state.applied;
        let (index, last_term) = start;
        let hard_state = HardState {
            term: Term(term.max(last_term).0 + TERM_MARGIN),
            vote: None,
            commit: index,
        };
        // A replica that took over rows cannot be rebuilt from the log alone.
        let first_state = if from.is_none() { state.encode_with_control() } else { Bytes::new() };
        self.log.push(LogRecord::Created { replica: to, start, state: first_state.clone() });
        self.log.push(LogRecord::HardState { replica: to, hard_state });
        if let Some(from) = from {
            self.log.push(LogRecord::Tombstone { replica: from });
            self.tombstones.insert(from);
            self.damaged.forget(from);
        }
        let line = match from {
            Some(_) => {
                format!("{} was recovered from its replica on this node, up to {index}", to.group)
            }
            None => {
                format!("{} was created again and is empty: no replica of it was left", to.group)
            }
        };
        turn.notify(Notice::warning(line).of_replica(to));
        let control = state.control.clone();
        let recovered =
            RecoveredReplica { hard_state, start, first_state, ..RecoveredReplica::default() };
        if let Err(error) = self.restore(to, recovered, state, cx) {
            turn.effects.fatal = Some(error.to_string());
            return;
        }
        if let Some(replica) = self.replicas.get_mut(&to.group) {
            replica.synced_wait = self.log.next_job();
            replica.group.campaign();
            replica.update_role(cx);
        }
        if let Some(control) = control {
            let applied = ControlApplied {
                state: Some(control),
                is_recovered: true,
                ..ControlApplied::default()
            };
            turn.follow_ups.push(FollowUp::ControlApplied(applied));
        }
        turn.follow_ups.push(FollowUp::ReportSoon);
    }
}

/// Membership changes and scrubs have no effect in a group with one replica.
fn without_effect_on_members(entry: Entry) -> Entry {
    let has_none = entry.kind == EntryKind::Membership || is_scrub_mark(&entry.data);
    if has_none { Entry { kind: EntryKind::Normal, data: Bytes::new(), ..entry } } else { entry }
}
