//! Assigns replicas to nodes. In order of priority: at most one replica of a group per node, an
//! even distribution over zones, the target of each node, and the fewest moves.
//!
//! 1. Compute the target of each node from the weights (`targets.rs`).
//! 2. Keep the present replicas, unless their zone has too many.
//! 3. Place missing replicas on the ring, skipping full nodes (bounded loads: Mirrokni et al.,
//!    2016).
//! 4. Move replicas from nodes above their target to nodes below, directly or along a shortest
//!    chain of nodes.
//!
//! Step 4 always reaches the targets. It finds augmenting paths of a flow, and a fractional flow
//! exists: each group gives each node the same share. So an integral flow exists too.

use super::ring::Ring;
use super::targets::{Zones, targets};
use flotilla_types::{GroupId, IdMap, NodeId};
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeWeight {
    /// The replicas of a group are spread over zones.
    pub zone: String,
    /// The share of replicas, relative to other nodes; 0: none.
    pub weight: u32,
}

/// Assigns `replicas` nodes to each group, or all nodes with a weight if there are fewer. `groups`
/// has the present nodes of each group. The result does not depend on the order of groups and
/// nodes.
pub fn assign(
    nodes: &IdMap<NodeId, NodeWeight>,
    groups: impl IntoIterator<Item = (GroupId, Vec<NodeId>)>,
    replicas: usize,
) -> IdMap<GroupId, Vec<NodeId>> {
    let nodes: IdMap<NodeId, &NodeWeight> =
        nodes.iter().filter(|(_, n)| n.weight > 0).map(|(id, n)| (*id, n)).collect();
    let present: IdMap<GroupId, Vec<NodeId>> = groups.into_iter().collect();
    let replicas = replicas.min(nodes.len());
    if replicas == 0 {
        return present.into_keys().map(|group| (group, Vec::new())).collect();
    }
    let mut spread = Spread::new(&nodes, &present, replicas);
    spread.enforce_zone_limits();
    spread.fill_gaps();
    spread.level();
    spread.into_placement()
}

/// The groups of a node that may move.
#[derive(Clone, Copy)]
enum Movable {
    /// Groups that had no replica on the node before.
    New,
    All,
}

struct Spread {
    ids: Vec<NodeId>,
    zone_of: Vec<usize>,
    zones: Zones,
    replicas: usize,
    target: Vec<usize>,
    groups: Vec<GroupId>,
    /// The previous nodes of each group.
    present: Vec<Vec<usize>>,
    /// The nodes of each group.
    members: Vec<Vec<usize>>,
    /// The groups of each node.
    held: Vec<BTreeSet<usize>>,
    /// The nodes below their target.
    below: BTreeSet<usize>,
    weights: Vec<u32>,
    /// Built on first use: a balanced placement does not need it.
    ring: OnceCell<Ring>,
}

impl Spread {
    fn new(
        nodes: &IdMap<NodeId, &NodeWeight>,
        present: &IdMap<GroupId, Vec<NodeId>>,
        replicas: usize,
    ) -> Spread {
        let ids: Vec<NodeId> = nodes.keys().copied().collect();
        let names: BTreeSet<&str> = nodes.values().map(|n| n.zone.as_str()).collect();
        let zone_index: BTreeMap<&str, usize> =
            names.into_iter().enumerate().map(|(i, z)| (z, i)).collect();
        let zone_of: Vec<usize> = nodes.values().map(|n| zone_index[n.zone.as_str()]).collect();
        let zones = Zones::new(&zone_of, replicas);
        let mut members: Vec<Vec<usize>> = present
            .values()
            .map(|m| m.iter().filter_map(|n| ids.binary_search(n).ok()).collect())
            .collect();
        let mut held = vec![Vec::new(); ids.len()];
        for (group, members) in members.iter_mut().enumerate() {
            members.sort_unstable();
            members.dedup();
            for node in members {
                held[*node].push(group);
            }
        }
        let held: Vec<BTreeSet<usize>> = held.into_iter().map(BTreeSet::from_iter).collect();
        let weights: Vec<u32> = nodes.values().map(|n| n.weight).collect();
        let load: Vec<usize> = held.iter().map(BTreeSet::len).collect();
        let target = targets(&zones, &zone_of, &weights, &load, present.len(), replicas);

        Spread {
            below: (0..ids.len()).filter(|node| load[*node] < target[*node]).collect(),
            ids,
            zone_of,
            zones,
            replicas,
            target,
            groups: present.keys().copied().collect(),
            present: members.clone(),
            members,
            held,
            weights,
            ring: OnceCell::new(),
        }
    }

