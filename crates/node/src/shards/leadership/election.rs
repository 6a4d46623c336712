//! Drives Raft's timers, and replaces dead leaders early.

use crate::shards::replica::Replica;
use crate::shards::replica::table::Replicas;
use crate::turn::{Context, Fitness, Turn};
use flotilla_consensus::RaftRole;
use flotilla_types::failure_detection::TICK;
use flotilla_types::{GroupId, NodeId, Timestamp};

/// A node does not sleep if a key expires within this time.
const EXPIRY_SOON_MS: u64 = 1_000;

/// The ticks of this node, which give all its groups the same time for their heartbeats.
#[derive(Debug, Default)]
pub(crate) struct Ticks {
    count: usize,
}

impl Ticks {
    pub(crate) fn add(&mut self, count: usize) {
        self.count += count;
    }

    /// Whether the groups led here send their heartbeats in this tick.
    pub(crate) fn is_heartbeat(&self, cx: &Context) -> bool {
        self.count.is_multiple_of(cx.config.group.heartbeat_ticks)
    }

    /// Zero in the tick of the heartbeats.
    pub(crate) fn until_heartbeat(&self, cx: &Context) -> usize {
        let interval = cx.config.group.heartbeat_ticks;
        (interval - self.count % interval) % interval
    }

    /// The ticks that an idle node may sleep through: those before the next heartbeat, if all is
    /// well and no key expires.
    pub(crate) fn idle(&self, replicas: &Replicas, cx: &Context) -> usize {
        let interval = cx.config.group.heartbeat_ticks;
        let soon = Timestamp(cx.time().0.saturating_add(EXPIRY_SOON_MS));
        let expires = |replica: &Replica| {
            let Some(leader) = &replica.leader else { return false };
            replica.key().group != GroupId::CONTROL
                && leader.expiry.is_due(soon.max(replica.applied().clock()))
        };
        let needs_ticks = replicas
            .values()
            .any(|replica| replica.election.leaderless_since().is_some() || expires(replica));
        if needs_ticks || cx.peers.degraded(cx.me, cx.now.instant).is_some() {
            0
        } else {
            interval - 1 - self.count % interval
        }
    }
}

impl Replica {
    /// To the farthest member that is reachable.
    fn round_trip_ticks(&self, cx: &Context) -> usize {
        let members = self.group.membership();
        let nodes = members.voters.values().chain(members.learners.values());
        let latencies =
            nodes.filter(|node| cx.is_reachable(**node)).map(|node| cx.peers.latency_of(*node));
        (latencies.max().unwrap_or_default().as_nanos() / TICK.as_nanos()) as usize
    }

    fn has_fitter_voter(&self, own: Fitness, cx: &Context) -> bool {
        let mut voters = self.group.membership().voters.values();
        own != Fitness::Fit && voters.any(|node| cx.fitness(*node) > own)
    }

    /// Whether it follows an unreachable leader, or leads without a reachable quorum.
    fn is_cut_off(&self, cx: &Context) -> bool {
        match self.group.role() {
            RaftRole::Follower => self.leader_node().is_some_and(|leader| !cx.is_reachable(leader)),
            RaftRole::Leader => !self.group.membership().is_quorum(|_, node| cx.is_reachable(node)),
            RaftRole::PreCandidate | RaftRole::Candidate => false,
        }
    }

    /// The voter that campaigns first when the leader's process has ended: one of the fittest, and
    /// of these a preferred one.
    fn choose_candidate(&self, lost: NodeId, cx: &Context) -> Option<NodeId> {
        let voters = self.group.membership().voters.values().copied();
        let survivors = voters.filter(|node| *node != lost && cx.is_reachable(*node));
        let best = survivors.clone().map(|node| cx.fitness(node)).max()?;
        let fittest = survivors.filter(|node| cx.fitness(*node) == best);
        let nodes = cx.control.most_preferred(fittest.clone()).unwrap_or_else(|| fittest.collect());
        Some(nodes[self.key().group.0 as usize % nodes.len()])
    }

