//! A sick node costs the clients of the others no more than a dead one, and healthy nodes get no
//! verdict.

use super::driver::{quiet, run_for, start};
use super::sentinel::{self, master_at};
use super::steady_clients::SteadyClients;
use super::{leader, seconds};
use flotilla_protocol::admin::AdminAction;
use flotilla_protocol::health::HealthLevel;
use flotilla_protocol::status::ClusterStatus;
use flotilla_sim::machine::network::HostNumber;
use flotilla_sim::machine::sickness::Sickness;
use flotilla_sim::verdict;
use flotilla_sim::world::World;
use flotilla_types::GroupId;
use std::time::Duration;

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn slow_syncs() -> Sickness {
    Sickness { syncs: ms(300), ..Sickness::default() }
}

/// Also returns the machine of the control leader.
fn cluster(hosts: usize) -> (World, HostNumber) {
    let mut world = start(quiet(hosts, 6));
    run_for(&mut world, seconds(5));
    let host = leader(&world, GroupId::CONTROL).expect("a leader");
    (world, host)
}

fn status(world: &mut World) -> ClusterStatus {
    let host = leader(world, GroupId::CONTROL).expect("a leader");
    world.hosts[host].running().expect("it leads").node.view().cluster_status()
}

/// The avoided machines with their causes.
pub(super) fn verdicts(world: &mut World) -> Vec<(HostNumber, String)> {
    let nodes = status(world).nodes.into_iter().enumerate();
    nodes
        .filter_map(|(host, node)| Some((host, node.verdict.filter(|one| one.avoided)?.cause)))
        .collect()
}

fn leaderships(world: &mut World, host: HostNumber) -> usize {
    world.hosts[host].running().expect("it runs").node.leaderships().count()
}

fn terms(world: &World) -> u64 {
    verdict::views(world).iter().map(|(_, view)| view.term.0).sum()
}

fn isolate(world: &mut World, host: HostNumber, time: Duration) {
    let others = (0..world.hosts.len()).filter(|other| *other != host);
    world.cut(others.flat_map(|other| [(host, other), (other, host)]).collect(), time);
}

#[test]
fn sick_control_leader_costs_no_more_than_a_dead_one() {
    let well = Sickness::default();
    for hosts in [3, 5] {
        for (sickness, cause) in [
            (slow_syncs(), "slow-syncs"),
            (Sickness { on_and_off: Some([6, 4]), ..slow_syncs() }, "slow-syncs"),
            (Sickness { reads: ms(400), ..well }, "slow-reads"),
            (Sickness { reads: seconds(100), ..well }, "slow-reads"),
            (Sickness { turns: ms(100), ..well }, "slow-processor"),
            (Sickness { distance: ms(300), ..well }, "distance"),
            (Sickness { loss_percent: 20, ..well }, "unsteady-links"),
        ] {
            println!("{hosts} nodes, {sickness:?}");
            let (mut world, host) = cluster(hosts);
            let mut clients = SteadyClients::besides(&world, host);
            world.hosts[host].sickness = sickness;
            clients.succeed_for(&mut world, seconds(25));
            let sick = clients.succeed_for(&mut world, seconds(5)).count;
            assert_eq!(verdicts(&mut world), [(host, cause.to_owned())]);
            assert_eq!(leaderships(&mut world, host), 0);
            assert_eq!(status(&mut world).health.level == HealthLevel::Ok, cause == "distance");
            world.kill(host, false);
            let dead = clients.succeed_for(&mut world, seconds(5)).count;
            assert!(sick * 10 >= dead * 9, "{sick} requests against {dead}");
        }
    }
}

#[test]
fn flapping_node_stays_without_leaderships() {
    for (hosts, cause) in [(3, "outages"), (5, "outages"), (3, "stalls")] {
        let (mut world, host) = cluster(hosts);
        let mut clients = SteadyClients::besides(&world, host);
        for round in 0..7 {
            if cause == "outages" {
                isolate(&mut world, host, seconds(3));
            } else if round % 2 == 0 {
                world.hosts[host].slow_disk = (world.now + seconds(3), 1_000_000);
            }
            let served = clients.succeed_for(&mut world, seconds(8));
            if round >= 3 {
                assert_eq!(verdicts(&mut world), [(host, cause.to_owned())]);
                assert_eq!(leaderships(&mut world, host), 0);
                assert!(served.longest < ms(300), "{served:?}");
            }
        }
    }
}

#[test]
fn single_restart_gets_its_leaderships_back_at_once() {
    let (mut world, host) = cluster(3);
    world.kill(host, false);
    run_for(&mut world, seconds(5));
    world.start(host);
    run_for(&mut world, seconds(4));
    assert!(leaderships(&mut world, host) >= 2);
}

#[test]
fn nothing_moves_for_small_differences_or_if_all_are_slow() {
    let well = Sickness::default();
    for (sickness, count) in [
        (Sickness { syncs: ms(10), distance: ms(2), ..well }, 1),
        (Sickness { distance: ms(125), ..well }, 3),
        (Sickness { turns: ms(60), ..well }, 3),
        (slow_syncs(), 3),
        (Sickness { on_and_off: Some([4, 8]), ..slow_syncs() }, 1),
    ] {
        let (mut world, _) = cluster(3);
        let before = terms(&world);
        world.hosts[..count].iter_mut().for_each(|host| host.sickness = sickness);
        SteadyClients::on([0]).succeed_for(&mut world, seconds(45));
        assert_eq!((verdicts(&mut world), terms(&world)), (vec![], before), "{sickness:?}");
    }
}

#[test]
fn verdict_outlasts_a_restart_and_the_death_of_another_node() {
    let (mut world, host) = cluster(3);
    world.hosts[host].sickness = slow_syncs();
    run_for(&mut world, seconds(20));
    world.kill(host, true);
    world.start(host);
    run_for(&mut world, seconds(40));
    assert_eq!(leaderships(&mut world, host), 0);
    let other = leader(&world, GroupId::CONTROL).expect("a leader");
    world.kill(other, true);
    SteadyClients::besides(&world, other).succeed_for(&mut world, seconds(15));
    assert_eq!(verdicts(&mut world).len(), 1);
    assert!(world.hosts[host].running().unwrap().node.view().is_ready());
}

#[test]
fn switch_returns_the_leaderships_and_keeps_the_finding() {
    let (mut world, host) = cluster(3);
    world.hosts[host].sickness = Sickness { reads: ms(100), ..Sickness::default() };
    run_for(&mut world, seconds(20));
    assert_eq!(leaderships(&mut world, host), 0);
    world.request_as_operator(AdminAction::AvoidSlowNodes { is_on: false });
    run_for(&mut world, seconds(10));
    assert!(leaderships(&mut world, host) >= 2);
    assert!(!status(&mut world).nodes[host].verdict.as_ref().unwrap().avoided);
}

#[test]
fn sentinels_leave_a_sick_node_and_do_not_return_to_it() {
    let mut world = sentinel::start(1, 3);
    let host = master_at(&mut world, 0).unwrap();
    for (sickness, time, judged) in [(slow_syncs(), 20, 1), (Sickness::default(), 45, 0)] {
        world.hosts[host].sickness = sickness;
        run_for(&mut world, seconds(time));
        assert_eq!(verdicts(&mut world).len(), judged);
        for asked in 0..3 {
            assert_ne!(master_at(&mut world, asked).unwrap(), host);
        }
    }
}
