//! Leaders: who leads the groups with a replica here, and which leaderships this node hands over.

pub(crate) mod membership;

use super::Shards;
use super::replica::Replica;
use crate::cluster_health::{JOIN_TIME, names};
use crate::turn::effect::Notice;
use crate::turn::{Context, FollowUp, Turn};
use flotilla_consensus::RaftRole;
use flotilla_types::{GroupId, Instant, NodeId, ReplicaId, Timestamp};
use std::collections::BTreeMap;
use std::time::Duration;

/// Leaderships of a group are handed over at most this often.
const TRANSFER_COOLDOWN: Duration = Duration::from_secs(4);
/// If a leader's process has ended, a follower campaigns after this time unless the link returns.
const LOST_LEADER_GRACE: Duration = Duration::from_millis(100);
/// It repeats its campaign for this long.
const CAMPAIGN_TIME_MAX: Duration = Duration::from_secs(2);
/// Groups without a leader for this long are logged. By then, leaders have noticed too that they
/// lost their quorum, so one line has all groups.
const OUTAGE_TIME: Duration = Duration::from_secs(4);
/// A node does not sleep if a key expires within this time.
const EXPIRY_SOON_MS: u64 = 1_000;

impl Replica {
    /// Forgets the leader if its process has ended, and returns its node. A replica with a leader
    /// grants no votes.
    pub(crate) fn forget_dead_leader(&mut self, cx: &Context) -> Option<NodeId> {
        self.campaign_at.take()?;
        let lost = self.leader_node().filter(|lost| !cx.peers.is_linked(*lost))?;
        self.group.forget_leader();
        Some(lost)
    }
}

impl Shards {
    /// Starts or ends the leader's work on this node if the group's leader has changed.
    pub(super) fn handle_leader_change(&mut self, group: GroupId, cx: &Context, turn: &mut Turn) {
        let me = cx.me;
        let Some(replica) = self.replicas.get_mut(&group) else { return };
        replica.update_role(cx);
        let leader = if replica.is_leader() { Some(me) } else { replica.leader_node() };
        let before = std::mem::replace(&mut replica.leader_seen, leader);
        let campaigns =
            matches!(replica.group.role(), RaftRole::PreCandidate | RaftRole::Candidate);
        // A lone voter wins in the turn in which it campaigns.
        let has_won = leader == Some(me) && before != leader;
        if (campaigns || has_won) && !replica.campaigns_seen {
            turn.stats.elections_begun += 1;
        }
        replica.campaigns_seen = campaigns;
        match leader {
            Some(_) => replica.leaderless_since = None,
            None => {
                replica.leaderless_since.get_or_insert(cx.now.instant);
            }
        }
        if leader == before {
            return;
        }
        if leader.is_some() {
            replica.campaign_at = None;
        }
        turn.stats.leader_changes += u64::from(leader.is_some());
        let term = replica.group.term();
        let line = match leader {
            Some(node) => format!("{} leads {group} in {term}", cx.control.name_of(node)),
            None => format!("{group} has no leader in {term}"),
        };
        turn.notify(Notice::debug(line).of_replica(replica.key));
        if let Some(elected) = &mut replica.leader {
            // The heartbeats of all groups go out in the same tick, which saves frames and
            // wake-ups.
            let interval = cx.config.group.heartbeat_ticks;
            elected.ticks_to_skip = (interval - self.ticks % interval) % interval;
            // Clients wait for the entries that it has gathered as a follower.
            self.apply.release_all();
            turn.stats.elections_won += 1;
        } else if before == Some(me) {
            replica.clients.route_pending(group, turn);
            replica.locks.drop_proposed();
            replica.admit_waiting(&mut self.scans, cx, turn);
            self.reads.route_all(group, &mut self.replicas, &mut self.scans, turn);
            self.drop_transfers_of(group, turn);
            self.watches.wake_shard(group, &self.replicas);
        }
        if leader.is_some() {
            turn.follow_ups.push(FollowUp::LeaderFound(group));
        }
    }

    pub(super) fn is_transfer_due(&self, group: GroupId, cx: &Context) -> bool {
        self.transferred
            .get(&group)
            .is_none_or(|at| cx.now.instant.saturating_since(*at) > TRANSFER_COOLDOWN)
    }

    pub(super) fn transfer(&mut self, group: GroupId, to: ReplicaId) {
        if let Some(replica) = self.replicas.get_mut(&group) {
            replica.group.transfer_leadership(to);
            self.dirty.insert(group);
        }
    }

