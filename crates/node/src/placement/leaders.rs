//! Spreads leaders over nodes by weight, with few changes.
//!
//! A leader only moves if that balances the nodes better. If a voter cannot take over directly,
//! leadership moves along a shortest chain of groups (an optimal semi-matching: Harvey et al.,
//! 2003).

use flotilla_types::{GroupId, NodeId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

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
    nodes: &BTreeMap<NodeId, u32>,
    groups: &BTreeMap<GroupId, Electorate>,
) -> BTreeMap<GroupId, NodeId> {
    let weights: BTreeMap<NodeId, u64> =
        nodes.iter().filter(|(_, w)| **w > 0).map(|(n, w)| (*n, u64::from(*w))).collect();
    let mut leading =
        Leading { led: weights.keys().map(|n| (*n, BTreeSet::new())).collect(), weights, groups };
    let mut open = Vec::new();
    for (group, Electorate { voters, present }) in groups {
        match present.filter(|node| voters.contains(node) && leading.weights.contains_key(node)) {
            Some(node) => leading.give(*group, node),
            None => open.push((*group, voters)),
        }
    }
    for (group, voters) in open {
        let eligible = voters.iter().copied().filter(|node| leading.weights.contains_key(node));
        if let Some(least) = eligible.reduce(|a, b| if leading.is_less(b, a) { b } else { a }) {
            leading.give(group, least);
        }
    }
    while leading.sweep() {}
    leading.led.iter().flat_map(|(node, led)| led.iter().map(|group| (*group, *node))).collect()
}

/// Leaders are exchanged if the busiest node has more than this percentage of the mean load.
pub(crate) const BUSY_PERCENT: u64 = 130;
/// An exchange must reduce the load of the busiest node by this percentage.
const GAIN_PERCENT: u64 = 10;

/// Exchanges the leaders of two groups to reduce the load of the busiest node. Each node still
/// leads as many groups. `None`: no exchange improves the balance enough.
pub fn exchange_for_load(
    nodes: &BTreeMap<NodeId, u32>,
    groups: &BTreeMap<GroupId, Electorate>,
    loads: &BTreeMap<GroupId, u64>,
) -> Option<[(GroupId, NodeId); 2]> {
    // A node with half the weight counts as busy with half the load.
    let weight = |node: &NodeId| u64::from(nodes.get(node).copied().unwrap_or(0).max(1));
    let load = |group: &GroupId| loads.get(group).copied().unwrap_or(0);
    let mut sums: BTreeMap<NodeId, u64> = nodes.keys().map(|node| (*node, 0)).collect();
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

struct Leading<'a> {
    weights: BTreeMap<NodeId, u64>,
    groups: &'a BTreeMap<GroupId, Electorate>,
    led: BTreeMap<NodeId, BTreeSet<GroupId>>,
}

impl Leading<'_> {
    fn give(&mut self, group: GroupId, node: NodeId) {
        self.led.get_mut(&node).expect("only eligible nodes lead").insert(group);
    }

    fn load(&self, node: NodeId) -> u64 {
        self.led[&node].len() as u64
    }

    /// Whether `a` would have less load than `b` if each got one more group.
    fn is_less(&self, a: NodeId, b: NodeId) -> bool {
        (self.load(a) + 1) * self.weights[&b] < (self.load(b) + 1) * self.weights[&a]
    }

    /// Whether moving one group balances the two nodes better.
    fn is_gain(&self, from: NodeId, to: NodeId) -> bool {
        (self.load(to) + 1) * self.weights[&from] < self.load(from) * self.weights[&to]
    }

    /// Balances each node as far as possible; false if nothing improved.
    fn sweep(&mut self) -> bool {
        let mut improved = false;
        for from in self.weights.keys().copied().collect::<Vec<_>>() {
            while self.gains_anywhere(from) && self.pass_on_from(from) {
                improved = true;
            }
        }
        improved
    }

    /// Cheaper than the search in `pass_on_from`.
    fn gains_anywhere(&self, from: NodeId) -> bool {
        self.weights.keys().any(|to| self.is_gain(from, *to))
    }

    fn pass_on_from(&mut self, from: NodeId) -> bool {
        let mut came_by: BTreeMap<NodeId, (NodeId, GroupId)> = BTreeMap::new();
        let mut queue = VecDeque::from([from]);
        while let Some(node) = queue.pop_front() {
            for group in &self.led[&node] {
                for to in &self.groups[group].voters {
                    if *to == from || came_by.contains_key(to) || !self.weights.contains_key(to) {
                        continue;
                    }
                    came_by.insert(*to, (node, *group));
                    if self.is_gain(from, *to) {
                        self.pass_along(*to, &came_by);
                        return true;
                    }
                    queue.push_back(*to);
                }
            }
        }
        false
    }

    fn pass_along(&mut self, end: NodeId, came_by: &BTreeMap<NodeId, (NodeId, GroupId)>) {
        let mut to = end;
        while let Some((node, group)) = came_by.get(&to) {
            self.led.get_mut(node).expect("all nodes of the chain lead").remove(group);
            self.give(*group, to);
            to = *node;
        }
    }
}
