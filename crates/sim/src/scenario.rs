//! The scenario that a seed selects: nodes, settings, load and faults.
//!
//! Each planted bug has a family of scenarios in which it causes violations often. All families
//! also run without bugs.

use crate::clients::workload::WorkloadConfig;
use crate::coverage::Fault;
use crate::machine::network::HostNumber;
use flotilla_control::ShardRules;
use flotilla_node::NodeConfig;
use flotilla_node::memory::{BUDGET_BYTES_MIN, MemoryBudget, MemorySettings};
use flotilla_protocol::request::Formats;
use flotilla_search::Scale;
use flotilla_storage::log::LogOptions;
use flotilla_types::{PlantedFault, Rng, VALUE_BYTES_DEFAULT_MAX};
use std::time::Duration;

/// Short enough that a compact cluster spreads while there are faults.
pub const SPREAD_DELAY: Duration = Duration::from_secs(1);

flotilla_types::listed_enum! {
    /// A kind of scenario. Each tests one mechanism in particular.
    pub enum Family {
        /// All faults.
        Mixed,
        /// All machines lose power repeatedly.
        PowerCuts,
        /// Tests votes and terms: many crashes and elections.
        Elections,
        /// One node starts alone and others join, with crashes in between.
        LoneVoter,
        /// Tests reads: hot keys, new leaders and slow links.
        Reads,
        /// Bits flip on disks.
        Damage,
        /// Data directories are lost, one after the other.
        Wipes,
        /// Tests snapshots: short logs and slow followers.
        Snapshots,
        /// Tests forwarded requests: connections break often.
        Forwarding,
        /// Clients repeat increments with idempotency keys, also after snapshots and elections.
        Retries,
        /// Operators drain and remove nodes, and new nodes join.
        Members,
        /// The same with TLS: a link needs both nodes to list each other. Nodes are cut off for
        /// long, while others are replaced.
        Keys,
        /// Transactions over several shards, with snapshots, moves and broken connections.
        Transactions,
        /// Watches and backups with short histories, then a restore into another cluster.
        Feeds,
        /// All of that while shards split and merge.
        Split,
        /// More nodes than replicas, so that many pairs exchange no heartbeats.
        Partners,
        /// Scripts, collections, blocked clients and subscribers, with splits and backups.
        Calls,
        /// Voters lose writes that only a bare majority has, and power cuts leave a node down.
        Unsure,
        /// Long distances, lasting cuts and sick machines, under which requests must succeed. It
        /// also has the clients of `calls`, and applications that use Sentinels.
        Networks,
        /// Like `calls`, with only a job queue and a cache that overflows.
        Evictions,
        /// Like `calls`, with only searches and the writers of their indexes.
        Searches,
    }
}

impl Family {
    /// Most users run Redis clients, so half of the seeds go to their two main families. The other
    /// half is shared by all families, of which `mixed` counts nine times.
    fn draw(seed: u64, rng: &mut Rng) -> Family {
        if rng.chance(1, 2) {
            // No other choice depends on the seed modulo 11.
            return if seed % 11 < 6 { Family::Networks } else { Family::Calls };
        }
        *rng.pick(&[&Family::ALL[..], &[Family::Mixed; 8]].concat()).expect("there are families")
    }

    /// Whether it runs watches, backups and restores.
    pub(crate) fn has_feeds(self) -> bool {
        self == Family::Feeds || self.reshards()
    }

    /// Whether an operator splits and merges shards.
    pub(crate) fn reshards(self) -> bool {
        matches!(self, Family::Split | Family::Calls | Family::Evictions | Family::Searches)
    }

    /// Whether it runs executors and Redis clients.
    pub(crate) fn has_calls(self) -> bool {
        matches!(self, Family::Calls | Family::Evictions | Family::Searches | Family::Networks)
    }
}

/// The range of a latency, in microseconds.
#[derive(Clone, Copy, Debug)]
pub struct Latency {
    pub min_us: u64,
    pub max_us: u64,
}

