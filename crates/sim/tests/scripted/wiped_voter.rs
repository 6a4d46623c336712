//! A voter loses its data directory, and then the leader dies. Only these two had the last
//! acknowledged entry. If the empty node were still a voter, it could elect the third one, which
//! lacks the entry.

use super::{GROUP, leader, request, seconds, three_voters};
use bytes::Bytes;
use flotilla_protocol::request::{Reply, Request};
use flotilla_sim::machine::network::HostNumber;
use flotilla_sim::world::SimEvent;
use flotilla_types::{Key, Mutation, MutationResult, NodeId, PlantedFault};
use std::assert_matches;
use std::time::Duration;

const VALUE: &[u8] = b"acknowledged";

fn key() -> Key {
    Key::new("the key").expect("a short key is a key")
}

struct Outcome {
    /// A machine that led the group while no running node had the entry.
    wrong_leader: Option<HostNumber>,
    /// The old and the new id of the node that lost its data.
    ids: (NodeId, Option<NodeId>),
    /// The value of the key after all nodes have returned.
    value: Option<Bytes>,
    violation: Option<String>,
}

/// `rejoins_first`: the wiped node has joined again before the leader dies.
fn run(seed: u64, rejoins_first: bool, plant: Option<PlantedFault>) -> Outcome {
    let mut world = three_voters(seed, plant);
    let leads = leader(&world, GROUP).expect("the group has a leader");
    let [wiped, isolated] = [1, 2].map(|step| (leads + step) % 3);
    // Only the data of the shard is cut off. The control group needs this node to admit the wiped
    // one again.
    world.isolated = Some((GROUP, isolated));
    let put = Request::Write(Mutation::put(key(), VALUE));
    let reply = request(&mut world, leads, put, seconds(5));
    assert_matches!(
        reply,
        Some(Reply::Written(MutationResult::Put { .. })),
        "seed {seed}: two of three have it: {reply:?}"
    );

    let old = world.hosts[wiped].node_id().expect("it runs");
    world.kill(wiped, true);
    if plant == Some(PlantedFault::ReseedUnderOldReplicaId) {
        world.hosts[wiped].kept_id = Some(old);
        // Otherwise they would remember the end of its log, and reveal the loss.
        for host in [leads, isolated] {
            world.kill(host, false);
            world.start(host);
        }
    }
    world.empty_data_dir(wiped);
    world.schedule(
        Duration::from_millis(20),
        SimEvent::Start(wiped, world.hosts[wiped].incarnation),
    );
    if rejoins_first {
        let until = world.now + seconds(30);
        while !world.is_member(wiped) {
            world.run_until(world.now + Duration::from_millis(1));
            assert!(
                world.now < until && world.violation.is_none(),
                "seed {seed}: it does not join: {:?}",
                world.violation
            );
        }
    }
    let new = rejoins_first.then(|| world.hosts[wiped].node_id().expect("it runs"));
    world.kill(leads, true);
    world.isolated = None;

    let mut wrong_leader = None;
    let until = world.now + seconds(40);
    while world.now < until && world.violation.is_none() {
        world.run_until(world.now + Duration::from_millis(100));
        wrong_leader = wrong_leader.or(leader(&world, GROUP));
    }
    world.schedule(Duration::ZERO, SimEvent::Start(leads, world.hosts[leads].incarnation));
    world.run_until(world.now + seconds(1));
    world.wait_until_converged();
    let value = match request(&mut world, isolated, Request::Get { key: key() }, seconds(10)) {
        Some(Reply::Value { value, .. }) => Some(value),
        _ => None,
    };
    let ids = (old, new.or(world.hosts[wiped].node_id()));
    Outcome {
        wrong_leader,
        ids,
        value,
        violation: world.violation.map(|violation| violation.to_string()),
    }
}

#[test]
fn entry_on_leader_and_wiped_voter_survives_death_of_leader() {
    for seed in 0..8 {
        for rejoins_first in [false, true] {
            let outcome = run(seed, rejoins_first, None);
            assert_eq!(outcome.violation, None, "seed {seed}, {rejoins_first}");
            assert_eq!(
                outcome.wrong_leader, None,
                "seed {seed}, {rejoins_first}: a node without the entry led"
            );
            assert_ne!(
                Some(outcome.ids.0),
                outcome.ids.1,
                "seed {seed}, {rejoins_first}: a wiped node gets a new id"
            );
            assert_eq!(outcome.value.as_deref(), Some(VALUE), "seed {seed}, {rejoins_first}");
        }
    }
}

/// Shows that the test above can fail.
#[test]
fn wiped_voter_with_old_id_loses_data() {
    let plant = Some(PlantedFault::ReseedUnderOldReplicaId);
    let loses_data = |seed: &u64| {
        let outcome = run(*seed, true, plant);
        outcome.wrong_leader.is_some()
            || outcome.violation.is_some()
            || outcome.value.as_deref() != Some(VALUE)
    };
    assert!((0..8).any(|seed| loses_data(&seed)));
}