    /// The voter that should lead a group instead of this node: one that can lead before others,
    /// then the one with the longest log.
    pub(super) fn best_successor(
        &self,
        group: GroupId,
        cx: &Context,
    ) -> Option<(ReplicaId, NodeId)> {
        let replica = self.replicas.get(&group)?;
        let progress = |id: ReplicaId| {
            replica.group.progress(id).filter(|p| p.recently_active && !p.in_snapshot)
        };
        let others =
            replica.group.membership().voters.iter().filter(|(id, _)| **id != replica.key.replica);
        let candidates = others.filter_map(|(id, node)| {
            Some((cx.peers.can_lead(*node, cx.now.instant), progress(*id)?.matched, *id, *node))
        });
        candidates.max().map(|(_, _, id, node)| (id, node))
    }

    /// Hands over the leadership of a group, if there is another voter.
    pub(super) fn hand_over_group(&mut self, group: GroupId, cx: &Context) {
        if self.replicas.get(&group).is_none_or(|replica| replica.group.is_transferring()) {
            return;
        }
        if let Some((to, _)) = self.best_successor(group, cx) {
            self.transfer(group, to);
        }
    }

    /// Whether this node leads no group that another node could lead.
    pub(crate) fn has_handed_over(&self) -> bool {
        let mut leaders = self.replicas.values().filter(|replica| replica.is_leader());
        leaders.all(|replica| replica.group.membership().voters.len() <= 1)
    }

    /// Followers do not wait for a leader whose process has ended. They forget it, and one of them
    /// campaigns, a different one for each group. Pre-votes and votes decide as always.
    pub(super) fn replace_dead_leaders(&mut self, cx: &Context) {
        let me = cx.me;
        for (group, replica) in self.replicas.iter_mut() {
            if replica.campaign_at.is_none_or(|at| at > cx.now.instant) {
                continue;
            }
            let is_chosen = match replica.forget_dead_leader(cx) {
                Some(lost) => {
                    let voters = replica.group.membership().voters.values().copied();
                    let survivors: Vec<NodeId> = voters.filter(|node| *node != lost).collect();
                    !survivors.is_empty() && survivors[group.0 as usize % survivors.len()] == me
                }
                // Its last attempt had no result. Without a quorum, the election timeout follows.
                None => replica.leaderless_since.is_some_and(|since| {
                    cx.now.instant.saturating_since(since) < CAMPAIGN_TIME_MAX
                }),
            };
            if is_chosen && replica.group.role() != RaftRole::Candidate {
                replica.group.campaign();
                replica.update_role(cx);
                replica.campaign_at = Some(cx.now.instant + LOST_LEADER_GRACE);
            }
            self.dirty.insert(*group);
        }
    }

    /// Whether the groups led here send their heartbeats in this tick. Other regular messages then
    /// need no wake-up of their own.
    pub(crate) fn is_heartbeat_tick(&self, cx: &Context) -> bool {
        self.ticks.is_multiple_of(cx.config.group.heartbeat_ticks)
    }

    /// The ticks that an idle node may sleep through: those before the next heartbeat, if all is
    /// well and no key expires.
    pub(crate) fn idle_ticks(&self, cx: &Context) -> usize {
        let interval = cx.config.group.heartbeat_ticks;
        let soon = Timestamp(cx.time().0.saturating_add(EXPIRY_SOON_MS));
        let expires = |replica: &Replica| {
            let Some(leader) = &replica.leader else { return false };
            replica.key.group != GroupId::CONTROL && leader.expiry.is_due(soon.max(replica.clock))
        };
        let needs_ticks = self
            .replicas
            .values()
            .any(|replica| replica.leaderless_since.is_some() || expires(replica));
        if needs_ticks || cx.peers.degraded(cx.me, cx.now.instant).is_some() {
            0
        } else {
            interval - 1 - self.ticks % interval
        }
    }

    /// One tick for each replica. On a degraded node, they campaign later if another node can lead.
    pub(super) fn tick_replicas(&mut self, missed: usize, cx: &Context) {
        self.write_batch.proposed_bytes = 0;
        let others =
            cx.peers.degraded(cx.me, cx.now.instant).map(|_| cx.peers.able_to_lead(cx.now.instant));
        for (group, replica) in self.replicas.iter_mut() {
            self.write_batch.proposed_bytes += replica.clients.proposed_bytes();
            let yields = others.as_ref().is_some_and(|able| {
                replica.group.membership().voters.values().any(|node| able.contains(node))
            });
            replica.group.add_missed_ticks(missed);
            match &mut replica.leader {
                Some(leader) if leader.ticks_to_skip > 0 => leader.ticks_to_skip -= 1,
                _ if yields => replica.group.tick_patiently(),
                _ => replica.group.tick(),
            }
            replica.update_role(cx);
            if replica.has_work() {
                self.dirty.insert(*group);
            }
        }
    }

