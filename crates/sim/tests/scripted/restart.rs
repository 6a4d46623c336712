//! Nodes restart or pause, so that their links are new and their shards' clocks are old.

use super::driver::{key_in, quiet, run_for, send, start};
use super::{GROUP, leader, request, seconds, voters};
use flotilla_protocol::request::{Reply, Request};
use flotilla_sim::scenario::Scenario;
use flotilla_sim::world::{SimEvent, World};
use flotilla_types::{Mutation, Slots, Ttl};
use std::assert_matches;
use std::time::Duration;

#[test]
fn five_voters_become_ready_after_a_restart() {
    let mut world = voters(5, 1, None);
    for number in 0..5 {
        world.kill(number, false);
        world.schedule(
            Duration::from_millis(20),
            SimEvent::Start(number, world.hosts[number].incarnation),
        );
    }
    world.wait_until_converged();
    assert!(world.violation.is_none(), "{:?}", world.violation);
}

fn put_for(ttl: Duration) -> Request {
    Request::Write(Mutation::put_with_ttl(key_in(Slots::ALL), "v", Ttl::For(ttl)))
}

fn get() -> Request {
    Request::Get { key: key_in(Slots::ALL) }
}

/// Returns the cluster and the leader of a key that expires in 400 ms.
fn with_expiring_key(scenario: Scenario) -> (World, usize) {
    let mut world = start(scenario);
    let host = leader(&world, GROUP).expect("a leader");
    let reply = request(&mut world, host, put_for(Duration::from_millis(400)), seconds(1));
    assert_matches!(reply, Some(Reply::Written(_)));
    (world, host)
}

#[test]
fn key_that_expired_during_an_outage_is_not_served() {
    for hosts in [1, 3, 5] {
        let (mut world, host) = with_expiring_key(quiet(hosts, 1));
        for number in 0..hosts {
            world.kill(number, false);
        }
        run_for(&mut world, seconds(3));
        for number in 0..hosts {
            world.start(number);
        }
        assert_eq!(request(&mut world, host, get(), seconds(10)), Some(Reply::Absent), "{hosts}");
    }
}

#[test]
fn key_that_expired_during_a_failover_is_not_served() {
    for hosts in [3, 5] {
        let scenario = Scenario { replicas: hosts as u32, ..quiet(hosts, 1) };
        let (mut world, host) = with_expiring_key(scenario);
        world.hosts[host].paused_until = world.now + seconds(10);
        let successor = (0..50_000).find_map(|_| {
            run_for(&mut world, Duration::from_micros(200));
            leader(&world, GROUP).filter(|next| *next != host)
        });
        let reply = request(&mut world, successor.expect("an election"), get(), seconds(1));
        assert_eq!(reply, Some(Reply::Absent), "{hosts}");
    }
}

#[test]
fn key_that_expired_during_a_pause_of_its_leader_is_not_served() {
    let (mut world, host) = with_expiring_key(quiet(1, 1));
    world.hosts[host].paused_until = world.now + seconds(3);
    run_for(&mut world, seconds(2));
    assert_eq!(request(&mut world, host, get(), seconds(5)), Some(Reply::Absent));
}

#[test]
fn requests_wait_for_a_leader_that_is_about_to_learn_the_time() {
    let answer = |request| {
        // The only replica leads before its node has heard another clock.
        let (mut world, host) = with_expiring_key(Scenario { replicas: 1, ..quiet(3, 1) });
        for number in 0..3 {
            world.kill(number, false);
        }
        run_for(&mut world, seconds(3));
        world.start(host);
        let reply = send(&mut world, host, request, seconds(10));
        let is_elected = (0..30).any(|_| {
            run_for(&mut world, Duration::from_millis(100));
            leader(&world, GROUP) == Some(host)
        });
        assert!(is_elected);
        run_for(&mut world, Duration::from_millis(300));
        world.start((host + 1) % 3);
        run_for(&mut world, seconds(2));
        reply.take()
    };
    let reply = answer(put_for(seconds(60)));
    assert_matches!(reply, Some(Reply::Written(_)));
    assert_eq!(answer(get()), Some(Reply::Absent));
}

#[test]
fn restart_of_any_node_fails_no_write_with_a_ttl() {
    for hosts in [2, 3, 5] {
        let mut world = start(quiet(hosts, 1));
        for host in 0..hosts {
            world.kill(host, false);
            run_for(&mut world, Duration::from_millis(20));
            world.start(host);
            for _ in 0..20 {
                let reply = request(&mut world, host, put_for(seconds(60)), seconds(10));
                assert_matches!(reply, Some(Reply::Written(_)), "{host} of {hosts}: {reply:?}");
                run_for(&mut world, Duration::from_millis(100));
            }
        }
    }
}
