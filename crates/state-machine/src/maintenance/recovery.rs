//! Restarts a group that lost its quorum (decision 17): its last replica, or an empty one, becomes
//! the only voter.
//!
//! This is one store batch. The rows stay where they are, and the state of the new replica refers
//! to them. So the size of the shard does not matter, and after a crash either the old or the new
//! replica exists.

use super::load;
use crate::apply::{
    Applier, ApplyError, GroupApply, Limits, LoadedReplica, StopReason, Tables, earlier,
};
use crate::format::state::{GENESIS_START, ReplicaState};
use bytes::Bytes;
use flotilla_control::{ControlAnswer, ControlCommand, ControlState};
use flotilla_protocol::ownership::Assignment;
use flotilla_protocol::watch::Position;
use flotilla_storage::store::layout::RowKind;
use flotilla_storage::store::{StateStore, layout};
use flotilla_types::{
    Entry, LimitFactor, Member, Membership, NodeId, ReplicaId, ReplicaKey, Timestamp,
    VERSION_MARGIN, Version,
};
use std::sync::Arc;

/// Half of all versions, so that many recoveries cannot use up the versions.
const VERSION_FLOOR_MAX: u64 = 1 << 52;

/// Each recovery raises the next replica id by at least 2^20. So the higher bits count the
/// recoveries.
pub const REPLICA_MARGIN_BITS: u32 = 20;

#[derive(Debug)]
pub struct RecoveryJob {
    /// The new replica, with an unused id.
    pub to: ReplicaKey,
    pub node: NodeId,
    /// The replica on the same node whose rows it takes over; `None`: it starts empty.
    pub from: Option<ReplicaKey>,
    /// The rest of the old replica's log, without membership changes. Part of it may be applied
    /// already.
    pub entries: Vec<Entry>,
    pub now: Timestamp,
    /// `None` if no shard was ever split.
    pub assignment: Option<Assignment>,
    /// Only for the control group.
    pub control: Option<NextControlState>,
}

/// The next control state.
#[derive(Debug)]
pub struct NextControlState {
    /// The latest control state of any node. Used if the replica has an older one.
    pub copy: Option<Arc<ControlState>>,
    /// The recovery command.
    pub command: ControlCommand,
}

impl<S: StateStore> Applier<S> {
    /// Creates the new replica and removes the old one, durably. An inner error is the reason why
    /// that is impossible. Then nothing was written, and the applier must not be used again.
    pub fn recover(
        &mut self,
        job: RecoveryJob,
    ) -> Result<Result<ReplicaState, String>, ApplyError> {
        self.check()?;
        if let Some(state) = self.state(job.to) {
            return Ok(Ok(state.clone()));
        }
        let created = match job.from {
            Some(from) => self.recover_replica(from, job),
            None => self.recover_empty(job),
        };
        self.failed |= !matches!(created, Ok(Ok(_)));
        created
    }

    fn recover_replica(
        &mut self,
        from: ReplicaKey,
        job: RecoveryJob,
    ) -> Result<Result<ReplicaState, String>, ApplyError> {
        let RecoveryJob { to, node, entries, control, now, assignment, .. } = job;
        let control = match self.apply_rest_of_log(from, entries, control.as_ref())? {
            Ok(control) => control,
            Err(why) => return Ok(Err(why)),
        };
        let LoadedReplica { state, prefix, idempotency, mut sessions, mut removals, .. } =
            self.replicas.remove(&from).expect("its entries were just applied");
        let mut state = ReplicaState {
            filed_under: Some(state.row_prefix(from).under.replica),
            ..first_state(state, to, node)
        };
        assign(&mut state, to, assignment, now);
        removals.set_limit_factor(LimitFactor::ONE);
        removals.forget_up_to(state.version);
        removals.end_entry();
        removals.write(&mut self.writer, &prefix);
        sessions.write(&mut self.writer, &prefix);
        // A later control state may lack some groups.
        for key in state.control.iter().flat_map(|control| control.row_keys()) {
            state.hash =
                self.writer.delete_row(&prefix, RowKind::Control, &key.encode(), state.hash);
        }
        state.control = control.or(state.control);
        if let Some(control) = &state.control {
            for key in control.row_keys() {
                let value = control.encode_row(key).expect("row_keys lists rows that exist");
                state.hash = self.writer.put_control(&prefix, &key.encode(), &value, state.hash);
            }
        }
        self.writer.batch.delete(Bytes::copy_from_slice(&layout::state_key(from)));
        self.writer.put_state(to, &state);
        self.store.write(std::mem::take(&mut self.writer.batch))?;
        self.store.persist()?;
        self.scrubs.remove(&from);
        // Generations being installed are already in the list of dead ones.
        self.installing.retain(|(replica, _), _| *replica != from);
        let tables = Tables { idempotency, sessions, removals };
        self.replicas.insert(to, LoadedReplica::new(to, state.clone(), tables));
        Ok(Ok(state))
    }

