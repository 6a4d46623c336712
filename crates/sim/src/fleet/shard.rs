//! A model of a Raft group: its members, its leader and the replicas that have the data.

use super::ModelNode;
use flotilla_control::GroupRecord;
use flotilla_protocol::report::GroupReport;
use flotilla_types::{
    IdMap, IdSet, Membership, MembershipChange, NodeId, ReplicaId, Rng, Slots, Term,
};
use std::time::Duration;

/// Steps that a restarted node needs to catch up.
const CATCH_UP_STEPS: u64 = 2;

/// The machines in the current step.
pub(super) struct FleetView<'a> {
    pub(super) machines: &'a IdMap<NodeId, ModelNode>,
    pub(super) now: u64,
}

impl FleetView<'_> {
    fn is_up(&self, node: NodeId) -> bool {
        self.machines.get(&node).is_some_and(|machine| machine.up)
    }

    /// Whether the node is up and has caught up.
    fn is_caught_up(&self, node: NodeId) -> bool {
        self.machines
            .get(&node)
            .is_some_and(|machine| machine.up && self.now >= machine.since + CATCH_UP_STEPS)
    }
}

#[derive(Debug)]
pub struct Shard {
    pub membership: Membership,
    pub(super) leader: Option<ReplicaId>,
    term: Term,
    /// Replicas that have received all data. If their node was down, they still have to catch up.
    with_data: IdSet<ReplicaId>,
    /// Learners that receive the data, and the remaining steps.
    receiving: IdMap<ReplicaId, u64>,
    /// A proposed change, and the steps until it is applied.
    pub(super) pending: Option<(MembershipChange, u64)>,
    /// The steps until the next election, if there is no leader.
    election: u64,
    pub(super) led_for: Duration,
    pub(super) slots: Slots,
    /// Received in a migration, or not deleted yet.
    pub(super) foreign_bytes: u64,
    /// The last migration in which the shard has done its part.
    pub(super) finished: u64,
}

impl Shard {
    pub(super) fn new(record: &GroupRecord, slots: Slots) -> Shard {
        Shard {
            membership: Membership::of_voters(record.voters.iter().copied()),
            leader: Some(record.voters[0].replica),
            term: Term(1),
            with_data: record.voters.iter().map(|member| member.replica).collect(),
            receiving: IdMap::new(),
            pending: None,
            election: 0,
            led_for: Duration::ZERO,
            slots,
            foreign_bytes: 0,
            finished: 0,
        }
    }

    pub(super) fn leader_node(&self) -> Option<NodeId> {
        self.membership.node_of(self.leader?)
    }

    pub(super) fn is_in_sync(&self, replica: ReplicaId, machines: &FleetView) -> bool {
        self.with_data.contains(&replica)
            && self.membership.node_of(replica).is_some_and(|node| machines.is_caught_up(node))
    }

    pub(super) fn report(&self, leader: NodeId, record_epoch: u64) -> GroupReport {
        GroupReport {
            slots: Default::default(),
            leader,
            term: self.term,
            membership: self.membership.clone(),
            change_pending: self.pending.is_some(),
            record_epoch,
            bytes: 0,
            load: None,
            scrub: Default::default(),
            lagging: Vec::new(),
            sending: None,
            is_restoring: false,
        }
    }

    /// A leader without a majority steps down. A majority without a leader elects a replica that
    /// has the data.
    pub(super) fn elect(&mut self, machines: &FleetView, rng: &mut Rng) {
        if !self.membership.is_quorum(|_, node| machines.is_up(node)) {
            self.leader = None;
            return;
        }
        if self.leader.is_some() {
            return;
        }
        if self.election > 0 {
            self.election -= 1;
            return;
        }
        let voters = self.membership.voters.iter().chain(&self.membership.outgoing);
        let candidates: Vec<ReplicaId> = voters
            .filter(|(r, n)| self.with_data.contains(r) && machines.is_up(**n))
            .map(|(r, _)| *r)
            .collect();
        if let Some(next) = rng.pick(&candidates) {
            self.lead(*next);
        }
    }

