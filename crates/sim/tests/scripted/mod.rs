//! Tests of single situations with whole nodes.

mod bad_links;
mod batches;
mod busy_keys;
mod busy_move;
mod catching_up;
mod clock_jump;
mod compact;
mod contention;
mod control_changes;
mod dead_leader;
mod dead_members;
mod departures;
mod driver;
mod fleet;
mod forced_removal;
mod frozen_coordinator;
mod gateway;
mod index_load;
mod index_rows;
mod lost_quorum;
mod memory;
mod migrations;
mod no_effect;
mod only_replica;
mod only_shard;
mod overlapping_syncs;
mod partners;
mod pipeline_order;
mod preferred_leaders;
mod redis_failover;
mod removed_coordinator;
mod replacement;
mod reservations;
mod restart;
mod restore;
mod reused_tickets;
mod rewrites;
mod routed_calls;
mod sentinel;
mod shared_commits;
mod sick_hot_key;
mod sick_nodes;
mod slow_hosts;
mod small_disks;
mod stale_reads;
mod steady_clients;
mod succession;
mod suspend;
mod traffic;
mod transactions;
mod two_nodes;
mod unsure;
mod wiped_voter;
mod wrong_clock;

use flotilla_node::{Event, ReplyId};
use flotilla_protocol::request::{Reply, Request};
use flotilla_protocol::terms::PackedTerms;
use flotilla_sim::clients::history::Moment;
use flotilla_sim::machine::network::HostNumber;
use flotilla_sim::scenario::{Family, Scenario};
use flotilla_sim::trace::Lines;
use flotilla_sim::verdict;
use flotilla_sim::world::World;
use flotilla_types::{GroupId, PlantedFault};
use std::time::Duration;

pub(crate) const GROUP: GroupId = GroupId(1);

pub(crate) fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

pub(crate) fn three_voters(seed: u64, plant: Option<PlantedFault>) -> World {
    voters(3, seed, plant)
}

/// A cluster with one shard on all nodes, without clients and without random faults.
fn voters(count: u32, seed: u64, plant: Option<PlantedFault>) -> World {
    let mut scenario = Scenario::draw(seed, plant, Some(Family::Wipes));
    scenario.hosts = count as usize;
    scenario.grows = false;
    scenario.shards = 1;
    scenario.replicas = count;
    scenario.faults = Vec::new();
    scenario.workload.clients = 0;
    scenario.drift_ppm_max = 0;
    let mut world = World::new(seed, scenario, Lines::Dropped);
    world.healed = true;
    // Only groups with three voters count as placed.
    while if count == 1 { leader(&world, GROUP).is_none() } else { !verdict::is_placed(&world) } {
        world.run_until(world.now + Duration::from_millis(200));
        assert!(world.now < Moment(0) + seconds(60), "all nodes become voters");
    }
    world
}

pub(crate) fn leader(world: &World, group: GroupId) -> Option<HostNumber> {
    let leaders = verdict::views(world)
        .into_iter()
        .filter(|(_, view)| view.group == group && view.leader == Some(view.replica));
    leaders.max_by_key(|(_, view)| view.term).map(|(number, _)| number)
}

/// Sends a request to a node and waits for the reply.
pub(crate) fn request(
    world: &mut World,
    number: HostNumber,
    request: Request,
    timeout: Duration,
) -> Option<Reply> {
    let reply_id = ReplyId((1 << 60) + world.now.0);
    let until = world.now + timeout;
    let expires = world.hosts[number].clock.now(world.now).instant + timeout;
    world.awaited_reply = Some((reply_id.0, None));
    world.deliver(
        number,
        Event::Request { reply_id, recipient: None, terms: PackedTerms::NONE, request, expires },
    );
    while world.now < until && world.violation.is_none() {
        world.run_until(world.now + Duration::from_millis(5));
        if let Some((_, Some(_))) = &world.awaited_reply {
            break;
        }
    }
    world.awaited_reply.take().and_then(|(_, reply)| reply)
}
