//! Snapshots for nodes whose disks have no space for a shard beside the data that they have.

use super::driver::{quiet, run_for, start};
use super::unsure::{recover, restart_as_copy};
use super::{GROUP, leader, request, seconds};
use flotilla_control::PlacementStatus;
use flotilla_node::{Event, StoreEvent};
use flotilla_protocol::admin::AdminAction;
use flotilla_protocol::health::SPACE_FOR_COPY;
use flotilla_protocol::request::{Reply, Request};
use flotilla_sim::machine::network::HostNumber;
use flotilla_sim::machine::threads::read_state;
use flotilla_sim::scenario::Scenario;
use flotilla_sim::verdict;
use flotilla_sim::world::World;
use flotilla_storage::store::StateStore;
use flotilla_types::{Change, GroupId, Key, Mutation, ReplicaKey};
use std::assert_matches;
use std::ops::Range;
use std::time::Duration;

const KEYS: u64 = 128;
const VALUE_BYTES: u64 = 8 << 10;
/// The keys that are deleted while a node is away. All others are overwritten.
const DELETED: Range<u64> = 0..KEYS / 4;
const DATA_BYTES: u64 = KEYS * VALUE_BYTES;
/// With so much space, no copy of a shard fits beside the data.
const TIGHT_BYTES: u64 = DATA_BYTES / 4 * 5;
const AWAY: HostNumber = 2;

fn key(number: u64) -> Key {
    Key::new(format!("k{number}")).expect("a key")
}

fn write(world: &mut World, mutation: Mutation) {
    let reply = request(world, 0, Request::Write(mutation), seconds(10));
    assert_matches!(reply, Some(Reply::Written(_)));
}

fn put_all(world: &mut World, numbers: Range<u64>, byte: u8) {
    for number in numbers {
        write(world, Mutation::put(key(number), vec![byte; VALUE_BYTES as usize]));
    }
}

fn filled(hosts: usize, replicas: u32, shards: u32) -> World {
    let mut scenario = Scenario { replicas, ..quiet(hosts, shards) };
    scenario.node.memory.retained_bytes = 64 << 10;
    scenario.node.memory.checkpoint_bytes = 32 << 10;
    scenario.node.snapshot_chunk_bytes = 16 << 10;
    scenario.node.kept_log_bytes_max = 0;
    let mut world = start(scenario);
    put_all(&mut world, 0..KEYS, 1);
    world
}

fn set_capacity(world: &World, host: HostNumber, bytes: u64) {
    world.hosts[host].store.engine().set_capacity(Some(bytes));
}

fn stop(world: &mut World, host: HostNumber, capacity_bytes: u64) {
    run_for(world, seconds(1));
    world.persist_store(host);
    world.kill(host, false);
    set_capacity(world, host, capacity_bytes);
    run_for(world, seconds(5));
}

/// Starts these nodes again when they need snapshots.
fn miss_writes(world: &mut World, hosts: &[HostNumber], capacity_bytes: u64) {
    hosts.iter().for_each(|host| stop(world, *host, capacity_bytes));
    for number in DELETED {
        write(world, Mutation::new(key(number), Change::Delete));
    }
    put_all(world, DELETED.end..KEYS, 2);
    run_for(world, seconds(1));
    hosts.iter().for_each(|host| world.start(*host));
}

fn replica_on(world: &mut World, host: HostNumber) -> ReplicaKey {
    let node = &world.hosts[host].running().expect("it runs").node;
    let replica = node.inspect().find(|view| view.group == GROUP).expect("a replica").replica;
    ReplicaKey { group: GROUP, replica }
}

fn has_rows(world: &World, host: HostNumber, replica: ReplicaKey) -> bool {
    read_state(&world.hosts[host].store, replica).expect("it is intact").is_some()
}

fn problems(world: &mut World) -> String {
    let Some(host) = leader(world, GroupId::CONTROL) else { return String::new() };
    let health = world.hosts[host].running().expect("it runs").node.view().cluster_health();
    health.map_or_default(|health| health.problems.join("\n"))
}

#[track_caller]
fn wait_until(world: &mut World, holds: impl Fn(&mut World) -> bool) {
    let deadline = world.now + seconds(120);
    while !holds(world) {
        run_for(world, Duration::from_millis(10));
        assert!(world.now < deadline, "{}", problems(world));
    }
}

#[track_caller]
fn wait_until_ready(world: &mut World, host: HostNumber) {
    wait_until(world, |world| world.hosts[host].running().expect("it runs").node.view().is_ready());
}

