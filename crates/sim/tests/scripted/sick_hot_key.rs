//! A hot key whose leader falls sick serves far fewer transactions than its clients send. They
//! wait for the verdict, and get no error.

use super::driver::{keys_in, quiet, run_for};
use super::{leader, seconds};
use flotilla_gateway::Gateway;
use flotilla_protocol::keyspace::even_range;
use flotilla_sim::calls::Calls;
use flotilla_sim::calls::clients::{Client, words};
use flotilla_sim::machine::sickness::Sickness;
use flotilla_sim::scenario::Scenario;
use flotilla_sim::trace::Lines;
use flotilla_sim::world::{Load, World};
use flotilla_types::{Rng, ShardId};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

const HOSTS: usize = 5;
const DELAY: Duration = Duration::from_millis(300);
const CALL: &str = "INCR s#;DECR a#;INCR a#;HINCRBY paid # 1;HSET r# f 1";
const PLAIN: &str = "INCR s#;DECR a#;INCR a#";
/// In the first load, half of the transactions use the hot key. In the others, all do.
const LOADS: [&[&str]; 3] =
    [&[PLAIN, CALL], &[CALL, "HINCRBY paid # 1"], &["INCR s#;DECR a#;INCR paid", "INCR paid"]];

#[derive(Debug, Default)]
struct Tally {
    successes: u32,
    errors: Vec<String>,
    longest: Duration,
}

/// Sends the transactions in turn. `#` stands for a random account.
async fn transfer(client: Client, kinds: &[&str], mut rng: Rng, tally: Option<Rc<RefCell<Tally>>>) {
    let mut connection = client.open();
    let end = client.port.now() + seconds(14);
    let tally = tally.unwrap_or_default();
    for kind in kinds.iter().cycle() {
        client.port.sleep(Duration::from_millis(rng.below(200))).await;
        if client.port.now() > end {
            break;
        }
        let fill = |line: &str| words(&line.replace('#', &rng.below(256).to_string()));
        let commands = format!("MULTI;{kind};EXEC").split(';').map(fill).collect();
        let began = client.port.now();
        let reply = connection.pipeline(commands).await.pop().expect("EXEC has a reply");
        let time = client.port.now() - began;
        let mut tally = tally.borrow_mut();
        tally.longest = tally.longest.max(time);
        match reply {
            Ok(_) => tally.successes += 1,
            Err(outcome) => tally.errors.push(format!("{kind}: {outcome:?} after {time:?}")),
        }
    }
}

fn start_with_executors(seed: u64, scenario: Scenario) -> World {
    let mut world = World::new(seed, scenario, Lines::Dropped);
    world.healed = true;
    world.load = Load::Nothing;
    world.calls.insert(Rc::new(Calls::default())).has_usual_sizes.set(true);
    world.stop_calls();
    run_for(&mut world, seconds(20));
    world
}

fn run(seed: u64, sickness: Sickness, kinds: &'static [&'static str]) -> Tally {
    let sick = seed as usize % HOSTS;
    let mut world = start_with_executors(seed, quiet(HOSTS, 12));
    let tally = Rc::default();
    let mut rng = Rng::new(seed);
    for host in (0..HOSTS).cycle().take(16) {
        let tally = (host != sick).then(|| Rc::clone(&tally));
        let rng = rng.fork();
        world.add_client(host, async move |client| transfer(client, kinds, rng, tally).await);
    }
    run_for(&mut world, seconds(1));
    world.hosts[sick].sickness = sickness;
    run_for(&mut world, seconds(34));
    tally.take()
}

/// Returns the time of the slowest transaction.
fn assert_no_errors(sickness: Sickness, loads: &[&'static [&'static str]]) -> Duration {
    let mut longest = Duration::ZERO;
    for kinds in loads {
        for seed in [2, 4] {
            let tally = run(seed, sickness, kinds);
            assert!(tally.errors.is_empty() && tally.successes > 50, "{sickness:?}: {tally:?}");
            longest = longest.max(tally.longest);
        }
    }
    longest
}

#[test]
#[ignore = "takes long"]
fn transactions_on_a_hot_key_outlast_a_sick_leader() {
    let slow = assert_no_errors(Sickness { syncs: DELAY, ..Sickness::default() }, &LOADS);
    let far = assert_no_errors(Sickness { distance: DELAY, ..Sickness::default() }, &LOADS[..2]);
    assert!(slow.max(far) > seconds(10), "the queues were too short to test anything");
}

#[test]
#[ignore = "a write to the hot key alone waits behind the transactions, and ends as unknown"]
fn known_fault_writes_to_a_hot_key_outlast_a_distant_leader() {
    assert_no_errors(Sickness { distance: DELAY, ..Sickness::default() }, &LOADS[2..]);
}

#[test]
fn call_does_not_fail_for_a_hot_key_that_it_does_not_use() {
    let mut world = start_with_executors(1, Scenario { replicas: 1, ..quiet(3, 3) });
    let mut keys = [0, 1, 2].map(|shard| {
        let key = keys_in(even_range(shard, 3)).next().expect("each shard has keys");
        (key, leader(&world, ShardId(shard).group()).expect("a leader"))
    });
    keys.sort();
    let [(lowest, victim), (shared, host), (other, _)] = keys;
    let results = Rc::new(RefCell::new(Vec::new()));
    let push = |world: &mut World, key| {
        let line = format!("MULTI;RPUSH {shared} 1;RPUSH {key} 1;EXEC");
        let results = Rc::clone(&results);
        world.add_client(host, async move |client| {
            let mut replies = client.open().pipeline(line.split(';').map(words).collect()).await;
            results.borrow_mut().push(replies.pop().expect("EXEC has a reply").is_ok());
        });
    };
    // Both keys become hot, so all calls with one of them go to the leader of the lower one.
    for _ in 0..8 {
        push(&mut world, &lowest);
    }
    run_for(&mut world, Duration::from_millis(500));
    assert_eq!(results.take(), [true; 8]);

    world.kill(victim, false);
    run_for(&mut world, Duration::from_millis(500));
    push(&mut world, &other);
    run_for(&mut world, Duration::from_millis(500));
    assert!(results.borrow().is_empty(), "the call has not followed the hot key");
    run_for(&mut world, seconds(25));
    assert_eq!(results.take(), [true]);
}
