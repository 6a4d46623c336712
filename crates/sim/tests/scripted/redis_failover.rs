//! What Redis clients see when the leader of their keys dies or freezes.

use super::driver::key_in;
use super::{GROUP, leader, seconds};
use bytes::Bytes;
use flotilla_api::redis::{OUTCOME_UNKNOWN, Value};
use flotilla_gateway::Gateway;
use flotilla_protocol::keyspace::even_range;
use flotilla_sim::calls::Calls;
use flotilla_sim::calls::clients::{Client, eval, words};
use flotilla_sim::injection::Ending;
use flotilla_sim::machine::network::HostNumber;
use flotilla_sim::scenario::Scenario;
use flotilla_sim::trace::Lines;
use flotilla_sim::verdict::views;
use flotilla_sim::world::{Load, World};
use flotilla_types::{GroupId, Outcome, PlantedFault, ShardId};
use futures_util::future::{join, select};
use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

const POP: &str = "return redis.call('LPOP', KEYS[1])";

struct Cluster {
    world: World,
    leader: HostNumber,
    others: Vec<HostNumber>,
}

impl Cluster {
    fn start(hosts: usize) -> Cluster {
        Cluster::of(Scenario::quiet(hosts, 1))
    }

    fn of(scenario: Scenario) -> Cluster {
        Cluster::with_calls(scenario, Calls::default())
    }

    fn with_calls(scenario: Scenario, calls: Calls) -> Cluster {
        let hosts = scenario.hosts;
        let mut world = World::new(1, scenario, Lines::Dropped);
        world.healed = true;
        world.load = Load::Nothing;
        world.calls = Some(Rc::new(calls));
        world.stop_calls();
        world.run_until(world.now + seconds(15));
        let leader = leader(&world, GROUP).expect("a leader");
        Cluster { world, leader, others: (0..hosts).filter(|host| *host != leader).collect() }
    }

    fn freeze_leader(&mut self, time: Duration) {
        self.world.hosts[self.leader].paused_until = self.world.now + time;
    }

    fn run_for(&mut self, time: Duration) {
        self.world.run_until(self.world.now + time);
        assert_eq!(self.world.violation, None);
    }

    /// Runs a client of a surviving node to its end.
    fn run<T: 'static>(
        &mut self,
        other: usize,
        work: impl AsyncFnOnce(Client) -> T + 'static,
    ) -> T {
        let result = Rc::new(Cell::new(None));
        let shared = Rc::clone(&result);
        self.world.add_client(self.others[other], async move |client| {
            shared.set(Some(work(client).await))
        });
        let mut steps = (0..3_000).map(|_| {
            self.run_for(Duration::from_millis(10));
            result.take()
        });
        steps.find_map(|result| result).expect("the client ends within 30 s")
    }

    /// The commands run, but their reply is lost, and the client's node then freezes for `pause`.
    fn lose_reply(
        &mut self,
        commands: Vec<Vec<Bytes>>,
        pause: Duration,
    ) -> Vec<Result<Value, Outcome>> {
        let host = self.others[0];
        let replies = Rc::new(Cell::new(None));
        let shared = Rc::clone(&replies);
        let applied = |world: &World| {
            let views = views(world).into_iter().filter(|(_, view)| view.group == GROUP);
            views.map(|(_, view)| view.applied.0).max().expect("a replica")
        };
        self.run_for(seconds(3));
        let last = applied(&self.world) + 1;
        self.world.add_client(host, async move |client| {
            let mut connection = client.open();
            connection.divides_writes = false;
            shared.set(Some(connection.pipeline(commands).await))
        });

        for _ in 0..100_000 {
            if applied(&self.world) >= last {
                break;
            }
            self.run_for(Duration::from_nanos(1));
        }
        self.world.network.cut(self.leader, host);
        self.run_for(Duration::from_millis(300));
        assert!(replies.take().is_none(), "the reply has arrived");
        self.world.hosts[host].paused_until = self.world.now + pause;
        self.world.close_end(self.leader, host, false);
        self.world.close_end(host, self.leader, false);
        self.world.end_fault(Ending::Mend(vec![(self.leader, host)]));
        self.run_for(pause + seconds(5));
        replies.take().expect("the client has its replies")
    }

    fn leave_during_freeze(&mut self, other: usize, commands: Vec<Vec<Bytes>>) {
        self.freeze_leader(seconds(3));
        self.run(other, async move |client| {
            let mut connection = client.open();
            let socket = connection.state();
            let leave = async {
                client.port.sleep(Duration::from_millis(300)).await;
                socket.close();
            };
            join(connection.pipeline(commands), leave).await;
        });
        self.run_for(seconds(5));
    }

    fn ask(&mut self, other: usize, line: &'static str) -> Result<Value, Outcome> {
        self.run(other, async move |client| client.open().ask(line).await)
    }
}