#[track_caller]
fn assert_has_all_writes(world: &mut World, host: HostNumber) {
    for number in 0..KEYS {
        let value = match request(world, host, Request::Get { key: key(number) }, seconds(20)) {
            Some(Reply::Value { value, .. }) => Some(value[0]),
            Some(Reply::Absent) => None,
            other => panic!("{other:?}"),
        };
        assert_eq!(value, (!DELETED.contains(&number)).then_some(2), "key {number}");
    }
}

/// Once the node is ready, another one may stop.
#[track_caller]
fn assert_catches_up(world: &mut World) {
    wait_until_ready(world, AWAY);
    world.kill(0, true);
    assert_has_all_writes(world, AWAY);
}

/// Fails if any copy begins.
#[track_caller]
fn assert_store_does_not_grow(world: &mut World, host: HostNumber, time: Duration) {
    let bytes_max = world.hosts[host].store.disk_bytes() + 2 * VALUE_BYTES;
    let end = world.now + time;
    while world.now < end {
        run_for(world, Duration::from_millis(10));
        assert!(world.hosts[host].store.disk_bytes() <= bytes_max);
    }
}

#[test]
fn node_whose_disk_can_hold_the_current_data_catches_up() {
    for shards in [1, 2] {
        let mut world = filled(3, 3, shards);
        let old = replica_on(&mut world, AWAY);
        miss_writes(&mut world, &[AWAY], TIGHT_BYTES);
        // The copy also takes the space without which the node refuses puts.
        world.deliver(AWAY, Event::DiskRoom { is_low: true });
        assert_catches_up(&mut world);
        assert!(!has_rows(&world, AWAY, old));
    }
}

#[test]
fn copies_that_fit_only_singly_take_turns_and_replace_no_replica() {
    let mut world = filled(3, 3, 4);
    let old = replica_on(&mut world, AWAY);
    miss_writes(&mut world, &[AWAY], DATA_BYTES / 3 * 4);
    assert_catches_up(&mut world);
    assert_eq!(replica_on(&mut world, AWAY), old);
}

#[test]
fn copy_that_cannot_fit_does_not_begin_and_the_status_names_the_missing_bytes() {
    let mut world = filled(3, 3, 1);
    let old = replica_on(&mut world, AWAY);
    stop(&mut world, AWAY, DATA_BYTES / 2 * 3);
    put_all(&mut world, KEYS..KEYS / 4 * 7, 1);
    world.start(AWAY);
    assert_store_does_not_grow(&mut world, AWAY, seconds(30));
    assert_eq!(replica_on(&mut world, AWAY), old, "the copy would not fit without it either");
    let said = problems(&mut world);
    let problem = format!("n3 lacks 1.3MiB {SPACE_FOR_COPY} {GROUP}: free that much space");
    assert!(said.contains(&problem) && !said.contains("--join"), "{said}");

    set_capacity(&world, AWAY, DATA_BYTES * 3);
    wait_until_ready(&mut world, AWAY);
    run_for(&mut world, seconds(2));
    assert_eq!((replica_on(&mut world, AWAY), problems(&mut world)), (old, String::new()));
}

#[test]
fn outdated_replica_stays_while_another_voter_is_in_doubt() {
    const OTHER: HostNumber = 1;
    type Step = fn(&mut World);
    let restart: Step = |world| {
        world.kill(OTHER, false);
        world.start(OTHER);
    };
    let cases: [(&str, usize, &[HostNumber], Step, Step); 6] = [
        ("down", 5, &[AWAY], |world| world.kill(OTHER, false), |world| world.start(OTHER)),
        ("behind", 5, &[AWAY, OTHER], |_| {}, |world| set_capacity(world, OTHER, 3 * DATA_BYTES)),
        (
            "unsure",
            5,
            &[AWAY],
            |world| {
                world.cut(vec![(AWAY, OTHER), (OTHER, AWAY)], seconds(26));
                restart_as_copy(world, OTHER);
            },
            |_| {},
        ),
        (
            "damaged rows",
            3,
            &[AWAY],
            |world| {
                let replica = replica_on(world, OTHER);
                let damage = StoreEvent::Damaged { replica, detail: "a test".to_owned() };
                world.deliver(OTHER, Event::Store(damage));
            },
            restart,
        ),
        (
            "damaged table",
            3,
            &[AWAY],
            |world| world.deliver(OTHER, Event::Store(StoreEvent::TableDamaged)),
            restart,
        ),
        (
            "damaged table on a full disk",
            3,
            &[AWAY],
            |world| {
                world.deliver(OTHER, Event::Store(StoreEvent::TableDamaged));
                world.deliver(OTHER, Event::DiskRoom { is_low: true });
            },
            restart,
        ),
    ];
    for (name, hosts, away, begin, end) in cases {
        let mut world = filled(hosts, hosts as u32, 1);
        let old = replica_on(&mut world, AWAY);
        miss_writes(&mut world, away, TIGHT_BYTES);
        begin(&mut world);
        run_for(&mut world, seconds(25));
        assert_eq!(replica_on(&mut world, AWAY), old, "{name}");
        let said = problems(&mut world);
        assert!(said.contains("n3 lacks") && said.contains("deletes its old"), "{name}: {said}");
        end(&mut world);
        assert_catches_up(&mut world);
    }
}

