//! A third of the seeds have a compact cluster, which then grows: its shards split, and in most
//! families further nodes join late.

use crate::clients::history::Moment;
use crate::scenario::{Family, SPREAD_DELAY, Scenario};
use crate::verdict::desired;
use crate::world::{SimEvent, World};
use flotilla_control::ShardRules;
use flotilla_protocol::admin::AdminAction;
use flotilla_types::Rng;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_millis(250);

/// How far the cluster of a run has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Growth {
    #[default]
    NeverCompact,
    /// With this many shards when it was last seen.
    Compact { shards: u32 },
    /// It has got another shard, or more members than replicas.
    Grown,
}

/// The workload does not count what Redis clients write. With smaller shards, their data would
/// need about a hundred splits, which take longer than the time for convergence.
const SHARD_BYTES_WITH_CLIENTS_MIN: u64 = 4 << 10;

/// Returns whether the seed is one of them, and then changes its scenario.
pub(crate) fn adapt(seed: u64, scenario: &mut Scenario) -> bool {
    // The incidents of `unsure` need fixed members.
    if scenario.plant.is_some() || !seed.is_multiple_of(3) || scenario.family == Family::Unsure {
        return false;
    }
    let mut rng = Rng::new(seed ^ 0x0063_6f6d_7061_6374);
    // The others become compact by `set-shards`.
    if rng.chance(2, 3) {
        scenario.shards = 1;
    }
    if scenario.family == Family::Networks {
        // Its checker needs all nodes from the start.
        scenario.replicas = scenario.hosts as u32;
    } else {
        scenario.replicas = 3;
        scenario.hosts = scenario.hosts.max(4);
        scenario.late_hosts = scenario.hosts - 3;
    }
    let workload = &scenario.workload;
    let mut bytes_max = workload.value_bytes_max as u64 + u64::from(workload.cold_keys) * 30;
    if scenario.family == Family::Networks {
        bytes_max = bytes_max.max(SHARD_BYTES_WITH_CLIENTS_MIN);
    }
    let merge_delay = Duration::from_millis(rng.between(1_000, 5_000));
    let rules =
        ShardRules { bytes_max, merge_delay, spread_delay: SPREAD_DELAY, ..ShardRules::default() };
    scenario.node.shard_rules.get_or_insert(rules);
    true
}

impl World {
    /// Makes the cluster compact, starts the late machines, and notes the growth.
    pub(crate) fn grow_compact_cluster(&mut self) {
        if self.healed {
            return;
        }
        self.schedule(INTERVAL, SimEvent::Grow);
        let Some((control, _)) = desired(self) else { return };
        if !control.may_be_compact() {
            self.request_as_operator(AdminAction::SetShards { minimum: 1 });
        }
        let shards = control.layout.slots.shard_count();
        self.growth = match self.growth {
            Growth::NeverCompact if !control.is_compact() => Growth::NeverCompact,
            Growth::Compact { shards: before } if shards > before || !control.is_compact() => {
                Growth::Grown
            }
            Growth::Grown => Growth::Grown,
            _ => Growth::Compact { shards },
        };
        let is_due = self.now >= Moment(0) + self.scenario.fault_time / 2;
        if is_due
            && self.rng.faults.chance(1, 4)
            && let Some(late) = self.late_hosts().find(|host| !self.hosts[*host].exists)
        {
            self.start(late);
        }
    }
}
