//! The first start of an earlier cluster, when a node is dead or the start is interrupted.

use super::cluster::send;
use super::content::{Content, Preserved};
use super::stored_data::assert_opens_whole;
use super::unfinished_work::{Fixture, assert_work_ends};
use super::{NEWEST_LEVEL, PREVIOUS_LEVEL, RELEASE_01, RELEASE_06, current_binary, replicas};
use crate::cluster::TestCluster;
use flotilla_client::Response;
use flotilla_types::Rng;
use serde_json::{Deserializer, Value, json};
use std::time::Duration;

/// From this format level on, a node notices that its files are a copy, such as an unpacked
/// fixture. Its replicas then vote only after all others have answered.
pub(super) const LEVEL_OF_COPY_DETECTION: u32 = 3;
/// With this many, the last run lasts minutes.
const KILLS_MAX: usize = 24;

/// Starts n2 and n3 of an unpacked fixture, and replaces n1 by a new node.
pub(super) fn start_without_first_node(cluster: &mut TestCluster) {
    let level = cluster.marked_level(0);
    cluster.nodes.remove(0);
    // All addresses are new, so the nodes find each other only through their seeds.
    let addresses = cluster.nodes.addresses();
    for (node, seed) in addresses.into_iter().rev().enumerate() {
        cluster.nodes.spec_mut(node).join = vec![seed];
        cluster.launch(node, current_binary());
    }
    let succeeds = |line: &str| (cluster.try_command(current_binary(), line).0 == 0).then_some(());
    if level < LEVEL_OF_COPY_DETECTION {
        cluster.wait_for_level(NEWEST_LEVEL);
        cluster.wait_for("the removal of n1", || succeeds("cluster remove n1 --force"));
    } else {
        cluster.wait_for("a recovery without n1", || {
            let (_, output) = cluster.try_command(current_binary(), "cluster recover --json");
            let plan = Deserializer::from_str(&output).into_iter::<Value>().next()?.ok()?;
            // At first, n2 has not heard of n3 either.
            let id = plan["plan"].as_str().filter(|_| plan["gone"] == json!(["n1"]))?;
            succeeds(&format!("cluster recover --plan {id}"))
        });
    }
    cluster.lift_rate_limit();
    cluster.add("n4");
    cluster.start_all(current_binary());
}

/// Kills the starting nodes after ever longer times, until they have had the time to serve. Every
/// other time, one node survives.
pub(super) fn interrupt_start(cluster: &mut TestCluster, rng: &mut Rng) {
    let mut time = Duration::from_millis(10 + rng.below(5));
    for round in 0..KILLS_MAX {
        for node in 0..cluster.size() {
            if !cluster.nodes.has_process(node) {
                cluster.launch(node, current_binary());
            }
        }
        std::thread::sleep(time);
        let is_ready =
            send(cluster.spec(0).http, "GET /readyz", "", b"").filter(Response::is_success);
        if is_ready.is_some() && cluster.level() >= PREVIOUS_LEVEL {
            cluster.kill_all();
            return;
        }
        let survivor = (round % 2 == 1).then(|| rng.below(cluster.size() as u64) as usize);
        let victims = (0..cluster.size()).filter(|node| Some(*node) != survivor);
        cluster.nodes.kill(&Vec::from_iter(victims));
        time = time * 3 / 2;
    }
    panic!("the cluster has not started: {}", cluster.output(0));
}

#[test]
fn majority_of_a_copy_opens_whole_after_a_recovery() {
    let mut cluster = Fixture { release: RELEASE_06, name: "three-busy", level: 5 }.unpack();
    start_without_first_node(&mut cluster);
    assert_work_ends(&cluster);
    Content::load(&cluster).verify(&cluster, Preserved::Versions);
    replicas::verify(&mut cluster);
}

#[test]
fn interrupted_first_start_loses_nothing() {
    let mut cluster = TestCluster::unpack(RELEASE_01, "three-killed");
    interrupt_start(&mut cluster, &mut Rng::new(1));
    assert_opens_whole(&mut cluster);
}
