//! Finds the shards that should split or merge, by the number of nodes, by size and by load.

use super::{Candidate, Resharding, ShardRules};
use crate::layout::Rule;
use crate::placement::leaders::BUSY_PERCENT;
use crate::planner::LOAD_MIN;
use flotilla_protocol::report::{GroupReport, Median};
use flotilla_types::{IdMap, NodeId, SLOT_COUNT, ShardId, Slots};

const SHARDS_PER_NODE_MIN: u32 = 2;
/// The size limit grows with the data, so that a node has about twice this many replicas at most.
const FULL_SHARDS_PER_NODE: u64 = 500;
/// A slot with this share of a shard is hot, if the shard is too busy or too large.
const HOT_PERCENT: u8 = 50;

/// The load of the nodes that lead shards.
struct Loads {
    mean: u64,
    /// The busiest node, if it has too much load for its weight.
    overloaded: Option<NodeId>,
}

impl Resharding<'_> {
    /// The slot that may be hot by load. Whether it is also depends on the other shards.
    pub fn busy_slot(report: &GroupReport) -> Option<Median> {
        let median = report.slots.by_load?;
        (report.load >= Some(LOAD_MIN) && median.percent >= HOT_PERCENT).then_some(median)
    }

    pub(super) fn candidates(&self, rules: ShardRules) -> Vec<(Rule, ShardId, Candidate)> {
        let bytes_max = self.bytes_max(rules);
        let loads = self.loads();
        let mut candidates = Vec::new();
        for (shard, moved) in self.wide_shards() {
            candidates.push((Rule::Nodes, shard, Candidate::Split(moved)));
        }
        for (shard, slots) in self.slots.iter() {
            if let Some(report) = self.report(shard)
                && report.bytes > bytes_max
                && let Some(median) = report.slots.by_size
                && let Some((moved, _)) = median.split(slots)
            {
                candidates.push((Rule::Size, shard, Candidate::Split(moved)));
            }
        }
        // This also covers a compact cluster that has one more member to replace another.
        let stays_together = self.state.may_be_compact() && !self.has_more_nodes_than_replicas();
        if let Some(node) = loads.overloaded
            && !stays_together
            && let Some((shard, moved)) = self.split_for_load(node, loads.mean)
        {
            candidates.push((Rule::Load, shard, Candidate::Split(moved)));
        }
        if self.is_crowded(rules) {
            for [low, high] in self.small_neighbors(bytes_max, &loads) {
                candidates.push((Rule::Merge, low, Candidate::Merge(high)));
            }
        }
        let in_use = self.state.layout.groups_in_use();
        let unused = self.state.groups.keys().filter(|group| !in_use.contains(group));
        for shard in unused.filter_map(|group| group.shard()) {
            candidates.push((Rule::Merge, shard, Candidate::Drop));
        }
        candidates
    }

    /// The pairs of shards that no rule would split again soon after a merge.
    fn small_neighbors(&self, bytes_max: u64, loads: &Loads) -> Vec<[ShardId; 2]> {
        let is_compact = self.state.is_compact();
        let are_small = |pair: [ShardId; 2]| {
            let reports = pair.map(|shard| self.observed.groups.get(&shard.group()));
            let [Some(low), Some(high)] = reports else { return false };
            let load = low.load.unwrap_or(0) + high.load.unwrap_or(0);
            let is_quiet = load <= loads.mean.max(LOAD_MIN) / 2;
            low.bytes + high.bytes <= bytes_max / 2 && (is_quiet || is_compact)
        };
        let mut pairs = Vec::new();
        let neighbors = self.slots.iter().zip(self.slots.iter().skip(1));
        for ((low, low_slots), (high, high_slots)) in neighbors {
            let slots = low_slots.with(high_slots);
            if self.shards_for(slots) == 1 && are_small([low, high]) {
                pairs.push((slots.width(), [low, high]));
            }
        }
        // Shards should stay similar, because placement only counts them.
        pairs.sort_by_key(|(width, _)| *width);
        pairs.into_iter().map(|(_, pair)| pair).collect()
    }

    /// The number of shards that the merges after `set-shards` will remove. It is an estimate, but
    /// zero exactly if they have ended. A shard without a report may be small.
    pub fn merges_due(&self, rules: ShardRules) -> u32 {
        if !self.state.is_compact() {
            return 0;
        }
        let bytes_max = self.bytes_max(rules);
        let mut merges = 0;
        let mut last: Option<(ShardId, Slots, u64)> = None;
        for (shard, slots) in self.slots.iter() {
            let bytes = self.observed.groups.get(&shard.group()).map_or(0, |report| report.bytes);
            last = Some(match last {
                Some((low, low_slots, low_bytes))
                    if self.state.merges_at_once([low, shard])
                        && low_bytes + bytes <= bytes_max / 2
                        && self.shards_for(low_slots.with(slots)) == 1 =>
                {
                    merges += 1;
                    (low, low_slots.with(slots), low_bytes + bytes)
                }
                _ => (shard, slots, bytes),
            });
        }
        merges.min(self.slots.shard_count().saturating_sub(self.shards_needed()))
    }

    /// Why the next split or merge for the minimum does not begin, if the reason is a lasting one.
    pub fn obstacle(&self, rules: ShardRules) -> Option<String> {
        if !self.state.layout.migrations.is_empty() {
            return None;
        }
        let mut first = None;
        for (rule, shard, candidate) in self.candidates(rules) {
            self.report(shard)?;
            let plan = match candidate {
                Candidate::Split(slots) if rule == Rule::Nodes => {
                    self.plan_split(shard, slots, rule)
                }
                Candidate::Merge(other) if self.state.merges_at_once([shard, other]) => {
                    self.report(other)?;
                    self.plan_merge([shard, other], rule)
                }
                _ => continue,
            };
            first.get_or_insert(plan.err()?);
        }
        first
    }

    pub(super) fn is_crowded(&self, rules: ShardRules) -> bool {
        let per_node_max = if self.state.is_compact() { 0 } else { rules.per_node_max };
        self.slots.shard_count()
            > self.shards_needed().max(per_node_max * self.state.members().count() as u32)
    }

    fn has_more_nodes_than_replicas(&self) -> bool {
        self.nodes.len() as u32 > self.state.replicas_desired
    }

    pub(super) fn shards_needed(&self) -> u32 {
        let nodes = self.nodes.len() as u32;
        // While each node has each shard, more shards would only make the batches smaller.
        let for_nodes =
            if self.has_more_nodes_than_replicas() { SHARDS_PER_NODE_MIN * nodes } else { 0 };
        let minimum = self.state.shard_minimum().max(self.state.layout.shards_requested);
        for_nodes.max(minimum).min(SLOT_COUNT)
    }

    /// How many shards these slots should be. The number of all shards doubles, so that they stay
    /// equally wide.
    pub(super) fn shards_for(&self, slots: Slots) -> u32 {
        let minimum = self.state.shard_minimum();
        let shards = minimum * self.shards_needed().div_ceil(minimum).next_power_of_two();
        // A shard may have one slot more than others, and a border that another rule has chosen.
        if shards == minimum && self.slots.shard_count() >= minimum {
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

    /// The shards that are too wide, each with the slots that a new shard should take.
    pub(crate) fn wide_shards(&self) -> Vec<(ShardId, Slots)> {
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
            let widest = self.slots.iter().max_by_key(|(_, slots)| slots.width());
            wide.push(last_part(widest.expect("a cluster has a shard"), 2));
        }
        wide
    }

    fn bytes_max(&self, rules: ShardRules) -> u64 {
        let mut bytes = IdMap::<NodeId, u64>::new();
        for report in self.observed.groups.values() {
            for node in report.membership.voters.values() {
                *bytes.entry(*node).or_default() += report.bytes;
            }
        }
        rules.bytes_max.max(bytes.into_values().max().unwrap_or(0) / FULL_SHARDS_PER_NODE)
    }

    fn loads(&self) -> Loads {
        let mut loads = IdMap::<NodeId, u64>::new();
        for report in self.slots.iter().filter_map(|(shard, _)| self.report(shard)) {
            *loads.entry(report.leader).or_default() += report.load.unwrap_or(0);
        }
        let weight = |node: &NodeId| {
            self.state.nodes.get(node).map_or(1, |record| u64::from(record.profile.weight.max(1)))
        };
        let total = loads.values().sum::<u64>();
        let weights = loads.keys().map(weight).sum::<u64>();
        let busiest = loads
            .iter()
            .map(|(node, load)| (100 * load * weights / weight(node) / total.max(1), *node))
            .max();
        // No split evens out the load of a node that an operator prefers to other leaders.
        let ranks = || loads.keys().map(|node| self.state.leader_rank(*node));
        let overloaded = match busiest {
            _ if ranks().min() != ranks().max() => None,
            Some((percent, node)) if percent > BUSY_PERCENT && total >= LOAD_MIN => Some(node),
            _ => None,
        };
        Loads { mean: total / loads.len().max(1) as u64, overloaded }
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
        let bytes_max = self.bytes_max(rules);
        let busy_load = self.loads().mean / 2;
        let mut hot = Vec::new();
        for (shard, _) in self.slots.iter() {
            let Some(report) = self.report(shard) else { continue };
            if report.bytes > bytes_max
                && let Some(median) = report.slots.by_size
            {
                hot.push((shard, Rule::Size, median));
            }
            if report.load >= Some(busy_load)
                && let Some(median) = Self::busy_slot(report)
            {
                hot.push((shard, Rule::Load, median));
            }
        }
        hot.retain(|(.., median)| median.percent >= HOT_PERCENT);
        hot
    }
}
