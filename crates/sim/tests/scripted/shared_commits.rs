//! Counts the commits, reservations and waits of calls on shared keys, with six spread shards
//! (docs/internals/executor.md).

use super::busy_keys::{COMMIT, timed};
use super::driver::{run_for, start_with_executors};
use super::seconds;
use Role::{Pauser, Producer, Repeater, Worker};
use flotilla_api::redis::Value;
use flotilla_gateway::Gateway;
use flotilla_sim::calls::clients::{Client, eval, words};
use flotilla_sim::world::World;
use flotilla_types::Rng;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

const HOSTS: usize = 3;
/// The keys find their home in this time.
const WARM_UP_COMMITS: u32 = 60;
const COUNTED_COMMITS: u32 = 200;
const PUSH: &str = "LPUSH <name> x";
const STORE_AND_PUSH: &str = "MULTI;HSET job:<new> data x;LPUSH <name> <new>;EXEC";
const SET_AND_COUNT: &str = "MULTI;SET <own> x;INCR count:<name>;EXEC";
const TRANSFER: &str = "MULTI;DECR <a>;INCR <b>;EXEC";
const TRANSFER_SCRIPT: &str =
    "EVAL return{redis.call('DECR',KEYS[1]),redis.call('INCR',KEYS[2])} 2 <a> <b>";
/// The scripts of a queue like BullMQ. Their keys are those of `QUEUE_KEYS`, and that of the job.
const ADD_JOB: &str = "local id = redis.call('INCR', KEYS[4]) \
                       redis.call('HSET', KEYS[4] .. id, 'data', 'x') \
                       redis.call('LPUSH', KEYS[1], id) \
                       return redis.call('ZADD', KEYS[3], 0, 'wake')";
const NEXT_JOB: &str = "local done = redis.call('LREM', KEYS[2], 1, ARGV[1]) \
                        if done > 0 then redis.call('DEL', KEYS[4] .. ARGV[1]) end \
                        local id = redis.call('RPOPLPUSH', KEYS[1], KEYS[2]) \
                        if id then redis.call('HSET', KEYS[4] .. id, 'state', 'active') end \
                        return id";
const QUEUE_KEYS: &str = "4 <name>:wait <name>:active <name>:marker <name>:id";

