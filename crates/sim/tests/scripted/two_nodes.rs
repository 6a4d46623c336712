//! Clusters of two nodes, and those that pass through that size.

use super::driver::{quiet, run_for, send};
use super::steady_clients::SteadyClients;
use super::{GROUP, leader, request, seconds};
use bytes::Bytes;
use flotilla_protocol::admin::{AdminAction, AdminRequest, AdminStatus, RecoveryTask, RemovalMode};
use flotilla_protocol::health::{Health, HealthLevel};
use flotilla_protocol::request::{Formats, JoinRequest, Reply, Request};
use flotilla_protocol::scan::{PageFill, ScanRequest};
use flotilla_sim::machine::host::FlippedRow;
use flotilla_sim::machine::network::HostNumber;
use flotilla_sim::scenario::Scenario;
use flotilla_sim::trace::Lines;
use flotilla_sim::verdict::{desired, views};
use flotilla_sim::world::{Load, World};
use flotilla_types::{Key, Membership, Mutation};
use std::assert_matches;
use std::time::Duration;

/// Only the first machine runs.
fn first_node(seed: u64, scenario: Scenario) -> World {
    let mut world = World::new(seed, scenario, Lines::Dropped);
    world.healed = true;
    world.load = Load::Nothing;
    for host in &mut world.hosts[1..] {
        // This cancels its planned start.
        host.incarnation += 1;
    }
    run_for(&mut world, seconds(3));
    world
}

fn join(world: &mut World, host: HostNumber) {
    world.start(host);
    assert!(world.run_until_true(seconds(30), |world| world.is_member(host)));
}

fn health(world: &mut World, host: HostNumber) -> Health {
    world.hosts[host].running().expect("it runs").node.view().cluster_status().health
}

/// Returns at the first moment at which the health of two nodes is `ok`.
fn two_nodes(seed: u64, scenario: Scenario) -> World {
    let mut world = first_node(seed, scenario);
    join(&mut world, 1);
    assert!(world.run_until_true(seconds(30), |world| health(world, 0).level == HealthLevel::Ok));
    world
}

/// Whether each replica that runs has this number of voters.
fn has_voters(world: &World, count: usize) -> bool {
    let is_settled = |members: &Membership| members.voters.len() == count && !members.is_joint();
    views(world).iter().all(|(_, view)| is_settled(&view.membership))
}

#[track_caller]
fn await_voters(world: &mut World, count: usize) {
    assert!(world.run_until_true(seconds(40), |world| has_voters(world, count)), "{count} voters");
    assert_eq!(world.violation, None);
}

fn key(number: usize) -> Key {
    Key::new(format!("key {number:04}")).expect("a key")
}

fn put(number: usize) -> Request {
    Request::Write(Mutation::put(key(number), "v"))
}

#[track_caller]
fn assert_writes(world: &mut World, host: HostNumber, number: usize) {
    assert_matches!(request(world, host, put(number), seconds(10)), Some(Reply::Written(_)));
}

#[track_caller]
fn assert_has(world: &mut World, host: HostNumber, number: usize) {
    let reply = request(world, host, Request::Get { key: key(number) }, seconds(10));
    assert_matches!(reply, Some(Reply::Value { .. }), "key {number}");
}

fn operate(world: &mut World, host: HostNumber, action: AdminAction) -> Option<Reply> {
    let dry_run = matches!(action, AdminAction::Recover { plan: None });
    if let AdminAction::Remove { node, .. } = &action {
        let removed = world.hosts.iter_mut().find(|host| host.name == *node).expect("a machine");
        removed.removal_requested = Some(world.now);
    }
    let slot = send(
        world,
        host,
        Request::Admin(AdminRequest { action, dry_run, token: None }),
        seconds(4),
    );
    let mut replies = (0..500).map(|_| {
        run_for(world, Duration::from_millis(10));
        slot.take()
    });
    replies.find_map(|reply| reply)
}