#[derive(Clone, Debug)]
pub struct Scenario {
    pub family: Family,
    /// The bug that is planted in the nodes.
    pub plant: Option<PlantedFault>,
    /// Number of machines. The first one creates the cluster.
    pub hosts: usize,
    /// Whether the others join during the run or immediately.
    pub grows: bool,
    /// So many of the last machines do not start by themselves.
    pub late_hosts: usize,
    pub shards: u32,
    pub replicas: u32,
    /// The format levels that the nodes support.
    pub formats: Formats,
    pub node: NodeConfig,
    /// Every second machine has this one instead of [`NodeConfig::index_scale`].
    pub other_index_scale: Option<Scale>,
    pub log: LogOptions,
    pub workload: WorkloadConfig,
    /// Clients of the bank.
    pub tellers: u32,
    /// Otherwise, only some runs with splits restore their backup.
    pub must_restore: bool,
    /// A fault that is listed twice occurs twice as often.
    pub faults: Vec<Fault>,
    /// Mean time between two faults.
    pub fault_interval: Duration,
    /// Duration of the faults.
    pub fault_time: Duration,
    pub link: Latency,
    /// Added to each round trip between two nodes.
    pub round_trip: Duration,
    /// While faults last, executors get wrong ages and homes.
    pub has_random_hints: bool,
    /// Larger messages have a separate stream, so that small ones can overtake them.
    pub small_bytes_max: usize,
    /// Latency of a synced log write.
    pub disk: Latency,
    pub overlaps_syncs: bool,
    /// Latency of a store job.
    pub store: Latency,
    /// Maximum error of the speed of monotonic clocks, in millionths.
    pub drift_ppm_max: u64,
}

impl Scenario {
    /// Returns the scenario of a seed. With a planted bug, the same seed and family give the same
    /// scenario, except for the bug.
    pub fn draw(seed: u64, plant: Option<PlantedFault>, family: Option<Family>) -> Scenario {
        let mut rng = Rng::new(seed ^ 0x7363_656e_6172_696f);
        let drawn = Family::draw(seed, &mut rng);
        let family = family
            .or_else(|| plant.map(|fault| crate::checkers::planted(fault).0))
            .unwrap_or(drawn);
        let hosts = match family {
            Family::Mixed => rng.between(1, 5).max(rng.between(1, 5)) as usize,
            Family::Networks => *rng.pick(&[3, 5]).expect("not empty"),
            Family::Unsure => *rng.pick(&[3, 3, 4, 5]).expect("not empty"),
            Family::Partners => rng.between(8, 11) as usize,
            Family::LoneVoter => rng.between(2, 3) as usize,
            Family::Members | Family::Keys => rng.between(4, 5) as usize,
            _ => rng.between(3, 5).min(rng.between(3, 5)) as usize,
        };
        let grows = hosts > 1 && (family == Family::LoneVoter || rng.chance(1, 4));
        let shards = 1 + rng.below(4).min(rng.below(8)) as u32;
        let mut scenario = Scenario {
            family,
            plant,
            hosts,
            grows,
            late_hosts: 0,
            shards,
            replicas: match rng.below(8) {
                0 if plant.is_none() => 1,
                1 | 2 if hosts == 5 => 5,
                _ => 3,
            },
            formats: Formats::SUPPORTED,
            node: draw_node_config(&mut rng, plant),
            other_index_scale: None,
            log: LogOptions {
                segment_bytes: 1 << rng.between(17, 20),
                segment_count_max: rng.between(2, 8),
                spare_count_max: rng.below(3) as usize,
                first_segment: 1 + (seed << 32),
                planted_fault: plant,
            },
            workload: draw_workload(&mut rng),
            tellers: 0,
            must_restore: family == Family::Calls && seed % 8 == 1,
            faults: Vec::new(),
            fault_interval: Duration::from_millis(rng.between(1_000, 5_000)),
            fault_time: Duration::from_secs(rng.between(60, 75)),
            link: Latency { min_us: rng.between(20, 500), max_us: rng.between(600, 10_000) },
            round_trip: Duration::ZERO,
            has_random_hints: seed % 5 == 2 && family != Family::Networks,
            small_bytes_max: 1 << rng.between(8, 13),
            disk: Latency { min_us: rng.between(20, 300), max_us: rng.between(400, 12_000) },
            // With that bug, the checkpoints sync the log.
            overlaps_syncs: seed / 2 % 2 == 1 && plant != Some(PlantedFault::AcknowledgeBeforeSync),
            store: Latency { min_us: rng.between(5, 100), max_us: rng.between(150, 4_000) },
            drift_ppm_max: *rng.pick(&[0, 50, 500, 5_000]).expect("not empty"),
        };
        scenario.faults = draw_faults(&scenario, &mut rng);
        // These depend on the seed's number, so that each short range of seeds has them.
        if seed % 5 == 4 {
            scenario.node.memory = draw_budget(scenario.workload.value_bytes_max, &mut rng);
        }
        if seed % 12 == 5 {
            scenario.formats.max = scenario.formats.min;
        }
        // Otherwise few replicas would ever need a snapshot.
        scenario.node.kept_log_bytes_max = [0, 16 << 10, 0, 1 << 20][seed as usize % 4];
        if seed % 7 == 3 && family != Family::Networks {
            // No timer and no reused number may repeat a write.
            scenario.node.session_sweep_interval = Duration::from_millis(100);
            scenario.node.first_ticket = Some(1);
        }
        scenario.adapt_to_family(&mut rng);
        // Idempotency keys work for 15 minutes if the clocks of a majority are correct. Clocks that
        // jump by an hour break this.
        let may_repeat = matches!(family, Family::Mixed | Family::Retries | Family::Split)
            && !scenario.faults.contains(&Fault::Clock);
        scenario.workload.increment_percent = match family {
            _ if !may_repeat => 0,
            Family::Retries => 50,
            _ => 15,
        };
        scenario.workload.ttl_percent = if matches!(
            family,
            Family::Mixed | Family::Retries | Family::Feeds | Family::Split | Family::Partners
        ) {
            12
        } else {
            0
        };
        // Simulated clients are slow, so a node counts as busy much earlier.
        scenario.node.busy_writes_per_tick = rng.below(3) as usize;
        scenario.node.busy_writes_per_batch = 1 + scenario.node.busy_writes_per_tick;
        if matches!(family, Family::Evictions | Family::Searches) {
            scenario.node.index_scale = draw_index_scale(&mut rng);
            scenario.other_index_scale = rng.chance(1, 3).then(|| draw_index_scale(&mut rng));
        }
        scenario
    }

