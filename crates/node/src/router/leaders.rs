//! Finds the leader of a group, or a node that can relay requests to it.

use super::{CutOff, Hop, Local, RELAY_PAUSE, Router};
use crate::turn::Context;
use flotilla_protocol::request::Request;
use flotilla_types::failure_detection::RELAY_AFTER;
use flotilla_types::{GroupId, IdSet, Instant, NodeId, planted_bug};
use std::time::Duration;

/// How long a request waits after a node that knew no leader refused it.
const NO_LEADER_PAUSE: Duration = Duration::from_millis(40);
/// A large request waits this much longer before it tries a relay that has not answered yet.
const LARGE_PAUSE: Duration = Duration::from_millis(750);

impl Router {
    /// The leader of a group as far as this node knows, if it is another node.
    pub(crate) fn leader_of(&self, group: GroupId, local: Local, cx: &Context) -> Option<NodeId> {
        Router::leader_with(self.hints.get(&group).copied(), group, local, cx)
    }

    pub(super) fn leader_with(
        hint: Option<NodeId>,
        group: GroupId,
        local: Local,
        cx: &Context,
    ) -> Option<NodeId> {
        let is_other = |node: &NodeId| *node != cx.me;
        if let Some(replica) = local.replica_of(group).filter(|replica| replica.is_initialized) {
            return replica.leader.filter(is_other);
        }
        // A frozen node keeps its links, but its groups elect other leaders.
        if hint.is_some_and(|node| cx.is_reachable(node)) {
            return hint;
        }
        let Some(record) = cx.control.groups.get(&group) else { return hint };
        let voters = record.voters.iter().map(|member| member.node);
        let candidates = hint.into_iter().chain(record.preferred_leader).chain(voters);
        first_to_answer(candidates.filter(is_other), cx)
    }

    /// Without a replica here, that is a guess, or a relay.
    pub(super) fn reachable_leader_of(
        &self,
        group: GroupId,
        local: Local,
        cx: &Context,
    ) -> Option<NodeId> {
        self.leader_of(group, local, cx).filter(|node| cx.is_reachable(*node))
    }

    /// Where a request goes if this node does not lead. `None`: it must wait.
    pub(super) fn next_hop(
        &self,
        group: GroupId,
        request: Option<&Request>,
        local: Local,
        cx: &Context,
    ) -> Option<Hop> {
        let relay = |node| Hop { node, is_relay: true };
        let Some(node) = self.reachable_leader_of(group, local, cx) else {
            return self.relay_for(group, request, local, cx).map(relay);
        };
        let is_guess = || !local.replica_of(group).is_some_and(|replica| replica.is_initialized);
        if self.cut_off.contains_key(&group) && is_guess() {
            planted_bug!(cx, RelayNeedsReplica, return Some(Hop::direct(node)));
            return Some(relay(node));
        }
        // A replica keeps a former leader until it hears the next one, or campaigns. A sick node
        // campaigns late, and a learner never.
        if self.cut_off.contains_key(&group) {
            let hint = self.hints.get(&group).copied().filter(|hint| cx.is_reachable(*hint));
            return Some(relay(hint.unwrap_or(node)));
        }
        Some(self.detour(group, node, cx).map_or(Hop::direct(node), relay))
    }

    /// A node whose replica can answer a stale read. `None`: the read goes to the leader.
    pub(super) fn stale_reader(
        &self,
        group: GroupId,
        local: Local,
        cx: &Context,
    ) -> Option<NodeId> {
        let Some(node) = self.reachable_leader_of(group, local, cx) else {
            return self.next_to_ask(group, NodeId(0), cx);
        };
        // A relay need not have a replica.
        cx.control.groups.get(&group)?.all().any(|member| member.node == node).then_some(node)
    }

    /// A voter through which the leader is much quicker to reach.
    fn detour(&self, group: GroupId, leader: NodeId, cx: &Context) -> Option<NodeId> {
        if !cx.peers.has_slow_link() || cx.now.instant < self.no_detours_until {
            return None;
        }
        let voters = cx.control.groups.get(&group)?.voters.iter().map(|voter| voter.node);
        cx.peers.detour_to(leader, voters, cx.now.instant)
    }

    /// The node that would get a request for the group now, if it responds.
    pub(crate) fn route_of(&self, group: GroupId, local: Local, cx: &Context) -> Option<NodeId> {
        if local.replica_of(group).is_some_and(|replica| replica.is_leader) {
            return Some(cx.me);
        }
        self.next_hop(group, None, local, cx).map(|hop| hop.node)
    }

