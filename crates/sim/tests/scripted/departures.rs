//! Clients that time out or close their side, with and without a fault (decision 97).

use super::driver::{quiet, run_for, start_with_executors};
use super::{GROUP, leader, seconds};
use flotilla_api::redis::Value;
use flotilla_gateway::Gateway;
use flotilla_sim::calls::clients::{Client, words};
use flotilla_sim::calls::{ONE_WRITER, ORDER_FORMS};
use flotilla_sim::injection::Ending;
use flotilla_sim::machine::network::HostNumber;
use flotilla_sim::world::World;
use flotilla_types::PlantedFault;
use futures_util::future::{join, select};
use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_millis(500);

/// What happens to one node. Its connections stay open, so their old frames arrive afterwards.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Freeze,
    Isolation,
    Mute,
    Deaf,
    OneLink,
}

fn start(hosts: usize, plant: Option<PlantedFault>) -> World {
    let mut scenario = quiet(hosts, 6);
    scenario.node.fault = plant;
    start_with_executors(1, scenario)
}

/// Begins the fault of the first node, calls `meanwhile`, and ends the fault after `time`.
fn during(world: &mut World, fault: Fault, time: Duration, meanwhile: impl FnOnce(&mut World)) {
    let end = world.now + time;
    let others = 1..world.hosts.len();
    let cuts: Vec<_> = match fault {
        Fault::Freeze => {
            world.hosts[0].paused_until = end;
            Vec::new()
        }
        Fault::Isolation => others.flat_map(|other| [(0, other), (other, 0)]).collect(),
        Fault::Mute => others.map(|other| (0, other)).collect(),
        Fault::Deaf => others.map(|other| (other, 0)).collect(),
        Fault::OneLink => vec![(0, 1), (1, 0)],
    };
    for (from, to) in &cuts {
        world.network.cut(*from, *to);
    }
    meanwhile(world);
    world.run_until(end);
    world.end_fault(Ending::Mend(cuts));
    run_for(world, seconds(12));
}

/// Runs a client to its end, which must come within `time_max`.
fn finish(
    world: &mut World,
    host: HostNumber,
    time_max: Duration,
    work: impl AsyncFnOnce(Client) + 'static,
) {
    let has_ended = Rc::new(Cell::new(false));
    let shared = Rc::clone(&has_ended);
    world.add_client(host, async move |client| {
        work(client).await;
        shared.set(true);
    });
    assert!(world.run_until_true(time_max, |_| has_ended.get()), "{:?}", world.violation);
}

/// Returns the detail of the violation, if a key has gone back.
fn pay_orders(hosts: usize, fault: Fault, ms: u64, plant: Option<PlantedFault>) -> Option<String> {
    let mut world = start(hosts, plant);
    during(&mut world, fault, Duration::from_millis(ms), |world| {
        for host in [0, 0, 0, 1, 1, 2, 2] {
            for form in ORDER_FORMS {
                world.begin_order(host, form, TIMEOUT);
            }
        }
        world.run_orders();
    });
    assert!(world.check_orders() >= 5, "too few clients have timed out");
    world.run_until(world.now + seconds(2));
    let violation = world.violation?;
    assert_eq!(violation.property, ONE_WRITER);
    Some(violation.detail)
}

#[test]
fn abandoned_writes_do_not_undo_later_ones() {
    let mut undone = Vec::new();
    for fault in [Fault::Freeze, Fault::Isolation, Fault::Mute, Fault::Deaf, Fault::OneLink] {
        for (hosts, ms) in [(3, 900), (3, 2_000), (3, 7_000), (5, 1_400), (5, 25_000)] {
            undone.extend(pay_orders(hosts, fault, ms, None).map(|key| (fault, hosts, ms, key)));
        }
    }
    assert!(undone.is_empty(), "{undone:#?}");
}

/// With one replica of each shard.
fn start_lone_voters(shards: u32) -> World {
    let mut scenario = quiet(3, shards);
    scenario.replicas = 1;
    start_with_executors(1, scenario)
}

