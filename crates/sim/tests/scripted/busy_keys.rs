//! The checker of the wait: without a fault, no wait for a busy key ends by a timer, and no attempt
//! is passed without bound (docs/internals/busy-keys.md).

use super::driver::{quiet, run_for, start_with_executors};
use super::seconds;
use flotilla_api::redis::Value;
use flotilla_feed::{Backup, Sequel};
use flotilla_gateway::{Gateway, requests};
use flotilla_sim::calls::clients::{Client, words};
use flotilla_sim::scenario::{Latency, Scenario};
use flotilla_sim::world::World;
use flotilla_types::{Change, Instant, Key, Mutation, Operation, PlantedFault, Rng, Transaction};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

/// A round trip and a sync.
pub(super) const COMMIT: Duration = Duration::from_millis(2);
const LOAD_TIME: Duration = Duration::from_millis(700);
const POINT_INTERVAL: Duration = Duration::from_millis(200);
const SCRIPT: &str = "EVAL return{redis.call('DECR',KEYS[1]),redis.call('INCR',KEYS[2])} 2 <a> <b>";
const MULTI: &str = "MULTI;DECR <a>;INCR <b>;EXEC";
const HTTP: &str = "a transaction without a connection";
const PLAIN: &str = "INCR <a>";
/// A client waits for its replies at each bar.
const WATCH: &str = "WATCH <a> <b>|MGET <a> <b>|MULTI;DECR <a>;INCR <b>;EXEC";
const TOTALS: &str =
    "WATCH <own>|GET <own>|MULTI;SET <new> x;HSET <own>/h f x;INCR t1;INCR t2;EXEC";
/// It reads the time, and does not use its last key.
const HOMELESS: &str = "EVAL return{redis.call('TIME'),redis.call('INCR',KEYS[1]),\
                        redis.call('INCR',KEYS[2])} 3 <a> <b> <c>";
const FORMS: [&str; 12] = [
    SCRIPT,
    MULTI,
    HTTP,
    PLAIN,
    WATCH,
    TOTALS,
    "MSET <a> 1 <b> 2 <c> 3",
    "MULTI;PING;HINCRBY <a>/h f 1;INCR <b>;GET <c>;EXEC",
    "EVAL return{redis.call('INCR','<a>'),redis.call('INCR','<b>')} 1 <own>",
    "EVAL return{redis.call('INCR','<a>'),redis.call('GET','<b>')} 0",
    "EVAL return{redis.call('GET',KEYS[1]),redis.call('GET',KEYS[2])} 3 <a> <b> <c>",
    HOMELESS,
];

#[derive(Clone, Debug)]
struct Load {
    hosts: usize,
    clients: usize,
    keys: u64,
    /// A key is the lowest of so many random ones.
    skew: u64,
    forms: Vec<&'static str>,
    pause_max: Duration,
    has_backup: bool,
}

#[derive(Default)]
struct Tally {
    /// The time of each step that has ended.
    steps: Vec<(Duration, &'static str)>,
    successes: usize,
    ended_clients: usize,
    faults: Vec<String>,
}

impl Load {
    fn draw(rng: &mut Rng) -> Load {
        Load {
            hosts: *rng.pick(&[1, 3, 3, 5]).expect("not empty"),
            clients: rng.between(2, 32) as usize,
            keys: 1 << rng.between(1, 7),
            skew: rng.between(1, 3),
            forms: (0..rng.between(1, 5)).map(|_| *rng.pick(&FORMS).expect("not empty")).collect(),
            pause_max: COMMIT * rng.below(10) as u32,
            has_backup: rng.chance(1, 3),
        }
    }

