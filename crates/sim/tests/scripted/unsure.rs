//! Unsure replicas whose voters are silent, few, or upgraded while they run.

use super::driver::{quiet, run_for, start};
use super::{GROUP, leader, request, seconds};
use bytes::Bytes;
use flotilla_node::Event;
use flotilla_protocol::admin::{AdminAction, AdminReply, AdminRequest, AdminStatus, RemovalMode};
use flotilla_protocol::message::{LogEnds, LogPosition, PeerMessage};
use flotilla_protocol::request::{Reply, Request};
use flotilla_sim::injection::Ending;
use flotilla_sim::machine::host::FlippedRow;
use flotilla_sim::machine::network::HostNumber;
use flotilla_sim::scenario::Scenario;
use flotilla_sim::trace::Lines;
use flotilla_sim::verdict;
use flotilla_sim::world::World;
use flotilla_storage::store::{StateStore, layout};
use flotilla_types::{GroupId, Key, Mutation, ReplicaId, ReplicaKey};
use std::assert_matches;
use std::time::Duration;

fn key() -> Key {
    Key::new("k").expect("a key")
}

fn put(world: &mut World, host: HostNumber) {
    let reply = request(world, host, Request::Write(Mutation::put(key(), "v")), seconds(10));
    assert_matches!(reply, Some(Reply::Written(_)));
}

#[track_caller]
fn assert_has_value(world: &mut World, host: HostNumber) {
    let reply = request(world, host, Request::Get { key: key() }, seconds(20));
    assert_matches!(reply, Some(Reply::Value { .. }), "{reply:?}, {:?}", world.violation);
}

fn operate(world: &mut World, host: HostNumber, action: AdminAction) -> AdminReply {
    let dry_run = matches!(action, AdminAction::Recover { plan: None });
    let admin = Request::Admin(AdminRequest { action, dry_run, token: None });
    match request(world, host, admin, seconds(10)) {
        Some(Reply::Admin(reply)) => reply,
        other => panic!("{other:?}"),
    }
}

pub(super) fn recover(world: &mut World, host: HostNumber) {
    let reply = operate(world, host, AdminAction::Recover { plan: None });
    let plan: serde_json::Value = serde_json::from_slice(&reply.body).expect("JSON");
    let plan = plan["plan"].as_str().unwrap_or_else(|| panic!("{reply:?}")).to_owned();
    operate(world, host, AdminAction::Recover { plan: Some(plan) });
    run_for(world, seconds(30));
}

pub(super) fn restart_as_copy(world: &mut World, host: HostNumber) {
    world.kill(host, true);
    world.copy_files(host);
    world.start(host);
}

fn replica_on(world: &mut World, host: HostNumber) -> Option<ReplicaId> {
    Some(world.hosts[host].running()?.node.inspect().find(|view| view.group == GROUP)?.replica)
}

#[test]
fn copies_of_all_nodes_serve_without_an_operator() {
    for (hosts, replicas) in [(1, 3), (2, 3), (3, 1), (5, 5)] {
        let mut world = start(Scenario { replicas, ..quiet(hosts, 2) });
        put(&mut world, 0);
        for host in 0..hosts {
            restart_as_copy(&mut world, host);
        }
        assert!(world.has_unsure_replicas());
        assert_has_value(&mut world, 0);
        world.wait_until_converged();
        world.kill(0, true);
        world.start(0);
        assert!(!world.has_unsure_replicas(), "{hosts} nodes: {:?}", world.violation);
    }
}

#[test]
fn store_keeps_a_write_that_the_only_log_has_lost() {
    let mut world = start(quiet(1, 1));
    put(&mut world, 0);
    world.persist_store(0);
    world.kill(0, true);
    world.damage_last_batch(0);
    world.start(0);
    assert!(world.has_unsure_replicas());
    assert_has_value(&mut world, 0);
    put(&mut world, 0);
    world.kill(0, true);
    world.start(0);
    assert_has_value(&mut world, 0);
}

#[test]
fn mark_stays_for_a_stopped_replica() {
    let mut world = start(quiet(3, 1));
    // This node got a snapshot, so its log cannot rebuild the rows.
    let replica = replica_on(&mut world, 1).expect("a replica");
    let row = layout::state_key(ReplicaKey { group: GROUP, replica });
    let key = Bytes::copy_from_slice(&row);
    world.kill(1, true);
    let store = world.hosts[1].store.engine();
    let good = store.get(&key).expect("readable").expect("a state row");
    let bad = Bytes::from_static(b"damaged");
    store.tamper(&key, Some(bad.clone()));
    world.hosts[1].flipped_rows.push(FlippedRow { key: key.clone(), good: good.clone(), bad });
    restart_as_copy(&mut world, 1);
    assert!(world.run_until_true(seconds(5), |world| !world.has_unsure_replicas()));
    run_for(&mut world, Duration::from_millis(50));

    world.kill(1, true);
    world.hosts[1].store.engine().tamper(&key, Some(good));
    world.start(1);
    assert_eq!(replica_on(&mut world, 1), Some(replica));
    assert!(world.has_unsure_replicas());
}