/// The client closes its connection when the returned function is called.
fn send_and_wait(world: &mut World, host: HostNumber, line: String) -> impl Fn() + use<> {
    let has_given_up = Rc::new(Cell::new(false));
    let shared = Rc::clone(&has_given_up);
    world.add_client(host, async move |client| {
        let mut connection = client.open();
        let socket = connection.state();
        let close = async {
            while !shared.get() {
                client.port.sleep(Duration::from_millis(5)).await;
            }
            socket.close();
        };
        drop(join(connection.ask(&line), close).await);
    });
    move || has_given_up.set(true)
}

/// The voter restarts before its links time out, so the other nodes see no fault.
#[test]
fn transaction_that_a_restart_has_aborted_ends_with_its_client() {
    let mut world = start_lone_voters(6);
    let voter = leader(&world, GROUP).expect("a leader");
    let other = (voter + 1) % 3;
    world.kill(voter, true);
    let pairs = String::from_iter((0..30).map(|key| format!(" k{key} pending")));
    let give_up = send_and_wait(&mut world, other, format!("MSET{pairs}"));
    run_for(&mut world, Duration::from_millis(20));
    world.start(voter);
    run_for(&mut world, Duration::from_millis(300));
    give_up();
    run_for(&mut world, seconds(10));
    finish(&mut world, other, seconds(5), async |client| {
        assert_eq!(client.open().ask("EXISTS k0").await, Ok(Value::Integer(0)));
    });
}

/// Sends a script that writes the key `%`, and needs the restarted leader. With these keys and
/// nodes, it also runs at a healthy leader that is not the node of its client.
fn abandon_during_an_election(form: &str) {
    for (key, offset) in (0..6).flat_map(|key| [(key, 1), (key, 2)]) {
        let mut world = start_lone_voters(6);
        let voter = leader(&world, GROUP).expect("a leader");
        let other = (voter + offset) % 3;
        world.kill(voter, true);
        world.start(voter);
        run_for(&mut world, Duration::from_millis(200));
        let line = form.replace('%', &format!("own{key}"));
        let give_up = send_and_wait(&mut world, other, line.clone());
        run_for(&mut world, Duration::from_millis(300));
        give_up();
        run_for(&mut world, seconds(10));
        finish(&mut world, other, seconds(5), async move |client| {
            let exists = format!("EXISTS own{key}");
            let mut connection = client.open();
            assert_eq!(connection.ask(&exists).await, Ok(Value::Integer(0)), "{line} at {other}");
            connection.ask(&line).await.expect("it runs for a client that waits");
            assert_eq!(connection.ask(&exists).await, Ok(Value::Integer(1)));
        });
    }
}

#[test]
fn call_whose_fetch_has_waited_for_an_election_ends_with_its_client() {
    let keys = String::from_iter((0..30).map(|key| format!(" k{key}")));
    for command in ["'INCR',k", "'SET',k,1"] {
        let script = format!("table.foreach(KEYS,function(_,k)redis.call({command})end)");
        abandon_during_an_election(&format!("EVAL {script} 31 %{keys}"));
    }
}

#[test]
fn call_whose_scan_has_waited_for_an_election_ends_with_its_client() {
    abandon_during_an_election("EVAL redis.call('SET',KEYS[1],#redis.call('KEYS','*')) 1 %");
}

/// Both calls reach the new leader, where the second one waits for the commit of the first.
#[test]
fn call_that_has_waited_for_an_election_is_cancelled_at_the_leader() {
    let mut world = start_lone_voters(1);
    let voter = leader(&world, GROUP).expect("a leader");
    let other = (voter + 1) % 3;
    world.kill(voter, true);
    world.start(voter);
    run_for(&mut world, Duration::from_millis(300));
    world.hosts[voter].sickness.syncs = Duration::from_millis(400);
    world.add_client(voter, async |client| drop(client.open().ask("HSET k first 1").await));
    let give_up = send_and_wait(&mut world, other, "HSET k second 1".to_owned());
    assert!(world.run_until_true(seconds(5), |world| leader(world, GROUP).is_some()));
    run_for(&mut world, Duration::from_millis(200));
    give_up();
    run_for(&mut world, seconds(10));
    finish(&mut world, other, seconds(5), async |client| {
        assert_eq!(
            client.open().ask("HKEYS k").await,
            Ok(Value::Array(vec![Value::bulk("first")]))
        );
    });
}