#[derive(Clone, Copy)]
enum Role {
    /// Repeats these commands, with a pause of up to so many commits.
    Repeater(&'static str, u32),
    /// The same with a fixed pause of one commit.
    Pauser(&'static str),
    Producer,
    /// Finishes a job and takes the next one, or blocks if there is none.
    Worker,
}

#[derive(Default)]
struct Tally {
    /// The time of each request or job that has ended.
    times: Vec<Duration>,
    is_ending: bool,
}

/// Times are in commits. An operation is the request of a repeater, or a finished job.
#[derive(Debug)]
struct Counts {
    operations_per_commit_time: f64,
    commits_per_operation: f64,
    conflicts_per_operation: f64,
    reservations_per_commit: f64,
    mean_time: f64,
    p99_time: f64,
    time_max: f64,
}

fn names() -> impl Iterator<Item = String> {
    let mut rng = Rng::new(1);
    std::iter::repeat_with(move || format!("queue{}", rng.below(1_000_000)))
}

async fn serve(client: Client, number: usize, role: Role, name: String, tally: Rc<RefCell<Tally>>) {
    let port = &*client.port;
    let mut connection = client.open();
    connection.divides_writes = false;
    let mut rng = Rng::new(number as u64);
    let keys = QUEUE_KEYS.replace("<name>", &name);
    let mut job = None;
    while !tally.borrow().is_ending {
        match role {
            Role::Repeater(_, 0) | Role::Producer | Role::Worker => {}
            Role::Repeater(_, commits) => port.sleep((commits * COMMIT).mul_f64(rng.unit())).await,
            Role::Pauser(_) => port.sleep(COMMIT).await,
        }
        let began = port.now();
        let commands = match role {
            Role::Repeater(text, _) | Role::Pauser(text) => {
                let text = text
                    .replace("<new>", &format!("<name>:{}", rng.next_u64()))
                    .replace("<own>", &format!("<name>:own{number}"))
                    .replace("<a>", &format!("<name>:{}", rng.below(10)))
                    .replace("<b>", &format!("<name>:{}", rng.below(10)));
                text.replace("<name>", &name).split(';').map(words).collect()
            }
            Role::Producer => vec![eval(ADD_JOB, &keys)],
            Role::Worker => {
                vec![eval(NEXT_JOB, &format!("{keys} {}", job.as_deref().unwrap_or("none")))]
            }
        };
        let reply = connection.pipeline(commands).await.pop().expect("a reply").expect("no fault");
        if !matches!(role, Role::Producer | Role::Worker) || job.take().is_some() {
            tally.borrow_mut().times.push(port.now() - began);
        }
        match (role, reply) {
            (Role::Worker, Value::Bulk(id)) => job = Some(id.escape_ascii().to_string()),
            (Role::Worker, _) => {
                connection.ask(&format!("BZPOPMIN {name}:marker 0.05")).await.expect("no fault");
            }
            _ => {}
        }
    }
}

/// The clients use the nodes in turn.
fn count(world: &mut World, name: &str, clients: &[(usize, Role)]) -> Counts {
    let tally = Rc::<RefCell<Tally>>::default();
    let roles = clients.iter().flat_map(|(count, role)| std::iter::repeat_n(*role, *count));
    for (number, role) in roles.enumerate() {
        let (name, tally) = (name.to_owned(), Rc::clone(&tally));
        let work = async move |client| serve(client, number, role, name, tally).await;
        world.add_client(number % HOSTS, work);
    }
    let stats = world.calls.as_ref().expect("it has executors").executor_stats.clone();
    let read = || [&stats.commits, &stats.conflicts, &stats.reservations].map(|n| n.load(Relaxed));
    run_for(world, WARM_UP_COMMITS * COMMIT);
    let before = read();
    tally.borrow_mut().times.clear();
    run_for(world, COUNTED_COMMITS * COMMIT);
    let after = read();
    let [commits, conflicts, reservations] = [0, 1, 2].map(|at| (after[at] - before[at]) as f64);
    let mut times = tally.replace(Tally { is_ending: true, ..Tally::default() }).times;
    run_for(world, 50 * COMMIT);
    assert_eq!(stats.waiting_calls.load(Relaxed), 0, "a call still waits");

    times.sort();
    let times = Vec::from_iter(times.iter().map(|time| time.div_duration_f64(COMMIT)));
    let operations = times.len() as f64;
    Counts {
        operations_per_commit_time: operations / f64::from(COUNTED_COMMITS),
        commits_per_operation: commits / operations,
        conflicts_per_operation: conflicts / operations,
        reservations_per_commit: reservations / commits,
        mean_time: times.iter().sum::<f64>() / operations,
        p99_time: times[times.len() * 99 / 100],
        time_max: times[times.len() - 1],
    }
}

fn start() -> World {
    start_with_executors(1, timed(HOSTS, 6))
}

/// For figures that vary with the seed. Any change of a message gives a seed other timings.
fn start_several() -> Vec<World> {
    (1..=3).map(|seed| start_with_executors(seed, timed(HOSTS, 6))).collect()
}

fn median(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    figures[figures.len() / 2]
}

#[test]
fn clients_of_one_list_share_full_commits() {
    let mut world = start();
    let many = count(&mut world, "list", &[(63, Repeater(PUSH, 0))]);
    assert!(many.commits_per_operation <= 0.02, "{many:?}");
    let two = count(&mut world, "list", &[(2, Repeater(PUSH, 0))]);
    assert!(two.commits_per_operation <= 0.55, "{two:?}");
}

/// At a follower, the links and the sync take 1.5 commits, and the simulated threads 0.6.
#[test]
fn lone_client_never_waits() {
    let mut world = start();
    for name in names().take(3) {
        let counts = count(&mut world, &name, &[(1, Repeater(PUSH, 0))]);
        assert!(counts.mean_time <= 2.15, "{name}: {counts:?}");
    }
}

/// Each request waits for half of a commit in flight, and then for its own.
#[test]
fn no_pass_waits_for_clients_that_pause() {
    let mut world = start();
    let counts = count(&mut world, "list", &[(24, Repeater(PUSH, 10))]);
    assert!(counts.mean_time <= 2.55, "{counts:?}");
    let mixed = count(&mut world, "list", &[(12, Repeater(PUSH, 0)), (24, Repeater(PUSH, 10))]);
    assert!(mixed.mean_time <= 2.65, "{mixed:?}");
}

#[test]
fn jobs_need_no_reservations_whatever_the_name_of_their_queue() {
    let mut world = start();
    for name in names().take(4) {
        for commands in [STORE_AND_PUSH, SET_AND_COUNT] {
            let counts = count(&mut world, &name, &[(48, Pauser(commands))]);
            assert!(counts.operations_per_commit_time >= 10.0, "{name}, {commands}: {counts:?}");
            assert!(counts.reservations_per_commit <= 0.1, "{name}, {commands}: {counts:?}");
        }
    }
}

/// Most commits have only the list, and take longer at any node but its leader.
#[test]
fn home_of_a_busy_list_is_at_its_leader() {
    let mut worlds = start_several();
    for name in names().take(4) {
        let clients = [(3, Repeater(STORE_AND_PUSH, 20)), (12, Repeater(PUSH, 0))];
        let times = worlds.iter_mut().map(|world| count(world, &name, &clients).mean_time);
        let time = median(times.collect());
        assert!(time <= 2.55, "{name}: {time}");
    }
}

/// Single runs need between 0.17 and 0.32 commits for a job, depending on the seed.
#[test]
fn blocked_workers_share_the_commits_of_their_queue() {
    let mut commits = Vec::new();
    for mut world in start_several() {
        for name in names().take(6) {
            let counts = count(&mut world, &name, &[(6, Producer), (20, Worker)]);
            assert!(counts.commits_per_operation <= 0.35, "{name}: {counts:?}");
            assert!(counts.conflicts_per_operation <= 0.005, "{name}: {counts:?}");
            commits.push(counts.commits_per_operation);
        }
    }
    assert!(median(commits.clone()) <= 0.22, "{commits:?}");
}

#[test]
fn transfers_among_ten_accounts_keep_short_waits() {
    let mut world = start();
    let roles = [Repeater(TRANSFER, 10), Repeater(TRANSFER_SCRIPT, 10), Repeater(TRANSFER, 0)];
    for (name, role) in names().zip(roles) {
        let counts = count(&mut world, &name, &[(24, role)]);
        assert!(counts.operations_per_commit_time >= 1.6, "{name}: {counts:?}");
        assert!(counts.p99_time <= 30.0 && counts.time_max <= 55.0, "{name}: {counts:?}");
        assert!(counts.reservations_per_commit <= 0.2, "{name}: {counts:?}");
    }
}

#[derive(Default)]
struct Jobs {
    pushed: Vec<String>,
    popped: Vec<String>,
    is_ending: bool,
}

async fn push_jobs(client: Client, number: usize, jobs: Rc<RefCell<Jobs>>) {
    let mut connection = client.open();
    for serial in (0..).take_while(|_| !jobs.borrow().is_ending) {
        let job = format!("{number}-{serial}");
        let text = format!("MULTI;INCR added;LLEN urgent;LPUSH usual {job};EXEC");
        let replies = connection.pipeline(text.split(';').map(words).collect()).await;
        assert!(replies.iter().all(Result::is_ok), "{replies:?}");
        jobs.borrow_mut().pushed.push(job);
        client.port.sleep(5 * COMMIT).await;
    }
}

async fn pop_jobs(client: Client, jobs: Rc<RefCell<Jobs>>) {
    let mut connection = client.open();
    loop {
        let reply = connection.ask("BRPOP urgent usual 0").await;
        let Ok(Value::Array(pair)) = &reply else { panic!("{reply:?}") };
        let Value::Bulk(job) = &pair[1] else { panic!("{reply:?}") };
        jobs.borrow_mut().popped.push(job.escape_ascii().to_string());
    }
}

/// The pops are woken by their second key, and have their tickets with the first.
#[test]
fn pops_at_a_home_take_each_job_once_when_any_node_dies() {
    for (victim, extra_commits) in (0..HOSTS).flat_map(|host| [(host, 0), (host, 3)]) {
        let mut world = start_with_executors(1, timed(HOSTS, 6));
        let jobs = Rc::<RefCell<Jobs>>::default();
        let hosts = (0..HOSTS).filter(|host| *host != victim);
        for (number, host) in hosts.cycle().take(8).enumerate() {
            let [of_producer, of_worker] = [Rc::clone(&jobs), Rc::clone(&jobs)];
            world.add_client(host, async move |one| push_jobs(one, number, of_producer).await);
            world.add_client(host, async move |one| pop_jobs(one, of_worker).await);
        }
        run_for(&mut world, (WARM_UP_COMMITS + extra_commits) * COMMIT);
        world.kill(victim, false);
        let pushed_min = jobs.borrow().pushed.len() + 100;
        let deadline = world.now + seconds(10);
        while jobs.borrow().pushed.len() < pushed_min {
            assert!(world.now < deadline, "the queue continues without host {victim}");
            run_for(&mut world, 10 * COMMIT);
        }
        jobs.borrow_mut().is_ending = true;
        run_for(&mut world, seconds(5));

        let Jobs { mut pushed, mut popped, .. } = jobs.take();
        pushed.sort();
        popped.sort();
        assert_eq!(popped, pushed, "without host {victim}");
    }
}
