//! Finds the shards that should split or merge, by the number of nodes, by size and by load.

use super::{Candidate, Resharding, ShardRules};
use crate::control::layout::Rule;
use crate::control::planner::LOAD_MIN;
use crate::placement::leaders::BUSY_PERCENT;
use crate::protocol::report::Median;
use flotilla_types::{NodeId, SLOT_COUNT, ShardId, Slots};
use std::collections::BTreeMap;

const SHARDS_PER_NODE_MIN: u32 = 2;
/// The size limit grows with the data, so that a node has about twice this many replicas at most.
const FULL_SHARDS_PER_NODE: u64 = 500;
/// A slot with this share of a shard is hot, if the shard is too busy or too large.
const HOT_PERCENT: u8 = 50;

impl Resharding<'_> {
    pub(super) fn candidates(&self, rules: ShardRules) -> Vec<(Rule, ShardId, Candidate)> {
        let (bytes_max, (mean_load, busiest)) = (self.bytes_max(rules), self.loads());
        let mut candidates: Vec<_> = self
            .wide_shards()
            .into_iter()
            .map(|(shard, moved)| (Rule::Nodes, shard, Candidate::Split(moved)))
            .collect();
        for (shard, slots) in self.slots.iter() {
            let large = self.report(shard).filter(|report| report.bytes > bytes_max);
            candidates.extend(
                large
                    .and_then(|report| report.slots.by_size?.split(slots))
                    .map(|(moved, _)| (Rule::Size, shard, Candidate::Split(moved))),
            );
        }
        let busy = busiest.and_then(|node| self.split_for_load(node, mean_load));
        candidates.extend(busy.map(|(shard, moved)| (Rule::Load, shard, Candidate::Split(moved))));
        let are_small = |pair: &[ShardId; 2]| {
            let [low, high] = pair.map(|shard| self.observed.groups.get(&shard.group()));
            Some(
                low?.bytes + high?.bytes <= bytes_max / 2
                    && low?.load.unwrap_or(0) + high?.load.unwrap_or(0)
                        <= mean_load.max(LOAD_MIN) / 2,
            )
        };
        if self.is_crowded(rules) {
            let pairs = self
                .slots
                .iter()
                .zip(self.slots.iter().skip(1))
                .map(|(low, high)| (low.1.with(high.1), [low.0, high.0]));
            let mut pairs: Vec<_> = pairs
                .filter(|(slots, pair)| {
                    self.shards_for(*slots) == 1 && are_small(pair) == Some(true)
                })
                .collect();
            // Shards should stay similar, because placement only counts them.
            pairs.sort_by_key(|(slots, _)| slots.width());
            candidates.extend(
                pairs
                    .into_iter()
                    .map(|(_, [low, high])| (Rule::Merge, low, Candidate::Merge(high))),
            );
        }
        let in_use = self.state.layout.groups_in_use();
        let unused = self
            .state
            .groups
            .keys()
            .filter(|group| !in_use.contains(group))
            .filter_map(|group| group.shard());
        candidates.extend(unused.map(|shard| (Rule::Merge, shard, Candidate::Drop)));
        candidates
    }

    pub(super) fn is_crowded(&self, rules: ShardRules) -> bool {
        self.slots.shard_count()
            > self.shards_needed().max(rules.per_node_max * self.state.members().count() as u32)
    }

    pub(super) fn shards_needed(&self) -> u32 {
        // While each node has each shard, more shards would only make the batches smaller.
        let nodes = Some(self.nodes.len() as u32)
            .filter(|nodes| *nodes > self.state.replicas_desired)
            .unwrap_or(0);
        (SHARDS_PER_NODE_MIN * nodes)
            .max(self.state.shards_min)
            .max(self.state.layout.shards_requested)
            .min(SLOT_COUNT)
    }

    /// How many shards these slots should be. The number of all shards doubles, so that they stay
    /// equally wide.
    pub(super) fn shards_for(&self, slots: Slots) -> u32 {
        let shards = self.state.shards_min
            * self.shards_needed().div_ceil(self.state.shards_min).next_power_of_two();
        // A shard may have one slot more than others, and a border that another rule has chosen.
        if shards == self.state.shards_min {
            1
        } else {
            ((slots.width() * shards + SLOT_COUNT / 4) / SLOT_COUNT).clamp(1, slots.width())
        }
    }

    /// The number of shards when none is too wide any more.
    pub fn shards_planned(&self) -> u32 {
        self.slots
            .iter()
            .map(|(_, slots)| self.shards_for(slots))
            .sum::<u32>()
            .max(self.shards_needed())
    }

    /// Each with the slots that a new shard should take.
    pub(in crate::control) fn wide_shards(&self) -> Vec<(ShardId, Slots)> {
        let last_part = |(shard, slots): (ShardId, Slots), parts| {
            (shard, Slots { start: slots.end - (slots.width() / parts) as u16, ..slots })
        };
        let mut wide: Vec<_> = self
            .slots
            .iter()
            .filter(|(_, slots)| self.shards_for(*slots) > 1)
            .map(|one| last_part(one, self.shards_for(one.1)))
            .collect();
        if wide.is_empty() && self.slots.shard_count() < self.shards_needed() {
            wide.extend(
                self.slots
                    .iter()
                    .max_by_key(|(_, slots)| slots.width())
                    .map(|widest| last_part(widest, 2)),
            );
        }
        wide
    }

    fn bytes_max(&self, rules: ShardRules) -> u64 {
        let mut bytes = BTreeMap::<NodeId, u64>::new();
        for report in self.observed.groups.values() {
            report
                .membership
                .voters
                .values()
                .for_each(|node| *bytes.entry(*node).or_default() += report.bytes);
        }
        rules.bytes_max.max(bytes.into_values().max().unwrap_or(0) / FULL_SHARDS_PER_NODE)
    }

    /// The mean load of the nodes that lead shards, and the busiest one if it has too much for its
    /// weight.
    fn loads(&self) -> (u64, Option<NodeId>) {
        let mut loads = BTreeMap::<NodeId, u64>::new();
        for report in self.slots.iter().filter_map(|(shard, _)| self.report(shard)) {
            *loads.entry(report.leader).or_default() += report.load.unwrap_or(0);
        }
        let weight = |node: &NodeId| {
            self.state.nodes.get(node).map_or(1, |record| u64::from(record.profile.weight.max(1)))
        };
        let (total, weights) = (loads.values().sum::<u64>(), loads.keys().map(weight).sum::<u64>());
        let busiest = loads
            .iter()
            .map(|(node, load)| (100 * load * weights / weight(node) / total.max(1), *node))
            .max();
        (
            total / loads.len().max(1) as u64,
            busiest
                .filter(|(percent, _)| *percent > BUSY_PERCENT && total >= LOAD_MIN)
                .map(|(_, node)| node),
        )
    }

    /// An exchange of leaders comes first: it makes their loads unknown, so the delay starts over.
    fn split_for_load(&self, busiest: NodeId, mean: u64) -> Option<(ShardId, Slots)> {
        let shards: Option<Vec<_>> = self
            .slots
            .iter()
            .map(|(shard, slots)| Some((self.report(shard)?.load?, shard, slots)))
            .collect();
        let led = shards?.into_iter().filter(|(_, shard, _)| {
            self.report(*shard).map(|report| report.leader) == Some(busiest)
        });
        // Of equally busy shards, the same one must be chosen each time.
        let load_max = led.clone().max()?.0;
        let (load, shard, slots) = led.into_iter().find(|(load, ..)| 4 * load >= 3 * load_max)?;
        let (moved, percent) = self.report(shard)?.slots.by_load?.split(slots)?;
        (load * u64::from(percent) >= 10 * mean).then_some((shard, moved))
    }

    /// Slots that have most of a shard that is too busy or too large.
    pub fn hot_slots(&self, rules: ShardRules) -> Vec<(ShardId, Rule, Median)> {
        let (bytes_max, mean, mut hot) = (self.bytes_max(rules), self.loads().0, Vec::new());
        for (shard, report) in
            self.slots.iter().filter_map(|(shard, _)| Some((shard, self.report(shard)?)))
        {
            hot.extend(
                report
                    .slots
                    .by_size
                    .filter(|_| report.bytes > bytes_max)
                    .map(|median| (shard, Rule::Size, median)),
            );
            hot.extend(
                report
                    .slots
                    .by_load
                    .filter(|_| report.load >= Some(LOAD_MIN.max(mean / 2)))
                    .map(|median| (shard, Rule::Load, median)),
            );
        }
        hot.retain(|(.., median)| median.percent >= HOT_PERCENT);
        hot
    }
}