    /// Applies as many entries as possible, without writing the batch. Returns the control state
    /// after the recovery.
    fn apply_rest_of_log(
        &mut self,
        replica: ReplicaKey,
        mut entries: Vec<Entry>,
        next: Option<&NextControlState>,
    ) -> Result<Result<Option<Arc<ControlState>>, String>, ApplyError> {
        // Each further attempt has fewer entries or commands.
        loop {
            // If the replica stopped, its memory may be ahead of its rows.
            self.writer.batch.truncate(0);
            self.replicas.insert(replica, load::read_replica(&self.store, replica)?);
            let mut tail = GroupApply {
                replica,
                entries: entries.clone(),
                memberships: Vec::new(),
                needs_answers: false,
            };
            let applied = self.apply_group(&mut tail, Limits::NONE)?;
            match applied.stopped {
                None => {}
                // No better replica is left. Continue without the entry that needs a damaged row,
                // and without later ones.
                Some(StopReason::Damaged(_)) => {
                    entries.retain(|entry| entry.index <= applied.applied.0);
                    continue;
                }
                Some(reason) => {
                    let why = format!("{replica} cannot apply the rest of its log: {reason}");
                    return Ok(Err(why));
                }
            }
            let Some(next) = next else { return Ok(Ok(None)) };
            let why = match after_recovery(self.replicas[&replica].state.control.clone(), next) {
                Ok(control) => return Ok(Ok(Some(control))),
                Err(why) => why,
            };
            match entries.iter_mut().rfind(|entry| may_block_recovery(entry)) {
                Some(entry) => entry.data = Bytes::new(),
                None => return Ok(Err(why)),
            }
        }
    }

    fn recover_empty(
        &mut self,
        job: RecoveryJob,
    ) -> Result<Result<ReplicaState, String>, ApplyError> {
        let RecoveryJob { to, node, control, now, assignment, .. } = job;
        let blank =
            ReplicaState { applied: GENESIS_START, ..ReplicaState::new(Membership::default()) };
        let mut state = first_state(blank, to, node);
        assign(&mut state, to, assignment, now);
        // The target of a migration may have the only copy of the moving slots. It must not start
        // over.
        state.ownership.last_change = Position(0);
        match control.map(|control| after_recovery(None, &control)).transpose() {
            Ok(control) => state.control = control,
            Err(why) => return Ok(Err(why)),
        }
        self.create(to, state.clone())?;
        self.store.persist()?;
        Ok(Ok(state))
    }
}

/// The plan does not know entries that no node has applied. These can take its replica ids or
/// remove its voters.
fn may_block_recovery(entry: &Entry) -> bool {
    matches!(
        ControlCommand::decode(earlier::content(&entry.data)),
        Ok(ControlCommand::Recover(_) | ControlCommand::RemoveNode { .. })
    )
}

/// An empty replica does not know the highest version of its shard, but its id counts the
/// recoveries.
fn version_floor(replica: ReplicaId) -> u64 {
    recoveries_before(replica.0).saturating_mul(VERSION_MARGIN).min(VERSION_FLOOR_MAX)
}

/// The versions of a restored shard begin at the time in microseconds.
fn versions_until(now: Timestamp) -> u64 {
    now.0.saturating_mul(1_000).min(VERSION_FLOOR_MAX / 4 * 3)
}

/// Above the versions of all shards, also of lost ones. `replica` is an id from after the last
/// recovery.
pub fn unused_version(replica: ReplicaId, now: Timestamp) -> Version {
    Version(version_floor(replica) + versions_until(now))
}

fn assign(
    state: &mut ReplicaState,
    to: ReplicaKey,
    assignment: Option<Assignment>,
    now: Timestamp,
) {
    // The replica may be from before a restore or a migration raised the versions.
    state.version = state.version.max(unused_version(to.replica, now));
    let Some(assignment) = assignment else { return };
    state.ownership = std::mem::take(&mut state.ownership)
        .after_recovery(assignment, Position::of(state.version));
}

fn first_state(state: ReplicaState, to: ReplicaKey, node: NodeId) -> ReplicaState {
    ReplicaState {
        membership: Membership::of_voters([Member { replica: to.replica, node }]),
        version: Version((state.version.0 + VERSION_MARGIN).max(version_floor(to.replica))),
        ..state
    }
}

fn after_recovery(
    was: Option<Arc<ControlState>>,
    control: &NextControlState,
) -> Result<Arc<ControlState>, String> {
    let NextControlState { copy, command } = control;
    let latest = match (was, copy.clone()) {
        (Some(was), Some(copy)) if copy.epoch > was.epoch => copy,
        (Some(was), _) => was,
        (None, Some(copy)) => copy,
        (None, None) => return Err("no node has a control state".to_owned()),
    };
    let mut control = Arc::unwrap_or_clone(latest);
    match control.apply(command).answer {
        ControlAnswer::Refused(refusal) => {
            Err(format!("the control state refuses the recovery: {refusal}"))
        }
        _ => Ok(Arc::new(control)),
    }
}

/// The number of the cluster's recoveries before this replica id was issued.
pub fn recoveries_before(replica: u64) -> u64 {
    replica >> REPLICA_MARGIN_BITS
}
