//! Connections share batches of gets and sets, and none suffers for another (decision 108).

use super::driver::{finish, freeze_coordinator, quiet, run_for, start_with_executors};
use super::{GROUP, leader, seconds};
use flotilla_api::redis::Value;
use flotilla_gateway::Gateway;
use flotilla_sim::calls::clients::words;
use flotilla_sim::machine::network::HostNumber;
use flotilla_sim::world::World;
use flotilla_types::{Outcome, PlantedFault};
use futures_util::future::{join, join_all};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

/// The replies to the commands of one connection, and their time.
type Answered = (Vec<Result<Value, Outcome>>, Duration);

fn ok() -> Value {
    Value::Line("OK".into())
}

/// Sends each text on its own connection, at the same moment. The first connection is closed after
/// `patience`.
fn send_together(
    world: &mut World,
    host: HostNumber,
    texts: &[&str],
    patience: Option<Duration>,
) -> Vec<Answered> {
    let texts = Vec::from_iter(texts.iter().map(|text| text.to_string()));
    finish(world, host, async move |first| {
        let send = async |(number, text): (usize, &String)| {
            let client = first.neighbor();
            let mut connection = client.open();
            connection.divides_writes = false;
            let socket = connection.state();
            let began = client.port.now();
            let leave = async {
                if let (0, Some(time)) = (number, patience) {
                    client.port.sleep(time).await;
                    socket.close();
                }
            };
            let replies = connection.pipeline(text.split(';').map(words).collect());
            (join(replies, leave).await.0, client.port.now() - began)
        };
        join_all(texts.iter().enumerate().map(send)).await
    })
}

fn get(world: &mut World, host: HostNumber, key: &str) -> Value {
    let text = format!("GET {key}");
    send_together(world, host, &[&text], None).remove(0).0.remove(0).expect("no fault")
}

fn put_batches(world: &World) -> u64 {
    world.calls.as_ref().expect("the run has Redis clients").put_batches.get()
}

#[test]
fn sets_share_a_batch_and_keep_their_order() {
    let mut world = start_with_executors(1, quiet(3, 1));
    let texts = ["SET a 1", "SET b 1 EX 1; SET b 2; SETEX c 1 1", "SET d 1; PSETEX d 900 2"];
    let answered = send_together(&mut world, 0, &texts, None);
    assert!(answered.iter().flat_map(|(replies, _)| replies).all(|one| *one == Ok(ok())));
    assert_eq!(put_batches(&world), 1);
    let values = |world: &mut World| ["a", "b", "c", "d"].map(|key| get(world, 1, key));
    assert_eq!(values(&mut world), ["1", "2", "1", "2"].map(Value::bulk));
    run_for(&mut world, seconds(2));
    assert_eq!(values(&mut world), [Value::bulk("1"), Value::bulk("2"), Value::Null, Value::Null]);
}

#[test]
fn locked_key_of_one_connection_delays_no_other() {
    for (of_locked, of_free) in [("SET % 1", "SET {%}/free 1"), ("GET %", "GET {%}/free")] {
        let mut world = start_with_executors(1, quiet(4, 2));
        let ([locked, _], _) = freeze_coordinator(&mut world);
        let host = (0..4).find(|host| world.hosts[*host].paused_until <= world.now).expect("three");
        let texts = [of_locked, of_free].map(|text| text.replace('%', &locked.to_string()));
        let answered = send_together(&mut world, host, &[&texts[0], &texts[1]], None);
        assert!(answered.iter().all(|(replies, _)| replies[0].is_ok()), "{answered:?}");
        let [locked_time, free_time] = [answered[0].1, answered[1].1];
        assert!(10 * free_time < locked_time, "{answered:?}");
    }
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    Freeze,
}

/// Returns a node that is left.
fn fail_leader(world: &mut World, fault: Fault) -> HostNumber {
    let failed = leader(world, GROUP).expect("a leader");
    match fault {
        Fault::Kill => world.kill(failed, false),
        Fault::Freeze => world.hosts[failed].paused_until = world.now + seconds(4),
    }
    (failed + 1) % 3
}

#[test]
fn batches_in_flight_at_a_failover_get_no_error() {
    for fault in [Fault::Kill, Fault::Freeze] {
        let mut world = start_with_executors(1, quiet(3, 1));
        send_together(&mut world, 0, &["SET old 1"], None);
        let host = fail_leader(&mut world, fault);
        let texts = ["SET a 1", "SET b 1; SET b 2", "GET old", "GET none"];
        let answered = send_together(&mut world, host, &texts, None);
        let replies = Vec::from_iter(answered.iter().flat_map(|(replies, _)| replies.clone()));
        let expected = [ok(), ok(), ok(), Value::bulk("1"), Value::Null];
        assert_eq!(replies, expected.map(Ok), "{fault:?}");
        assert!(answered.iter().all(|(_, time)| *time < seconds(2)), "{fault:?}: {answered:?}");
        assert_eq!(put_batches(&world), 1);
        assert_eq!(get(&mut world, host, "b"), Value::bulk("2"));
    }
}