/// Counts upwards without a pause, and checks each reply and its time.
async fn count(client: Client, line: String, rounds: Rc<Cell<i64>>) {
    let line = line.replace('%', &client.new_name("count"));
    loop {
        let began = client.port.now();
        assert_eq!(client.open().ask(&line).await, Ok(Value::Integer(rounds.get() + 1)), "{line}");
        assert!(client.port.now() - began < seconds(2), "{line} has waited");
        rounds.set(rounds.get() + 1);
    }
}

#[test]
fn failing_leader_causes_no_error_and_no_repeat() {
    for (hosts, is_killed) in [(3, true), (3, false), (5, true), (5, false)] {
        let mut cluster = Cluster::start(hosts);
        let mut counters = Vec::new();
        for &host in &cluster.others {
            for line in ["INCR %", "HINCRBY % f 1", "EVAL return(redis.call('INCR',ARGV[1])) 0 %"] {
                let rounds = Rc::new(Cell::new(0));
                counters.push(Rc::clone(&rounds));
                cluster.world.add_client(host, async move |client| {
                    count(client, line.to_owned(), rounds).await
                });
            }
        }
        cluster.run_for(Duration::from_millis(100));
        if is_killed {
            cluster.world.kill(cluster.leader, false);
        } else {
            cluster.freeze_leader(seconds(15));
        }
        let before: Vec<i64> = counters.iter().map(|rounds| rounds.get()).collect();
        cluster.run_for(seconds(2));
        assert!(counters.iter().zip(before).all(|(rounds, before)| rounds.get() > before + 2));
    }
}

#[test]
fn reads_and_pops_leave_a_frozen_leader() {
    for line in ["LINDEX q 0", "LPOP q"] {
        let mut cluster = Cluster::start(3);
        cluster.ask(0, "RPUSH q job").unwrap();
        cluster.freeze_leader(seconds(15));
        let began = cluster.world.now;
        assert_eq!(cluster.ask(0, line), Ok(Value::bulk("job")));
        assert!(cluster.world.now.since(began) < seconds(2), "{line}");
    }
}

#[test]
fn pop_of_a_client_that_has_left_takes_nothing() {
    let multi = ["MULTI", "RPOP q", "EXEC"].map(words).to_vec();
    let pops = [vec![words("BRPOP q 1")], vec![words("LPOP q")], multi, vec![eval(POP, "1 q")]];
    for pop in pops {
        let mut cluster = Cluster::start(3);
        cluster.ask(0, "RPUSH q job").unwrap();
        cluster.leave_during_freeze(0, pop.clone());
        assert_eq!(cluster.ask(1, "LLEN q"), Ok(Value::Integer(1)), "{pop:?}");
    }
}

#[test]
fn client_that_only_closes_its_side_gets_its_pop() {
    let mut cluster = Cluster::start(3);
    cluster.ask(0, "RPUSH q job").unwrap();
    let reply = cluster.run(0, async |client| {
        let mut connection = client.open();
        connection.state().close();
        connection.ask("LPOP q").await
    });
    assert_eq!(reply, Ok(Value::bulk("job")));
}

#[test]
fn former_leader_does_not_run_an_old_call_when_it_wakes() {
    let mut cluster = Cluster::start(3);
    cluster.freeze_leader(seconds(13));
    cluster.ask(0, "HSET h f old").unwrap();
    cluster.ask(1, "HSET h f new").unwrap();
    cluster.run_for(seconds(15));
    assert_eq!(cluster.ask(1, "HGET h f"), Ok(Value::bulk("new")));
}

/// Only the leader of `b` freezes, so the executor of these calls keeps running.
#[test]
fn pop_from_another_shard_stops_when_its_client_leaves() {
    let pop = "return redis.call('LPOP', 'b')";
    for pop in [words("BRPOP a b 1"), eval(pop, "2 a b"), eval(pop, "0")] {
        for other in [0, 1] {
            let mut cluster = Cluster::of(Scenario::quiet(3, 2));
            assert_ne!(leader(&cluster.world, GroupId(2)), Some(cluster.leader));
            cluster.ask(0, "RPUSH b job").unwrap();
            cluster.leave_during_freeze(other, vec![pop.clone()]);
            assert_eq!(cluster.ask(0, "LLEN b"), Ok(Value::Integer(1)), "{pop:?}");
        }
    }
}

