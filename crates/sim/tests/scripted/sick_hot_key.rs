//! A hot key whose leader falls sick serves far fewer transactions than its clients send. They
//! wait for the verdict, and get no error.

use super::driver::{quiet, run_for};
use super::seconds;
use flotilla_gateway::Gateway;
use flotilla_sim::calls::Calls;
use flotilla_sim::calls::clients::{Client, words};
use flotilla_sim::machine::sickness::Sickness;
use flotilla_sim::trace::Lines;
use flotilla_sim::world::{Load, World};
use flotilla_types::Rng;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

const HOSTS: usize = 5;
const DELAY: Duration = Duration::from_millis(300);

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
    let mut world = World::new(seed, quiet(HOSTS, 12), Lines::Dropped);
    world.healed = true;
    world.load = Load::Nothing;
    world.calls.insert(Rc::new(Calls::default())).has_usual_sizes.set(true);
    world.stop_calls();
    run_for(&mut world, seconds(20));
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

#[test]
#[ignore = "takes long"]
fn transactions_on_a_hot_key_outlast_a_sick_leader() {
    const CALL: &str = "INCR s#;DECR a#;INCR a#;HINCRBY paid # 1;HSET r# f 1";
    const PLAIN: &str = "INCR s#;DECR a#;INCR a#";
    let slow_syncs = Sickness { syncs: DELAY, ..Sickness::default() };
    let distance = Sickness { distance: DELAY, ..Sickness::default() };
    let mut longest = Duration::ZERO;
    for (sickness, kinds) in [
        (slow_syncs, &[PLAIN, CALL]),
        (distance, &[PLAIN, CALL]),
        (slow_syncs, &["INCR s#;DECR a#;INCR paid", "INCR paid"]),
        (slow_syncs, &[CALL, "HINCRBY paid # 1"]),
    ] {
        for seed in [2, 4] {
            let tally = run(seed, sickness, kinds);
            assert!(tally.errors.is_empty() && tally.successes > 50, "{sickness:?}: {tally:?}");
            longest = longest.max(tally.longest);
        }
    }
    assert!(longest > seconds(10), "the queues were too short to test anything");
}