#[test]
fn only_replica_does_not_return_after_its_shard_has_moved() {
    let mut world = start(Scenario { replicas: 1, ..quiet(4, 1) });
    let former = leader(&world, GROUP).expect("a leader");
    let image = world.take_image(former);
    let node = world.hosts[former].name.clone();
    operate(&mut world, former, AdminAction::Drain { node });
    run_for(&mut world, seconds(15));
    assert_eq!(replica_on(&mut world, former), None);
    put(&mut world, former);
    world.restore_image(former, image);
    restart_as_copy(&mut world, former);
    let cuts: Vec<_> = (0..4).filter(|host| *host != former).map(|host| (host, former)).collect();
    world.end_fault(Ending::Cut(cuts, seconds(5)));
    assert_has_value(&mut world, former);
}

#[test]
fn unsure_replica_is_replaced_if_a_voter_stays_silent() {
    let mut world = start(Scenario { replicas: 5, ..quiet(5, 1) });
    put(&mut world, 0);
    let before = replica_on(&mut world, 1);
    world.kill(0, true);
    restart_as_copy(&mut world, 1);
    run_for(&mut world, seconds(10));
    assert!(world.has_unsure_replicas());
    assert_has_value(&mut world, 1);
    let removal = AdminAction::Remove { node: "n3".to_owned(), mode: RemovalMode::Force };
    assert_eq!(operate(&mut world, 3, removal).status, AdminStatus::Unsafe);

    run_for(&mut world, seconds(50));
    assert!(!world.has_unsure_replicas());
    assert!(replica_on(&mut world, 1) > before);
    world.kill(2, true);
    assert_has_value(&mut world, 1);
}

#[test]
fn recovery_continues_with_the_longer_log_of_an_unsure_replica() {
    let mut world = start(quiet(3, 1));
    world.kill(2, true);
    run_for(&mut world, seconds(5));
    put(&mut world, 0);
    world.kill(0, true);
    restart_as_copy(&mut world, 1);
    world.start(2);
    run_for(&mut world, seconds(1));
    // The mark outlasts the evidence.
    world.kill(1, true);
    world.start(1);
    run_for(&mut world, seconds(40));
    assert_eq!(leader(&world, GROUP), None);

    recover(&mut world, 2);
    assert_has_value(&mut world, 2);
    assert!(!world.has_unsure_replicas());
}

#[test]
fn recovery_ends_the_wait_for_a_voter_that_has_lost_its_replica() {
    for asked in 0..4 {
        let mut world = start(quiet(4, 1));
        operate(&mut world, 0, AdminAction::Drain { node: "n4".to_owned() });
        run_for(&mut world, seconds(15));
        assert_eq!(replica_on(&mut world, 3), None);
        let without_replicas = world.take_image(3);
        world.end_fault(Ending::Undrain(3));
        run_for(&mut world, seconds(1));
        operate(&mut world, 0, AdminAction::Drain { node: "n1".to_owned() });
        run_for(&mut world, seconds(15));
        assert!(replica_on(&mut world, 3).is_some());
        put(&mut world, 0);

        world.restore_image(3, without_replicas);
        for host in 0..4 {
            restart_as_copy(&mut world, host);
        }
        run_for(&mut world, seconds(40));
        assert_eq!(leader(&world, GROUP), None, "only n4 may have had the last writes");

        recover(&mut world, asked);
        assert_has_value(&mut world, asked);
        world.wait_until_converged();
        assert!(!world.has_unsure_replicas(), "{:?}", world.violation);
        put(&mut world, 3);
    }
}

#[test]
fn restored_disk_copied_files_and_damage_are_detected_in_turn() {
    let mut world = start(quiet(3, 1));
    let image = world.take_image(0);
    put(&mut world, 0);
    run_for(&mut world, seconds(1));

    world.restore_image(0, image);
    world.start(0);
    assert_is_unsure_for_a_while(&mut world);
    restart_as_copy(&mut world, 1);
    assert_is_unsure_for_a_while(&mut world);
    world.kill(2, true);
    world.damage_last_batch(2);
    world.start(2);
    assert_is_unsure_for_a_while(&mut world);
}

#[track_caller]
fn assert_is_unsure_for_a_while(world: &mut World) {
    assert!(world.run_until_true(seconds(5), World::has_unsure_replicas));
    world.wait_until_converged();
    assert_has_value(world, 0);
}

#[test]
fn cluster_that_has_just_grown_restarts_without_its_founder() {
    let mut world = start(quiet(3, 1));
    for host in 0..3 {
        world.kill(host, true);
    }
    world.start(1);
    world.start(2);
    put(&mut world, 1);
    assert!(world.run_until_true(seconds(5), |world| leader(world, GroupId::CONTROL).is_some()));
}

