//! Spreads leaders over nodes by weight, with few changes.
//!
//! A leader only moves if that balances the nodes better. If a voter cannot take over directly,
//! leadership moves along a shortest chain of groups (an optimal semi-matching: Harvey et al.,
//! 2003).

use flotilla_types::{GroupId, IdMap, IdSet, NodeId};
use std::collections::VecDeque;

/// The candidates for the leadership of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Electorate {
    /// The nodes with a voter.
    pub voters: Vec<NodeId>,
    /// The node that leads now, or should lead.
    pub present: Option<NodeId>,
}

/// Chooses a leader for each group that has a voter on one of `nodes`, which are given with their
/// weights.
pub fn assign_leaders(
    nodes: &IdMap<NodeId, u32>,
    groups: &IdMap<GroupId, Electorate>,
) -> IdMap<GroupId, NodeId> {
    let weights: IdMap<NodeId, u64> =
        nodes.iter().filter(|(_, w)| **w > 0).map(|(n, w)| (*n, u64::from(*w))).collect();
    let mut leading =
        Leading { led: weights.keys().map(|n| (*n, IdSet::new())).collect(), weights, groups };
    let mut open = Vec::new();
    for (group, Electorate { voters, present }) in groups {
        match present.filter(|node| voters.contains(node) && leading.weights.contains_key(node)) {
            Some(node) => leading.give(*group, node),
            None => open.push((*group, voters)),
        }
    }
    for (group, voters) in open {
        let eligible = voters.iter().copied().filter(|node| leading.weights.contains_key(node));
        if let Some(least) = leading.least_loaded(eligible) {
            leading.give(group, least);
        }
    }
    while leading.sweep() {}
    let by_node =
        leading.led.iter().flat_map(|(node, led)| led.iter().map(|group| (*group, *node)));
    let mut leaders = Vec::from_iter(by_node);
    leaders.sort_unstable();
    IdMap::from_iter(leaders)
}

/// Leaders are exchanged if the busiest node has more than this percentage of the mean load.
pub(crate) const BUSY_PERCENT: u64 = 130;
/// An exchange must reduce the load of the busiest node by this percentage.
const GAIN_PERCENT: u64 = 10;

/// Exchanges the leaders of two groups to reduce the load of the busiest node. Each node still
/// leads as many groups. `None`: no exchange improves the balance enough.
pub fn exchange_for_load(
    nodes: &IdMap<NodeId, u32>,
    groups: &IdMap<GroupId, Electorate>,
    loads: &IdMap<GroupId, u64>,
) -> Option<[(GroupId, NodeId); 2]> {
    // A node with half the weight counts as busy with half the load.
    let weight = |node: &NodeId| u64::from(nodes.get(node).copied().unwrap_or(0).max(1));
    let load = |group: &GroupId| loads.get(group).copied().unwrap_or(0);
    let mut sums: IdMap<NodeId, u64> = nodes.keys().map(|node| (*node, 0)).collect();
    for (group, electorate) in groups {
        *sums.get_mut(&electorate.present?)? += load(group);
    }
    let busy = |node: &NodeId, sum: u64| sum.saturating_mul(1_000) / weight(node);
    let mean = sums.values().sum::<u64>().saturating_mul(1_000)
        / nodes.keys().map(weight).sum::<u64>().max(1);
    let (hot, hot_sum) = sums
        .iter()
        .map(|(node, sum)| (*node, *sum))
        .max_by_key(|(node, sum)| (busy(node, *sum), *node))?;
    if busy(&hot, hot_sum) * 100 <= mean * BUSY_PERCENT {
        return None;
    }
    let led_by = |node: NodeId| {
        groups.iter().filter(move |(_, electorate)| electorate.present == Some(node))
    };
    let mut best: Option<(u64, [(GroupId, NodeId); 2])> = None;
    for (heavy, theirs) in led_by(hot) {
        for (light, ours) in groups.iter().filter(|(light, _)| load(light) < load(heavy)) {
            let cold = ours.present?;
            if cold == hot
                || !theirs.voters.contains(&cold)
                || !ours.voters.contains(&hot)
                || !nodes.contains_key(&cold)
            {
                continue;
            }
            let shift = load(heavy) - load(light);
            let after = busy(&hot, hot_sum - shift).max(busy(&cold, sums[&cold] + shift));
            if best.is_none_or(|(least, _)| after < least) {
                best = Some((after, [(*heavy, cold), (*light, hot)]));
            }
        }
    }
    best.filter(|(after, _)| after * 100 <= busy(&hot, hot_sum) * (100 - GAIN_PERCENT))
        .map(|(_, exchange)| exchange)
}