#[track_caller]
fn assert_accepts(world: &mut World, host: HostNumber, action: AdminAction) -> Bytes {
    match operate(world, host, action) {
        Some(Reply::Admin(reply))
            if matches!(reply.status, AdminStatus::Done | AdminStatus::InProgress) =>
        {
            reply.body
        }
        other => panic!("{other:?}"),
    }
}

fn removal(world: &World, host: HostNumber, mode: RemovalMode) -> AdminAction {
    AdminAction::Remove { node: world.hosts[host].name.clone(), mode }
}

/// Carries out the plan, and returns whether it has promised to keep all writes.
fn recover(world: &mut World, host: HostNumber) -> bool {
    let plan = assert_accepts(world, host, AdminAction::Recover { plan: None });
    let plan: RecoveryTask = serde_json::from_slice(&plan).expect("a plan");
    assert!(!plan.lost.is_empty());
    assert_accepts(world, host, AdminAction::Recover { plan: Some(plan.plan) });
    run_for(world, seconds(5));
    plan.lost.iter().all(|lost| lost.replica.as_ref().is_some_and(|kept| kept.complete))
}

fn damage(world: &mut World, host: HostNumber, number: usize) {
    world.persist_store(host);
    let store = world.hosts[host].store.engine();
    let mut rows = store.rows().into_iter();
    let (row, good) = rows.find(|(row, _)| row.ends_with(key(number).as_bytes())).expect("its row");
    let bad = Bytes::from_static(b"damaged");
    store.tamper(&row, Some(bad.clone()));
    world.hosts[host].flipped_rows.push(FlippedRow { key: row, good, bad });
    // The restart empties its cache.
    world.kill(host, false);
    world.start(host);
    run_for(world, seconds(8));
}

fn cut_link(world: &mut World) {
    world.network.cut(0, 1);
    world.network.cut(1, 0);
}

/// The link fails amid writes, so the survivor has acknowledged entries that it does not know to be
/// committed. In some runs, it also loses power.
#[test]
fn loss_of_either_disk_loses_no_acknowledged_write() {
    for seed in 0..8 {
        let lost = seed as usize % 2;
        let survivor = 1 - lost;
        let mut world = two_nodes(seed, quiet(2, 2));
        if seed >= 4 {
            run_for(&mut world, seconds(6));
        }
        let mut replies = Vec::new();
        for number in 0..200 {
            if number == 100 {
                cut_link(&mut world);
            }
            replies.push(send(&mut world, lost, put(number), seconds(3)));
            run_for(&mut world, Duration::from_micros(300));
        }
        run_for(&mut world, seconds(4));
        let is_written =
            |number: &usize| matches!(replies[*number].take(), Some(Reply::Written(_)));
        let acknowledged: Vec<usize> = (0..200).filter(is_written).collect();
        assert!(acknowledged.len() > 50, "seed {seed}: {acknowledged:?}");
        world.kill(lost, true);
        if seed % 4 >= 2 {
            world.kill(survivor, true);
            world.start(survivor);
        }
        run_for(&mut world, seconds(12));

        let problems = health(&mut world, survivor).problems.join("\n");
        let is_promised = recover(&mut world, survivor);
        for number in acknowledged {
            assert_has(&mut world, survivor, number);
        }
        assert_writes(&mut world, survivor, 200);
        assert!(is_promised, "seed {seed}");
        assert!(problems.contains("keeps all acknowledged writes"), "seed {seed}: {problems}");
    }
}

