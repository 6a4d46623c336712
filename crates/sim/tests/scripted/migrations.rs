//! Splits and merges without faults.

use super::driver::{key_in, quiet, run_for, send, start};
use super::{GROUP, request, seconds};
use flotilla_node::NodeConfig;
use flotilla_protocol::admin::AdminAction;
use flotilla_protocol::keyspace::even_range;
use flotilla_protocol::request::{Reply, Request};
use flotilla_protocol::scan::{PageFill, ScanRequest};
use flotilla_protocol::transaction::{ShardRead, ShardReply};
use flotilla_sim::clients::history::{Answer, Call, Moment};
use flotilla_sim::scenario::{Family, Latency, Scenario};
use flotilla_sim::trace::Lines;
use flotilla_sim::verdict::desired;
use flotilla_sim::world::{ReplySlot, SimEvent, World};
use flotilla_types::{Key, KeyRange, Mutation};
use std::assert_matches;
use std::time::Duration;

#[test]
fn no_request_fails_or_waits_long_because_of_a_migration() {
    for seed in 0..3 {
        let mut scenario = Scenario::draw(seed, None, Some(Family::Split));
        scenario.hosts = 3 + seed as usize;
        scenario.grows = false;
        scenario.replicas = 3;
        scenario.faults = vec![flotilla_sim::coverage::Fault::Growth];
        [scenario.link, scenario.disk, scenario.store] = [Latency { min_us: 50, max_us: 1_000 }; 3];
        scenario.node = NodeConfig::default();
        scenario.workload.think_ms_max = 10;
        scenario.workload.timeout_ms = (2_000, 3_000);
        let (mut world, began) =
            (World::new(seed, scenario, Lines::Dropped), Moment(0) + seconds(8));
        world.queue.push(began, SimEvent::Reshard);
        world.run_until(began + seconds(10));
        assert_eq!(world.violation, None);
        assert!(
            desired(&world)
                .is_some_and(|(control, _)| control.layout.ended.iter().sum::<u64>() >= 5)
        );
        for operation in world
            .history
            .all()
            .iter()
            .filter(|operation| (began..began + seconds(9)).contains(&operation.invoked))
        {
            assert!(
                !matches!(operation.answer, Answer::NotApplied | Answer::Unknown),
                "seed {seed}: {operation}"
            );
            // Stale reads are recorded with an earlier start.
            assert!(
                operation.call == Call::Get
                    || operation
                        .returned
                        .is_some_and(|at| at.since(operation.invoked) < Duration::from_millis(150)),
                "seed {seed}: {operation}"
            );
        }
    }
}

/// Sends puts of the next ascending keys, and adds their replies.
fn write(
    world: &mut World,
    prefix: &str,
    count: usize,
    value_bytes: usize,
    replies: &mut Vec<ReplySlot>,
) {
    for _ in 0..count {
        let key = Key::new(format!("{prefix}{:06}", replies.len())).expect("a key");
        replies.push(send(
            world,
            0,
            Request::Write(Mutation::put(key, vec![7; value_bytes])),
            seconds(5),
        ));
    }
}

fn assert_all_written(world: &mut World, replies: &[ReplySlot]) {
    run_for(world, seconds(1));
    assert!(replies.iter().all(|reply| matches!(*reply.borrow(), Some(Reply::Written(_)))));
}

#[test]
fn split_overtakes_ascending_keys_in_either_half_or_in_both() {
    let [low, high] = [0, 1].map(|half| format!("{{{}}}", key_in(even_range(half, 2))));
    for prefix in [&low, &high, "k"] {
        let mut scenario = quiet(3, 1);
        scenario.node.snapshot_chunk_bytes = 4 << 10;
        scenario.round_trip = Duration::from_millis(10);
        let mut world = start(scenario);
        world.request_as_operator(AdminAction::Split { shard: 0, slot: Some(8_192) });
        let mut replies = Vec::new();
        let has_ended = (0..1_500).any(|_| {
            write(&mut world, prefix, 6, 1_000, &mut replies);
            run_for(&mut world, Duration::from_millis(10));
            desired(&world).is_some_and(|(control, _)| control.layout.ended.iter().sum::<u64>() > 0)
        });
        assert!(has_ended, "the split does not overtake the keys {prefix:?}");
        assert_all_written(&mut world, &replies);
    }
}

#[test]
fn search_for_the_border_of_a_split_overtakes_ascending_keys() {
    let mut world = start(quiet(1, 1));
    let mut replies = Vec::new();
    let mut cursor = None;
    let last_page = (1..=5).find(|_| {
        // This is twice the usual size of a page.
        write(&mut world, "k", 130, 16_000, &mut replies);
        assert_all_written(&mut world, &replies);
        let read = Request::ReadShard(GROUP, ShardRead::Sizes(cursor.take()).into());
        match request(&mut world, 0, read, seconds(5)) {
            Some(Reply::Shard(ShardReply::Sizes(_, next))) => cursor = next,
            other => panic!("{other:?}"),
        }
        cursor.is_none()
    });
    assert_eq!(last_page, Some(2));
}

#[test]
fn scan_ends_although_some_split_ends_in_each_of_its_round_trips() {
    const KEYS: usize = 200;
    let mut world = start(quiet(4, 8));
    let mut replies = Vec::new();
    write(&mut world, "k", KEYS, 1, &mut replies);
    assert_all_written(&mut world, &replies);
    // A distant node gives up its leaders, so the splits stay quick.
    for host in 0..3 {
        world.network.set_round_trip(host, 3, Duration::from_millis(400));
    }
    run_for(&mut world, seconds(60));
    let request = ScanRequest {
        range: KeyRange::default(),
        reverse: false,
        keys_only: true,
        items_max: 1_000,
        bytes_max: 1 << 20,
        fill: PageFill::Whole,
    };
    let mut scans = Vec::new();
    for step in 0..100 {
        world.request_as_operator(AdminAction::Split { shard: step % 8, slot: None });
        if step % 20 == 10 {
            scans.push(send(&mut world, 3, Request::Scan(request.clone()), seconds(3)));
        }
        run_for(&mut world, Duration::from_millis(100));
    }
    run_for(&mut world, seconds(3));
    let (control, _) = desired(&world).expect("the control group has a leader");
    assert!(control.layout.ended.iter().sum::<u64>() > 20, "{:?}", control.layout.ended);
    for scan in scans {
        let reply = scan.take();
        assert_matches!(&reply, Some(Reply::Page(page)) if page.items.len() == KEYS);
    }
}