    /// The next member that may know the leader. `asked` may be cut off from it.
    pub(super) fn next_to_ask(
        &self,
        group: GroupId,
        asked: NodeId,
        cx: &Context,
    ) -> Option<NodeId> {
        let members = cx.control.groups.get(&group)?.all().map(|member| member.node);
        let others: IdSet<NodeId> = members.filter(|node| *node != cx.me).collect();
        let behind = others.iter().filter(|other| **other > asked);
        first_to_answer(behind.chain(&others).copied(), cx)
    }

    /// A node that may reach the leader that this one misses.
    fn relay_for(
        &self,
        group: GroupId,
        request: Option<&Request>,
        local: Local,
        cx: &Context,
    ) -> Option<NodeId> {
        let replica = local.replica_of(group)?;
        // A learner never campaigns, so it keeps a leader that it cannot reach.
        let missed_since = match replica.leader {
            Some(leader) => cx.peers.unreachable_since(leader, cx.now.instant)?,
            None => replica.leaderless_since?,
        };
        let may_try = |found: &CutOff| {
            let pause =
                if request.is_some_and(Request::is_large) { LARGE_PAUSE } else { Duration::ZERO };
            found.has_relay || found.next_try + pause <= cx.now.instant
        };
        if cx.now.instant.saturating_since(missed_since) < RELAY_AFTER
            || !self.cut_off.get(&group).is_none_or(may_try)
        {
            return None;
        }
        let is_usable = |node: &NodeId| *node != cx.me && cx.is_reachable(*node);
        let hint = self.hints.get(&group).copied().filter(is_usable);
        if let Some(node) = hint.or_else(|| self.next_to_ask(group, cx.me, cx).filter(is_usable)) {
            return Some(node);
        }
        any_relay((cx.now.instant.as_nanos() / RELAY_PAUSE.as_nanos() as u64) as usize, cx)
    }

    pub(super) fn note_relay_tried(&mut self, group: GroupId, cx: &Context) {
        let next_try = cx.now.instant + RELAY_PAUSE;
        self.cut_off.entry(group).or_insert(CutOff { has_relay: false, next_try }).next_try =
            next_try;
    }

    /// `from` has answered a request. If it has relayed that, it names the `leader`.
    pub(super) fn note_answer(
        &mut self,
        group: GroupId,
        from: NodeId,
        leader: Option<NodeId>,
        local: Local,
        cx: &Context,
    ) {
        let direct = leader.filter(|node| cx.is_reachable(*node));
        self.hints.insert(group, direct.unwrap_or(from));
        let is_expected = || local.replica_of(group).is_none_or(|own| own.leader == Some(from));
        if direct.is_some() || (leader.is_none() && is_expected()) {
            self.cut_off.remove(&group);
        } else if leader.is_some() || self.cut_off.contains_key(&group) {
            self.cut_off.insert(group, CutOff { has_relay: true, next_try: cx.now.instant });
        }
    }

    /// `from` does not lead the group, and reports who does. Returns when to ask again.
    pub(super) fn note_not_leader(
        &mut self,
        group: GroupId,
        from: NodeId,
        leader: Option<NodeId>,
        cx: &Context,
    ) -> Instant {
        cx.note_held_up();
        self.no_detours_until = cx.now.instant + RELAY_PAUSE;
        if let Some(leader) = leader
            && leader != from
            && leader != cx.me
            && cx.is_reachable(leader)
        {
            self.cut_off.remove(&group);
            self.hints.insert(group, leader);
            return Instant::ZERO;
        }
        if leader.is_some() || self.cut_off.contains_key(&group) {
            let next_try = cx.now.instant + RELAY_PAUSE;
            self.cut_off.insert(group, CutOff { has_relay: false, next_try });
        }
        match self.next_to_ask(group, from, cx) {
            Some(node) => self.hints.insert(group, node),
            None => self.hints.remove(&group),
        };
        cx.now.instant + NO_LEADER_PAUSE
    }
}

/// If no member of a group is reachable, the other nodes take turns as its relay.
pub(super) fn any_relay(round: usize, cx: &Context) -> Option<NodeId> {
    let is_usable = |node: &NodeId| *node != cx.me && cx.is_reachable(*node);
    let others: Vec<NodeId> = cx.peers.linked().into_iter().filter(is_usable).collect();
    others.get(round.checked_rem(others.len())?).copied()
}

/// The first node that is reachable, or else the first one that is linked.
fn first_to_answer(
    mut nodes: impl Iterator<Item = NodeId> + Clone,
    cx: &Context,
) -> Option<NodeId> {
    let reachable = nodes.clone().find(|node| cx.is_reachable(*node));
    reachable.or_else(|| nodes.find(|node| cx.peers.is_linked(*node)))
}