    pub(super) fn lead(&mut self, replica: ReplicaId) {
        self.leader = Some(replica);
        self.led_for = Duration::ZERO;
        self.term = Term(self.term.0 + 1);
        // The old leader no longer sends data.
        self.receiving.clear();
    }

    pub(super) fn node_down(
        &mut self,
        node: NodeId,
        rng: &mut Rng,
        is_up: impl Fn(NodeId) -> bool,
    ) {
        if let Some(replica) = self.membership.replica_on(node) {
            self.receiving.remove(&replica);
        }
        if self.leader_node() != Some(node) {
            return;
        }
        self.leader = None;
        self.election = rng.between(1, 4);
        // Its proposed change either reached a majority or is lost.
        let reached = rng.chance(1, 2) && self.membership.is_quorum(|_, voter| is_up(voter));
        if !reached {
            self.pending = None;
        }
    }

    /// Proposes a change. With the nodes that are up now, it must not cost the shard its majority
    /// or reduce the number of tolerated failures.
    pub(super) fn propose(
        &mut self,
        change: MembershipChange,
        desired: &GroupRecord,
        machines: &FleetView,
        rng: &mut Rng,
    ) {
        let before = &self.membership;
        let next = self.membership.after(&change);
        let majority =
            |membership: &Membership| membership.is_quorum(|_, node| machines.is_up(node));
        assert!(
            majority(&next) || !majority(before),
            "the change loses the majority: {before:?} to {next:?}, desired {desired:?}"
        );
        let tolerated = |membership: &Membership| {
            let up = membership.voters.values().filter(|node| machines.is_up(**node)).count();
            up.saturating_sub(membership.voters.len() / 2 + 1)
        };
        let keeps_size = next.voters.len() == before.voters.len();
        let tolerates_failures = !keeps_size || tolerated(&next) >= tolerated(before).min(1);
        assert!(
            tolerates_failures,
            "the shard tolerates fewer failures: {before:?} to {next:?}, desired {desired:?}"
        );
        self.pending = Some((change, rng.between(0, 2)));
    }

    /// One step of a group with a leader: learners receive data, and the proposed change is
    /// applied.
    pub(super) fn advance(&mut self, desired: &GroupRecord, machines: &FleetView, rng: &mut Rng) {
        for (replica, node) in self.membership.learners.clone() {
            if self.with_data.contains(&replica) || !machines.is_up(node) {
                continue;
            }
            let left = self.receiving.entry(replica).or_insert_with(|| rng.between(1, 8));
            *left -= 1;
            if *left == 0 {
                self.receiving.remove(&replica);
                self.with_data.insert(replica);
            }
        }
        match self.pending.take() {
            Some((change, 0)) => self.change(&change, desired),
            Some((change, steps)) => self.pending = Some((change, steps - 1)),
            None => {}
        }
    }

    fn change(&mut self, change: &MembershipChange, desired: &GroupRecord) {
        let before = self.membership.clone();
        self.membership = before.after(change);
        let now = &self.membership;
        let show = || format!("{before:?} to {now:?}, desired {desired:?}");
        assert!(
            now.voters.keys().all(|replica| self.with_data.contains(replica)),
            "a voter lacks the data: {}",
            show()
        );
        assert!(
            now.voters.len() >= before.voters.len().min(desired.voters.len()),
            "fewer voters: {}",
            show()
        );
        let members = self.membership.members();
        self.with_data.retain(|replica| members.contains_key(replica));
        self.receiving.retain(|replica, _| members.contains_key(replica));
        if self.leader.is_some_and(|leader| {
            !self.membership.voters.contains_key(&leader)
                && !self.membership.outgoing.contains_key(&leader)
        }) {
            self.leader = None;
            self.election = 1;
        }
    }
}
