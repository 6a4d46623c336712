//! Counts what whole nodes send in a cluster without clients, to show how that grows with its size.

use crate::machine::network::Sent;
use crate::scenario::Scenario;
use crate::trace::Lines;
use crate::verdict;
use crate::world::World;
use flotilla_protocol::admin::AdminAction;
use std::time::Duration;

/// The planner splits shards until a cluster has this many.
const SHARDS_PER_NODE: u32 = 2;
const SETTLE_TIME_MAX: Duration = Duration::from_secs(300);
/// A cluster is idle after its control state has not changed for this long.
const STEADY_TIME: Duration = Duration::from_secs(4);
const IDLE_TIME: Duration = Duration::from_secs(5);
/// A change reaches all nodes, and they confirm it, within this time.
const CHANGE_TIME: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug)]
pub struct Traffic {
    /// Of the idle nodes. Each figure has its own median and maximum.
    pub median: Rates,
    pub max: Rates,
    /// The bytes that spread one change of the control state, divided by the number of nodes.
    pub change_bytes_per_node: u64,
}

/// Per second.
#[derive(Clone, Copy, Debug)]
pub struct Rates {
    /// Each would be one write to a socket.
    pub frames: f64,
    pub messages: f64,
    pub bytes: f64,
}

/// Runs a cluster of at least three nodes.
///
/// # Errors
/// If the cluster does not become idle, or a checker fails.
pub fn measure(nodes: u32, seed: u64) -> Result<Traffic, String> {
    let scenario = Scenario::quiet(nodes as usize, SHARDS_PER_NODE * nodes);
    let mut world = World::new(seed, scenario, Lines::Dropped);
    world.healed = true;
    let epoch = settle(&mut world)?;
    let idle = count(&mut world, IDLE_TIME)?;

    world.request_as_operator(AdminAction::MoveLeader { shard: 0, to: None });
    let changing = count(&mut world, CHANGE_TIME)?;
    let changes = common_epoch(&mut world).map_or(0, |later| later - epoch);
    if changes == 0 {
        return Err("the change did not reach all nodes".to_owned());
    }
    let change_bytes: u64 = changing.iter().map(|sent| sent.control_bytes).sum();
    Ok(Traffic {
        median: rates(&idle, idle.len() / 2),
        max: rates(&idle, idle.len() - 1),
        change_bytes_per_node: change_bytes / changes / u64::from(nodes),
    })
}

/// Waits until replicas and leaders have stopped moving, and returns the epoch.
pub fn settle(world: &mut World) -> Result<u64, String> {
    let end = world.now + SETTLE_TIME_MAX;
    while world.now < end {
        let before = common_epoch(world);
        count(world, STEADY_TIME)?;
        if let Some(epoch) = before
            && common_epoch(world) == before
            && verdict::is_placed(world)
        {
            return Ok(epoch);
        }
    }
    Err(format!("the cluster is not idle after {SETTLE_TIME_MAX:?}"))
}

/// The epoch of the control state, if all nodes run and have the same one.
fn common_epoch(world: &mut World) -> Option<u64> {
    let mut epochs = world.hosts.iter_mut().map(|host| Some(host.running()?.node.control().epoch));
    let first = epochs.next()??;
    epochs.all(|epoch| epoch == Some(first)).then_some(first)
}

/// Runs for a while, and returns what each node has sent.
fn count(world: &mut World, time: Duration) -> Result<Vec<Sent>, String> {
    world.network.sent.clear();
    world.run_until(world.now + time);
    if let Some(violation) = &world.violation {
        return Err(violation.to_string());
    }
    let sent_by = |host| world.network.sent.get(&host).copied().unwrap_or_default();
    Ok((0..world.hosts.len()).map(sent_by).collect())
}

/// For each figure, the rate with `rank` lower ones.
fn rates(idle: &[Sent], rank: usize) -> Rates {
    let rate = |figure: fn(&Sent) -> u64| {
        let mut counts: Vec<u64> = idle.iter().map(figure).collect();
        counts.sort_unstable();
        counts[rank] as f64 / IDLE_TIME.as_secs_f64()
    };
    Rates {
        frames: rate(|sent| sent.frames),
        messages: rate(|sent| sent.messages),
        bytes: rate(|sent| sent.bytes),
    }
}