    pub(crate) fn node_config_of(&self, host: HostNumber) -> NodeConfig {
        let other_scale = self.other_index_scale.filter(|_| host % 2 == 1);
        NodeConfig {
            index_scale: other_scale.unwrap_or(self.node.index_scale),
            ..self.node.clone()
        }
    }

    /// Fast machines with the default settings. Shards split only for an operator.
    pub fn quiet(hosts: usize, shards: u32) -> Scenario {
        let fast = Latency { min_us: 50, max_us: 1_000 };
        let mut scenario = Scenario {
            hosts,
            shards,
            grows: false,
            replicas: 3,
            tellers: 0,
            drift_ppm_max: 0,
            node: NodeConfig { shard_rules: None, ..NodeConfig::default() },
            link: fast,
            disk: fast,
            overlaps_syncs: false,
            store: fast,
            ..Scenario::draw(1, None, Some(Family::Transactions))
        };
        scenario.workload.clients = 0;
        scenario
    }

    /// Whether shards drop results within a second, and nodes reuse the numbers of tickets.
    pub(crate) fn has_hasty_sessions(&self) -> bool {
        self.node.first_ticket.is_some()
    }

    /// The largest request, append or chunk of a snapshot.
    pub(crate) fn item_bytes_max(&self) -> usize {
        // A restore writes whole blocks, and a migration whole pages.
        let page_bytes = if self.family.has_feeds() { 256 << 10 } else { 0 };
        let batch_bytes =
            self.node.snapshot_chunk_bytes.max(self.node.group.message_bytes_max as usize);
        self.workload.value_bytes_max + page_bytes + batch_bytes + (8 << 10)
    }