#[test]
fn split_ends_after_a_copy_at_any_moment_of_its_start() {
    for hosts in [1, 3] {
        let mut refounded = 0;
        for delay_ms in [0, 20, 60, 100, 300, 700] {
            let mut world = start(quiet(hosts, 1));
            put(&mut world, 0);
            operate(&mut world, 0, AdminAction::Split { shard: 0, slot: None });
            run_for(&mut world, Duration::from_millis(delay_ms));
            for host in 0..hosts {
                restart_as_copy(&mut world, host);
            }
            run_for(&mut world, seconds(20));
            let layout = verdict::desired(&world).expect("a control leader").0.layout.clone();
            assert_eq!(
                (layout.slots.shard_count(), layout.migrations.len()),
                (2, 0),
                "{hosts} nodes, {delay_ms} ms"
            );
            refounded += layout.next_shard - 2;
            assert_has_value(&mut world, 0);
        }
        assert!(refounded > 0, "no copy of {hosts} nodes lacked a founder");
    }
}

#[test]
fn running_node_is_unsure_if_a_peer_remembers_more_than_it_has_said() {
    let mut world = start(quiet(3, 1));
    put(&mut world, 0);
    restart_as_copy(&mut world, 0);
    assert_is_unsure_for_a_while(&mut world);
    let remembered = LogPosition { segment: u64::MAX, offset: 0 };
    let messages =
        vec![PeerMessage::LogEnds(LogEnds { remembered, is_question: true, ..LogEnds::default() })];
    let from = world.hosts[1].node_id().expect("it runs");
    world.deliver(0, Event::Messages { from, messages });
    assert_is_unsure_for_a_while(&mut world);
}

/// As after a revert: the log reaches the end that a peer remembers before the links break.
#[test]
fn writes_of_a_node_that_hears_nothing_do_not_hide_a_lost_end() {
    let mut world = start(quiet(3, 1));
    put(&mut world, 0);
    let host = leader(&world, GROUP).expect("a leader");
    (0..3).for_each(|other| world.network.cut(other, host));
    request(&mut world, host, Request::Write(Mutation::put(key(), "w")), seconds(1));
    let end = world.hosts[host].running().expect("it runs").log.synced_end();
    let remembered = LogPosition { segment: end.segment, offset: end.offset };
    let messages =
        vec![PeerMessage::LogEnds(LogEnds { remembered, is_question: true, ..LogEnds::default() })];
    let from = world.hosts[(host + 1) % 3].node_id().expect("it runs");
    world.deliver(host, Event::Messages { from, messages });
    assert!(world.run_until_true(seconds(1), World::has_unsure_replicas));
}

#[test]
fn node_starts_if_its_log_has_lost_a_removal_that_its_store_has_finished() {
    let mut world = start(quiet(4, 1));
    put(&mut world, 0);
    // Unlike the first node, this one got a snapshot, so its log cannot rebuild the rows.
    let host = (1..4).find(|host| replica_on(&mut world, *host).is_some()).expect("a follower");
    let replica = replica_on(&mut world, host).expect("it has one");
    let earlier_log = world.hosts[host].disk.copy();
    let node = world.hosts[host].name.clone();
    operate(&mut world, 0, AdminAction::Drain { node });
    run_for(&mut world, seconds(15));
    world.persist_store(host);
    world.kill(host, true);
    let row = layout::state_key(ReplicaKey { group: GROUP, replica });
    assert_eq!(world.hosts[host].store.engine().get(&row).expect("readable"), None);

    world.hosts[host].disk = earlier_log;
    world.start(host);
    world.wait_until_converged();
    assert_has_value(&mut world, host);
    assert_ne!(replica_on(&mut world, host), Some(replica));
}

#[test]
fn first_node_does_not_lead_alone_after_losing_the_file_with_all_joins() {
    let mut scenario = quiet(3, 1);
    scenario.node.persist_interval = seconds(3_600);
    let mut world = World::new(1, scenario, Lines::Dropped);
    world.healed = true;
    for host in [1, 2] {
        // This cancels its planned start.
        world.hosts[host].incarnation += 1;
    }
    run_for(&mut world, seconds(2));
    // A copy begins a new file.
    restart_as_copy(&mut world, 0);
    run_for(&mut world, seconds(2));
    world.start(1);
    world.start(2);
    assert!(world.run_until_true(seconds(15), |world| verdict::is_placed(world)));
    put(&mut world, 0);

    world.kill(0, true);
    assert!(world.remove_newest_segment(0));
    world.cut(vec![(0, 1), (0, 2), (1, 0), (2, 0)], seconds(10));
    world.start(0);
    let reply = request(&mut world, 0, Request::Get { key: key() }, seconds(8));
    assert_matches!(reply, None | Some(Reply::Failed(_)));
    assert_has_value(&mut world, 0);
}
