//! Operators that change the membership and the shards while nodes fail. The cluster may refuse a
//! change. An accepted change must be completed or undone.

use super::world::{End, World};
use crate::progress::log;
use flotilla_local_cluster::operator::{POLL_INTERVAL, merge_path, split_path};
use flotilla_local_cluster::polling::wait_for;
use flotilla_types::Rng;
use std::time::{Duration, Instant};

/// After this time, a removal is undone.
const REMOVAL_TIME_MAX: Duration = Duration::from_secs(45);
/// After this time, a refused change is abandoned.
const REFUSAL_TIME_MAX: Duration = Duration::from_secs(8);
/// By then, the cluster considers a dead node as down.
const FORCE_TIME_MAX: Duration = Duration::from_secs(25);
/// By then, a removed node must have ended.
const END_TIME_MAX: Duration = Duration::from_secs(30);
/// For requests that must succeed.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(60);
/// This many nodes always keep their replicas.
pub(super) const NODES_MIN: usize = 3;

const REMOVED: &str = "node removed and joined again";
const DRAINED: &str = "node drained";
const FORCED_OUT: &str = "dead node forced out and joined again";
pub(super) const CHANGES: [&str; 3] = [REMOVED, DRAINED, FORCED_OUT];

pub(super) const SPLIT: &str = "split started";
pub(super) const MERGED: &str = "merge started";

/// The result of a requested change.
#[derive(PartialEq, Eq)]
enum Change {
    Done,
    Refused,
    /// Accepted, but not complete in time.
    Incomplete,
}

/// Makes one change after the other. At the end, each node is a member and has its share.
pub(super) async fn run(world: &World<'_>, pause_ms_max: u64, mut rng: Rng) -> anyhow::Result<()> {
    while !world.stop_operators.get() {
        tokio::time::sleep(Duration::from_millis(rng.between(300, pause_ms_max))).await;
        match rng.below(20) {
            0..3 => move_leaders(world, &mut rng).await,
            3..5 => pause_rebalancing(world, &mut rng).await,
            _ => change_node(world, &mut rng).await?,
        }
    }
    Ok(())
}

/// Splits and merges shards. It does not wait for them: the cluster must complete them before it is
/// balanced.
pub(super) async fn reshard(
    world: &World<'_>,
    pause_ms_max: u64,
    mut rng: Rng,
) -> anyhow::Result<()> {
    let (mut operator, mut event) = (world.operator_without(0), SPLIT);
    while !world.stop_operators.get() {
        if let Ok(view) = operator.view().await
            && let Some(path) = if event == SPLIT {
                rng.pick(&view.shards).map(split_path)
            } else {
                merge_path(&view)
            }
            && let Ok(response) = operator.send("POST", &path).await
        {
            match response.status {
                202 => world.count(event),
                // 200 and 404: the view is old.
                200 | 404 | 409 => world.count("split or merge refused"),
                _ => world.fault(format!("POST {path}: {}", response.error_text())),
            }
        }
        tokio::time::sleep(Duration::from_millis(rng.between(300, pause_ms_max))).await;
        // More merges than splits, so that the number of shards stays small.
        event = if rng.chance(1, 3) { SPLIT } else { MERGED };
    }
    Ok(())
}

async fn change_node(world: &World<'_>, rng: &mut Rng) -> anyhow::Result<()> {
    let free: Vec<usize> =
        (0..world.nodes.len()).filter(|node| !world.nodes[*node].has_operator.get()).collect();
    let Some(&node) = rng.pick(&free).filter(|_| free.len() > NODES_MIN) else { return Ok(()) };
    world.nodes[node].has_operator.set(true);
    let result = match rng.below(10) {
        0..4 => remove(world, node, rng).await,
        4..7 => drain(world, node, rng).await,
        _ => force_out(world, node, rng).await,
    };
    world.nodes[node].has_operator.set(false);
    result
}

async fn remove(world: &World<'_>, node: usize, rng: &mut Rng) -> anyhow::Result<()> {
    log(format!("removing {}", world.name(node)));
    world.nodes[node].removal_requested.set(true);
    let path = format!("/v1/cluster/nodes/{}", world.name(node));
    match request(world, node, "DELETE", &path, REMOVAL_TIME_MAX, REFUSAL_TIME_MAX).await {
        Change::Done => {
            world.count(REMOVED);
            return replace(world, node, rng).await;
        }
        Change::Refused => world.count("removal refused"),
        Change::Incomplete => world.count("removal undone"),
    }
    undo(world, node, rng).await
}

async fn drain(world: &World<'_>, node: usize, rng: &mut Rng) -> anyhow::Result<()> {
    let time = if rng.chance(1, 2) {
        REMOVAL_TIME_MAX
    } else {
        Duration::from_millis(rng.between(500, 12_000))
    };
    log(format!("draining {} for {time:?}", world.name(node)));
    let path = format!("/v1/cluster/nodes/{}/drain", world.name(node));
    match request(world, node, "POST", &path, time, REFUSAL_TIME_MAX).await {
        Change::Done => world.count(DRAINED),
        Change::Refused => world.count("drain refused"),
        Change::Incomplete => world.count("incomplete drain undone"),
    }
    undo(world, node, rng).await
}