#[test]
fn checker_finds_writes_that_outlive_their_clients() {
    for (plant, fault, ms) in [
        (PlantedFault::AbandonedWriteSent, Fault::Freeze, 40_000),
        (PlantedFault::AbandonedWriteSent, Fault::Isolation, 7_000),
        (PlantedFault::LateWriteAccepted, Fault::Isolation, 2_000),
    ] {
        assert!(pay_orders(3, fault, ms, Some(plant)).is_some(), "{plant:?}, {fault:?}");
    }
}

/// The thread of a connection may run only after the node's loop, when both wake up.
#[test]
fn write_that_was_read_before_a_pause_waits_for_news_of_its_client() {
    let mut world = start(3, None);
    let end = world.now + seconds(2);
    world.hosts[0].paused_until = end;
    world.run_until(end + Duration::from_millis(1));
    finish(&mut world, 0, seconds(5), async |client| {
        let mut connection = client.open();
        let socket = connection.state();
        let close = async {
            client.port.sleep(Duration::from_millis(50)).await;
            socket.close();
        };
        assert!(join(connection.ask("SET k pending"), close).await.0.is_err());
        assert_eq!(client.open().ask("EXISTS k").await, Ok(Value::Integer(0)));
    });
}

#[test]
fn call_that_a_full_executor_has_refused_ends_with_its_client() {
    let mut world = start(3, None);
    let calls = world.calls.clone().expect("the run has Redis clients");
    calls.has_full_executors.set(true);
    finish(&mut world, 0, seconds(5), async move |client| {
        let mut connection = client.open();
        let socket = connection.state();
        let give_up = async {
            client.port.sleep(TIMEOUT).await;
            socket.close();
            client.port.sleep(TIMEOUT).await;
            calls.has_full_executors.set(false);
        };
        assert!(join(connection.ask("HSET order state pending"), give_up).await.0.is_err());
        assert_eq!(client.open().ask("EXISTS order").await, Ok(Value::Integer(0)));
    });
}

#[test]
fn pops_of_connections_that_the_node_has_closed_take_nothing() {
    for pop in ["BRPOP % 0", "BRPOP empty % 0", "EVAL return(redis.call('RPOP','%')) 0"] {
        let mut world = start(3, None);
        let lines = |form: &'static str| (0..20).map(move |n| form.replace('%', &format!("q{n}")));
        let expect_ones = move |form| {
            async move |client: Client| {
                for line in lines(form) {
                    assert_eq!(
                        client.open().ask(&line).await,
                        Ok(Value::Integer(1)),
                        "{pop}: {line}"
                    );
                }
            }
        };
        finish(&mut world, 1, seconds(5), expect_ones("LPUSH % job"));
        during(&mut world, Fault::Isolation, seconds(6), |world| {
            for line in lines(pop) {
                world.add_client(0, async move |client| {
                    let mut connection = client.open();
                    select(pin!(connection.ask(&line)), client.port.sleep(seconds(1))).await;
                });
                run_for(world, Duration::from_millis(150));
            }
        });
        finish(&mut world, 1, seconds(5), expect_ones("LLEN %"));
    }
}

/// One disk is so slow that its leaders move meanwhile, and one node has long been dead.
#[test]
fn closed_side_alone_stops_no_write() {
    for (slow_hosts, dead) in [(0..3, None), (0..1, None), (0..2, Some(2))] {
        let mut world = start(3, None);
        if let Some(host) = dead {
            world.kill(host, true);
            run_for(&mut world, seconds(10));
        }
        for host in slow_hosts {
            world.hosts[host].sickness.syncs = Duration::from_millis(250);
        }
        finish(&mut world, 0, seconds(120), async |client| {
            let mut connection = client.open();
            connection.state().close();
            for (number, form) in ORDER_FORMS.iter().cycle().take(60).enumerate() {
                let text = form.replace('%', &format!("k{number}")) + &format!("; GET k{number}");
                let replies = connection.pipeline(text.split(';').map(words).collect()).await;
                assert_eq!(replies.last(), Some(&Ok(Value::bulk("$"))), "{text}");
            }
        });
    }
}

