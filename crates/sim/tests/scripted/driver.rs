//! Runs a cluster whose only requests and faults come from the test.

use super::seconds;
use flotilla_node::{Event, ReplyId};
use flotilla_protocol::keyspace::even_range;
use flotilla_protocol::request::{Reply, Request};
use flotilla_protocol::terms::PackedTerms;
use flotilla_sim::calls::Calls;
use flotilla_sim::calls::clients::Client;
use flotilla_sim::machine::network::HostNumber;
use flotilla_sim::scenario::Scenario;
use flotilla_sim::trace::Lines;
use flotilla_sim::world::{Load, ReplySlot, Waiter, World};
use flotilla_types::{Change, Key, Mutation, Operation, Slots, Transaction};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

const STEP: Duration = Duration::from_millis(2);

pub(super) fn quiet(hosts: usize, shards: u32) -> Scenario {
    Scenario::quiet(hosts, shards)
}

pub(super) fn start(scenario: Scenario) -> World {
    let mut world = World::new(1, scenario, Lines::Dropped);
    world.healed = true;
    world.load = Load::Nothing;
    run_for(&mut world, seconds(15));
    world
}

pub(super) fn start_with_executors(seed: u64, scenario: Scenario) -> World {
    let mut world = World::new(seed, scenario, Lines::Dropped);
    world.healed = true;
    world.load = Load::Nothing;
    world.calls.insert(Rc::new(Calls::default())).has_usual_sizes.set(true);
    world.stop_calls();
    run_for(&mut world, seconds(20));
    world
}

pub(super) fn run_for(world: &mut World, time: Duration) {
    world.run_until(world.now + time);
    assert_eq!(world.violation, None);
}

/// Sends a request without waiting for its reply.
pub(super) fn send(
    world: &mut World,
    host: HostNumber,
    request: Request,
    timeout: Duration,
) -> ReplySlot {
    send_with_terms(world, host, request, PackedTerms::NONE, timeout)
}

pub(super) fn send_with_terms(
    world: &mut World,
    host: HostNumber,
    request: Request,
    terms: PackedTerms,
    timeout: Duration,
) -> ReplySlot {
    let slot = ReplySlot::default();
    let reply_id = ReplyId(world.add_waiter(Waiter::Test(slot.clone()), host));
    let expires = world.hosts[host].clock.now(world.now).instant + timeout;
    world.deliver(host, Event::Request { reply_id, recipient: None, request, terms, expires });
    slot
}

/// Runs a Redis client until it ends.
pub(super) fn finish<T: 'static>(
    world: &mut World,
    host: HostNumber,
    work: impl AsyncFnOnce(Client) -> T + 'static,
) -> T {
    let result = Rc::new(Cell::new(None));
    let shared = Rc::clone(&result);
    world.add_client(host, async move |client| shared.set(Some(work(client).await)));
    let mut steps = (0..3_000).map(|_| {
        run_for(world, Duration::from_millis(10));
        result.take()
    });
    steps.find_map(|result| result).expect("the client ends within 30 s")
}

pub(super) fn keys_in(slots: Slots) -> impl Iterator<Item = Key> {
    let keys = (0..u32::MAX).map(|number| Key::new(format!("k{number}")).expect("a key"));
    keys.filter(move |key| slots.has_key(key))
}

pub(super) fn key_in(slots: Slots) -> Key {
    keys_in(slots).next().expect("each slot has keys")
}

/// The last host increments a key in each of two shards, and freezes for 25 s. The shards prepare
/// and commit, but their votes do not arrive: its incoming links stay cut.
pub(super) fn freeze_coordinator(world: &mut World) -> ([Key; 2], ReplySlot) {
    let coordinator = world.hosts.len() - 1;
    let keys = [0, 1].map(|shard| key_in(even_range(shard, 2)));
    for other in 0..coordinator {
        world.network.cut(other, coordinator);
    }
    let reply = send(world, coordinator, increment_all(keys.clone()), seconds(60));
    run_for(world, Duration::from_millis(200));
    world.hosts[coordinator].paused_until = world.now + seconds(25);
    for other in 0..coordinator {
        world.close_end(coordinator, other, false);
    }
    (keys, reply)
}

pub(super) fn increment_all(keys: impl IntoIterator<Item = Key>) -> Request {
    let increment = |key| Operation::Write(Mutation::new(key, Change::Increment { by: 1 }));
    Request::Transaction(Box::new(Transaction::of(keys.into_iter().map(increment).collect())))
}

/// Clients on the first three nodes. Each repeats its request as soon as it has the reply.
pub(super) struct Repeaters {
    clients: Vec<(Request, Option<ReplySlot>)>,
}

impl Repeaters {
    pub(super) fn new(requests: impl Iterator<Item = Request>) -> Repeaters {
        Repeaters { clients: requests.map(|request| (request, None)).collect() }
    }

    pub(super) fn add(&mut self, request: Request) {
        self.clients.push((request, None));
    }

    /// Returns the replies that arrive in this time.
    pub(super) fn run_for(&mut self, world: &mut World, time: Duration) -> Vec<Reply> {
        let end = world.now + time;
        let mut replies = Vec::new();
        while world.now < end {
            for (number, (request, in_flight)) in self.clients.iter_mut().enumerate() {
                if let Some(slot) = in_flight {
                    let Some(reply) = slot.take() else { continue };
                    replies.push(reply);
                }
                *in_flight = Some(send(world, number % 3, request.clone(), seconds(10)));
            }
            run_for(world, STEP);
        }
        replies
    }
}