#[test]
fn pipeline_of_a_client_that_has_left_in_a_failover_does_not_run() {
    let mut cluster = Cluster::start(3);
    let multi = ["MULTI", "RPUSH q job", "EXEC"].map(words);
    let push = [eval("return redis.call('RPUSH', KEYS[1], 'first')", "1 q")];
    let set = ["MULTI", "SET later 1", "EXEC"].map(words);
    cluster.leave_during_freeze(0, [&push[..], &multi, &[eval(POP, "1 q")], &set].concat());
    assert_eq!(cluster.ask(0, "LLEN q"), Ok(Value::Integer(0)));
    assert_eq!(cluster.ask(0, "EXISTS later"), Ok(Value::Integer(0)));
}

#[test]
fn lost_reply_with_a_replaced_value_is_recovered() {
    let swap = "local old = redis.call('GET', 'k') redis.call('SET', 'k', '') return old";
    for commands in [
        ["MULTI", "GETSET k x", "HINCRBY h f 1", "EXEC"].map(words).to_vec(),
        ["HINCRBY h f 1", "GET k", "SET k x"].map(words).to_vec(),
        ["INCR n", "GET k", "SET k x"].map(words).to_vec(),
        vec![eval(swap, "1 k")],
    ] {
        let mut cluster = Cluster::start(3);
        cluster.ask(0, "SETRANGE k 70000 last").unwrap();
        let replies = format!("{:?}", cluster.lose_reply(commands.clone(), Duration::ZERO));
        assert!(replies.contains("last"), "{commands:?}: {replies:.300}");
    }
}

#[test]
fn long_and_short_replies_of_a_pipeline_survive_together() {
    for last in ["INCR n", "LPUSH n x"] {
        let mut cluster = Cluster::start(3);
        let set = format!("SET short {}", "x".repeat(2_000));
        let mut commands =
            vec![words("SETRANGE long 70000 x"), words("GET long"), words(last), words(&set)];
        commands.extend(vec![words("GET short"); 40]);
        let replies = cluster.lose_reply(commands, Duration::ZERO);
        assert_eq!(replies[2], Ok(Value::Integer(1)));
        assert!(replies.iter().all(Result::is_ok), "{last}");
    }
}

/// Alone, each of these replies would survive: reads are repeated, and the others are short.
#[test]
fn joining_costs_no_reply() {
    let mut cluster = Cluster::start(3);
    cluster.ask(0, "SETRANGE long 70000 x").unwrap();
    cluster.ask(0, "SETRANGE short 30000 x").unwrap();
    let commands = ["MULTI", "LPUSH n x", "GET short", "EXEC", "GET long"].repeat(12);
    let replies = cluster.lose_reply(commands.into_iter().map(words).collect(), Duration::ZERO);
    assert!(replies.iter().all(Result::is_ok) && !format!("{replies:?}").contains("Error"));
    assert_eq!(cluster.ask(0, "LLEN n"), Ok(Value::Integer(12)));
}

#[test]
fn frozen_node_asks_for_the_outcome_before_it_gives_up() {
    for line in ["INCR n", "HINCRBY h f 1", "GETSET k x"] {
        for pause in [11, 30] {
            let replies = Cluster::start(3).lose_reply(vec![words(line)], seconds(pause));
            assert!(replies[0].is_ok(), "{line} after {pause} s: {replies:?}");
        }
    }
}

#[test]
fn write_whose_result_was_dropped_is_unknown() {
    for (plant, outcome) in [
        (None, Outcome::Unknown),
        (Some(PlantedFault::ResultsForgottenSilently), Outcome::NotApplied),
    ] {
        let mut cluster = Cluster::of(Scenario { plant, ..Scenario::quiet(3, 1) });
        assert_eq!(cluster.lose_reply(vec![words("INCR n")], seconds(78)), [Err(outcome)]);
        assert_eq!(cluster.ask(1, "GET n"), Ok(Value::bulk("1")));
    }
}

