//! Creates and removes replicas while the node runs, as the control state demands.
//!
//! A removed replica leaves a tombstone, so that it never votes again.

use super::Shards;
use super::databases;
use super::replica::Replica;
use crate::boot;
use crate::turn::effect::{Notice, StoreJob};
use crate::turn::{Context, Turn};
use flotilla_consensus::{Group, GroupConfig, Restored};
use flotilla_control::PlacementStatus;
use flotilla_protocol::message::PeerMessage;
use flotilla_protocol::ownership::Ownership;
use flotilla_state_machine::{GENESIS_START, ReplicaState};
use flotilla_types::{GroupId, Membership, NodeId, ReplicaId, ReplicaKey, planted_bug};

impl Shards {
    /// Whether the addressed replica is here. Creates it if the control state lists it, and
    /// notifies the sender if it was removed.
    pub(super) fn ensure_replica(
        &mut self,
        key: ReplicaKey,
        from: NodeId,
        cx: &Context,
        turn: &mut Turn,
    ) -> bool {
        if self.replicas.has(key) {
            return true;
        }
        let is_stopped = self.repairs.is_damaged(key) && !self.repairs.has_tombstone(key);
        if is_stopped || self.recoveries.is_source(key) {
            return false;
        }
        match self.placement_status(key, cx) {
            PlacementStatus::Removed => {
                turn.send(from, PeerMessage::Gone { group: key.group, replica: key.replica });
                false
            }
            // A recovery creates it from the data on this node, not from messages.
            PlacementStatus::Desired(_) if cx.control.is_to_be_recovered(key) => false,
            PlacementStatus::Desired(_)
                if !self.replicas.contains_key(&key.group) && self.is_desired_here(key, cx) =>
            {
                if self.repairs.may_hide_replicas() {
                    // The sender repeats its message until this node has the latest control state.
                    return false;
                }
                self.create_replica(key, cx, turn);
                true
            }
            PlacementStatus::Unknown => {
                turn.send(from, PeerMessage::ControlAsk { epoch: cx.control.epoch, orphan: None });
                false
            }
            _ => false,
        }
    }

    /// Creates an empty replica. It waits for its first snapshot, unless it is one of the first of
    /// a new shard.
    fn create_replica(&mut self, key: ReplicaKey, cx: &Context, turn: &mut Turn) {
        assert!(!self.repairs.has_tombstone(key), "{key} was retired, and could vote twice");
        let state = match cx.control.layout.founders_with(key) {
            Some(founders) => ReplicaState {
                applied: GENESIS_START,
                ownership: Ownership::of_new_shard(),
                ..ReplicaState::new(founders.clone())
            },
            None => ReplicaState::new(Membership::default()),
        };
        self.log.push(boot::created(key, &state));
        let config = GroupConfig { replica: key.replica, ..cx.config.group.clone() };
        let restored = Restored {
            hard_state: Default::default(),
            membership: state.membership.clone(),
            applied: state.applied.0,
            start: state.applied,
            entries: Vec::new(),
        };
        let group =
            Group::new(config, restored, self.rng.fork()).expect("an empty replica is consistent");
        let mut replica = Replica::new(key, group, cx.now.instant);
        replica.note_log_job(self.log.next_job());
        replica.load(&state, cx.now.instant);
        let is_preferred = cx.control.groups[&key.group].preferred_leader == Some(cx.me);
        if replica.is_initialized() && is_preferred {
            replica.election.campaign_after_founding(cx.now.instant);
        }
        self.replicas.insert(replica);
        turn.effects.store.push(StoreJob::Create { replica: key, state: Box::new(state) });
    }

    /// Whether a replica with this id may exist on this node.
    fn placement_status(&self, key: ReplicaKey, cx: &Context) -> PlacementStatus {
        if self.repairs.has_tombstone(key) {
            PlacementStatus::Removed
        } else {
            cx.control.placement_status(key)
        }
    }

    fn is_desired_here(&self, key: ReplicaKey, cx: &Context) -> bool {
        let desired = cx.control.groups.get(&key.group).and_then(|record| record.desired_on(cx.me));
        desired.is_some_and(|(member, _)| member.replica == key.replica)
    }

