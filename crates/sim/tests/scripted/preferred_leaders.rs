//! Leaders and Sentinel clients go to the first healthy node that `prefer-leaders` names.

use super::driver::{quiet, run_for, start};
use super::sentinel::{self, master_at};
use super::{leader, request, seconds};
use flotilla_protocol::admin::{AdminAction, AdminRequest};
use flotilla_protocol::request::{Reply, Request};
use flotilla_protocol::status::ClusterStatus;
use flotilla_sim::machine::sickness::Sickness;
use flotilla_sim::world::World;
use flotilla_types::GroupId;
use std::time::Duration;

fn ask(world: &mut World, action: AdminAction) -> Option<Reply> {
    let admin = AdminRequest { action, dry_run: false, token: None };
    request(world, 0, Request::Admin(admin), seconds(3))
}

fn prefer(world: &mut World, names: &[&str]) -> Option<Reply> {
    let names = names.iter().map(|name| (*name).to_owned()).collect();
    ask(world, AdminAction::PreferLeaders { names })
}

fn status_after(world: &mut World, time: Duration) -> ClusterStatus {
    run_for(world, time);
    let host = leader(world, GroupId::CONTROL).expect("a leader");
    world.hosts[host].running().expect("it leads").node.view().cluster_status()
}

/// The number of shards that each node leads.
fn led_after(world: &mut World, time: Duration) -> Vec<u64> {
    status_after(world, time).nodes.iter().map(|node| node.leaders).collect()
}

fn gathered_on_n2() -> World {
    let mut world = start(quiet(3, 6));
    prefer(&mut world, &["n2", "n3"]);
    assert_eq!(led_after(&mut world, seconds(10)), [0, 6, 0]);
    world
}

#[test]
fn next_name_leads_while_the_first_is_dead_frozen_or_sick() {
    let mut world = gathered_on_n2();
    world.kill(1, false);
    assert_eq!(led_after(&mut world, seconds(10)), [0, 0, 6]);
    world.start(1);
    assert_eq!(led_after(&mut world, seconds(15)), [0, 6, 0]);
    world.hosts[1].paused_until = world.now + seconds(15);
    assert_eq!(led_after(&mut world, seconds(14)), [0, 0, 6]);

    let mut world = gathered_on_n2();
    world.hosts[1].sickness = Sickness { syncs: Duration::from_millis(300), ..Sickness::default() };
    assert_eq!(led_after(&mut world, seconds(25)), [0, 0, 6]);
}

#[test]
fn setting_outlasts_a_power_cut_and_covers_new_shards_until_it_is_removed() {
    let mut world = gathered_on_n2();
    for host in 0..3 {
        world.kill(host, true);
    }
    for host in 0..3 {
        world.start(host);
    }
    assert_eq!(led_after(&mut world, seconds(15)), [0, 6, 0]);
    ask(&mut world, AdminAction::Split { shard: 0, slot: None });
    assert_eq!(led_after(&mut world, seconds(15)), [0, 7, 0]);
    prefer(&mut world, &[]);
    let mut led = led_after(&mut world, seconds(15));
    led.sort_unstable();
    assert_eq!(led, [2, 2, 3]);
}

#[test]
fn nodes_of_a_zone_share_the_leaders_unless_one_drains() {
    let mut world = start(quiet(5, 6));
    prefer(&mut world, &["z1"]);
    assert_eq!(led_after(&mut world, seconds(20)), [0, 3, 0, 0, 3]);
    // Each shard has one replica in each zone, so n2 cannot lead more.
    prefer(&mut world, &["n2", "z2"]);
    assert_eq!(led_after(&mut world, seconds(15)), [0, 3, 3, 0, 0]);
    assert_eq!(status_after(&mut world, Duration::ZERO).shards_led_elsewhere(), 0);
    ask(&mut world, AdminAction::Drain { node: "n2".to_owned() });
    assert_eq!(led_after(&mut world, seconds(20)), [0, 0, 6, 0, 0]);
}

#[test]
fn sentinels_name_the_first_preferred_node_that_serves() {
    for hosts in [3, 5] {
        let mut world = sentinel::start(1, hosts);
        prefer(&mut world, &["n2", "n3"]);
        run_for(&mut world, seconds(2));
        assert_eq!(master_at(&mut world, 0), Some(1));
        world.kill(1, false);
        run_for(&mut world, seconds(5));
        assert_eq!(master_at(&mut world, 0), Some(2));
        world.start(1);
        run_for(&mut world, seconds(30));
        assert_eq!(master_at(&mut world, 0), Some(1));
    }
}

#[test]
fn setting_outlasts_a_recovery_without_the_named_nodes() {
    let mut world = gathered_on_n2();
    world.kill(1, true);
    world.kill(2, true);
    run_for(&mut world, seconds(40));
    let action = AdminAction::Recover { plan: None };
    let dry_run = Request::Admin(AdminRequest { action, dry_run: true, token: None });
    let reply = request(&mut world, 0, dry_run, seconds(10));
    let Some(Reply::Admin(reply)) = reply else { panic!("{reply:?}") };
    let task: serde_json::Value = serde_json::from_slice(&reply.body).unwrap();
    // At the same index, the new replicas can have other data than the old ones.
    world.hashes = Default::default();
    ask(&mut world, AdminAction::Recover { plan: task["plan"].as_str().map(str::to_owned) });
    let status = status_after(&mut world, seconds(15));
    assert_eq!(status.prefer_leaders, ["n2", "n3"]);
    assert_eq!(status.nodes[0].leaders, 6);
}