    fn into_placement(self) -> IdMap<GroupId, Vec<NodeId>> {
        let nodes_of = |members: &Vec<usize>| {
            let mut nodes: Vec<NodeId> = members.iter().map(|n| self.ids[*n]).collect();
            nodes.sort_unstable();
            nodes
        };
        self.groups
            .iter()
            .zip(&self.members)
            .map(|(group, members)| (*group, nodes_of(members)))
            .collect()
    }

    /// The nodes on the ring, from the point of a group.
    fn walk(&self, group: usize) -> impl Iterator<Item = usize> {
        let nodes = self.ids.iter().copied().zip(self.weights.iter().copied());
        self.ring.get_or_init(|| Ring::new(nodes)).walk(self.groups[group])
    }

    fn in_zone(&self, group: usize, zone: usize) -> usize {
        self.members[group].iter().filter(|n| self.zone_of[**n] == zone).count()
    }

    /// The replicas that this group still needs to reach the minimum of each zone.
    fn zones_owed(&self, group: usize) -> usize {
        let required = (0..self.zones.len()).filter(|zone| self.zones.min(*zone) > 0);
        required.map(|zone| self.zones.min(zone).saturating_sub(self.in_zone(group, zone))).sum()
    }

    fn enforce_zone_limits(&mut self) {
        for group in 0..self.groups.len() {
            loop {
                let places = self.replicas as i64 - self.members[group].len() as i64;
                let crowded = |zone: usize| self.in_zone(group, zone) > self.zones.max(zone);
                let short = self.zones_owed(group) as i64 > places;
                let may_go = |node: &usize| {
                    let zone = self.zone_of[*node];
                    crowded(zone) || (short && self.in_zone(group, zone) > self.zones.min(zone))
                };
                if !short && !self.members[group].iter().any(|node| crowded(self.zone_of[*node])) {
                    break;
                }
                let fullest = self.members[group]
                    .iter()
                    .copied()
                    .filter(may_go)
                    .max_by_key(|n| self.surplus(*n));
                self.drop_from(
                    group,
                    fullest.expect("a zone has too many replicas, so one of its nodes has one"),
                );
            }
        }
    }

    fn surplus(&self, node: usize) -> i64 {
        self.held[node].len() as i64 - self.target[node] as i64
    }

    fn drop_from(&mut self, group: usize, node: usize) {
        self.members[group].retain(|n| *n != node);
        self.held[node].remove(&group);
        if self.surplus(node) < 0 {
            self.below.insert(node);
        }
    }

    fn put_on(&mut self, group: usize, node: usize) {
        self.members[group].push(node);
        self.held[node].insert(group);
        if self.surplus(node) == 0 {
            self.below.remove(&node);
        }
    }

    fn fill_gaps(&mut self) {
        for group in 0..self.groups.len() {
            while self.members[group].len() < self.replicas {
                let node = self.choose_node(group);
                self.put_on(group, node);
            }
        }
    }