/// Returns the outdated replica when the node knows that it has this status.
fn replace_until(status: PlacementStatus) -> (World, ReplicaKey) {
    let mut world = filled(3, 3, 1);
    let old = replica_on(&mut world, AWAY);
    // The copy takes several seconds.
    let bytes_per_second = Some(DATA_BYTES / 8);
    world.request_as_operator(AdminAction::SetRebalancing { paused: None, bytes_per_second });
    miss_writes(&mut world, &[AWAY], TIGHT_BYTES);
    wait_until(&mut world, |world| {
        world.hosts[AWAY].running().expect("it runs").node.control().placement_status(old) == status
    });
    (world, old)
}

#[test]
fn replacement_survives_a_power_cut_of_any_node_at_each_step() {
    use PlacementStatus::{Leaving, Removed};
    for (status, delay) in [(Leaving, 0), (Removed, 0), (Removed, 4)] {
        for victim in 0..3 {
            let (mut world, old) = replace_until(status);
            run_for(&mut world, seconds(delay));
            world.kill(victim, true);
            run_for(&mut world, seconds(20));
            if status == Leaving {
                assert!(has_rows(&world, AWAY, old), "they stay while n{} is down", victim + 1);
            }
            world.start(victim);
            if victim != AWAY {
                // A node stops waiting for a shard without a leader, and becomes ready.
                wait_until(&mut world, |world| verdict::is_placed(world));
            }
            assert_catches_up(&mut world);
        }
    }
}

#[test]
fn last_voter_has_all_writes_if_another_is_lost_during_the_copy() {
    for (lost, left) in [(0, 1), (1, 0)] {
        let (mut world, _) = replace_until(PlacementStatus::Removed);
        run_for(&mut world, seconds(3));
        world.kill(lost, true);
        run_for(&mut world, seconds(20));
        recover(&mut world, left);
        assert_has_all_writes(&mut world, left);
    }
}

#[test]
fn damaged_replica_is_repaired_on_a_disk_without_space_for_both() {
    let mut world = filled(3, 3, 1);
    miss_writes(&mut world, &[], 0);
    world.persist_store(AWAY);
    set_capacity(&world, AWAY, TIGHT_BYTES);
    let replica = replica_on(&mut world, AWAY);
    let damage = StoreEvent::Damaged { replica, detail: "a test".to_owned() };
    world.deliver(AWAY, Event::Store(damage));
    wait_until(&mut world, |world| !has_rows(world, AWAY, replica) && verdict::is_placed(world));
    assert_catches_up(&mut world);
}

#[test]
fn repair_passes_over_a_node_on_which_the_shard_does_not_fit() {
    // The planner prefers one of the two nodes without a replica.
    let passed_over = [0, 1].map(|small| {
        let mut world = filled(5, 3, 1);
        let holders = |world: &World| {
            let views = verdict::views(world).into_iter();
            let whole = views.filter(|(_, view)| view.group == GROUP && view.applied.0 > KEYS);
            whole.map(|(host, _)| host).collect::<Vec<_>>()
        };
        let before = holders(&world);
        let spare: Vec<_> = (0..5).filter(|host| !before.contains(host)).collect();
        set_capacity(&world, spare[small], DATA_BYTES);
        let name = world.hosts[before[0]].name.clone();
        world.request_as_operator(AdminAction::Drain { node: name });
        assert_store_does_not_grow(&mut world, spare[small], seconds(30));
        assert!(holders(&world).contains(&spare[1 - small]));
        problems(&mut world).contains(SPACE_FOR_COPY)
    });
    assert!(passed_over.contains(&true));
}
