//! What the order of a pipeline costs, and what follows a failure in it (decision 118).

use super::busy_keys::{COMMIT, timed};
use super::driver::{self, finish, keys_in, run_for, start_with_executors};
use super::{leader, request, seconds};
use flotilla_api::redis::Value;
use flotilla_gateway::Gateway;
use flotilla_protocol::age::Age;
use flotilla_protocol::get_batch::GetResult;
use flotilla_protocol::keyspace::even_range;
use flotilla_protocol::request::{Reply, Request};
use flotilla_protocol::terms::ReservationId;
use flotilla_protocol::transaction::{Part, Reserve, ShardRead};
use flotilla_sim::calls::clients::{Client, words};
use flotilla_sim::machine::network::HostNumber;
use flotilla_sim::verdict::views;
use flotilla_sim::world::World;
use flotilla_types::{GroupId, Key, Mutation, Operation, Outcome, Rng, ShardId, Transaction};
use futures_util::future::{join, join_all};
use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

const SHARDS: u32 = 6;

type Replies = Vec<Result<Value, Outcome>>;

async fn send(client: &Client, lines: &[String]) -> Replies {
    let mut connection = client.open();
    connection.divides_writes = false;
    connection.pipeline(lines.iter().map(|line| words(line)).collect()).await
}

/// Takes the commands in turn. `#` becomes a key.
fn lines(commands: &str, keys: impl IntoIterator<Item = impl ToString>) -> Vec<String> {
    let line = |(command, key): (&str, String)| command.replace('#', &key);
    commands.split(';').cycle().zip(keys.into_iter().map(|key| key.to_string())).map(line).collect()
}

/// The time of the first pipeline of a connection, and of the next one.
fn times(world: &mut World, host: HostNumber, lines: Vec<String>) -> [Duration; 2] {
    finish(world, host, async move |client| {
        let mut connection = client.open();
        connection.divides_writes = false;
        let mut times = [Duration::ZERO; 2];
        for time in &mut times {
            client.port.sleep(100 * COMMIT).await;
            let began = client.port.now();
            let replies = connection.pipeline(lines.iter().map(|line| words(line)).collect()).await;
            assert_eq!(replies.iter().flatten().count(), lines.len());
            *time = client.port.now() - began;
        }
        times
    })
}

fn transactions(world: &mut World, host: HostNumber) -> u64 {
    world.hosts[host].running().expect("it runs").node.stats().transactions
}

#[test]
fn thousand_commands_over_six_shards_take_at_most_four_commits() {
    let mut world = start_with_executors(1, timed(3, SHARDS));
    for commands in ["SET # 1", "GET #", "GET none#", "SET # 2;GET #", "TTL #", "DEL #"] {
        for host in 0..3 {
            let before = transactions(&mut world, host);
            let times = times(&mut world, host, lines(commands, 0..1_000));
            assert!(times.iter().all(|time| *time <= 4 * COMMIT), "{commands}: {times:?}");
            assert!(transactions(&mut world, host) - before <= 2, "{commands}");
        }
    }
}

#[test]
fn pipeline_on_one_shard_takes_as_long_as_a_lone_command() {
    let mut world = start_with_executors(1, timed(3, 1));
    for (commands, count) in [("SET # 1", 1_000), ("GET #", 16), ("GET #", 1_000)] {
        for host in 0..3 {
            let [_, lone] = times(&mut world, host, lines(commands, 0..1));
            let before = transactions(&mut world, host);
            let [_, all] = times(&mut world, host, lines(commands, 0..count));
            // A further round trip would take half a commit.
            assert!(all < lone + COMMIT / 2, "{count} {commands}: {all:?}, alone {lone:?}");
            // The first gets of a connection do not know the size of their values.
            let expected = u64::from(commands == "GET #");
            assert_eq!(transactions(&mut world, host) - before, expected, "{count} {commands}");
        }
    }
}

#[test]
fn few_runs_need_no_transaction_and_long_pipelines_share_one() {
    let mut world = start_with_executors(1, timed(3, SHARDS));
    for (shards, expected) in [(3, 0), (SHARDS, 2)] {
        let before = transactions(&mut world, 0);
        finish(&mut world, 0, async move |first| {
            let write = async |number| {
                let key_of = |shard| keys_in(even_range(shard, SHARDS)).nth(number);
                let sets = lines("SET # 1", (0..shards).filter_map(key_of));
                assert!(send(&first.neighbor(), &sets).await.iter().all(Result::is_ok));
            };
            // After this one, the others need no checks, which would end at different times.
            write(0).await;
            join_all((0..20).map(write)).await;
        });
        assert_eq!(transactions(&mut world, 0) - before, expected, "{shards} shards");
    }
}