#[test]
fn pop_that_was_held_up_long_ago_stops_no_write_when_it_wakes() {
    let mut world = start(3, None);
    let calls = world.calls.clone().expect("the run has Redis clients");
    calls.has_full_executors.set(true);
    let has_popped = Rc::new(Cell::new(false));
    let shared = Rc::clone(&has_popped);
    world.add_client(0, async move |client| {
        shared.set(client.open().ask("BLPOP q 0").await.is_ok());
    });
    run_for(&mut world, Duration::from_millis(100));
    calls.has_full_executors.set(false);
    run_for(&mut world, seconds(5));
    for host in &mut world.hosts {
        host.sickness.syncs = Duration::from_millis(200);
    }
    world.add_client(1, async |client| {
        client.port.sleep(Duration::from_millis(200)).await;
        client.open().ask("RPUSH q job").await.expect("no fault");
    });
    finish(&mut world, 0, seconds(20), async |client| {
        let mut connection = client.open();
        let socket = connection.state();
        let close = async {
            client.port.sleep(Duration::from_millis(150)).await;
            socket.close();
        };
        // Each `DBSIZE` waits for the write before it.
        let text = ["HINCRBY h n 1; DBSIZE"; 10].join("; ");
        let pipeline = connection.pipeline(text.split(';').map(words).collect());
        let replies = join(pipeline, close).await.0;
        assert!(replies.iter().all(Result::is_ok), "{replies:?}");
        assert_eq!(client.open().ask("HGET h n").await, Ok(Value::bulk("10")));
    });
    assert!(has_popped.get());
}

/// Each script waits behind the commit of another one, and its client closes its side meanwhile.
#[test]
fn waiting_scripts_of_closed_sides_keep_their_place_and_take_nothing() {
    for (command, length) in [("'RPOP',KEYS[1]", 2), ("'RPUSH',KEYS[1],1", 5)] {
        let mut world = start(3, None);
        for host in &mut world.hosts {
            host.sickness.syncs = Duration::from_millis(400);
        }
        world.add_client(0, async |client| drop(client.open().ask("RPUSH q job").await));
        world.add_client(1, async |client| {
            client.port.sleep(Duration::from_millis(200)).await;
            client.open().ask("RPUSH q last").await.expect("no fault");
        });
        run_for(&mut world, Duration::from_millis(20));
        for host in 0..3 {
            world.add_client(host, async move |client| {
                let mut connection = client.open();
                let socket = connection.state();
                let close = async {
                    client.port.sleep(Duration::from_millis(150)).await;
                    socket.close();
                };
                let script = format!("EVAL return(redis.call({command})) 1 q");
                drop(join(connection.ask(&script), close).await);
            });
        }
        run_for(&mut world, seconds(10));
        finish(&mut world, 0, seconds(5), async move |client| {
            assert_eq!(client.open().ask("LLEN q").await, Ok(Value::Integer(length)), "{command}");
            assert_eq!(client.open().ask("LINDEX q -1").await, Ok(Value::bulk("last")));
        });
    }
}

#[test]
fn commands_for_a_shard_without_a_quorum_end_with_their_clients() {
    let mut world = start(3, None);
    let survivor = leader(&world, GROUP).expect("a leader");
    for host in (0..3).filter(|host| *host != survivor) {
        world.kill(host, true);
    }
    run_for(&mut world, seconds(10));
    let reads =
        ["GET a", "GET a; GET b", "MGET a b", "HGET a f", "WATCH a", "SCAN 0", "KEYS *", "DBSIZE"];
    for form in reads.into_iter().chain(["PUBLISH a b", "FLUSHALL"]).chain(ORDER_FORMS) {
        finish(&mut world, survivor, seconds(30), async move |client| {
            let mut connection = client.open();
            let socket = connection.state();
            let began = client.port.now();
            let leave = async {
                client.port.sleep(TIMEOUT).await;
                socket.close();
            };
            join(connection.pipeline(form.split(';').map(words).collect()), leave).await;
            assert!(client.port.now() - began < 2 * TIMEOUT, "{form}");
        });
    }
}