    /// Forgets the leader if its process has ended, and returns its node. A replica with a leader
    /// grants no votes.
    pub(crate) fn forget_dead_leader(&mut self, cx: &Context) -> Option<NodeId> {
        if !self.election.cancel_campaign() {
            return None;
        }
        let lost = self.leader_node().filter(|lost| !cx.peers.is_linked(*lost))?;
        self.group.forget_leader();
        Some(lost)
    }
}

/// Followers do not wait for a leader whose process has ended. They forget it, and one of them
/// campaigns, a different one for each group. The others follow if it does not, or if it lacks
/// their entries. Pre-votes and votes decide as always.
pub(crate) fn replace_dead_leaders(replicas: &mut Replicas, cx: &Context) {
    let me = cx.me;
    replicas.update_each(|replica| {
        if !replica.election.is_campaign_due(cx.now.instant) {
            return false;
        }
        let is_chosen = match replica.forget_dead_leader(cx) {
            Some(lost) => {
                let is_chosen = replica.choose_candidate(lost, cx) == Some(me);
                if !is_chosen {
                    replica.group.stand_by();
                }
                is_chosen
            }
            // Its last attempt had no result. Without a quorum, the election timeout follows.
            None => replica.election.may_repeat_campaign(cx.now.instant),
        };
        if is_chosen && replica.group.role() != RaftRole::Candidate {
            replica.group.campaign();
            replica.update_role(cx);
            replica.election.campaign_after_grace(cx.now.instant);
        }
        true
    });
}

/// One tick for each replica. They campaign later if a fitter node can lead.
pub(crate) fn tick_replicas(missed: usize, replicas: &mut Replicas, cx: &Context) {
    let own = cx.fitness(cx.me);
    let is_far = cx.peers.latency_max() >= TICK;
    replicas.update_each(|replica| {
        let yields = replica.has_fitter_voter(own, cx);
        replica.group.set_round_trip_ticks(if is_far { replica.round_trip_ticks(cx) } else { 0 });
        replica.group.add_missed_ticks(missed);
        match &mut replica.leader {
            Some(leader) if leader.ticks_to_skip > 0 => leader.ticks_to_skip -= 1,
            _ if yields => replica.group.tick_patiently(),
            _ => replica.group.tick(),
        }
        replica.update_role(cx);
        replica.has_work()
    });
}

/// A node with slow turns drops ticks, which stretches its timeouts. That must not delay an
/// election, which may need its vote, or wait for it to step down. So replicas that are cut off
/// get these ticks.
pub(crate) fn make_up_ticks(count: usize, replicas: &mut Replicas, cx: &Context) {
    let own = cx.fitness(cx.me);
    replicas.update_each(|replica| {
        if !replica.is_cut_off(cx) {
            return false;
        }
        let role = replica.group.role();
        let yields = replica.has_fitter_voter(own, cx);
        for _ in 0..count {
            if yields {
                replica.group.tick_patiently()
            } else {
                replica.group.tick()
            }
            if replica.group.role() != role {
                break;
            }
        }
        replica.update_role(cx);
        replica.has_work()
    });
}

pub(crate) fn handle_link_up(peer: NodeId, replicas: &mut Replicas) {
    for replica in replicas.values_mut() {
        if replica.leader_node() == Some(peer) {
            replica.election.cancel_campaign();
        }
    }
}

/// `refused`: the peer's process has ended.
pub(crate) fn handle_link_down(
    peer: NodeId,
    refused: bool,
    replicas: &mut Replicas,
    cx: &Context,
    turn: &mut Turn,
) {
    for replica in replicas.values_mut() {
        replica.waiting.handle_link_down(peer, turn);
        if let Some(there) = replica.group.membership().replica_on(peer)
            && replica.is_leader()
        {
            replica.group.report_unreachable(there);
            replica.group.abandon_transfer_to(there);
        }
        if refused && replica.leader_node() == Some(peer) {
            replica.election.campaign_after_grace(cx.now.instant);
        }
    }
}
