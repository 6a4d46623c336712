//! Decides on requests that move leaders.

use super::review::{Decision, Refused, Review, progress, refusal, reply};
use flotilla_control::ControlCommand;
use flotilla_control::verdicts::VerdictChange;
use flotilla_protocol::admin::{AdminStatus, LeaderTask};
use flotilla_types::{GroupId, NodeId, ShardId};
use std::collections::BTreeSet;

impl Review<'_> {
    pub(super) fn decide_avoidance(&self, is_on: bool) -> Decision {
        if self.cx.control.verdicts.is_on() == is_on {
            return progress(&serde_json::json!({"on": is_on}), true);
        }
        Decision::Propose(
            ControlCommand::ChangeVerdicts(VerdictChange::Switch { is_on }),
            Vec::new(),
        )
    }

    pub(super) fn decide_preference(&self, names: &[String]) -> Result<Decision, Refused> {
        let control = &self.cx.control;
        if control.leader_preference == names {
            return Ok(progress(&serde_json::json!({"names": names}), true));
        }
        let profiles = || control.members().map(|(_, record)| &record.profile);
        let nodes: BTreeSet<&str> = profiles().map(|profile| profile.name.as_str()).collect();
        let zones: BTreeSet<&str> = profiles().map(|profile| profile.zone.as_str()).collect();
        let is_known = |name: &str| nodes.contains(name) || zones.contains(name);
        if let Some(name) = names.iter().find(|name| !is_known(name)) {
            let [nodes, zones] = [nodes, zones].map(|all| Vec::from_iter(all).join(", "));
            let detail = format!(
                "unknown node or zone {name:?}; the members are {nodes}; the zones are {zones}"
            );
            return Err(reply(AdminStatus::UnknownNode, detail));
        }
        Ok(Decision::Propose(ControlCommand::PreferLeaders { names: names.to_vec() }, Vec::new()))
    }

    pub(super) fn decide_leader(&self, shard: u32, to: Option<&str>) -> Result<Decision, Refused> {
        let (group, to) = self.choose_leader(shard, to)?;
        // All shards of a compact cluster follow one of them.
        let leading = self.cx.control.leading_group();
        let record = &self.cx.control.groups[&leading.unwrap_or(group)];
        if record.preferred_leader == Some(to) {
            let leads = self.observed.groups.get(&group).is_some_and(|report| report.leader == to);
            return Ok(progress(&self.leader_task(group, to), leads));
        }
        if let Some(leading) = leading {
            return Ok(Decision::Propose(record.prefer_leader(leading, to), Vec::new()));
        }
        let exchange = record.preferred_leader.and_then(|from| self.move_in_exchange(from, to));
        let command = exchange.unwrap_or_else(|| record.prefer_leader(group, to));
        Ok(Decision::Propose(command, Vec::new()))
    }

    /// The planner would undo a move that leaves the leaders unbalanced. In that case, the leader
    /// of another shard first moves the other way.
    fn move_in_exchange(&self, from: NodeId, to: NodeId) -> Option<ControlCommand> {
        let control = &self.cx.control;
        let led_by = |node: NodeId| {
            control.groups.iter().filter(move |(group, record)| {
                **group != GroupId::CONTROL && record.preferred_leader == Some(node)
            })
        };
        let weight = |node: NodeId| {
            control.nodes.get(&node).map_or(1, |record| record.profile.weight.max(1) as usize)
        };
        let unbalances =
            led_by(from).count() * weight(to) < (led_by(to).count() + 1) * weight(from);
        let have_same_rank = control.leader_rank(from) == control.leader_rank(to);
        if !unbalances || !have_same_rank || !control.is_active(from) {
            return None;
        }
        let (group, record) = led_by(to).find(|(_, record)| record.has_voter_on(from))?;
        Some(record.prefer_leader(*group, from))
    }

    /// The group of a shard, and the node that should lead it.
    pub(super) fn choose_leader(
        &self,
        shard: u32,
        to: Option<&str>,
    ) -> Result<(GroupId, NodeId), Refused> {
        let control = &self.cx.control;
        let shard = ShardId(shard);
        self.find_shard(shard)?;
        let group = shard.group();
        let record = &control.groups[&group];
        let leader = self.observed.groups.get(&group).map(|report| report.leader);
        let is_up = |node: NodeId| self.observed.is_up(node);
        // The planner would choose another node for a compact cluster at once.
        let is_unfit =
            |node: NodeId| control.is_compact() && self.observed.degraded.contains(&node);
        let lacks_leading_replica = |node: NodeId| {
            control.leading_group().is_some_and(|leading| {
                let mut voters = control.groups[&leading].voters.iter();
                !voters.any(|voter| voter.node == node && self.observed.is_intact(leading, voter))
            })
        };
        let may_lead = |node: NodeId| {
            is_up(node)
                && control.is_active(node)
                && !control.verdicts.avoids(node)
                && !is_unfit(node)
                && !lacks_leading_replica(node)
        };
        let voters = || record.voters.iter().map(|member| member.node);
        // The planner would undo a move to any other node.
        let preferred = control.named_voters(group, &self.observed);
        let is_allowed = |node| preferred.as_ref().is_none_or(|nodes| nodes.contains(&node));
        let check_preference = |node| {
            if is_allowed(node) {
                return Ok((group, node));
            }
            Err(refusal(format!(
                "leaders prefer {}, so {} cannot lead {shard}: change that with `flotilla cluster \
                 prefer-leaders`",
                control.leader_preference.join(", then "),
                control.name_of(node)
            )))
        };
        if let Some(name) = to {
            let node = self.find_member(name)?.0;
            if !record.has_voter_on(node) {
                let names: Vec<String> = voters().map(|node| control.name_of(node)).collect();
                return Err(refusal(format!(
                    "{name} has no vote in {shard}: {} can lead it",
                    names.join(", ")
                )));
            }
            if !is_up(node) {
                return Err(refusal(format!("{name} is down: start it, or name another node")));
            }
            if let Some(verdict) = control.verdicts.of(node) {
                return Err(refusal(format!(
                    "leaders avoid {name}, because {verdict}: name another node, or run `flotilla \
                     cluster avoid-slow-nodes off`"
                )));
            }
            if is_unfit(node) {
                return Err(refusal(format!(
                    "{name} is unfit to lead: see `flotilla cluster status`, or name another node"
                )));
            }
            if lacks_leading_replica(node) {
                return Err(refusal(format!(
                    "{name} has no intact replica of the first shard, whose leader leads all: wait \
                     for its repair, or name another node"
                )));
            }
            if !may_lead(node) {
                return Err(refusal(format!("{name} is being drained: name another node")));
            }
            return check_preference(node);
        }
        // A repeated request must not choose yet another node.
        let desired = control.chosen_node().or(record.preferred_leader);
        if let Some(chosen) = desired.filter(|node| Some(*node) != leader) {
            return Ok((group, chosen));
        }
        let led = |node: NodeId| {
            self.observed.groups.values().filter(|report| report.leader == node).count()
        };
        let others = voters().filter(|node| Some(*node) != leader && may_lead(*node));
        let node = others
            .min_by_key(|node| (!is_allowed(*node), led(*node)))
            .ok_or_else(|| refusal(format!("no other node with a vote in {shard} is up")))?;
        check_preference(node)
    }

    pub(super) fn leader_task(&self, group: GroupId, to: NodeId) -> LeaderTask {
        let leader =
            self.observed.groups.get(&group).map(|report| self.cx.control.name_of(report.leader));
        LeaderTask {
            shard: group.shard().expect("the request names a shard"),
            leader,
            to: self.cx.control.name_of(to),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Reports;
    use crate::fixtures::{SHARD, context};
    use flotilla_control::{GroupRecord, NodeHealth, NodeState, Observed};
    use flotilla_types::{Member, ReplicaId, ReplicaKey};

    #[test]
    fn chosen_node_needs_an_intact_replica_of_the_first_shard() {
        let mut cx = context();
        cx.control.adopt_first_shards();
        assert!(cx.control.is_compact());
        let reports = Reports::new(cx.now.instant);
        let up = Observed { nodes: [(NodeId(1), NodeHealth::Up)].into(), ..Observed::default() };
        let replica = cx.control.groups[&SHARD.group].voters[0].replica;
        let damaged = Observed { damaged: [ReplicaKey { replica, ..SHARD }].into(), ..up.clone() };
        let is_allowed = [up, damaged].map(|observed| {
            Review { cx: &cx, reports: &reports, observed }.choose_leader(0, Some("n1")).is_ok()
        });
        assert_eq!(is_allowed, [true, false]);
    }

    #[test]
    fn moved_leader_is_exchanged_if_leaders_would_be_unbalanced() {
        let exchanged = |weight_of_target: u32, state: NodeState| {
            let mut cx = context();
            let mut target = cx.control.nodes[&NodeId(1)].clone();
            target.profile.name = "n2".to_owned();
            target.profile.weight = weight_of_target;
            cx.control.nodes.insert(NodeId(2), target);
            cx.control.nodes.get_mut(&NodeId(1)).expect("genesis creates it").state = state;
            let shard = cx.control.groups[&SHARD.group].clone();
            let led_by = |leader| GroupRecord {
                voters: [1, 2].map(|id| Member { replica: ReplicaId(id), node: NodeId(id) }).into(),
                preferred_leader: Some(NodeId(leader)),
                ..shard.clone()
            };
            cx.control.groups.extend([(GroupId(1), led_by(1)), (GroupId(2), led_by(2))]);
            cx.control.layout = flotilla_control::Layout::even(2);
            let reports = Reports::new(cx.now.instant);
            let observed =
                Observed { nodes: [(NodeId(2), NodeHealth::Up)].into(), ..Observed::default() };
            let review = Review { cx: &cx, reports: &reports, observed };
            match review.decide_leader(0, Some("n2")) {
                Ok(Decision::Propose(
                    ControlCommand::SetGroup { group, preferred_leader, .. },
                    _,
                )) => (group.0, preferred_leader),
                _ => panic!("it can be moved"),
            }
        };
        assert_eq!(exchanged(100, NodeState::Active), (2, Some(NodeId(1))));
        assert_eq!(
            exchanged(300, NodeState::Active),
            (1, Some(NodeId(2))),
            "node 2 should lead more"
        );
        assert_eq!(
            exchanged(100, NodeState::Draining),
            (1, Some(NodeId(2))),
            "node 1 should lead nothing"
        );
    }
}