/// A number of groups on a node, relative to the node's weight.
#[derive(Clone, Copy)]
struct Load {
    groups: u64,
    weight: u64,
}

impl Load {
    fn is_below(self, other: Load) -> bool {
        self.groups * other.weight < other.groups * self.weight
    }
}

struct Leading<'a> {
    weights: IdMap<NodeId, u64>,
    groups: &'a IdMap<GroupId, Electorate>,
    led: IdMap<NodeId, IdSet<GroupId>>,
}

impl Leading<'_> {
    fn give(&mut self, group: GroupId, node: NodeId) {
        self.led.get_mut(&node).expect("only eligible nodes lead").insert(group);
    }

    fn load(&self, node: NodeId) -> Load {
        Load { groups: self.led[&node].len() as u64, weight: self.weights[&node] }
    }

    /// The load with one more group.
    fn next_load(&self, node: NodeId) -> Load {
        let load = self.load(node);
        Load { groups: load.groups + 1, ..load }
    }

    fn least_loaded(&self, nodes: impl Iterator<Item = NodeId>) -> Option<NodeId> {
        nodes.reduce(|a, b| if self.next_load(b).is_below(self.next_load(a)) { b } else { a })
    }

    /// Balances each node as far as possible; false if nothing improved.
    fn sweep(&mut self) -> bool {
        let mut improved = false;
        // A failed search visits all nodes that chains can reach. None of them needs a search of
        // its own, unless its load is above the lowest load that one of them could get.
        let mut floors: IdMap<NodeId, Load> = IdMap::new();
        for from in self.weights.keys().copied().collect::<Vec<_>>() {
            while floors.get(&from).is_none_or(|floor| floor.is_below(self.load(from))) {
                let mut came_by = IdMap::new();
                if let Some(end) = self.find_chain(from, &mut came_by) {
                    self.pass_along(end, &came_by);
                    improved = true;
                } else {
                    let visited = came_by.keys().copied().chain([from]);
                    let least = self.least_loaded(visited.clone()).expect("it includes `from`");
                    let floor = self.next_load(least);
                    floors.extend(visited.map(|node| (node, floor)));
                }
            }
        }
        improved
    }

    /// The nearest node that would still have less load than `from` with one more group.
    fn find_chain(
        &self,
        from: NodeId,
        came_by: &mut IdMap<NodeId, (NodeId, GroupId)>,
    ) -> Option<NodeId> {
        let load = self.load(from);
        let mut queue = VecDeque::from([from]);
        while let Some(node) = queue.pop_front() {
            for group in &self.led[&node] {
                for to in &self.groups[group].voters {
                    if *to == from || came_by.contains_key(to) || !self.weights.contains_key(to) {
                        continue;
                    }
                    came_by.insert(*to, (node, *group));
                    if self.next_load(*to).is_below(load) {
                        return Some(*to);
                    }
                    queue.push_back(*to);
                }
            }
        }
        None
    }

    fn pass_along(&mut self, end: NodeId, came_by: &IdMap<NodeId, (NodeId, GroupId)>) {
        let mut to = end;
        while let Some((node, group)) = came_by.get(&to) {
            self.led.get_mut(node).expect("all nodes of the chain lead").remove(group);
            self.give(*group, to);
            to = *node;
        }
    }
}