    /// The control state has changed.
    pub(crate) fn handle_control(&mut self, cx: &Context, turn: &mut Turn) {
        // Writes can arrive before the next tick.
        databases::follow_limits(&mut self.replicas, cx);
        self.retire_replaced(cx, turn);
        self.repairs.delete_retired_rows(&self.log, cx, turn);
        // A removed learner does not notice that messages stop. It would stay, and send requests to
        // the last leader.
        let removed: Vec<ReplicaKey> = self
            .replicas
            .values()
            .map(|replica| replica.key())
            .filter(|key| cx.control.placement_status(*key) == PlacementStatus::Removed)
            .collect();
        for key in removed {
            self.remove_replica(key, cx, turn);
        }
    }

    /// Another node does not have a replica any more, or reports that one of this node was removed.
    /// Only the control group decides that.
    pub(crate) fn handle_gone(
        &mut self,
        group: GroupId,
        replica: ReplicaId,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let Some(here) = self.replicas.get_mut(&group) else { return };
        here.group.report_unreachable(replica);
        let key = here.key();
        if key.replica == replica && cx.control.placement_status(key) == PlacementStatus::Removed {
            self.remove_replica(key, cx, turn);
        }
    }

    /// Asks the control group about replicas that have no leader, or that are not in their own
    /// configuration.
    pub(super) fn ask_about_orphans(&mut self, cx: &Context, turn: &mut Turn) {
        // A replica that has applied its own removal never campaigns, so it never loses its last
        // leader.
        let is_orphan = |replica: &&Replica| {
            replica.has_left() || replica.election.seems_orphaned(cx.now.instant)
        };
        let orphans = self.replicas.values().filter(is_orphan);
        let orphans: Vec<ReplicaKey> = orphans.map(|replica| replica.key()).collect();
        let asked = cx.control.planners();
        for key in orphans {
            if cx.control.placement_status(key) == PlacementStatus::Removed {
                self.remove_replica(key, cx, turn);
                continue;
            }
            if let Some(replica) = self.replicas.get_mut(&key.group) {
                replica.election.note_asked_if_removed(cx.now.instant);
            }
            for node in &asked {
                if *node != cx.me && cx.peers.is_linked(*node) {
                    let orphan = Some((key.group, key.replica));
                    turn.send(*node, PeerMessage::ControlAsk { epoch: cx.control.epoch, orphan });
                }
            }
        }
    }

    /// Removes a replica that is neither in its own applied configuration nor desired by the
    /// control group.
    pub(super) fn leave_if_removed(&mut self, group: GroupId, cx: &Context, turn: &mut Turn) {
        let Some(replica) = self.replicas.get(&group) else { return };
        if replica.has_left()
            && cx.control.placement_status(replica.key()) == PlacementStatus::Removed
        {
            self.remove_replica(replica.key(), cx, turn);
        }
    }

    /// Removes a replica that its group runs without.
    pub(super) fn remove_replica(&mut self, key: ReplicaKey, cx: &Context, turn: &mut Turn) {
        planted_bug!(cx, RemovedReplicaStays, return);
        turn.notify(Notice::info(format!("{key} was removed from this node")).of_replica(key));
        self.retire(key, turn);
    }

    /// Drops a replica from memory and answers its clients, or passes them on.
    pub(super) fn dismiss(&mut self, key: ReplicaKey, turn: &mut Turn) {
        if !self.replicas.has(key) {
            return;
        }
        self.transfers.drop_of(key.group, &mut self.replicas, turn);
        self.watches.wake_shard(key.group, &self.replicas);
        self.reads.route_all(key.group, &mut self.replicas, &mut self.scans, turn);
        let Some(replica) = self.replicas.remove(&key.group) else { return };
        self.apply.drop_replica(key);
        self.scrubs.drop_replica(key);
        self.apply.release(replica.applying_bytes());
        replica.dismiss(turn);
    }

    /// Creates this node's replicas of new shards.
    pub(super) fn create_founders(&mut self, cx: &Context, turn: &mut Turn) {
        for record in &cx.control.layout.migrations {
            let group = record.migration.target.group();
            if self.replicas.contains_key(&group) {
                continue;
            }
            let Some(replica) = record.founders.replica_on(cx.me) else { continue };
            let key = ReplicaKey { group, replica };
            if cx.control.is_desired(key) && !self.repairs.has_tombstone(key) {
                self.ensure_replica(key, cx.me, cx, turn);
            }
        }
    }
}
