//! One voter of a shard is down and another is damaged. The one that is down must not be removed:
//! the shard needs it to replace the damaged one.

use super::driver::{quiet, start};
use super::{GROUP, leader, request, seconds};
use bytes::Bytes;
use flotilla_node::{Event, StoreEvent};
use flotilla_protocol::admin::{AdminAction, AdminRequest, AdminStatus, RemovalMode};
use flotilla_protocol::request::{Reply, Request};
use flotilla_sim::machine::host::FlippedRow;
use flotilla_sim::verdict;
use flotilla_sim::world::{SimEvent, World};
use flotilla_types::{Key, Mutation, ReplicaKey};
use std::assert_matches;
use std::time::Duration;

#[test]
fn forced_removal_is_refused_beside_a_damaged_voter() {
    let mut world = start(quiet(3, 1));
    let key = Key::new("the key").expect("short");
    let put = Request::Write(Mutation::put(key.clone(), "v"));
    assert_matches!(request(&mut world, 0, put, seconds(5)), Some(Reply::Written(_)));
    let leads = leader(&world, GROUP).expect("the group has a leader");
    let [damaged, down] = [1, 2].map(|step| (leads + step) % 3);
    let remove = |world: &mut World, dry_run| {
        let action =
            AdminAction::Remove { node: format!("n{}", down + 1), mode: RemovalMode::Force };
        let admin = Request::Admin(AdminRequest { action, dry_run, token: None });
        match request(world, leads, admin, seconds(5)) {
            Some(Reply::Admin(reply)) => reply,
            reply => panic!("{reply:?}"),
        }
    };
    world.kill(down, false);
    world.run_until(world.now + seconds(15));
    assert_eq!(remove(&mut world, true).status, AdminStatus::Done, "no damage yet");

    let mut views = verdict::views(&world).into_iter();
    let (_, view) =
        views.find(|(host, view)| *host == damaged && view.group == GROUP).expect("a voter");
    let replica = ReplicaKey { group: GROUP, replica: view.replica };
    world.persist_store(damaged);
    let store = world.hosts[damaged].store.engine();
    let mut rows = store.rows().into_iter();
    let (row, good) = rows.find(|(row, _)| row.ends_with(key.as_bytes())).expect("it was written");
    let bad = Bytes::from_static(b"damaged");
    store.tamper(&row, Some(bad.clone()));
    world.hosts[damaged].flipped_rows.push(FlippedRow { key: row, good, bad });
    let detail = "a row does not match its checksum".to_owned();
    world.deliver(damaged, Event::Store(StoreEvent::Damaged { replica, detail }));
    // Both while the shard still reports a leader, and later.
    for wait in [Duration::from_millis(300), seconds(10)] {
        world.run_until(world.now + wait);
        let reply = remove(&mut world, false);
        assert_eq!(reply.status, AdminStatus::Unsafe, "{reply:?}");
        assert!(String::from_utf8_lossy(&reply.body).contains("no majority"), "{reply:?}");
    }

    world.schedule(Duration::ZERO, SimEvent::Start(down, world.hosts[down].incarnation));
    world.run_until(world.now + seconds(30));
    let reply = request(&mut world, damaged, Request::Get { key }, seconds(5));
    assert_matches!(&reply, Some(Reply::Value { value, .. }) if value == "v");
    assert!(world.violation.is_none(), "{:?}", world.violation);
}