    /// The first node on the ring that can take the group and is below its target, or else the
    /// first that can take it.
    fn choose_node(&self, group: usize) -> usize {
        let only_owed = self.zones_owed(group) == self.replicas - self.members[group].len();
        let may_take = |node: usize| {
            let zone = self.zone_of[node];
            let limit = if only_owed { self.zones.min(zone) } else { self.zones.max(zone) };
            !self.members[group].contains(&node) && self.in_zone(group, zone) < limit
        };
        let has_room = self.below.iter().any(|node| may_take(*node));
        let mut walk = self.walk(group);
        let found = walk.find(|node| (!has_room || self.surplus(*node) < 0) && may_take(*node));
        found.expect("the zone limits allow enough replicas, and each zone has enough nodes")
    }

    fn may_move(&self, group: usize, from: usize, to: usize) -> bool {
        if self.members[group].contains(&to) {
            return false;
        }
        let source = self.zone_of[from];
        let goal = self.zone_of[to];
        source == goal
            || (self.in_zone(group, source) > self.zones.min(source)
                && self.in_zone(group, goal) < self.zones.max(goal))
    }

    fn level(&mut self) {
        for from in 0..self.ids.len() {
            while self.surplus(from) > 0 {
                // New replicas have no data yet, so they move first.
                let handed = self.hand_over(from, Movable::New)
                    || self.hand_along_chain(from, Movable::New)
                    || self.hand_over(from, Movable::All)
                    || self.hand_along_chain(from, Movable::All);
                assert!(
                    handed,
                    "a chain exists, because the targets can be reached (see the module \
                     documentation)"
                );
            }
        }
    }

    fn movable(&self, from: usize, which: Movable) -> impl Iterator<Item = usize> {
        self.held[from].iter().copied().filter(move |group| match which {
            Movable::All => true,
            Movable::New => !self.present[*group].contains(&from),
        })
    }

    /// Moves one group to a node below its target. Prefers nodes that are next on the ring.
    fn hand_over(&mut self, from: usize, which: Movable) -> bool {
        // On average the walk finds such a node within this many steps. Otherwise the list is as
        // good.
        let steps_max = 8 * self.ids.len() / self.below.len().max(1) + 8;
        let found = self.movable(from, which).find_map(|group| {
            let walk = self.walk(group).take(steps_max);
            let to = walk
                .chain(self.below.iter().copied())
                .find(|to| self.surplus(*to) < 0 && self.may_move(group, from, *to))?;
            Some((group, to))
        });
        if let Some((group, to)) = found {
            self.drop_from(group, from);
            self.put_on(group, to);
        }
        found.is_some()
    }

    /// Moves one group per step of a shortest chain that ends at a node below its target.
    fn hand_along_chain(&mut self, from: usize, which: Movable) -> bool {
        let mut came_by: BTreeMap<usize, (usize, usize)> = BTreeMap::new();
        let mut queue = VecDeque::from([from]);
        let mut unvisited: Option<Vec<usize>> = None;
        let end = loop {
            let Some(node) = queue.pop_front() else { return false };
            let movable: Vec<usize> = self.movable(node, which).collect();
            if movable.is_empty() {
                continue;
            }
            let group_for = |to| movable.iter().copied().find(|g| self.may_move(*g, node, to));
            if let Some((to, group)) = self.below.iter().find_map(|to| Some((*to, group_for(*to)?)))
            {
                came_by.insert(to, (node, group));
                break to;
            }
            let others = || (0..self.ids.len()).filter(|other| *other != from).collect();
            unvisited.get_or_insert_with(others).retain(|to| {
                let Some(group) = group_for(*to) else { return true };
                came_by.insert(*to, (node, group));
                queue.push_back(*to);
                false
            });
        };
        // Start at the end of the chain. In a shortest chain, no step prevents a later one:
        // otherwise the group could have moved directly.
        let mut to = end;
        while let Some((node, group)) = came_by.get(&to).copied() {
            assert!(
                self.may_move(group, node, to),
                "no step of a shortest chain prevents another one"
            );
            self.drop_from(group, node);
            self.put_on(group, to);
            to = node;
        }
        true
    }
}
