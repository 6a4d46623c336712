//! Scenarios in which the shards of a fleet split and merge by the default rules. Each returns
//! figures with their limits.

use super::migrations::Weights;
use super::{Fleet, STEP};
use flotilla_control::{ControlCommand, Resharding, Rule, ShardRules};
use flotilla_types::{IdMap, NodeId, SLOT_COUNT, Slots};
use std::ops::RangeInclusive;
use std::time::Duration;

const GIB: u64 = 1 << 30;
const LOAD: u64 = 100_000;
/// While nothing changes, a step takes this long.
const IDLE_STEP: Duration = Duration::from_secs(20);
const IDLE_AFTER_STEPS: u64 = 8;
const SETTLE_STEPS_MAX: u64 = 20_000;
const ANY: RangeInclusive<f64> = 0.0..=f64::INFINITY;

/// A name, a value and the allowed values.
#[derive(Debug)]
pub struct Figure(pub &'static str, pub f64, pub RangeInclusive<f64>);

/// Takes a seed.
pub type Scenario = fn(u64) -> Vec<Figure>;

pub const SCENARIOS: [(&str, Scenario); 10] = [
    ("join-at-once", |seed| growth(seed, 97, 1.1)),
    ("join-one-by-one", |seed| growth(seed, 1, 1.8)),
    ("join-and-leave", join_and_leave),
    ("day-and-night", day_and_night),
    ("zipf-6", |seed| zipf(seed, 6)),
    ("zipf-12", |seed| zipf(seed, 12)),
    ("busy-range", busy_range),
    ("hot-slot", hot_slot),
    ("size", size),
    ("shrink", shrink),
];

impl Figure {
    pub fn is_met(&self) -> bool {
        self.2.contains(&self.1)
    }
}

/// From 3 to 100 nodes. At least the share of each new node must be copied.
fn growth(seed: u64, batch: u64, copied_max: f64) -> Vec<Figure> {
    let mut fleet = Fleet::with_rules(seed, 3);
    let mut least = 0;
    let mut fullest = 0.0;
    for nodes in (3 + batch..=100).step_by(batch as usize) {
        fleet.grow(batch);
        least += 3 * fleet.bytes.of(Slots::ALL) * batch / nodes;
        fullest = fleet.fullest().max(fullest);
    }
    vec![
        Figure("shards", fleet.shard_count(), 384.0..=384.0),
        Figure("fullest node / mean", fullest, 0.0..=1.2),
        Figure("copied / least", fleet.copied_bytes as f64 / least as f64, 0.0..=copied_max),
    ]
}

/// The seventh node doubles the shards. They are small enough to merge.
fn join_and_leave(seed: u64) -> Vec<Figure> {
    let mut fleet = Fleet::with_rules(seed, 6);
    for minutes in [10, 10, 10, 10, 10, 10, 120] {
        fleet.visit(minutes);
    }
    vec![
        Figure("splits", fleet.ended(Rule::Nodes), 12.0..=12.0),
        Figure("merges", fleet.ended(Rule::Merge), 0.0..=0.0),
    ]
}

/// Each day has other popular keys, and a node that comes and goes. The limit is that of [`zipf`]
/// for each day.
fn day_and_night(seed: u64) -> Vec<Figure> {
    let mut fleet = Fleet::with_rules(seed, 8);
    for _ in 0..3 {
        fleet.set_zipf_load();
        for _ in 0..36 {
            fleet.visit(10);
        }
        fleet.load = Weights::even(LOAD / 200);
        fleet.wait(12 * 60);
    }
    vec![Figure(
        "migrations in 3 days",
        Rule::ALL.map(|rule| fleet.ended(rule)).iter().sum(),
        0.0..=12.0,
    )]
}

fn zipf(seed: u64, nodes: u64) -> Vec<Figure> {
    let mut fleet = Fleet::with_rules(seed, nodes);
    fleet.set_zipf_load();
    fleet.wait(120);
    vec![
        Figure("splits", fleet.ended(Rule::Load), 0.0..=4.0),
        Figure("busiest node / mean", fleet.busiest(), ANY),
    ]
}

/// One shard has half of the load, on many slots.
fn busy_range(seed: u64) -> Vec<Figure> {
    let mut fleet = Fleet::with_rules(seed, 6);
    fleet.load = Weights::new(LOAD, |slot| if slot < 1_000 { 15.0 } else { 1.0 });
    fleet.wait(120);
    vec![
        Figure("splits", fleet.ended(Rule::Load), 1.0..=12.0),
        Figure("busiest node / mean", fleet.busiest(), 0.0..=1.31),
    ]
}

/// One slot has a third of the load. Two splits are enough to isolate it.
fn hot_slot(seed: u64) -> Vec<Figure> {
    let mut fleet = Fleet::with_rules(seed, 6);
    let hot = fleet.rng.below(SLOT_COUNT.into()) as usize;
    fleet.load =
        Weights::new(LOAD, |slot| if slot == hot { f64::from(SLOT_COUNT / 2) } else { 1.0 });
    let mut is_named_after = |minutes| {
        fleet.wait(minutes);
        let named =
            Resharding::new(&fleet.state, &fleet.observed()).hot_slots(ShardRules::default());
        named.iter().map(|(.., median)| usize::from(median.slot)).eq([hot])
    };
    // The name is missing while a new leader measures the load.
    vec![
        Figure(
            "named within 2 minutes",
            (is_named_after(1) || is_named_after(1)).into(),
            1.0..=1.0,
        ),
        Figure("after 3 hours", is_named_after(180).into(), 1.0..=1.0),
        Figure("splits", fleet.ended(Rule::Load), 0.0..=2.0),
    ]
}

/// The data of 5 nodes grows to 80 GiB.
fn size(seed: u64) -> Vec<Figure> {
    let mut fleet = Fleet::with_rules(seed, 5);
    for total in 4..=80 {
        fleet.bytes = Weights::even(total * GIB);
        fleet.wait(5);
    }
    let largest = fleet.shards.values().map(|shard| fleet.bytes.of(shard.slots)).max().unwrap_or(0);
    vec![
        Figure("shards", fleet.shard_count(), 80.0..=160.0),
        Figure("largest in GiB", largest as f64 / GIB as f64, 0.0..=1.0),
        Figure("fullest node / mean", fleet.fullest(), 0.0..=1.2),
        Figure("copies per row", fleet.copied_bytes as f64 / (3 * 80 * GIB) as f64, 0.0..=1.0),
        Figure("merges", fleet.ended(Rule::Merge), 0.0..=0.0),
    ]
}

/// From 50 nodes with 192 shards to 6 nodes.
fn shrink(seed: u64) -> Vec<Figure> {
    let mut fleet = Fleet::with_rules(seed, 50);
    for node in 7..=50 {
        fleet.apply(&ControlCommand::LeaveNode { node: NodeId(node) });
    }
    fleet.wait(59);
    let early = fleet.ended(Rule::Merge);
    let moved = fleet.copied_bytes;
    fleet.wait(5 * 60);
    vec![
        Figure("merges in the first hour", early, 0.0..=0.0),
        Figure("shards", fleet.shard_count(), 48.0..=48.0),
        Figure("empty shards", (fleet.shards.len() - 1) as f64 - fleet.shard_count(), 0.0..=0.0),
        Figure("splits", fleet.ended(Rule::Nodes) + fleet.ended(Rule::Size), 0.0..=0.0),
        Figure("fullest node / mean", fleet.fullest(), 0.0..=1.2),
        Figure(
            "copies per row",
            (fleet.copied_bytes - moved) as f64 / (3 * fleet.bytes.of(Slots::ALL)) as f64,
            ANY,
        ),
    ]
}

impl Fleet {
    /// A balanced fleet in one zone that began with 6 shards. Its counters are zero.
    fn with_rules(seed: u64, nodes: u64) -> Fleet {
        let mut fleet = Fleet::new(seed, 6, 1);
        fleet.rules = Some(ShardRules::default());
        fleet.limits.splits_first = true;
        fleet.bytes = Weights::even(3 * GIB);
        fleet.grow(nodes - 1);
        fleet.copied_bytes = 0;
        fleet.state.layout.ended = Default::default();
        fleet
    }

    fn grow(&mut self, nodes: u64) {
        for _ in 0..nodes {
            self.join();
        }
        let began = self.now;
        while !self.is_idle() {
            self.step();
            assert!(
                self.now - began < SETTLE_STEPS_MAX,
                "not settled: {:?}, {:?}",
                self.problems(),
                self.state.layout.migrations
            );
        }
    }

    pub fn is_idle(&self) -> bool {
        self.now >= self.changed_at + IDLE_AFTER_STEPS
            && self.state.layout.migrations.is_empty()
            && self.problems().is_empty()
    }

    fn wait(&mut self, minutes: u64) {
        let end = self.clock + Duration::from_mins(minutes);
        while self.clock < end {
            if self.is_idle() {
                self.pass(IDLE_STEP - STEP);
            }
            self.step();
        }
    }

    /// A node joins for this time, and is then away for as long.
    fn visit(&mut self, minutes: u64) {
        let node = self.join();
        self.wait(minutes);
        self.apply(&ControlCommand::LeaveNode { node });
        self.wait(minutes);
        assert!(self.state.members().all(|(member, _)| member != node), "{node} is not removed");
        self.machines.remove(&node);
    }

    /// A million keys with the exponent 0.99, in random slots.
    fn set_zipf_load(&mut self) {
        let mut weights = vec![0.0; SLOT_COUNT as usize];
        for rank in 1..=1_000_000 {
            weights[self.rng.below(SLOT_COUNT.into()) as usize] += f64::from(rank).powf(-0.99);
        }
        self.load = Weights::new(LOAD, |slot| weights[slot]);
    }

    fn shard_count(&self) -> f64 {
        self.state.layout.slots.shard_count().into()
    }

    fn ended(&self, rule: Rule) -> f64 {
        self.state.layout.ended[rule as usize] as f64
    }

    fn fullest(&self) -> f64 {
        self.peak(self.shards.values().flat_map(|shard| {
            shard.membership.voters.values().map(|node| (*node, self.bytes.of(shard.slots)))
        }))
    }

    fn busiest(&self) -> f64 {
        self.peak(
            self.shards
                .values()
                .filter_map(|shard| Some((shard.leader_node()?, self.load.of(shard.slots)))),
        )
    }

    /// The highest sum of a node, relative to the mean.
    fn peak(&self, amounts: impl Iterator<Item = (NodeId, u64)>) -> f64 {
        let mut sums = IdMap::<NodeId, u64>::new();
        for (node, amount) in amounts {
            *sums.entry(node).or_default() += amount;
        }
        (sums.values().max().unwrap_or(&0) * self.state.members().count() as u64) as f64
            / sums.values().sum::<u64>() as f64
    }
}