/// A key of each shard.
fn keys_in_all_shards(number: usize) -> Vec<Key> {
    (0..SHARDS).filter_map(|shard| keys_in(even_range(shard, SHARDS)).nth(number)).collect()
}

#[test]
fn pipelines_share_the_check_of_each_quorum() {
    let mut world = start_with_executors(1, timed(3, SHARDS));
    let reads = |world: &mut World| -> u64 {
        world.hosts.iter_mut().map(|host| host.running().expect("runs").node.stats().reads).sum()
    };
    let before = reads(&mut world);
    finish(&mut world, 0, async move |first| {
        let write = async |number| {
            let sets = lines("SET # 1", keys_in_all_shards(number));
            assert!(send(&first.neighbor(), &sets).await.iter().all(Result::is_ok));
        };
        join_all((0..50).map(write)).await;
    });
    assert_eq!(reads(&mut world) - before, u64::from(SHARDS));
}

#[test]
fn reserved_key_of_one_pipeline_delays_no_other_for_long() {
    // The first transactions wait at the shard, and further ones in the queue of their node.
    for rivals in [0, 4] {
        let mut world = start_with_executors(1, timed(3, SHARDS));
        let reserved = keys_in_all_shards(0).remove(0);
        let transaction = Transaction::of(vec![Operation::Head(reserved.clone())]);
        let part = Part { transaction, ..Part::default() };
        let reserve = Reserve { id: ReservationId(1), age: Age(1), needs_rows: false, part };
        let read = Arc::new(ShardRead::Reserve(reserve));
        driver::send(&mut world, 0, Request::ReadShard(ShardId(0).group(), read), seconds(1));
        run_for(&mut world, 5 * COMMIT);
        for _ in 0..rivals {
            let keys = [reserved.clone(), keys_in_all_shards(9).remove(1)];
            driver::send(&mut world, 0, driver::increment_all(keys), seconds(10));
        }
        let times = finish(&mut world, 0, async move |first| {
            let write = async |number| {
                let began = first.port.now();
                let sets = lines("SET # 1", keys_in_all_shards(number));
                assert!(send(&first.neighbor(), &sets).await.iter().all(Result::is_ok));
                first.port.now() - began
            };
            // After this one, the others need no checks, and so share a transaction.
            write(5).await;
            join_all((0..4).map(write)).await
        });
        assert!(times[1..].iter().all(|time| 4 * *time < times[0]), "{rivals}: {times:?}");
    }
}

/// The leader reads a batch a while after it has checked the locks.
#[test]
fn late_batch_returns_no_write_without_the_transaction_before_it() {
    let mut world = start_with_executors(1, timed(3, SHARDS));
    let group = ShardId(0).group();
    let host = leader(&world, group).expect("a leader");
    let coordinator = (host + 1) % 3;
    let [flag, data] = [0, 1].map(|number| keys_in_all_shards(number).remove(0));
    let put = |key: &Key| Request::Write(Mutation::put(key.clone(), "1"));
    request(&mut world, host, put(&data), seconds(1)).expect("a reply");
    world.hosts[host].sickness.reads = 50 * COMMIT;
    let gets = Request::GetBatch(group, [flag.clone(), data.clone()].into());
    let batch = driver::send(&mut world, host, gets, seconds(5));
    run_for(&mut world, 2 * COMMIT);

    let is_elsewhere = |shard: &u32| leader(&world, ShardId(*shard).group()) != Some(host);
    let shard = (1..SHARDS).find(is_elsewhere).expect("the leaders are spread");
    let keys = [data, keys_in_all_shards(0).remove(shard as usize)];
    let written = driver::send(&mut world, coordinator, driver::increment_all(keys), seconds(5));
    // The prepare has arrived, but the decision does not.
    run_for(&mut world, COMMIT / 2);
    world.network.cut(coordinator, host);
    run_for(&mut world, 10 * COMMIT);
    assert!(matches!(written.take(), Some(Reply::Transaction(_))));
    driver::send(&mut world, host, put(&flag), seconds(5));
    run_for(&mut world, 50 * COMMIT);

    let Some(Reply::Batch(results)) = batch.take() else { panic!("the batch has no results") };
    assert_eq!([0, 1].map(|at| results.get(at)), [GetResult::Unread; 2]);
}

