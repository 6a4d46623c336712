//! What the clients of Sentinels see when their node dies, freezes or is cut off.

use super::driver::run_for;
use super::seconds;
use flotilla_redis::sentinel::{SentinelClient, SentinelConnection};
use flotilla_sim::calls::Calls;
use flotilla_sim::machine::network::HostNumber;
use flotilla_sim::scenario::Scenario;
use flotilla_sim::trace::Lines;
use flotilla_sim::world::{Load, World};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

pub(super) fn start(seed: u64, hosts: usize) -> World {
    start_with(seed, Scenario::quiet(hosts, 2))
}

pub(super) fn start_with(seed: u64, scenario: Scenario) -> World {
    let mut world = World::new(seed, scenario, Lines::Dropped);
    world.healed = true;
    world.load = Load::Nothing;
    world.calls = Some(Rc::new(Calls::with_sentinels()));
    world.stop_calls();
    run_for(&mut world, seconds(15));
    world
}

/// Sends a command on a new connection. The result collects its reply and all later messages.
fn send(world: &mut World, host: HostNumber, line: &'static str) -> Rc<RefCell<String>> {
    let sentinel = world.sentinel(host).expect("the process runs");
    let received = Rc::new(RefCell::new(String::new()));
    let text = Rc::clone(&received);
    world.add_client(host, async move |process| {
        let client = SentinelClient {
            id: 1,
            address: [10, 0, 0, 1].into(),
            stay: &|| true,
            log_in: &|_| {},
        };
        let mut connection = SentinelConnection::new(&sentinel, &*process.port, client);
        connection.receive(&mut format!("{line}\r\n").as_bytes()).await;
        loop {
            text.borrow_mut().push_str(&String::from_utf8_lossy(&connection.take_output()));
            if !connection.is_subscribed() || connection.has_ended() {
                return;
            }
            connection.wait_for_change().await;
            connection.append_messages().await;
        }
    });
    run_for(world, Duration::from_millis(50));
    received
}

pub(super) fn master_at(world: &mut World, host: HostNumber) -> Option<HostNumber> {
    let reply = send(world, host, "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster").take();
    assert!(reply.starts_with('*'), "{reply:?}");
    (0..world.hosts.len()).find(|host| reply.contains(&format!("\nn{}\r", host + 1)))
}

/// Lets the master fail. Returns it and its successor, on which the other Sentinels must agree.
fn fail_over(world: &mut World, fail: impl Fn(&mut World, HostNumber)) -> [HostNumber; 2] {
    let old = master_at(world, 0).expect("a master");
    let others: Vec<_> = (0..world.hosts.len()).filter(|host| *host != old).collect();
    let messages = send(world, others[0], "SUBSCRIBE +switch-master");
    fail(world, old);
    run_for(world, seconds(5));
    let messages = messages.take();
    let new = master_at(world, others[0]).expect("a new master");
    assert_ne!(new, old);
    let switch = format!("mymaster n{} 6379 n{} 6379\r\n", old + 1, new + 1);
    assert!(messages.ends_with(&switch), "{messages:?}");
    for host in others {
        assert_eq!(master_at(world, host), Some(new));
    }
    [old, new]
}

fn clusters() -> impl Iterator<Item = World> {
    [(1, 3), (2, 3), (3, 5), (4, 5)].into_iter().map(|(seed, hosts)| start(seed, hosts))
}

#[test]
fn clients_of_a_dead_node_move_in_a_repeatable_run() {
    for pair in clusters().zip(clusters()) {
        let [first, second] = [pair.0, pair.1].map(|mut world| {
            fail_over(&mut world, |world, host| world.kill(host, false));
            world.trace.hash()
        });
        assert_eq!(first, second);
    }
}

#[test]
fn frozen_node_does_not_take_its_clients_back() {
    for mut world in clusters() {
        let [_, new] = fail_over(&mut world, |world, host| {
            world.hosts[host].paused_until = world.now + seconds(8);
        });
        run_for(&mut world, seconds(8));
        for host in 0..world.hosts.len() {
            assert_eq!(master_at(&mut world, host), Some(new));
        }
    }
}

#[test]
fn sentinel_that_is_cut_off_names_no_node() {
    for mut world in clusters() {
        let [old, _] = fail_over(&mut world, |world, host| {
            for other in (0..world.hosts.len()).filter(|other| *other != host) {
                world.network.cut(host, other);
                world.network.cut(other, host);
            }
        });
        assert_eq!(master_at(&mut world, old), None);
    }
}

#[test]
fn sentinel_that_is_being_cut_off_takes_no_client_from_a_healthy_node() {
    for mut world in clusters() {
        let master = master_at(&mut world, 0).expect("a master");
        let victim = (master + 1) % world.hosts.len();
        let messages = send(&mut world, victim, "SUBSCRIBE +switch-master");
        world.network.cut(master, victim);
        run_for(&mut world, Duration::from_millis(200));
        for other in (0..world.hosts.len()).filter(|other| *other != victim) {
            world.network.cut(victim, other);
            world.network.cut(other, victim);
        }
        run_for(&mut world, seconds(5));
        assert!(!messages.borrow().contains("mymaster"), "{messages:?}");
        assert_eq!(master_at(&mut world, victim), None);
    }
}