    fn adapt_to_family(&mut self, rng: &mut Rng) {
        let ms = Duration::from_millis;
        match self.family {
            Family::Mixed => {}
            Family::Networks => {
                // Tiny limits would be an overload at a distance.
                let MemoryBudget { checkpoint_bytes, retained_bytes, .. } = self.node.memory;
                self.node.memory = MemoryBudget {
                    checkpoint_bytes: checkpoint_bytes.max(4 << 10),
                    retained_bytes,
                    ..MemoryBudget::default()
                };
                self.node.group = Default::default();
                // A snapshot takes a second here, and even slowed writes get 64 KB in that time.
                self.node.kept_log_bytes_max = self.node.kept_log_bytes_max.max(256 << 10);
                self.node.snapshot_chunk_bytes = 16 << 10;

                self.grows = false;
                self.replicas = self.replicas.max(3);
                self.tellers = 1;
                self.workload.timeout_ms = (10_000, 10_000);
                self.workload.clients = 12;
                self.workload.think_ms_max = 1_200;
                self.workload.get_percent = 50;
                self.workload.value_bytes_max = self.workload.value_bytes_max.min(2 << 10);
                self.round_trip = ms(*rng.pick(&[0, 2, 30, 70, 250, 500]).expect("not empty"));
            }
            Family::Unsure => {
                self.replicas = if self.hosts == 5 { 5 } else { 3 };
                self.grows = false;
                self.shards = self.shards.min(2);
                // Only batches of several sectors can be torn.
                self.workload.value_bytes_max = self.workload.value_bytes_max.max(4 << 10);
            }
            Family::Partners => {
                self.tellers = rng.between(1, 2) as u32;
                self.shards = rng.between(2, 4) as u32;
            }
            Family::Feeds => {
                self.tellers = rng.between(1, 3) as u32;
                self.shards = rng.between(1, 5) as u32;
                self.fault_interval = ms(rng.between(800, 2_500));
                self.fault_time = ms(20_000);
                self.node.memory.history_bytes = 1 << rng.between(12, 20);
            }
            Family::Split => {
                self.tellers = rng.between(1, 4) as u32;
                self.shards = rng.between(1, 2) as u32;
                self.fault_interval = ms(rng.between(800, 3_000));
                self.fault_time = ms(20_000);
                self.node.memory.history_bytes =
                    1 << if rng.chance(1, 3) { rng.between(7, 10) } else { rng.between(12, 20) };
                self.node.snapshot_chunk_bytes = self
                    .node
                    .snapshot_chunk_bytes
                    .min(self.workload.value_bytes_max << rng.below(6));
                let bytes_max = self.workload.value_bytes_max as u64 * rng.between(4, 40) + 2_000;
                self.node.shard_rules = Some(ShardRules {
                    bytes_max,
                    per_node_max: 1,
                    merge_delay: ms(rng.between(1_000, 5_000)),
                    spread_delay: SPREAD_DELAY,
                });
            }
            Family::Calls | Family::Evictions | Family::Searches => {
                self.workload.clients = 1;
                self.shards = rng.between(2, 4) as u32;
                self.fault_interval = ms(rng.between(800, 2_500));
                self.fault_time = ms(12_000);
                self.node.memory.history_bytes = 1 << rng.between(15, 20);
                let merge_delay = ms(rng.between(1_000, 5_000));
                self.node.shard_rules = Some(ShardRules {
                    merge_delay,
                    spread_delay: SPREAD_DELAY,
                    ..ShardRules::default()
                });
            }
            Family::Transactions => {
                self.tellers = rng.between(4, 12) as u32;
                self.shards = rng.between(2, 6) as u32;
                self.fault_interval = ms(rng.between(800, 2_500));
                self.node.memory.retained_bytes =
                    self.node.memory.retained_bytes.min(4 << rng.between(12, 24));
            }
            Family::PowerCuts => self.fault_interval = ms(rng.between(1_500, 3_000)),
            Family::Elections => self.fault_interval = ms(rng.between(500, 1_500)),
            Family::LoneVoter => {
                self.fault_interval = ms(rng.between(700, 2_000));
                // More data is unsynced when a node dies.
                self.disk.max_us = rng.between(20_000, 60_000);
            }
            Family::Reads => {
                self.fault_interval = ms(rng.between(800, 2_500));
                self.workload.hot_percent = 90;
                self.workload.hot_keys = self.workload.hot_keys.min(3);
                self.workload.get_percent = 60;
                self.link.max_us = rng.between(5_000, 40_000);
            }
            Family::Damage | Family::Wipes => self.fault_interval = ms(rng.between(2_000, 4_000)),
            Family::Members | Family::Keys => {
                self.fault_interval = ms(rng.between(1_000, 3_000));
                // Some nodes are replaced while they are down, and return later.
                self.node.replace_after = Some(ms(rng.between(4_000, 20_000)));
            }
            Family::Snapshots | Family::Retries => {
                self.fault_interval = ms(rng.between(800, 2_500));
                self.node.memory.retained_bytes = 4 * rng.between(1 << 9, 4 << 10) as usize;
                self.node.persist_interval = ms(rng.between(50, 400));
                self.node.memory.checkpoint_bytes = 1 << 10;
                self.node.snapshot_chunk_bytes = rng.between(200, 4_000) as usize;
            }
            Family::Forwarding => {
                self.fault_interval = ms(rng.between(300, 1_200));
                self.link.max_us = rng.between(5_000, 40_000);
            }
        }
    }
}