#[test]
fn cluster_grows_and_shrinks_one_node_at_a_time_without_an_error() {
    for client in [0, 1] {
        let mut world = first_node(1, quiet(3, 4));
        let mut clients = SteadyClients::on([0]);
        for host in [1, 2] {
            world.start(host);
            clients.succeed_for(&mut world, seconds(12));
            assert!(has_voters(&world, host + 1));
            assert_eq!(health(&mut world, 0).level, HealthLevel::Ok);
        }
        let unsafe_removal = removal(&world, 2, RemovalMode::Safe);
        let reply = operate(&mut world, 0, unsafe_removal);
        assert_matches!(reply, Some(Reply::Admin(reply)) if reply.status == AdminStatus::Unsafe);

        let mut clients = SteadyClients::on([client]);
        let steps = [(2, RemovalMode::AllowDegraded, 2), (1 - client, RemovalMode::Safe, 1)];
        for (host, mode, voters) in steps {
            let action = removal(&world, host, mode);
            assert_accepts(&mut world, client, action);
            let mut rounds = 0..600;
            while world.is_member(host) {
                assert!(rounds.next().is_some(), "the removal ends");
                let served = clients.run_for(&mut world, Duration::from_millis(50));
                assert_matches!(served.errors[..], []);
            }
            // The simulation would let the machine join again.
            world.kill(host, true);
            world.hosts[host].incarnation += 1;
            clients.succeed_for(&mut world, seconds(5));
            assert!(has_voters(&world, voters));
        }
    }
}

#[test]
fn writes_wait_while_either_node_restarts() {
    let mut world = two_nodes(1, quiet(2, 2));
    for host in [0, 1] {
        world.kill(host, true);
        let reply = send(&mut world, 1 - host, put(host), seconds(20));
        run_for(&mut world, seconds(5));
        assert_matches!(reply.take(), None);
        world.start(host);
        run_for(&mut world, seconds(8));
        assert_matches!(reply.take(), Some(Reply::Written(_)));
        assert_eq!(health(&mut world, 0).level, HealthLevel::Ok);
    }
}

#[test]
fn drained_node_may_stop_and_votes_again_afterwards() {
    let mut world = two_nodes(1, quiet(2, 2));
    let node = world.hosts[0].name.clone();
    assert_accepts(&mut world, 1, AdminAction::Drain { node: node.clone() });
    assert!(world.run_until_true(seconds(30), |world| views(world).iter().all(|(at, _)| *at == 1)));
    run_for(&mut world, seconds(2));
    assert_eq!(health(&mut world, 1).level, HealthLevel::Degraded);
    world.kill(0, true);
    assert_writes(&mut world, 1, 0);
    world.start(0);
    assert_accepts(&mut world, 1, AdminAction::Undrain { node });
    await_voters(&mut world, 2);
}

/// Before the second node votes anywhere, it can be removed. Afterwards, the refusal names the
/// recovery.
#[test]
fn cluster_gets_on_if_its_second_node_dies_at_any_moment() {
    let mut recoveries = 0;
    let lifetimes_ms = [0, 300, 600, 1_000, 1_500, 1_900, 2_050, 2_200, 2_500, 3_000, 6_000];
    for lifetime_ms in lifetimes_ms {
        let mut world = first_node(1, quiet(3, 2));
        assert_writes(&mut world, 0, 0);
        join(&mut world, 1);
        run_for(&mut world, Duration::from_millis(lifetime_ms));
        world.kill(1, true);
        run_for(&mut world, seconds(15));
        let action = removal(&world, 1, RemovalMode::Force);
        let refusal = match operate(&mut world, 0, action).expect("a reply") {
            Reply::Admin(reply) if reply.status != AdminStatus::Unsafe => None,
            reply => Some(format!("{reply:?}")),
        };
        if let Some(refusal) = refusal {
            assert!(refusal.contains("`flotilla cluster recover`"), "{refusal}");
            recover(&mut world, 0);
            recoveries += 1;
        }
        assert_writes(&mut world, 0, 1);
        join(&mut world, 2);
        await_voters(&mut world, 2);
        assert_has(&mut world, 2, 0);
    }
    assert!((1..lifetimes_ms.len()).contains(&recoveries), "{recoveries} recoveries");
}

#[test]
fn second_node_votes_although_the_third_never_catches_up() {
    let mut world = first_node(1, quiet(3, 2));
    world.start(1);
    join(&mut world, 2);
    let is_planned = |world: &mut World| {
        let control = world.hosts[0].running().expect("it runs").node.control();
        control.groups.values().all(|record| record.voters.len() == 3)
    };
    assert!(world.run_until_true(seconds(2), is_planned));
    world.kill(2, true);
    await_voters(&mut world, 2);
    world.start(2);
    await_voters(&mut world, 3);
}