    fn of(clients: usize, keys: u64, forms: &[&'static str]) -> Load {
        let forms = forms.to_vec();
        Load { hosts: 3, clients, keys, skew: 1, forms, pause_max: 10 * COMMIT, has_backup: false }
    }

    /// Each other client may go first, with a try, a reservation and a commit.
    fn wait_max(&self) -> Duration {
        COMMIT * (30 + 5 * self.clients as u32)
    }

    fn key(&self, rng: &mut Rng) -> String {
        format!("account{}", (0..self.skew).map(|_| rng.below(self.keys)).min().unwrap_or(0))
    }
}

async fn repeat(client: Client, load: Load, mut rng: Rng, tally: Rc<RefCell<Tally>>) {
    let port = &*client.port;
    let mut connection = client.open();
    let own = rng.next_u64().to_string();
    let end = port.now() + LOAD_TIME;
    while port.now() < end {
        port.sleep(load.pause_max.mul_f64(rng.unit())).await;
        let [a, b, c] = [(); 3].map(|()| load.key(&mut rng));
        let mut reply = Ok(Value::OK);
        for step in rng.pick(&load.forms).expect("not empty").split('|') {
            let began = port.now();
            reply = if step == HTTP {
                let key = |name: &String| Key::new(name.clone()).expect("short");
                let add =
                    |name| Operation::Write(Mutation::new(key(name), Change::Increment { by: 1 }));
                let request = requests::transact(Transaction::of(vec![add(&a), add(&b)]));
                request.send(port, seconds(10)).await.map(|_| Value::OK).map_err(|one| one.outcome)
            } else {
                let new = rng.next_u64().to_string();
                let names =
                    [("<a>", &a), ("<b>", &b), ("<c>", &c), ("<own>", &own), ("<new>", &new)];
                let text =
                    names.iter().fold(step.to_owned(), |text, (from, to)| text.replace(from, to));
                connection
                    .pipeline(text.split(';').map(words).collect())
                    .await
                    .pop()
                    .expect("a reply")
            };
            let mut tally = tally.borrow_mut();
            tally.steps.push((port.now() - began, step));
            tally.faults.extend(reply.as_ref().err().map(|outcome| format!("{step}: {outcome:?}")));
        }
        tally.borrow_mut().successes += usize::from(reply != Ok(Value::NullArray));
    }
    tally.borrow_mut().ended_clients += 1;
}

async fn back_up(client: Client, tally: Rc<RefCell<Tally>>) {
    let port = client.port;
    let mut backup =
        Backup::open_continuous(port.clone(), 1, POINT_INTERVAL, None).await.expect("no fault");
    let (mut last, end): (Instant, _) = (port.now(), port.now() + LOAD_TIME);
    while last < end {
        if let Sequel::Point { .. } = backup.next_block().await.expect("no fault").sequel {
            if port.now() - last >= 2 * POINT_INTERVAL {
                tally.borrow_mut().faults.push("the backup has skipped a point".to_owned());
            }
            last = port.now();
        }
    }
    tally.borrow_mut().ended_clients += 1;
}

/// Neither the busy keys nor a backup's pause for them may delay this client much.
async fn set_unrelated_keys(client: Client, tally: Rc<RefCell<Tally>>) {
    let mut connection = client.open();
    let end = client.port.now() + LOAD_TIME;
    for number in (0..).take_while(|_| client.port.now() < end) {
        let began = client.port.now();
        let reply = connection.ask(&format!("SET unrelated{number} 1")).await;
        let time = client.port.now() - began;
        if reply.is_err() || time > 20 * COMMIT {
            tally
                .borrow_mut()
                .faults
                .push(format!("an unrelated SET got {reply:?} after {time:?}"));
        }
    }
    tally.borrow_mut().ended_clients += 1;
}

/// A cluster in which a commit takes [`COMMIT`].
pub(super) fn timed(hosts: usize, shards: u32) -> Scenario {
    let mut scenario = quiet(hosts, shards);
    scenario.link = Latency { min_us: 480, max_us: 520 };
    scenario.disk = Latency { min_us: 950, max_us: 1_050 };
    scenario.store = Latency { min_us: 10, max_us: 50 };
    scenario.small_bytes_max = 64 << 10;
    scenario
}

fn start(seed: u64, hosts: usize, plant: Option<PlantedFault>) -> World {
    let mut scenario = timed(hosts, 2 * hosts.max(3) as u32);
    (scenario.plant, scenario.node.fault) = (plant, plant);
    start_with_executors(seed, scenario)
}

fn run(seed: u64, load: &Load, plant: Option<PlantedFault>) -> Tally {
    let mut world = start(seed, load.hosts, plant);
    let tally = Rc::<RefCell<Tally>>::default();
    let mut rng = Rng::new(seed);
    for host in (0..load.hosts).cycle().take(load.clients) {
        let (load, rng, tally) = (load.clone(), rng.fork(), Rc::clone(&tally));
        world.add_client(host, async move |client| repeat(client, load, rng, tally).await);
    }
    if load.has_backup {
        let shared = Rc::clone(&tally);
        world.add_client(0, async move |client| set_unrelated_keys(client, shared).await);
        let tally = Rc::clone(&tally);
        world.add_client(0, async move |client| back_up(client, tally).await);
    }
    // A forgotten reservation expires in this time too.
    run_for(&mut world, seconds(8));
    let mut tally = tally.take();
    tally.steps.sort();
    let nodes = world.hosts.iter_mut().filter_map(|host| host.running());
    if let expired @ 1.. = nodes.map(|one| one.node.stats().reservations_expired).sum::<u64>() {
        tally.faults.push(format!("{expired} reservations have expired"));
    }
    if let Some(slowest) = tally.steps.last().filter(|(time, _)| *time > load.wait_max()) {
        tally.faults.push(format!("a step has waited too long: {slowest:?}"));
    }
    if tally.ended_clients < load.clients + 2 * usize::from(load.has_backup) {
        tally.faults.push("a client still waits".to_owned());
    }
    tally
}

fn find_faults(seeds: std::ops::Range<u64>) -> impl Iterator<Item = String> {
    seeds.filter_map(move |seed| {
        let load = Load::draw(&mut Rng::new(seed));
        Some(format!("seed {seed}: {}: {load:?}", run(seed, &load, None).faults.first()?))
    })
}

#[test]
fn no_wait_ends_by_a_timer() {
    assert_eq!(find_faults(0..6).next(), None);
}

#[test]
#[ignore = "long"]
fn proof_of_many_loads_in_which_no_wait_ends_by_a_timer() {
    let faults = Vec::from_iter(find_faults(6..50));
    assert!(faults.is_empty(), "{faults:#?}");
}

#[test]
fn checker_finds_deadlocks() {
    let load = Load::of(16, 10, &[HOMELESS, HTTP, HTTP]);
    for plant in [PlantedFault::CommitWaitsWithReservation, PlantedFault::ReservationsOutOfOrder] {
        let has_faults = |seed, plant| !run(seed, &load, plant).faults.is_empty();
        let seed = (0..10).find(|seed| has_faults(*seed, Some(plant)));
        assert!(seed.is_some_and(|seed| !has_faults(seed, None)), "{plant:?}: {seed:?}");
    }
}

/// Without homes, these loads get about half of their rates.
#[test]
fn calls_on_busy_keys_share_their_commits() {
    let totals = Load { pause_max: Duration::ZERO, ..Load::of(6, 1, &[TOTALS]) };
    for (load, rate_min) in [(Load::of(24, 10, &[SCRIPT, MULTI]), 1.6), (totals, 0.7)] {
        let rate = run(1, &load, None).successes as f64 / LOAD_TIME.div_duration_f64(COMMIT);
        assert!(rate >= rate_min, "{rate} per commit: {load:?}");
    }
}