#[test]
fn crowd_of_pipelines_goes_run_by_run() {
    let mut world = start_with_executors(1, timed(3, SHARDS));
    finish(&mut world, 0, async move |first| {
        let write = async |number| {
            let key_of = |shard| keys_in(even_range(shard, SHARDS)).nth(number);
            let keys = Vec::from_iter((0..SHARDS).filter_map(key_of));
            let replies = send(&first.neighbor(), &lines("DEL #", keys)).await;
            assert_eq!(replies, vec![Ok(Value::Integer(0)); SHARDS as usize]);
        };
        join_all((0..200).map(write)).await;
    });
    let count = transactions(&mut world, 0);
    assert!((1..=128).contains(&count), "only the first ones meet no crowd: {count}");
}

#[test]
fn pipelines_on_busy_keys_get_no_error() {
    let mut world = start_with_executors(1, timed(3, SHARDS));
    let running = Rc::new(Cell::new(0));
    let forms = ["SET # 1", "GET #", "INCR #;GET #", "HINCRBY h# a 1", "HGET h# a"];
    for number in 0..30 {
        let running = Rc::clone(&running);
        running.update(|count| count + 1);
        world.add_client(number % 3, async move |client| {
            let mut rng = Rng::new(number as u64);
            let mut connection = client.open();
            connection.divides_writes = false;
            for length in [16, 2, 300, 16, 16, 5] {
                let lines = lines(forms[number % forms.len()], (0..length).map(|_| rng.below(12)));
                let commands = lines.iter().map(|line| words(line)).collect();
                let replies = connection.pipeline(commands).await;
                assert_eq!(replies.iter().flatten().count(), length, "{lines:?}");
            }
            running.update(|count| count - 1);
        });
    }
    run_for(&mut world, seconds(5));
    assert_eq!(running.get(), 0);
}

/// Five nodes, of which two are about to freeze.
struct Outage {
    world: World,
    frozen: [HostNumber; 2],
    /// The last voter of the lost shard, and its leader.
    host: HostNumber,
    /// Keys of a shard that loses its quorum, and keys of the others in turn.
    lost: Vec<String>,
    healthy: Vec<String>,
}

impl Outage {
    fn prepare() -> Outage {
        let world = start_with_executors(1, timed(5, SHARDS));
        let views = views(&world);
        let hosts_of = |group: GroupId| {
            Vec::from_iter(views.iter().filter(|(_, one)| one.group == group).map(|(at, _)| *at))
        };
        let has_quorum = |group, frozen: &[HostNumber]| {
            hosts_of(group).iter().filter(|host| !frozen.contains(host)).count() >= 2
        };
        let keys_of = |shard| keys_in(even_range(shard, SHARDS)).map(|key| key.to_string());
        let mut choices = (0..SHARDS).filter_map(|shard| {
            let group = ShardId(shard).group();
            let host = leader(&world, group)?;
            let mut followers = hosts_of(group);
            followers.retain(|other| *other != host);
            let healthy = (0..SHARDS).filter(|one| has_quorum(ShardId(*one).group(), &followers));
            let healthy = Vec::from_iter(healthy);
            let suits = healthy.len() >= 2 && has_quorum(GroupId::CONTROL, &followers);
            suits.then_some((shard, host, followers, healthy))
        });
        let (shard, host, followers, healthy) = choices.next().expect("the replicas are spread");
        let in_turn = (0..20).flat_map(|at| healthy.iter().flat_map(move |s| keys_of(*s).nth(at)));
        Outage {
            frozen: followers.try_into().expect("three replicas"),
            host,
            lost: keys_of(shard).take(2).collect(),
            healthy: in_turn.collect(),
            world,
        }
    }

    fn begin(&mut self) {
        for host in self.frozen {
            self.world.hosts[host].paused_until = self.world.now + seconds(100);
        }
    }
}

/// Sends pipelines and single commands on the keys, for longer than any timeout.
async fn keep_working(client: &Client, keys: &[String]) {
    for _ in 0..22 {
        for commands in ["SET # 1", "GET #", "INCR #"] {
            for count in [1, keys.len()] {
                let began = client.port.now();
                let replies = send(client, &lines(commands, &keys[..count])).await;
                let time = client.port.now() - began;
                assert!(replies.iter().all(Result::is_ok), "{commands}: {replies:?}");
                assert!(time < seconds(4), "{commands} took {time:?}");
            }
        }
        client.port.sleep(seconds(1)).await;
    }
}