fn draw_node_config(rng: &mut Rng, fault: Option<PlantedFault>) -> NodeConfig {
    // Each shard is scrubbed several times per run, in several steps.
    let (scrub_bytes_per_second, scrub_interval) = (256 << 10, Duration::from_secs(4));
    let mut config = NodeConfig {
        fault,
        shard_rules: None,
        scrub_bytes_per_second,
        scrub_interval,
        ..NodeConfig::default()
    };
    if rng.chance(3, 4) {
        config.memory.retained_bytes = 4 << rng.between(10, 16);
        config.memory.checkpoint_bytes = 1 << rng.between(10, 15);
        config.persist_interval = Duration::from_millis(rng.between(100, 3_000));
    }
    config.snapshot_chunk_bytes = 1 << rng.between(9, 16);
    config.transfers_max = rng.between(1, 4) as usize;
    if rng.chance(1, 4) {
        let _ = rng.between(2, 8);
    }
    if rng.chance(1, 8) {
        config.memory.unapplied_bytes = 1 << rng.between(10, 16);
    }
    if rng.chance(1, 4) {
        config.memory.unsynced_bytes = 1 << rng.between(10, 16);
    }
    let group = &mut config.group;
    group.fault = fault;
    group.inflight_bytes_max = 1 << rng.between(10, 22);
    group.message_bytes_max = 1 << rng.between(10, 18);
    group.inflight_messages_max = rng.between(2, 64) as usize;
    group.committed_bytes_per_ready_max = 1 << rng.between(10, 20);
    group.uncommitted_bytes_max = (1 << rng.between(14, 22)).max(2 * group.message_bytes_max);
    group.commit_broadcast = rng.chance(1, 2);
    config
}

/// With the three smallest scales, even a merge of a few keys takes several steps.
fn draw_index_scale(rng: &mut Rng) -> Scale {
    let smallest = u64::from(Scale::SMALLEST.0);
    let first = if rng.chance(2, 3) { smallest - 2 } else { 0 };
    Scale(rng.between(first, smallest) as u8)
}

/// Simulated values are small, so the budget shrinks with them: down to the ratio of the smallest
/// budget to the largest value.
fn draw_budget(value_bytes_max: usize, rng: &mut Rng) -> MemoryBudget {
    let values = BUDGET_BYTES_MIN / VALUE_BYTES_DEFAULT_MAX;
    let total_bytes = (values * value_bytes_max).max(128 << 10) << rng.below(4);
    MemorySettings { value_bytes_max, ..MemorySettings::new(total_bytes) }.divide()
}

fn draw_workload(rng: &mut Rng) -> WorkloadConfig {
    WorkloadConfig {
        clients: rng.between(4, 8) as u32,
        hot_keys: rng.between(2, 6) as u32,
        cold_keys: rng.between(20, 120) as u32,
        hot_percent: rng.between(30, 70),
        get_percent: rng.between(25, 50),
        delete_percent: rng.between(5, 25),
        guard_percent: rng.between(5, 40),
        increment_percent: 0,
        ttl_percent: 0,
        think_ms_max: rng.between(60, 160),
        timeout_ms: (rng.between(100, 1_000), rng.between(2_000, 6_000)),
        value_bytes_max: if rng.chance(1, 8) { 40_000 } else { 1 << rng.between(7, 11) },
    }
}