    /// Hands over the groups that another node can lead, if this node is degraded.
    pub(super) fn hand_over_if_degraded(&mut self, cx: &Context) {
        if cx.peers.degraded(cx.me, cx.now.instant).is_none() || cx.is_shutting_down {
            return;
        }
        let can_hand_over = |group: &GroupId| {
            // Snapshots make disks busy, and the next leader would start this one over.
            if cx.peers.has_busy_disk() && self.transfers.sending(*group, cx.now.instant).is_some()
            {
                return false;
            }
            let successor = self.best_successor(*group, cx);
            self.is_transfer_due(*group, cx)
                && successor.is_some_and(|(_, node)| cx.peers.can_lead(node, cx.now.instant))
        };
        let led = self
            .replicas
            .iter()
            .filter(|(_, replica)| replica.is_leader() && !replica.group.is_transferring());
        let groups: Vec<GroupId> = led.map(|(group, _)| *group).filter(can_hand_over).collect();
        for group in groups {
            self.transferred.insert(group, cx.now.instant);
            self.hand_over_group(group, cx);
        }
    }

    /// Hands over all leaderships before the process ends.
    pub(crate) fn hand_over_all(&mut self, cx: &Context) {
        for group in self.replicas.led() {
            self.hand_over_group(group, cx);
        }
    }

    /// Logs one line, however many groups lose their leader at once, and another one when all have
    /// a leader again.
    ///
    /// Every node logs what it sees itself, so the log of any running node has it, also without a
    /// quorum.
    pub(super) fn report_outages(&mut self, cx: &Context, turn: &mut Turn) {
        let desired = self
            .replicas
            .values()
            .filter(|replica| replica.is_initialized() && cx.control.is_desired(replica.key));
        let leaderless: BTreeMap<GroupId, Instant> = desired
            .filter_map(|replica| Some((replica.key.group, replica.leaderless_since?)))
            .collect();
        let had_outage = !self.reported_outages.is_empty();
        self.reported_outages.retain(|group| leaderless.contains_key(group));
        if had_outage && self.reported_outages.is_empty() {
            turn.notify(Notice::warning("all replicas on this node have a leader again"));
        }
        // A node that starts first waits for the others.
        let is_starting = cx.now.instant.saturating_since(cx.started) < JOIN_TIME;
        let grace = if is_starting { JOIN_TIME } else { OUTAGE_TIME };
        let is_new = |(group, since): (&GroupId, &Instant)| {
            !self.reported_outages.contains(group)
                && cx.now.instant.saturating_since(*since) >= grace
        };
        if cx.is_shutting_down || !leaderless.iter().any(is_new) {
            return;
        }
        self.reported_outages.extend(leaderless.keys());
        let groups: Vec<GroupId> = leaderless.into_keys().collect();
        let (replicas, have) = if groups.len() == 1 {
            ("1 replica".to_owned(), "has")
        } else {
            (format!("{} replicas", groups.len()), "have")
        };
        let unreachable = cx.control.members().filter(|(node, _)| !cx.is_reachable(*node));
        let mut unreachable: Vec<&str> =
            unreachable.map(|(_, record)| record.profile.name.as_str()).collect();
        unreachable.sort_unstable();
        let next = if unreachable.is_empty() {
            "all nodes are reachable; `flotilla cluster status` shows more".to_owned()
        } else {
            let nodes = unreachable.join(", ");
            format!("start the nodes that are down, or repair the network; unreachable: {nodes}")
        };
        let line = format!(
            "{replicas} on this node ({}) {have} no leader, so shards do not serve unless other \
             nodes have a quorum: {next}",
            names(&groups)
        );
        turn.notify(Notice::error(line));
    }

    /// Whether the log has a line that this group has no leader.
    pub(crate) fn has_reported_outage(&self, group: GroupId) -> bool {
        self.reported_outages.contains(&group)
    }

    pub(crate) fn handle_link_up(&mut self, peer: NodeId) {
        for replica in self.replicas.values_mut() {
            if replica.leader_node() == Some(peer) {
                replica.campaign_at = None;
            }
        }
    }

    /// `refused`: the peer's process has ended.
    pub(crate) fn handle_link_down(
        &mut self,
        peer: NodeId,
        refused: bool,
        cx: &Context,
        turn: &mut Turn,
    ) {
        self.drop_transfers_to(peer, turn);
        self.scans.drop_for(peer);
        self.send_deferred();
        for replica in self.replicas.values_mut() {
            if let Some(there) = replica.group.membership().replica_on(peer)
                && replica.is_leader()
            {
                replica.group.report_unreachable(there);
                replica.group.abandon_transfer_to(there);
            }
            if refused && replica.leader_node() == Some(peer) {
                replica.campaign_at = Some(cx.now.instant + LOST_LEADER_GRACE);
            }
        }
    }
}
