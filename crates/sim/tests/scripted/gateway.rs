//! Each operation of the gateway repeats without a pause while its shard splits and merges.

use super::seconds;
use flotilla_gateway::ranges::{self, KeyPages, TimeLimit};
use flotilla_gateway::{Admission, AdmissionLimits, Gateway, requests};
use flotilla_protocol::admin::AdminAction;
use flotilla_sim::calls::Calls;
use flotilla_sim::scenario::Scenario;
use flotilla_sim::trace::Lines;
use flotilla_sim::verdict::desired;
use flotilla_sim::world::{Load, World};
use flotilla_types::{
    Change, Key, KeyRange, Mutation, MutationResult, Operation, Pools, Space, Transaction,
};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(10);
const LIMIT: TimeLimit = TimeLimit::PerRequest(TIMEOUT);
const KEYS: u64 = 8;

/// An operation, which has its own database.
struct Round {
    node: Rc<dyn Gateway>,
    database: Space,
    number: u64,
}

impl Round {
    fn key(&self, name: impl ToString) -> Key {
        Key::in_space(self.database, name.to_string()).expect("a key")
    }

    /// Some of the keys move, and some stay.
    async fn put_all(&self) {
        let put = |name| Operation::Write(Mutation::put(self.key(name), "value"));
        let puts = requests::transact(Transaction::of((0..KEYS).map(put).collect()));
        assert!(puts.send(&*self.node, TIMEOUT).await.expect("a reply").succeeded);
    }
}

async fn get(round: &Round) {
    let get = requests::get(round.key(round.number % KEYS));
    assert_eq!(
        get.send(&*round.node, TIMEOUT).await.expect("a reply").row.expect("a row").value,
        "value"
    );
}

async fn write(round: &Round) {
    let write = requests::write(Mutation::new(round.key("a"), Change::Increment { by: 1 }));
    let result = write.send(&*round.node, TIMEOUT).await.expect("a reply");
    let MutationResult::Incremented { value, .. } = result else { panic!("{result:?}") };
    assert_eq!(value as u64, round.number + 1);
}

async fn scan(round: &Round) {
    let pages = KeyPages::new(&*round.node, KeyRange::all(round.database), LIMIT);
    assert_eq!(pages.count().await, Ok(KEYS));
}

async fn count(round: &Round) {
    let mut total = 0;
    for shard in ranges::count(&*round.node, TIMEOUT).await.expect("a reply") {
        total += shard.keys_in(round.database, &*round.node, LIMIT).await.expect("a reply");
    }
    assert_eq!(total, KEYS);
}

async fn delete_range(round: &Round) {
    let range = KeyRange::all(round.database);
    let admission =
        Admission::new(AdmissionLimits { requests_max: 9, pools: Pools::uniform(512 << 10) });
    assert_eq!(ranges::delete_range(&*round.node, &admission, range, LIMIT).await, Ok(KEYS));
    round.put_all().await;
}

/// Returns the number of finished rounds.
fn repeat(world: &mut World, number: usize, run: impl AsyncFn(&Round) + 'static) -> Rc<Cell<u64>> {
    let finished = Rc::new(Cell::new(0));
    let count = Rc::clone(&finished);
    let database = Space::databases().nth(number).expect("a database");
    world.add_client(number % 3, async move |client| {
        let mut round = Round { node: client.port, database, number: 0 };
        round.put_all().await;
        loop {
            run(&round).await;
            round.number += 1;
            count.set(round.number);
        }
    });
    finished
}

#[test]
fn each_operation_is_exact_during_a_split_and_a_merge() {
    let mut scenario = Scenario::quiet(3, 1);
    scenario.node.memory.history_bytes = 16 << 20;
    let world = &mut World::new(1, scenario, Lines::Dropped);
    world.healed = true;
    world.load = Load::Nothing;
    world.calls = Some(Rc::new(Calls::default()));
    world.stop_calls();
    world.run_until(world.now + seconds(15));
    let rounds = [
        repeat(world, 0, get),
        repeat(world, 1, write),
        repeat(world, 2, Round::put_all),
        repeat(world, 3, scan),
        repeat(world, 4, count),
        repeat(world, 5, delete_range),
    ];
    let split = AdminAction::Split { shard: 0, slot: Some(8_192) };
    for (action, shards) in [(split, 2), (AdminAction::Merge { shards: [0, 1] }, 1)] {
        world.request_as_operator(action);
        let has_ended = (0..200).any(|_| {
            world.run_until(world.now + Duration::from_millis(100));
            let layout = desired(world).expect("a control leader").0.layout;
            layout.slots.shard_count() == shards && layout.migrations.is_empty()
        });
        assert!(has_ended, "no {shards} shards after 20 s: {:?}", world.violation);
        let before = rounds.each_ref().map(|count| count.get());
        world.run_until(world.now + seconds(1));
        for (count, before) in rounds.iter().zip(before) {
            assert!(0 < before && before < count.get(), "{rounds:?}");
        }
    }
    assert_eq!(world.violation, None);
}