#[test]
fn pipeline_on_a_shard_without_a_quorum_locks_no_key_of_other_shards() {
    for commands in ["SET # 2", "INCR #", "GET #"] {
        let mut outage = Outage::prepare();
        outage.begin();
        let Outage { mut world, host, lost, healthy, .. } = outage;
        // No node has noticed the loss yet.
        let all = lines(commands, healthy.iter().chain(&lost));
        let replies = finish(&mut world, host, async move |client| {
            join(send(&client, &all), keep_working(&client.neighbor(), &healthy)).await.0
        });
        assert!(replies.iter().all(|reply| *reply == Err(Outcome::NotApplied)), "{replies:?}");
    }
}

#[test]
fn transaction_in_flight_at_the_loss_of_a_quorum_has_no_client_of_other_shards() {
    let mut outage = Outage::prepare();
    let others = outage.healthy.split_off(outage.healthy.len() / 2);
    let all = lines("SET # 2", outage.healthy.iter().chain(&outage.lost));
    let has_begun = Rc::new(Cell::new(false));
    let results = Rc::new(Cell::new(None));
    let shared = (Rc::clone(&has_begun), Rc::clone(&results));
    outage.world.add_client(outage.host, async move |client| {
        send(&client, &all).await;
        shared.0.set(true);
        client.port.sleep(2 * COMMIT).await;
        let neighbor = client.neighbor();
        let sets = lines("SET # 1", &others);
        let other = async {
            assert!(send(&neighbor, &sets).await.iter().all(Result::is_ok));
            keep_working(&neighbor, &others).await;
        };
        shared.1.set(Some(join(send(&client, &all), other).await.0));
    });
    for _ in (0..1_000).take_while(|_| !has_begun.get()) {
        run_for(&mut outage.world, COMMIT / 4);
    }
    outage.begin();
    run_for(&mut outage.world, seconds(30));
    let replies: Replies = results.take().expect("both clients have ended");
    assert!(replies.iter().all(|reply| *reply == Err(Outcome::Unknown)), "{replies:?}");
}

#[test]
fn key_that_stays_locked_fails_its_neighbors_and_all_commands_behind_a_write() {
    let mut outage = Outage::prepare();
    outage.begin();
    let Outage { mut world, host, lost, healthy, .. } = outage;
    let at = healthy.len() / 2;
    let mset = [format!("MSET {} 1 {} 1", healthy[at], lost[0])];
    world.add_client(host, async move |client| drop(send(&client, &mset).await));
    run_for(&mut world, seconds(8));
    for commands in ["SET # 1", "GET #", "INCR #"] {
        let all = lines(commands, &healthy);
        let replies = finish(&mut world, host, async move |client| send(&client, &all).await);
        assert_eq!(replies[at], Err(Outcome::NotApplied), "{commands}");
        let expected = if commands == "GET #" { healthy.len() } else { at + 1 };
        assert!(replies[..expected].iter().flatten().count() + 3 >= expected, "{replies:?}");
        assert!(replies[expected..].iter().all(Result::is_err), "{commands}: {replies:?}");
    }
}

#[test]
fn no_command_passes_a_write_whose_key_stays_locked() {
    let mut outage = Outage::prepare();
    outage.begin();
    let Outage { mut world, host, lost, healthy, .. } = outage;
    let [counter, lock] = [0, 11].map(|at| healthy[at].clone());
    let mset =
        [format!("SET {lock} held"), "SELECT 0".into(), format!("MSET {counter} 1 {} 1", lost[0])];
    world.add_client(host, async move |client| drop(send(&client, &mset).await));
    run_for(&mut world, seconds(8));
    let runs = lines("SET # 1", &healthy[1..10]).join(";");
    for write in ["SET # 1", "INCR #", "MULTI;INCR #;EXEC", "WATCH {#}w;MULTI;INCR #;EXEC"] {
        for between in [&runs, "PING", "SELECT 0"] {
            let text = format!("{};{between};DEL {lock}", write.replace('#', &counter));
            let commands = text.split(';').map(words).collect();
            let get = format!("GET {lock}");
            let (replies, value) = finish(&mut world, host, async move |client| {
                let mut connection = client.open();
                connection.divides_writes = false;
                (connection.pipeline(commands).await, connection.ask(&get).await)
            });
            assert_eq!(replies.last(), Some(&Err(Outcome::NotApplied)), "{text}");
            assert_eq!(value, Ok(Value::bulk("held")), "{text}");
        }
    }
}