#[test]
fn recovery_replaces_a_damaged_voter_by_a_copy_of_the_other() {
    for is_stopped in [false, true] {
        let mut world = two_nodes(1, quiet(2, 1));
        assert_writes(&mut world, 0, 0);
        run_for(&mut world, seconds(8));
        let damaged = leader(&world, GROUP).expect("a leader");
        damage(&mut world, damaged, 0);
        let finder = if is_stopped { put(0) } else { Request::GetStale { key: key(0) } };
        request(&mut world, damaged, finder, seconds(2));
        run_for(&mut world, seconds(12));

        let problems = health(&mut world, 0).problems.join("\n");
        assert!(problems.contains("`flotilla cluster recover`"), "{problems}");
        assert!(recover(&mut world, damaged));
        await_voters(&mut world, 2);
        run_for(&mut world, seconds(5));
        assert_eq!(health(&mut world, 0).problems, [""; 0]);
        assert_has(&mut world, damaged, 0);
        assert_writes(&mut world, damaged, 0);
    }
}

/// Before the recovery, a scan must not skip a key, because the other voter may have it.
#[test]
fn intact_keys_of_two_damaged_voters_can_be_saved_after_a_recovery() {
    let mut world = two_nodes(1, quiet(2, 1));
    for number in 0..4 {
        assert_writes(&mut world, 0, number);
    }
    run_for(&mut world, seconds(8));
    for host in [0, 1] {
        damage(&mut world, host, host);
    }
    for host in [0, 1] {
        request(&mut world, host, Request::GetStale { key: key(host) }, seconds(2));
    }
    run_for(&mut world, seconds(12));
    let scan = Request::Scan(ScanRequest {
        range: Default::default(),
        reverse: false,
        keys_only: false,
        items_max: 9,
        bytes_max: 999,
        fill: PageFill::Readable,
    });
    assert_matches!(request(&mut world, 0, scan.clone(), seconds(5)), Some(Reply::Failed(_)));
    run_for(&mut world, seconds(5));
    let problems = health(&mut world, 0).problems.join("\n");
    assert!(problems.contains("both voters are damaged"), "{problems}");

    assert!(!recover(&mut world, 0));
    run_for(&mut world, seconds(30));
    let reply = request(&mut world, 0, scan, seconds(5));
    assert_matches!(reply, Some(Reply::Page(page)) if page.items.len() == 3);
}

#[test]
fn second_voter_begins_with_the_end_of_an_upgrade_and_needs_several_replicas() {
    for replicas in [1, 2, 3] {
        let formats = Formats { min: 6, max: 6 };
        let mut world = two_nodes(1, Scenario { replicas, formats, ..quiet(2, 2) });
        run_for(&mut world, seconds(10));
        let pause = AdminAction::SetRebalancing { paused: Some(true), bytes_per_second: None };
        assert_accepts(&mut world, 0, pause);
        world.scenario.formats = Formats::SUPPORTED;
        let (control, _) = desired(&world).expect("a control leader");
        for (id, record) in control.members() {
            let mut profile = record.profile.clone();
            profile.formats = Formats::SUPPORTED;
            profile.data_format = Formats::SUPPORTED.max;
            let join = JoinRequest { id, profile, replace: false, token: None };
            request(&mut world, 0, Request::Join(join), seconds(5));
        }
        run_for(&mut world, seconds(8));
        assert!(has_voters(&world, 1));
        assert_eq!(health(&mut world, 0).level, HealthLevel::Ok);
        assert_accepts(&mut world, 0, AdminAction::FinishUpgrade { is_held: false });
        run_for(&mut world, seconds(15));
        assert!(has_voters(&world, replicas.min(2) as usize), "{replicas} replicas");
        assert_eq!(health(&mut world, 0).level, HealthLevel::Ok);
    }
}
