//! The lag that a stale read reports.

use super::{GROUP, leader, request, seconds, three_voters};
use flotilla_protocol::request::{Reply, Request};
use flotilla_types::{Key, Mutation, MutationResult};

#[test]
fn replica_without_new_entries_reports_its_lag() {
    let mut world = three_voters(1, None);
    let leads = leader(&world, GROUP).expect("the group has a leader");
    let behind = (leads + 1) % 3;
    let key = Key::new("the key").expect("a short key is a key");
    let lag = |world: &mut flotilla_sim::world::World| match request(
        world,
        behind,
        Request::GetStale { key: key.clone() },
        seconds(5),
    ) {
        Some(Reply::Stale { lag_ms, .. }) => lag_ms,
        other => panic!("a stale read was answered with {other:?}"),
    };
    assert!(lag(&mut world) <= 300, "it has all entries");
    world.isolated = Some((GROUP, behind));
    let put = Request::Write(Mutation::put(key.clone(), "x"));
    assert!(matches!(
        request(&mut world, leads, put, seconds(5)),
        Some(Reply::Written(MutationResult::Put { .. }))
    ));
    world.run_until(world.now + seconds(10));
    let reported = lag(&mut world);
    assert!(
        (10_000..11_000).contains(&reported),
        "it has lacked a write for 10 s and reports {reported} ms"
    );
    world.isolated = None;
    world.run_until(world.now + seconds(5));
    assert!(lag(&mut world) <= 300, "it has the write now");
}