#[test]
fn no_command_passes_any_kind_of_failed_write() {
    let writes = [
        "SET # 1",
        "MSETNX # 1 {#}b 1",
        "LMOVE # {#}b LEFT LEFT",
        "EVAL return(redis.call('SET',KEYS[1],1)) 1 #",
        "SPUBLISH # news",
        "MULTI;SET # 1;EXEC",
        "WATCH #;MULTI;SET # 1;EXEC",
        "WATCH #;SET other 1;MULTI;SET # 1;EXEC",
        "BLPOP # 1",
        "BLMOVE # {#}b LEFT LEFT 1",
        "XREADGROUP GROUP g c BLOCK 100 STREAMS # >",
        "SELECT 3;FLUSHDB;SELECT 0",
        "FT.CREATE i SCHEMA t TAG",
    ];
    let reads = ["WATCH #", "XREAD BLOCK 100 STREAMS # 0", "DBSIZE"];
    let mut wrong = Vec::new();
    for first in writes.into_iter().chain(reads) {
        let mut outage = Outage::prepare();
        let lock = outage.healthy[0].clone();
        let take = lines("SET # held", [&lock]);
        finish(&mut outage.world, outage.host, async move |client| send(&client, &take).await);
        outage.begin();
        let Outage { mut world, host, lost, .. } = outage;
        run_for(&mut world, seconds(5));
        let text = format!("{};SET {lock} released", first.replace('#', &lost[0]));
        let lines = Vec::from_iter(text.split(';').map(str::to_owned));
        let take = format!("SET {lock} held GET");
        let (replies, value) = finish(&mut world, host, async move |client| {
            (send(&client, &lines).await, client.open().ask(&take).await)
        });
        let expected = if writes.contains(&first) { "held" } else { "released" };
        if replies.iter().all(Result::is_ok) || value != Ok(Value::bulk(expected)) {
            wrong.push(format!("{first}: {replies:?}"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn later_pieces_of_a_pipeline_do_not_pass_an_unknown_outcome() {
    let mut outage = Outage::prepare();
    outage.begin();
    let Outage { mut world, host, lost, healthy, .. } = outage;
    finish(&mut world, host, async move |client| {
        let mut connection = client.open();
        connection.divides_writes = false;
        let first = lines("SET # 1", [&lost[0], &healthy[0]]);
        let replies = connection.pipeline(first.iter().map(|line| words(line)).collect()).await;
        assert_eq!(replies, [Err(Outcome::Unknown), Err(Outcome::NotApplied)]);
        let began = client.port.now();
        // Pieces look like the retries of a client without a pause, which must succeed in the end.
        while connection.ask(&first[1]).await.is_err() {
            client.port.sleep(10 * COMMIT).await;
        }
        assert!((seconds(2)..seconds(3)).contains(&(client.port.now() - began)));
    });
}

#[test]
fn no_command_passes_a_write_that_has_failed_for_its_shard() {
    let releases = [
        "SET # released",
        "DEL #",
        "SELECT 0;DEL #",
        "SELECT 0;WATCH #;MULTI;DEL #;EXEC",
        "SELECT 0;FLUSHDB",
        "SELECT 0;EVAL return(redis.call('DEL',KEYS[1])) 1 #",
    ];
    // Later, the shard has no leader, so the write is refused.
    let cases = releases.map(|release| (release, Outcome::Unknown)).into_iter();
    let refused = releases.map(|release| (release, Outcome::NotApplied));
    for (release, outcome) in cases.chain(refused) {
        let mut outage = Outage::prepare();
        let lock = outage.healthy[0].clone();
        let take = lines("SET # held", [&lock]);
        finish(&mut outage.world, outage.host, async move |client| send(&client, &take).await);
        outage.begin();
        if outcome == Outcome::NotApplied {
            run_for(&mut outage.world, seconds(5));
        }
        let text = format!("SET {} 1;{}", outage.lost[0], release.replace('#', &lock));
        let (replies, value) = finish(&mut outage.world, outage.host, async move |client| {
            let mut connection = client.open();
            connection.divides_writes = false;
            let replies = connection.pipeline(text.split(';').map(words).collect()).await;
            client.port.sleep(100 * COMMIT).await;
            (replies, connection.ask(&format!("GET {lock}")).await)
        });
        assert_eq!(replies[0], Err(outcome), "{release}");
        assert_eq!(replies.last(), Some(&Err(Outcome::NotApplied)), "{release}");
        assert_eq!(value, Ok(Value::bulk("held")), "{release}");
    }
}
