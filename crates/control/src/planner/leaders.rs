//! Chooses the preferred leader of each group.

use super::{LOAD_MIN, Planner};
use crate::command::ControlCommand;
use crate::group::GroupRecord;
use crate::placement::{Electorate, LeaderCache, assign_leaders, exchange_for_load};
use flotilla_types::{GroupId, IdMap, IdSet, Member, NodeId, ReplicaKey};

impl Planner<'_> {
    pub(super) fn move_leaders(
        &self,
        untouched: &IdSet<GroupId>,
        cache: &mut LeaderCache,
    ) -> Vec<ControlCommand> {
        // A node that is down cannot lead. If it were preferred, its groups would have arbitrary
        // leaders.
        let may_lead = |node: NodeId| {
            self.is_active(node) && self.observed.is_up(node) && !self.state.verdicts.avoids(node)
        };
        let nodes: IdMap<NodeId, u32> = self
            .state
            .members()
            .filter(|(node, _)| may_lead(*node))
            .map(|(node, r)| (node, r.profile.weight.max(1)))
            .collect();

        // Groups whose preferred leader is down return to it later. Apply the assignment
        // completely: the next plan would undo half of an exchange.
        let waits = |record: &GroupRecord| {
            record.preferred_leader.is_some_and(|n| self.is_active(n) && !self.observed.is_up(n))
        };
        let open = |(group, record): &(&GroupId, &GroupRecord)| {
            let has_successor = || self.state.preferred_voters(**group, self.observed).is_some();
            self.settled.contains(group)
                && !untouched.contains(group)
                && (!waits(record) || has_successor())
        };
        // The control group and shards without slots are assigned separately, because they cause
        // almost no load.
        let in_use = self.state.layout.groups_in_use();
        let (control, shards): (IdMap<_, _>, IdMap<_, _>) = self
            .state
            .groups
            .iter()
            .filter(open)
            .map(|(group, record)| (*group, self.electorate(*group, record)))
            .partition(|(g, _)| *g == GroupId::CONTROL || !in_use.contains(g));
        let mut leaders = cache.assign(&nodes, &shards);
        if leaders.iter().all(|(group, node)| shards[group].present == Some(*node))
            && let Some(exchange) =
                self.loads(&shards).and_then(|loads| exchange_for_load(&nodes, &shards, &loads))
        {
            leaders.extend(exchange);
        }
        leaders.extend(assign_leaders(&nodes, &control));
        let changed = |(group, node): (GroupId, NodeId)| {
            let record = &self.state.groups[&group];
            (record.preferred_leader != Some(node)).then(|| record.prefer_leader(group, node))
        };
        leaders.into_iter().filter_map(changed).collect()
    }

    /// Moves only the leaders that break the preference. That does not wait for the moves of other
    /// groups, which can take hours.
    pub(super) fn gather_leaders(&self, untouched: &IdSet<GroupId>) -> Vec<ControlCommand> {
        let gather = |group: &GroupId| {
            let voters = self.state.preferred_voters(*group, self.observed)?;
            let record = &self.state.groups[group];
            if record.preferred_leader.is_some_and(|node| voters.contains(&node)) {
                return None;
            }
            Some(record.prefer_leader(*group, voters[group.0 as usize % voters.len()]))
        };
        self.settled.iter().filter(|group| !untouched.contains(group)).filter_map(gather).collect()
    }

    /// Damaged voters are candidates only if the group has no others.
    fn electorate(&self, group: GroupId, record: &GroupRecord) -> Electorate {
        if let Some(voters) = self.state.preferred_voters(group, self.observed) {
            return Electorate { voters, present: record.preferred_leader };
        }
        let is_intact = |member: &&Member| {
            !self.observed.damaged.contains(&ReplicaKey { group, replica: member.replica })
        };
        let intact: Vec<NodeId> = record.voters.iter().filter(is_intact).map(|m| m.node).collect();
        let voters =
            if intact.is_empty() { record.voters.iter().map(|m| m.node).collect() } else { intact };
        Electorate { voters, present: record.preferred_leader }
    }

    /// The load of each shard; `None` if a leader has not moved yet, a load is unknown, or the
    /// total is low.
    fn loads(&self, shards: &IdMap<GroupId, Electorate>) -> Option<IdMap<GroupId, u64>> {
        let of = |(group, electorate): (&GroupId, &Electorate)| {
            let report = self
                .observed
                .groups
                .get(group)
                .filter(|report| Some(report.leader) == electorate.present)?;
            Some((*group, report.load?))
        };
        let loads: IdMap<GroupId, u64> = shards.iter().map(of).collect::<Option<_>>()?;
        let is_complete = shards.len() == self.state.layout.slots.shard_count() as usize;
        let total: u64 = loads.values().sum();
        (is_complete && total >= LOAD_MIN).then_some(loads)
    }
}
