//! A hot key whose leader falls sick serves far fewer transactions than its clients send. They
//! wait for the verdict, and get no error.

use super::driver::{keys_in, quiet, run_for, start_with_executors};
use super::{leader, seconds};
use flotilla_gateway::Gateway;
use flotilla_protocol::keyspace::even_range;
use flotilla_sim::calls::clients::{Client, words};
use flotilla_sim::machine::sickness::Sickness;
use flotilla_sim::scenario::Scenario;
use flotilla_sim::world::World;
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

fn run(seed: u64, sickness: Sickness, kinds: &'static [&'static str]) -> Tally {
    let sick = seed as usize % HOSTS;
    let mut world = start_with_executors(seed, quiet(HOSTS, 12));
    let tally = Rc::default();
    let mut rng = Rng::new(seed);
    for host in (0..HOSTS).cycle().take(20) {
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
fn assert_no_errors(seed: u64) -> Duration {
    let slow = Sickness { syncs: DELAY, ..Sickness::default() };
    let far = Sickness { distance: DELAY, ..Sickness::default() };
    let mut longest = Duration::ZERO;
    for (sickness, kinds) in [slow, far].into_iter().flat_map(|one| LOADS.map(|kinds| (one, kinds)))
    {
        let tally = run(seed, sickness, kinds);
        assert!(tally.errors.is_empty() && tally.successes > 50, "{seed}, {sickness:?}: {tally:?}");
        longest = longest.max(tally.longest);
    }
    longest
}

#[test]
#[ignore = "takes long"]
fn transactions_on_a_hot_key_outlast_a_sick_leader() {
    let is_long = |seed| assert_no_errors(seed) > seconds(10);
    // Whether a seed has such a wait changes with every message, so further ones are tried.
    let has_long_wait = [2, 4].map(is_long).contains(&true) || (12..22).any(is_long);
    assert!(has_long_wait, "the queues were too short to test anything");
}

/// Each node has the only replica of one shard, so the home of the victim never returns.
#[test]
fn calls_outlast_a_home_in_which_they_have_no_key() {
    let mut longest = Duration::ZERO;
    for (victim, freezes) in (0..3).flat_map(|shard| [(shard, false), (shard, true)]) {
        let mut world = start_with_executors(1, Scenario { replicas: 1, ..quiet(3, 3) });
        let [(lost, victim), (a, host), (b, _)] = [0, 1, 2].map(|step| {
            let shard = (victim + step) % 3;
            let key = keys_in(even_range(shard, 3)).next().expect("each shard has keys");
            (key, leader(&world, ShardId(shard).group()).expect("a leader"))
        });
        let times = Rc::new(RefCell::new(Vec::new()));
        let push = |world: &mut World, first, second| {
            let line = format!("MULTI;RPUSH {first} 1;RPUSH {second} 1;EXEC");
            let times = Rc::clone(&times);
            world.add_client(host, async move |client| {
                for _ in 0..8 {
                    let began = client.port.now();
                    let replies =
                        client.open().pipeline(line.split(';').map(words).collect()).await;
                    assert!(replies.iter().all(Result::is_ok), "{line}: {replies:?}");
                    times.borrow_mut().push(client.port.now() - began);
                }
            });
        };
        for (first, second) in [(&lost, &a), (&a, &b), (&b, &lost)].repeat(2) {
            push(&mut world, first, second);
        }
        run_for(&mut world, Duration::from_millis(500));
        assert_eq!(times.take().len(), 48);
        if freezes {
            world.hosts[victim].paused_until = world.now + seconds(60);
        } else {
            world.kill(victim, false);
        }
        if !freezes {
            // This script has its ticket in the lost shard, although it uses no key there.
            // By then, each node has noticed the end of the process.
            run_for(&mut world, Duration::from_millis(50));
            let script = format!("EVAL return(redis.call('RPUSH',KEYS[2],1)) 2 {lost} {a}");
            world.add_client(host, async move |client| drop(client.open().ask(&script).await));
        }
        push(&mut world, &a, &b);
        run_for(&mut world, Duration::from_millis(if freezes { 2_000 } else { 300 }));
        assert_eq!(times.borrow().len(), 8, "frozen: {freezes}");
        longest = times.take().into_iter().fold(longest, Duration::max);
    }
    assert!(longest > Duration::from_millis(500), "no call has gone to a frozen home");
}
