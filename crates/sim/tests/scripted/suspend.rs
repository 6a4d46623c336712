//! The wall clocks step forward while the monotonic clocks stand still, as in a suspend.

use super::driver::{finish, quiet, run_for, start_with_executors};
use super::{GROUP, leader, seconds};
use flotilla_api::redis::Value;
use flotilla_gateway::Gateway;
use flotilla_node::Event;
use flotilla_sim::calls::clients::words;
use flotilla_sim::machine::network::HostNumber;
use flotilla_sim::world::World;
use flotilla_types::{Outcome, Timestamp};
use futures_util::future::join_all;
use std::time::Duration;

const NINE_HOURS_MS: i64 = 9 * 3_600_000;

/// Sends each text on its own connection, at the same moment. Returns their last replies, and the
/// time until all have arrived.
fn send(world: &mut World, host: HostNumber, texts: &'static [&str]) -> (Vec<Value>, Duration) {
    finish(world, host, async move |first| {
        let began = first.port.now();
        let send = async |text: &&str| {
            let client = first.neighbor();
            let mut connection = client.open();
            connection.divides_writes = false;
            let mut replies = connection.pipeline(text.split(';').map(words).collect()).await;
            replies.pop().expect("a reply").expect("no fault")
        };
        (join_all(texts.iter().map(send)).await, first.port.now() - began)
    })
}

fn cluster(seed: u64, hosts: usize, round_trip: Duration) -> World {
    let mut world = start_with_executors(seed, quiet(hosts, 1));
    for a in 0..hosts {
        for b in 0..a {
            world.network.set_round_trip(a, b, round_trip);
        }
    }
    run_for(&mut world, seconds(5));
    world
}

/// Clusters whose clocks have just stepped, each with a node for the client. On the long links,
/// heartbeats with the old time are still on their way.
fn after_steps(before: &'static [&str]) -> impl Iterator<Item = (World, HostNumber)> {
    let clusters = [(1, 0), (2, 1), (3, 1), (3, 300), (5, 1), (5, 300)];
    let cases = clusters.into_iter().flat_map(|cluster| [0, 1, 2].map(|turn| (cluster, turn)));
    cases.map(move |((hosts, round_trip_ms), turn)| {
        let mut world = cluster(turn as u64, hosts, Duration::from_millis(round_trip_ms));
        send(&mut world, 0, before);
        run_for(&mut world, Duration::from_millis(5_000 + 70 * turn as u64));
        for host in &mut world.hosts {
            host.clock.set_wall_offset(NINE_HOURS_MS);
        }
        let host = (leader(&world, GROUP).expect("a leader") + turn) % hosts;
        (world, host)
    })
}

#[test]
fn ttl_that_is_set_just_after_the_step_lasts_its_time() {
    let writes = &[
        "SET packed v EX 60",
        "SET lock v NX PX 60000",
        "EXPIRE old 60",
        "MULTI; RPUSH list v; EXPIRE list 60; EXEC",
        "HEXPIRE hash 60 FIELDS 1 field",
    ];
    let count = &["EXISTS packed lock old list hash"];
    for (mut world, host) in after_steps(&["SET old v", "HSET hash field v"]) {
        send(&mut world, host, writes);
        run_for(&mut world, seconds(50));
        assert_eq!(send(&mut world, host, count).0, [Value::Integer(5)]);
        run_for(&mut world, seconds(15));
        assert_eq!(send(&mut world, host, count).0, [Value::Integer(0)]);
    }
}

#[test]
fn key_that_has_expired_in_the_step_is_not_returned() {
    let before = &["SET a v EX 60", "SET b v EX 60", "HSET hash f v; HEXPIRE hash 60 FIELDS 1 f"];
    for (mut world, host) in after_steps(before) {
        let (replies, _) = send(&mut world, host, &["GET a", "SETNX b w", "HGET hash f"]);
        assert_eq!(replies, [Value::Null, Value::Integer(1), Value::Null]);
    }
}

