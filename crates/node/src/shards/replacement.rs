//! Stops, retires and recovers replicas, as the types in `repair` decide.
//!
//! A replica that leaves affects reads, scans, watches and transfers, so these steps need all of
//! [`Shards`].

use super::Shards;
use crate::shards::repair::damage::Remains;
use crate::shards::repair::divergence::Diverged;
use crate::shards::repair::recovery::Succession;
use crate::turn::effect::{Notice, StoreJob};
use crate::turn::{Context, ControlApplied, ControlRecovery, FollowUp, Turn};
use flotilla_protocol::message::PeerMessage;
use flotilla_state_machine::{NextControlState, ReplicaState, StopReason};
use flotilla_storage::log::LogRecord;
use flotilla_types::{GroupId, LogIndex, ReplicaId, ReplicaKey};
use std::sync::Arc;

impl Shards {
    /// The state machine of a replica cannot continue.
    pub(super) fn stop_replica(&mut self, key: ReplicaKey, reason: &StopReason, turn: &mut Turn) {
        match reason {
            StopReason::Damaged(detail) => {
                let remains = self.replicas.find(key).map(Remains::running);
                let remains =
                    remains.map(|remains| Remains { damage: Some(detail.clone()), ..remains });
                self.repairs.note_stopped(key, detail, remains, turn);
                self.dismiss(key, turn);
            }
            // Every replica of this version stops at such an entry: another replica would not help.
            reason => turn.effects.fatal = Some(format!("{key} cannot continue: {reason}")),
        }
    }

    /// Removes a replica permanently: it never votes again.
    pub(super) fn retire(&mut self, key: ReplicaKey, turn: &mut Turn) {
        self.repairs.note_retired(key, &self.replicas, &mut self.log);
        self.dismiss(key, turn);
    }

    /// Retires a replica that may have lost votes or entries, or differs from the majority, and
    /// reports it.
    pub(super) fn retire_damaged(&mut self, key: ReplicaKey, turn: &mut Turn) {
        self.retire(key, turn);
        self.repairs.note_damaged(key, None);
    }

    pub(super) fn retire_replaced(&mut self, cx: &Context, turn: &mut Turn) {
        for key in self.repairs.take_replaced(&self.replicas, cx) {
            self.retire(key, turn);
        }
    }

    /// The control state is current. Replicas that should be here and are not in the log may have
    /// been hidden by damage, and may have voted: they never run again.
    pub(crate) fn replace_hidden_replicas(&mut self, cx: &Context, turn: &mut Turn) {
        if !self.repairs.may_hide_replicas() {
            return;
        }
        for key in self.repairs.take_hidden(&self.replicas, &self.recoveries, cx) {
            let notice = if cx.control.layout.is_planned(key.group) {
                Notice::warning(format!("{key} of a new, empty shard is missing: it is replaced"))
            } else {
                Notice::error(format!("the log may have lost all records of {key}: it is replaced"))
            };
            turn.notify(notice.of_replica(key));
            self.retire_damaged(key, turn);
        }
        self.log.push(LogRecord::HiddenReplicas(false));
    }

    pub(super) fn replace_diverged(&mut self, diverged: Diverged, turn: &mut Turn) {
        let Diverged { leader, index, members } = diverged;
        let group = leader.group;
        for (replica, node) in members {
            if replica == leader.replica {
                self.handle_diverged(group, replica, index, turn);
            } else if let Some(node) = node {
                turn.send(node, PeerMessage::Diverged { group, replica, index });
            }
        }
    }

    pub(crate) fn handle_diverged(
        &mut self,
        group: GroupId,
        replica: ReplicaId,
        index: LogIndex,
        turn: &mut Turn,
    ) {
        let key = ReplicaKey { group, replica };
        if self.replicas.has(key) {
            let line =
                format!("{key} differs from a majority of its group at {index} and is replaced");
            turn.notify(Notice::error(line).of_replica(key));
            self.retire_damaged(key, turn);
        }
    }

    pub(super) fn begin_recoveries(&mut self, cx: &Context, turn: &mut Turn) {
        for (to, from) in self.recoveries.choose_missing(&self.replicas, &self.repairs, cx) {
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
            self.remove_replica(replica.key(), cx, turn);
        }
        let control = NextControlState { copy: Some(Arc::new(copy)), command };
        self.begin_recovery(to, from, Some(control), cx, turn);
    }

    fn begin_recovery(
        &mut self,
        to: ReplicaKey,
        from: Option<ReplicaKey>,
        control: Option<NextControlState>,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let Some(job) = self.recoveries.begin(to, from, control, &self.replicas, &self.repairs, cx)
        else {
            return;
        };
        if let Some(from) = from {
            self.dismiss(from, turn);
        }
        turn.effects.store.push(StoreJob::Recover(Box::new(job)));
    }

    /// The store has the new replica.
    pub(super) fn handle_recovered(
        &mut self,
        to: ReplicaKey,
        state: Result<Box<ReplicaState>, String>,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let Some(succession) = self.recoveries.finish(to) else { return };
        match state {
            Ok(state) => {
                let remains = succession.from.and_then(|from| self.repairs.remains(from));
                let damage = remains.and_then(|remains| remains.damage.clone());
                self.take_over(succession, *state, cx, turn);
                // It has the same rows, so a repeated write would stop it again.
                if let Some(detail) = damage {
                    self.repairs.handle_damaged_rows(to, &detail, &mut self.replicas, cx, turn);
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
    pub(super) fn take_over(
        &mut self,
        succession: Succession,
        state: ReplicaState,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let to = succession.to;
        let recovered = succession.record(&state, &mut self.repairs, &mut self.log, turn);
        let control = state.control.clone();
        if let Err(error) = self.restore(to, recovered, state, cx) {
            turn.effects.fatal = Some(error.to_string());
            return;
        }
        if let Some(replica) = self.replicas.get_mut(&to.group) {
            replica.note_log_job(self.log.next_job());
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