#[test]
fn batch_without_a_quorum_fails_as_soon_as_a_single_command() {
    let mut world = start_with_executors(1, quiet(3, 1));
    let survivor = leader(&world, GROUP).expect("a leader");
    for host in (0..3).filter(|host| *host != survivor) {
        world.hosts[host].paused_until = world.now + seconds(100);
    }
    for _ in 0..2 {
        let texts = ["SET a 1", "SET b 1", "GET a", "GET b"];
        for (replies, time) in send_together(&mut world, survivor, &texts, None) {
            assert!(replies[0].is_err() && time < seconds(12), "{replies:?} after {time:?}");
        }
    }
}

#[test]
fn client_that_leaves_during_a_failover_ends_only_its_own_set() {
    let mut world = start_with_executors(1, quiet(3, 1));
    let host = fail_leader(&mut world, Fault::Freeze);
    let texts = ["SET left 1", "SET stayed 1"];
    let answered = send_together(&mut world, host, &texts, Some(Duration::from_millis(300)));
    assert_eq!(answered[1].0, [Ok(ok())]);
    assert_eq!(put_batches(&world), 1);
    run_for(&mut world, seconds(10));
    let values = ["left", "stayed"].map(|key| get(&mut world, host, key));
    assert_eq!(values, [Value::Null, Value::bulk("1")]);
}

/// The node wakes up, and reads two sets before it sees that one client has left long ago.
fn send_after_a_pause(plant: Option<PlantedFault>) -> [Value; 2] {
    let mut scenario = quiet(3, 1);
    // With other voters, the node would no longer lead, and refuse the batch for that.
    scenario.replicas = 1;
    scenario.plant = plant;
    let mut world = start_with_executors(1, scenario);
    let end = world.now + seconds(2);
    let host = leader(&world, GROUP).expect("a leader");
    world.hosts[host].paused_until = end;
    world.run_until(end + Duration::from_millis(1));
    let texts = ["SET left 1", "SET stayed 1"];
    send_together(&mut world, host, &texts, Some(Duration::from_millis(50)));
    ["left", "stayed"].map(|key| get(&mut world, host, key))
}

#[test]
fn batch_that_was_read_before_a_pause_waits_for_news_of_its_clients() {
    assert_eq!(send_after_a_pause(None), [Value::Null, Value::bulk("1")]);
    let plant = Some(PlantedFault::BatchOutlivesClient);
    assert_eq!(send_after_a_pause(plant), ["1", "1"].map(Value::bulk));
}

#[test]
fn client_that_has_closed_its_side_gets_an_error_for_each_dropped_command() {
    for text in ["SET a 1; SET b 1", "GET a; GET b"] {
        let mut world = start_with_executors(1, quiet(3, 1));
        let host = fail_leader(&mut world, Fault::Freeze);
        let answered = send_together(&mut world, host, &[text], Some(Duration::from_millis(300)));
        assert_eq!(answered[0].0, [const { Err(Outcome::NotApplied) }; 2], "{text}");
    }
}

/// The batch waits for a frozen leader, and its next leader loses its quorum at once.
#[test]
fn commands_of_a_refused_batch_get_only_the_rest_of_its_time() {
    let mut world = start_with_executors(1, quiet(3, 1));
    let first = leader(&world, GROUP).expect("a leader");
    let [host, other] = [1, 2].map(|offset| (first + offset) % 3);
    let answered = Rc::new(Cell::new(None));
    let shared = Rc::clone(&answered);
    world.hosts[first].paused_until = world.now + seconds(100);
    world.hosts[other].paused_until = world.now + seconds(6);
    world.add_client(host, async move |client| {
        let mut connection = client.open();
        connection.divides_writes = false;
        shared.set(Some(connection.pipeline(vec![words("SET a 1"), words("SET b 1")]).await));
    });
    let end = world.now + seconds(12);
    let has_transaction = |world: &mut World| {
        world.hosts[host].running().is_some_and(|running| running.node.stats().transactions > 0)
    };
    for _ in 0..90_000 {
        if has_transaction(&mut world) {
            break;
        }
        run_for(&mut world, Duration::from_micros(100));
    }
    assert!(has_transaction(&mut world), "the sets were sent again");
    world.hosts[other].paused_until = world.now + seconds(100);
    world.run_until(end);
    assert!(answered.take().is_some_and(|replies| replies.iter().all(Result::is_err)));
}

#[test]
fn long_pipeline_of_gets_without_a_leader_fails_after_one_timeout() {
    let mut world = start_with_executors(1, quiet(3, 1));
    let survivor = (leader(&world, GROUP).expect("a leader") + 1) % 3;
    for host in (0..3).filter(|host| *host != survivor) {
        world.kill(host, true);
    }
    run_for(&mut world, seconds(5));
    let text = Vec::from_iter((0..1_000).map(|key| format!("GET k{key}"))).join("; ");
    let (replies, time) = send_together(&mut world, survivor, &[&text], None).remove(0);
    assert!(replies.len() == 1_000 && replies.iter().all(Result::is_err));
    assert!(time < seconds(12), "{time:?}");
}
