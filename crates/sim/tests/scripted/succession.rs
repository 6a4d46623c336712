//! A leader fails, and only nodes that should not lead have its last write. They must not wait for
//! the others, which cannot win.

use super::driver::{key_in, quiet, run_for, send};
use super::sick_nodes::verdicts;
use super::{GROUP, leader, request, seconds};
use flotilla_protocol::admin::AdminAction;
use flotilla_protocol::request::{Reply, Request};
use flotilla_sim::machine::network::HostNumber;
use flotilla_sim::scenario::Scenario;
use flotilla_sim::trace::Lines;
use flotilla_sim::world::{Load, World};
use flotilla_types::{Key, Mutation, Slots};
use std::assert_matches;
use std::time::Duration;

const EXTRA_PAUSE_MAX: Duration = Duration::from_millis(300);
const SEEDS: u64 = 2;

/// Why the nodes of the zone z1 step back.
#[derive(Clone, Copy, Debug)]
enum Reason {
    Verdict,
    OwnCheck,
    /// As after repeated freezes.
    VerdictAndOwnCheck,
    PreferredNodes,
    PreferredZones,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    Freeze,
}

#[derive(Clone, Copy, Debug)]
struct Layout {
    voters: usize,
    stepping_back: &'static [HostNumber],
    dead: Option<HostNumber>,
}

/// In each, no other node has a majority without one that steps back.
const LAYOUTS: [Layout; 3] = [
    Layout { voters: 3, stepping_back: &[1], dead: None },
    Layout { voters: 5, stepping_back: &[1, 4], dead: None },
    Layout { voters: 5, stepping_back: &[1], dead: Some(4) },
];

fn one_shard_on(voters: usize, seed: u64) -> World {
    let scenario = Scenario { replicas: voters as u32, ..quiet(voters, 1) };
    let mut world = World::new(seed, scenario, Lines::Dropped);
    world.healed = true;
    world.load = Load::Nothing;
    run_for(&mut world, seconds(15));
    world
}

fn step_back(world: &mut World, hosts: &[HostNumber], reason: Reason) {
    let prefer =
        |names: [&str; 2]| AdminAction::PreferLeaders { names: names.map(str::to_owned).into() };
    match reason {
        Reason::Verdict => {
            for host in hosts {
                world.hosts[*host].sickness.reads = Duration::from_millis(100);
            }
        }
        Reason::OwnCheck => {
            for host in hosts {
                world.hosts[*host].clock.set_wall_offset(60_000);
            }
        }
        Reason::VerdictAndOwnCheck => {
            step_back(world, hosts, Reason::Verdict);
            return step_back(world, hosts, Reason::OwnCheck);
        }
        Reason::PreferredNodes => world.request_as_operator(prefer(["n1", "n3"])),
        Reason::PreferredZones => world.request_as_operator(prefer(["z0", "z2"])),
    }
    run_for(world, seconds(20));
    if let Reason::Verdict = reason {
        assert_eq!(verdicts(world).len(), hosts.len());
    }
}

fn put(key: Key) -> Request {
    Request::Write(Mutation::put(key, "v"))
}

/// Returns how long a write at `client` then takes.
fn fail(world: &mut World, host: HostNumber, fault: Fault, client: HostNumber) -> Duration {
    match fault {
        Fault::Kill => {
            world.kill(host, false);
            for other in 0..world.hosts.len() {
                world.close_end(other, host, true);
            }
        }
        Fault::Freeze => world.hosts[host].paused_until = world.now + seconds(60),
    }
    let start = world.now;
    let reply = request(world, client, put(Key::new("next").expect("a key")), seconds(10));
    assert_matches!(reply, Some(Reply::Written(_)));
    world.now.since(start)
}

/// The pauses if only the other nodes have the last write, and if only those that step back do.
fn pauses(layout: Layout, reason: Reason, fault: Fault, seed: u64) -> [Duration; 2] {
    [false, true].map(|have_last_write| {
        let mut world = one_shard_on(layout.voters, seed);
        step_back(&mut world, layout.stepping_back, reason);
        if let Some(dead) = layout.dead {
            world.kill(dead, false);
            run_for(&mut world, seconds(5));
        }
        let steps_back = |host: &HostNumber| layout.stepping_back.contains(host);
        let old = leader(&world, GROUP).expect("a leader");
        assert!(!steps_back(&old));
        let followers =
            (0..layout.voters).filter(|host| *host != old && Some(*host) != layout.dead);
        // An idle node would sleep through its ticks.
        for host in followers.clone() {
            send(&mut world, host, Request::Get { key: key_in(Slots::ALL) }, seconds(60));
        }
        run_for(&mut world, seconds(1));
        for host in followers.clone().filter(|host| steps_back(host) != have_last_write) {
            world.network.cut(old, host);
        }
        let last = Key::new("last").expect("a key");
        let written = send(&mut world, old, put(last.clone()), seconds(10));
        run_for(&mut world, Duration::from_millis(40));
        let is_acknowledged = written.take().is_some();
        assert!(is_acknowledged || layout.dead.is_some());

        let client = followers.clone().find(|host| !steps_back(host)).expect("a healthy follower");
        let pause = fail(&mut world, old, fault, client);
        let read = request(&mut world, client, Request::Get { key: last }, seconds(10));
        assert_matches!(read, Some(Reply::Value { .. }));
        run_for(&mut world, seconds(12));
        assert!(leader(&world, GROUP).is_some_and(|new| new != old && !steps_back(&new)));
        pause
    })
}

fn assert_short_pauses(reason: Reason) {
    let mut slow = Vec::new();
    for (fault, usual_max_ms) in [(Fault::Kill, 300), (Fault::Freeze, 1_400)] {
        for layout in LAYOUTS {
            for seed in 0..SEEDS {
                let [usual, pause] = pauses(layout, reason, fault, seed);
                let line = format!("{fault:?}, {layout:?}, seed {seed}: {usual:?}, then {pause:?}");
                println!("{reason:?}, {line}");
                if usual.as_millis() > usual_max_ms || pause > usual + EXTRA_PAUSE_MAX {
                    slow.push(line);
                }
            }
        }
    }
    assert!(slow.is_empty(), "{slow:#?}");
}

#[test]
fn node_with_a_verdict_and_the_last_write_takes_over() {
    assert_short_pauses(Reason::Verdict);
}

#[test]
fn degraded_node_with_the_last_write_takes_over() {
    assert_short_pauses(Reason::OwnCheck);
}

#[test]
fn degraded_node_with_a_verdict_and_the_last_write_takes_over() {
    assert_short_pauses(Reason::VerdictAndOwnCheck);
}

#[test]
fn node_with_the_last_write_does_not_wait_for_a_preferred_node() {
    assert_short_pauses(Reason::PreferredNodes);
}

#[test]
fn node_with_the_last_write_does_not_wait_for_a_preferred_zone() {
    assert_short_pauses(Reason::PreferredZones);
}

/// The others have not found it unreachable yet.
#[test]
fn followers_do_not_wait_for_a_successor_that_has_just_frozen() {
    let mut world = one_shard_on(5, 1);
    step_back(&mut world, &[], Reason::PreferredNodes);
    assert_eq!(leader(&world, GROUP), Some(0));
    assert!(request(&mut world, 1, put(key_in(Slots::ALL)), seconds(1)).is_some());
    world.hosts[2].paused_until = world.now + seconds(60);
    let pause = fail(&mut world, 0, Fault::Kill, 1);
    assert!(pause < Duration::from_millis(500), "{pause:?}");
}