#[test]
fn node_that_reaches_the_leader_before_a_majority_reports_the_right_ttl() {
    let mut world = cluster(1, 5, Duration::from_millis(1));
    let first = leader(&world, GROUP).expect("a leader");
    let host = (first + 1) % 5;
    for other in (0..5).filter(|other| ![first, host].contains(other)) {
        world.network.set_round_trip(host, other, Duration::from_millis(400));
    }
    send(&mut world, host, &["HSET hash f v; HEXPIRE hash 36000 FIELDS 1 f"]);
    for host in &mut world.hosts {
        host.clock.set_wall_offset(NINE_HOURS_MS);
    }
    let (replies, _) = send(&mut world, host, &["HTTL hash FIELDS 1 f"]);
    assert_eq!(replies, [Value::Array(vec![Value::Integer(3_600)])]);
}

#[test]
fn ttl_lasts_if_the_clock_of_the_leader_has_stepped_first() {
    for gap_ms in [10, 300, 1_500, 4_000] {
        let mut world = cluster(1, 3, Duration::from_millis(1));
        let host = leader(&world, GROUP).expect("a leader");
        world.hosts[host].clock.set_wall_offset(NINE_HOURS_MS);
        // The leader notices its step at once.
        world.deliver(host, Event::Timer);
        run_for(&mut world, Duration::from_millis(gap_ms));
        for host in &mut world.hosts {
            host.clock.set_wall_offset(NINE_HOURS_MS);
        }
        send(&mut world, host, &["SET lock v NX EX 60"]);
        run_for(&mut world, seconds(50));
        assert_eq!(send(&mut world, host, &["GET lock"]).0, [Value::bulk("v")], "{gap_ms} ms");
    }
}

#[test]
fn shard_accepts_no_ttl_while_most_nodes_are_still_asleep() {
    let mut scenario = quiet(3, 1);
    scenario.replicas = 1;
    let mut world = start_with_executors(1, scenario);
    let host = leader(&world, GROUP).expect("a leader");
    for (number, one) in world.hosts.iter_mut().enumerate() {
        one.clock.set_wall_offset(NINE_HOURS_MS);
        if number != host {
            one.paused_until = world.now + seconds(20);
        }
    }
    run_for(&mut world, seconds(3));
    let replies = finish(&mut world, host, async |client| {
        let mut replies = Vec::new();
        for text in ["SET plain v", "SET lock v EX 60"] {
            replies.extend(client.open().pipeline(vec![words(text)]).await);
        }
        replies
    });
    assert_eq!(replies, [Ok(Value::Line("OK".into())), Err(Outcome::NotApplied)]);
    let time_of_calls = world.hosts[host].running().expect("it runs").node.view().time();
    assert_eq!(time_of_calls, Timestamp(0), "so no field gets a deadline either");
    run_for(&mut world, seconds(20));
    send(&mut world, host, &["SET lock v EX 60"]);
    run_for(&mut world, seconds(50));
    assert_eq!(send(&mut world, host, &["EXISTS plain lock"]).0, [Value::Integer(2)]);
}

#[test]
fn leaps_of_the_leader_alone_expire_no_key_and_cost_one_short_wait() {
    // Beside a dead node, two clocks that differ do not show which one is wrong.
    for has_dead_node in [false, true] {
        let mut world = cluster(1, 3, Duration::from_millis(1));
        let host = leader(&world, GROUP).expect("a leader");
        send(&mut world, host, &["SET old v EX 60"]);
        if has_dead_node {
            world.kill((host + 1) % 3, false);
        }
        let mut waited = Duration::ZERO;
        for leaps in 1..=6 {
            world.hosts[host].clock.set_wall_offset(leaps * NINE_HOURS_MS);
            let (replies, time) = send(&mut world, host, &["GET old", "SETEX new 5 v; GET new"]);
            assert_eq!(replies, [Value::bulk("v"), Value::bulk("v")]);
            waited += time;
            run_for(&mut world, seconds(1));
        }
        assert!(waited < seconds(3), "{waited:?}");
        run_for(&mut world, seconds(10));
        let (replies, _) = send(&mut world, host, &["GET old", "GET new"]);
        assert_eq!(replies, [Value::bulk("v"), Value::Null]);
    }
}