fn draw_faults(scenario: &Scenario, rng: &mut Rng) -> Vec<Fault> {
    use Fault::*;
    let alone = scenario.hosts == 1;
    // The faults of the family come first, then random ones.
    let mut faults = match scenario.family {
        Family::Mixed => Vec::new(),
        // Its incidents decide which processes end.
        Family::Unsure => return vec![Reconnect, Loss, SlowStore],
        Family::Networks => return Vec::new(),
        Family::Partners => vec![Pause, Pause, OneWayCut, Partition, Crash, Delay],
        Family::PowerCuts => vec![PowerCut, PowerCut, PowerCut, Crash, SlowDisk],
        Family::Elections => vec![Crash, Crash, PowerCut, Pause, Isolation, SlowDisk, Clock],
        Family::LoneVoter => vec![Crash, Crash, PowerCut, SlowDisk, SlowDisk, Pause],
        Family::Reads => {
            vec![Pause, Pause, Pause, Isolation, Partition, OneWayCut, Delay, SlowStore, Crash]
        }
        Family::Damage => vec![BitFlip, BitFlip, BitFlip, BadSector, Crash, Partition],
        Family::Wipes => vec![Wipe, Wipe, Wipe, Isolation, Crash],
        Family::Snapshots => vec![Crash, PowerCut, Isolation, Isolation, Pause, SlowStore],
        Family::Forwarding => vec![Reconnect, Reconnect, Reconnect, Crash, Delay, Loss],
        Family::Transactions
        | Family::Feeds
        | Family::Split
        | Family::Calls
        | Family::Evictions
        | Family::Searches => {
            vec![Reconnect, Reconnect, Crash, Isolation, Pause, OneWayCut, Operator]
        }
        Family::Retries => vec![Isolation, Isolation, Pause, SlowStore, Crash],
        Family::Members | Family::Keys => {
            vec![Operator, Operator, Operator, Operator, Crash, Isolation, Pause, Rollback]
        }
    };
    let kinds = faults.len() + rng.between(if faults.is_empty() { 3 } else { 0 }, 5) as usize;
    let usable: Vec<Fault> = match alone {
        true => vec![Crash, PowerCut, Pause, SlowDisk, SlowStore, Clock, Operator],
        false => Fault::ALL
            .into_iter()
            .filter(|f| *f != Growth && (*f != Clock || scenario.family != Family::Retries))
            .collect(),
    };
    if alone {
        faults.retain(|f| usable.contains(f));
    }
    while faults.len() < kinds {
        let fault = *rng.pick(&usable).expect("there are faults");
        if !faults.contains(&fault) || faults.len() >= usable.len() {
            faults.push(fault);
        }
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn each_seed_has_three_kinds_of_faults_for_a_minute() {
        for seed in 0..2_000 {
            let scenario = Scenario::draw(seed, None, None);
            // The phases of `networks` have their own faults.
            assert!(
                scenario.family == Family::Networks
                    || scenario.faults.iter().collect::<BTreeSet<_>>().len() >= 3,
                "seed {seed}: {:?}",
                scenario.faults
            );
            // A seed of `feeds` has two clusters, and less time for each.
            let seconds_min = match scenario.family {
                Family::Calls | Family::Evictions | Family::Searches => 12,
                Family::Feeds | Family::Split => 20,
                _ => 60,
            };
            assert!(
                scenario.fault_time >= Duration::from_secs(seconds_min)
                    && scenario.link.min_us <= scenario.link.max_us
            );
        }
    }

    #[test]
    fn half_of_the_seeds_have_redis_clients_and_a_fifth_also_distance() {
        for first in (0..10_000).step_by(1_000) {
            let scenarios = (first..first + 1_000).map(|seed| Scenario::draw(seed, None, None));
            let with_redis = Vec::from_iter(scenarios.filter(|one| one.family.has_calls()));
            let is_distant =
                |one: &&Scenario| one.family == Family::Networks && !one.round_trip.is_zero();
            assert!(with_redis.len() >= 500, "from seed {first}");
            assert!(with_redis.iter().filter(is_distant).count() >= 200, "from seed {first}");
        }
    }
}