/// Undoes a removal or drain, also a refused one: the response that accepted it may have been lost.
async fn undo(world: &World<'_>, node: usize, rng: &mut Rng) -> anyhow::Result<()> {
    let path = format!("/v1/cluster/nodes/{}/drain?undo=true", world.name(node));
    match world
        .operator_without(node)
        .send_until("POST", &path, &[200, 202, 404], REQUEST_TIME_MAX)
        .await
    {
        Ok(response) if response.status == 404 => {
            world.count("removal completed before it was undone");
            return replace(world, node, rng).await;
        }
        Ok(_) => {}
        Err(error) => world.fault(format!("{error:#}")),
    }
    Ok(())
}

async fn force_out(world: &World<'_>, node: usize, rng: &mut Rng) -> anyhow::Result<()> {
    world.reserve(node).await;
    world.take_end(node);
    log(format!("{} is killed and forced out", world.name(node)));
    world.nodes[node].removal_requested.set(true);
    world.cluster.borrow_mut().kill(&[node]);
    let path = format!("/v1/cluster/nodes/{}?force=true", world.name(node));
    let is_done =
        request(world, node, "DELETE", &path, FORCE_TIME_MAX, FORCE_TIME_MAX).await == Change::Done;
    world.nodes[node].has_fault.set(false);
    if is_done {
        world.count(FORCED_OUT);
        return replace(world, node, rng).await;
    }
    world.count("forced removal refused");
    world.launch_member(node)
}

/// Waits for the end of a removed node. Later it joins again without its data.
async fn replace(world: &World<'_>, node: usize, rng: &mut Rng) -> anyhow::Result<()> {
    world.nodes[node].is_removed.set(true);
    world.reserve(node).await;
    if wait_for("the end of a removed node", END_TIME_MAX, async || {
        world.cluster.borrow_mut().has_ended(node)
    })
    .await
    .is_err()
    {
        world.fault(format!("{} was removed and does not end", world.name(node)));
    }
    if world.take_end(node) == Some(End::NotJoined) {
        world.fault(format!("{} was removed and tried to join a cluster", world.name(node)));
    }
    world.cluster.borrow_mut().discard(node);
    tokio::time::sleep(Duration::from_millis(rng.below(2_000))).await;
    // It may have faults while it joins.
    world.nodes[node].has_fault.set(false);
    if let Err(error) = world.join_again(node).await {
        world.fault(format!("{error:#}"));
    }
    Ok(())
}

async fn move_leaders(world: &World<'_>, rng: &mut Rng) {
    world.count("leaders moved");
    let mut operator = world.operator_without(0);
    let Ok(view) = operator.view().await else { return };
    for _ in 0..5 {
        let Some(shard) = rng.pick(&view.shards) else { return };
        let node = world.name(rng.below(world.nodes.len() as u64) as usize);
        let path = format!("/v1/shards/{}/leader?to={node}", shard.id.0);
        // 404: the node is not a member at the moment, or the shard has merged.
        if let Ok(response) = operator.send("POST", &path).await
            && !matches!(response.status, 200 | 202 | 404 | 409)
        {
            world.fault(format!("POST {path}: {}", response.error_text()));
        }
    }
}

async fn pause_rebalancing(world: &World<'_>, rng: &mut Rng) {
    world.count("rebalancing paused");
    let mut operator = world.operator_without(0);
    let _ = operator.send("POST", "/v1/cluster/rebalance?paused=true").await;
    tokio::time::sleep(Duration::from_millis(rng.between(500, 4_000))).await;
    if let Err(error) = operator
        .send_until("POST", "/v1/cluster/rebalance?paused=false", &[200], REQUEST_TIME_MAX)
        .await
    {
        world.fault(format!("{error:#}"));
    }
}

/// Repeats a request until the change is complete, or until it takes too long or is refused for too
/// long.
async fn request(
    world: &World<'_>,
    node: usize,
    method: &str,
    path: &str,
    time_max: Duration,
    refusal_time_max: Duration,
) -> Change {
    let mut operator = world.operator_without(node);
    let began = Instant::now();
    let mut is_accepted = false;
    loop {
        match operator.send(method, path).await {
            Ok(response) if response.status == 200 => return Change::Done,
            Ok(response) if response.status == 202 => is_accepted = true,
            Ok(response) if response.status == 409 => {
                if !is_accepted && began.elapsed() > refusal_time_max {
                    log(format!("{method} {path}: {}", response.error_text()));
                    return Change::Refused;
                }
            }
            Ok(response) => {
                world.fault(format!("{method} {path}: {}", response.error_text()));
                return Change::Refused;
            }
            Err(_) => {}
        }
        if began.elapsed() > time_max {
            return if is_accepted { Change::Incomplete } else { Change::Refused };
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