/// The pop waits for an election, or for a job that arrives after the dismissal.
#[test]
fn dismissed_client_gets_its_pop_in_flight_and_begins_nothing_else() {
    for (pop, is_in_flight) in [("BLPOP q 0", true), ("LPOP q", true), ("BLPOP q 0", false)] {
        let mut cluster = Cluster::start(3);
        if is_in_flight {
            cluster.ask(0, "RPUSH q job").expect("it is pushed");
            cluster.freeze_leader(seconds(3));
        }
        let replies = cluster.run(0, async move |client| {
            let mut connection = client.open();
            connection.divides_writes = false;
            let socket = connection.state();
            let dismiss = async {
                client.port.sleep(Duration::from_millis(300)).await;
                socket.dismiss();
            };
            let commands = [pop, "FLUSHALL", "INCR n"].map(words);
            join(connection.pipeline(commands.into()), dismiss).await.0
        });
        assert_eq!(replies.len(), usize::from(is_in_flight), "{pop}: {replies:?}");
        assert!(replies.iter().all(|reply| format!("{reply:?}").contains("job")), "{replies:?}");
        assert_eq!(cluster.ask(0, "RPUSH q other"), Ok(Value::Integer(1)));
        cluster.run_for(seconds(5));
        assert_eq!(cluster.ask(0, "LLEN q"), Ok(Value::Integer(1)));
        assert_eq!(cluster.ask(0, "EXISTS n"), Ok(Value::Integer(0)));
    }
}

/// The first `SET` times out, so the second is dropped. The last command is too long to join them.
#[test]
fn dismissed_client_gets_no_reply_after_a_dropped_one() {
    let mut cluster = Cluster::start(3);
    cluster.freeze_leader(seconds(12));
    cluster.world.hosts[cluster.others[1]].paused_until = cluster.world.now + seconds(12);
    let replies = cluster.run(0, async move |client| {
        let mut connection = client.open();
        connection.divides_writes = false;
        connection.state().dismiss_at_stop();
        let long = format!("SADD long{}", " x".repeat(10_000));
        connection.pipeline(["SET a 1", "PING", "SET b 1", &long].map(words).into()).await
    });
    assert_eq!(replies, []);
    cluster.run_for(seconds(10));
    assert_eq!(cluster.ask(0, "EXISTS b long"), Ok(Value::Integer(0)));
}

/// The second list has a frozen leader.
#[test]
fn dismissed_client_that_is_overdue_gets_the_jobs_of_its_earlier_pops() {
    let mut cluster = Cluster::of(Scenario::quiet(3, 4));
    let list_at = |is_frozen: bool| {
        let is_at_leader =
            |shard| leader(&cluster.world, ShardId(shard).group()) == Some(cluster.leader);
        let shard = (0..4).find(|shard| is_at_leader(*shard) == is_frozen);
        key_in(even_range(shard.expect("the leaders are spread"), 4))
    };
    let lists = [false, true].map(list_at);
    let [pushes, pops] = ["RPUSH # job", "LPOP #"].map(|line| {
        Vec::from_iter(lists.iter().map(|list| words(&line.replace('#', &list.to_string()))))
    });
    cluster.run(0, async move |client| client.open().pipeline(pushes).await);
    assert_eq!(abandon_behind_frozen_leader(&mut cluster, pops), [Value::bulk("job")]);
}

fn abandon_behind_frozen_leader(cluster: &mut Cluster, pops: Vec<Vec<Bytes>>) -> Vec<Value> {
    cluster.freeze_leader(seconds(3));
    cluster.run(0, async move |client| {
        let mut connection = client.open();
        connection.divides_writes = false;
        let socket = connection.state();
        let limit = client.port.sleep(Duration::from_millis(100));
        select(pin!(connection.pipeline(pops)), pin!(limit)).await;
        socket.dismiss();
        connection.abandon()
    })
}

/// Some of the lists have a frozen leader.
#[test]
fn dismissed_client_with_parallel_pipelines_gets_the_jobs_of_the_other_shards() {
    const LISTS: usize = 16;
    let for_each_list = |line: fn(usize) -> String| (0..LISTS).map(move |list| words(&line(list)));
    let calls = Calls::default();
    calls.parallel_percent.set(100);
    let mut cluster = Cluster::with_calls(Scenario::quiet(3, 4), calls);
    let pushes = for_each_list(|list| format!("RPUSH q{list} job{list}")).collect();
    cluster.run(0, async move |client| client.open().pipeline(pushes).await);
    let pops = for_each_list(|list| format!("LPOP q{list}")).collect();
    let replies = abandon_behind_frozen_leader(&mut cluster, pops);
    let is_unknown =
        |reply: &Value| matches!(reply, Value::Error(text) if text.starts_with(OUTCOME_UNKNOWN));
    assert!(replies.iter().any(is_unknown) && !replies.iter().all(is_unknown), "{replies:?}");
    for (list, reply) in replies.iter().enumerate().filter(|(_, reply)| !is_unknown(reply)) {
        assert_eq!(*reply, Value::bulk(format!("job{list}")));
    }
}
