//! Links that fail in one direction, single slow links, and long distances.

use super::driver::{increment_all, key_in, quiet, run_for, send, start};
use super::sick_nodes::verdicts;
use super::steady_clients::SteadyClients;
use super::{GROUP, leader, request, seconds};
use flotilla_protocol::admin::AdminAction;
use flotilla_protocol::request::{Reply, Request};
use flotilla_sim::injection::Ending;
use flotilla_sim::machine::network::HostNumber;
use flotilla_sim::verdict::views;
use flotilla_sim::world::World;
use flotilla_types::{GroupId, Key, Slots};
use std::time::Duration;

fn is_ready(world: &mut World, host: HostNumber) -> bool {
    world.hosts[host].running().expect("it runs").node.view().is_ready()
}

#[test]
fn one_way_cut_costs_a_pause_and_no_error() {
    for (hosts, is_stuck) in [(3, true), (5, true), (5, false), (3, false)] {
        let mut world = start(quiet(hosts, 6));
        for cut in [(0, 1), (2, 0), (1, hosts - 1)] {
            world.network.cut(cut.0, cut.1);
            if !is_stuck {
                world.close_end(cut.0, cut.1, false);
            }
            let served = SteadyClients::on([cut.0, cut.1]).succeed_for(&mut world, seconds(12));
            assert!(served.longest < seconds(5), "{hosts} nodes, {cut:?}: {served:?}");
            assert!(is_ready(&mut world, cut.0) && is_ready(&mut world, cut.1));
            world.end_fault(Ending::Mend(vec![cut]));
            run_for(&mut world, seconds(3));
            assert_eq!(verdicts(&mut world), []);
        }
    }
}

#[test]
fn leader_that_receives_nothing_is_left_and_not_ready() {
    let mut world = start(quiet(5, 6));
    let deaf = leader(&world, GROUP).unwrap();
    (0..5).for_each(|other| world.network.cut(other, deaf));
    let served = SteadyClients::besides(&world, deaf).succeed_for(&mut world, seconds(12));
    assert!(served.longest < seconds(5), "{served:?}");
    assert!(!is_ready(&mut world, deaf));
}

/// Slow turns drop most ticks, while the leader's entries keep the others from an election.
#[test]
fn slow_leader_that_receives_nothing_is_replaced_in_time() {
    for turns_ms in [100, 200, 300] {
        let mut world = start(quiet(3, 1));
        let slow = leader(&world, GROUP).unwrap();
        (0..3).for_each(|other| world.network.cut(other, slow));
        world.hosts[slow].sickness.turns = Duration::from_millis(turns_ms);
        for _ in 0..20 {
            send(&mut world, slow, increment_all([key_in(Slots::ALL)]), seconds(60));
            run_for(&mut world, Duration::from_millis(200));
        }
        assert!(leader(&world, GROUP).is_some_and(|host| host != slow), "turns of {turns_ms} ms");
    }
}

#[test]
fn node_that_reaches_the_only_leader_through_a_relay_stays_ready() {
    let mut world = start(quiet(3, 1));
    let only = leader(&world, GROUP).unwrap();
    assert_eq!(leader(&world, GroupId::CONTROL), Some(only));
    let far = (only + 1) % 3;
    world.network.cut(only, far);
    for _ in 0..15 {
        run_for(&mut world, seconds(1));
        assert!(is_ready(&mut world, far), "{}", world.now);
    }
}

/// Such a node can lead another shard, and then runs the calls of healthy nodes.
#[test]
fn node_that_reaches_no_replica_of_a_shard_asks_through_another_node() {
    let mut world = start(quiet(5, 1));
    let replicas = views(&world).into_iter().filter(|(_, view)| view.group == GROUP);
    let replicas = Vec::from_iter(replicas.map(|(host, _)| host));
    assert_eq!(replicas.len(), 3);
    let stranded = (0..5).find(|host| !replicas.contains(host)).unwrap();
    replicas.iter().for_each(|replica| world.network.cut(*replica, stranded));
    let served = SteadyClients::on([stranded]).succeed_for(&mut world, seconds(15));
    assert!(served.longest < seconds(5), "{served:?}");
    let stale = Request::GetStale { key: Key::new("absent").unwrap() };
    let reply = request(&mut world, stranded, stale, seconds(1));
    assert!(!matches!(reply, None | Some(Reply::Failed(_))), "{reply:?}");

    // Transactions must not begin to lock other shards for one that nobody reaches.
    replicas.iter().for_each(|replica| world.kill(*replica, true));
    SteadyClients::on([stranded]).run_for(&mut world, seconds(15));
    assert_eq!(world.hosts[stranded].running().unwrap().node.route_of(GROUP), None);
}

#[test]
fn requests_go_around_one_slow_link() {
    let mut world = start(quiet(3, 6));
    world.network.set_round_trip(0, 1, Duration::from_millis(600));
    let mut clients = SteadyClients::on([0, 1]);
    clients.succeed_for(&mut world, seconds(15));
    let served = clients.succeed_for(&mut world, seconds(10));
    assert!(served.longest < Duration::from_millis(200), "{served:?}");
    assert_eq!(verdicts(&mut world), []);
}

#[test]
fn failover_and_split_cost_no_error_at_any_distance() {
    for (hosts, round_trip) in [(3, 70), (3, 250), (3, 500), (5, 500)] {
        println!("{hosts} nodes, {round_trip} ms");
        let mut scenario = quiet(hosts, 6);
        scenario.round_trip = Duration::from_millis(round_trip);
        let mut world = start(scenario);
        world.wait_until_converged();
        for host in 0..3 {
            world.kill(host, host != 0);
            SteadyClients::besides(&world, host).succeed_for(&mut world, seconds(15));
            world.start(host);
            SteadyClients::besides(&world, host).succeed_for(&mut world, seconds(12));
            assert!(is_ready(&mut world, host));
        }
        world.request_as_operator(AdminAction::Split { shard: 0, slot: None });
        SteadyClients::on(0..hosts).succeed_for(&mut world, seconds(40));
        assert_eq!(world.hosts[0].running().unwrap().node.slots().shard_count(), 7);
        assert_eq!(verdicts(&mut world), []);
    }
}
