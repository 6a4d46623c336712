//! When shards build their index rows. The checker `index rows` verifies each step of that.

use super::driver::{quiet, run_for, send, start};
use super::{GROUP, leader, seconds};
use bytes::Bytes;
use flotilla_feed::{BackupFormat, Block, End, Sequel};
use flotilla_node::GroupView;
use flotilla_protocol::admin::AdminAction;
use flotilla_protocol::counts::KeyCount;
use flotilla_protocol::databases::Limit;
use flotilla_protocol::request::{Reply, Request};
use flotilla_protocol::search::SearchRead;
use flotilla_protocol::transaction::ShardRead;
use flotilla_protocol::watch::{ChangeKind, KeyChange, Position};
use flotilla_search::Definition;
use flotilla_sim::calls::clients::words;
use flotilla_sim::feeds::BACKUP;
use flotilla_sim::feeds::backups::restore;
use flotilla_sim::verdict::views;
use flotilla_sim::world::{ReplySlot, World};
use flotilla_state_machine::read_indexes;
use flotilla_storage::store::StateStore;
use flotilla_types::index::{IndexId, IndexStage, LAG_COST_MAX, ShardIndex};
use flotilla_types::{
    Change, Edit, GroupId, Key, Lifetime, Mutation, Space, Tag, Timestamp, ValueType, Version,
};
use std::assert_matches;
use std::collections::BTreeSet;
use std::time::Duration;

const JSON: Tag = Tag::of(ValueType::Json);
const STEP: Duration = Duration::from_millis(2);

fn definition() -> Definition {
    let words = words("ON JSON PREFIX 1 doc: SCHEMA $.n AS n NUMERIC");
    Definition::new(IndexId(1), Space::DEFAULT, "docs".into(), words).expect("it is valid")
}

fn document(number: u64, bytes: usize) -> (Key, Bytes) {
    let text = format!(r#"{{"n":{number},"pad":"{}"}}"#, "x".repeat(bytes));
    (Key::new(format!("doc:{number}")).expect("a key"), text.into())
}

fn store((key, text): (Key, Bytes)) -> Mutation {
    Mutation::edit(key, Edit::store(JSON, &[], &text, Lifetime::Clear))
}

fn write(world: &mut World, mutation: Mutation) {
    let reply = send(world, 0, Request::Write(mutation), seconds(9));
    run_until(world, |_| reply.borrow().is_some());
    assert_matches!(reply.take(), Some(Reply::Written(_)));
}

fn run_until(world: &mut World, mut is_done: impl FnMut(&World) -> bool) {
    let has_ended = (0..20_000).any(|_| {
        run_for(world, STEP);
        is_done(world)
    });
    assert!(has_ended, "{:?}", leaders(world));
}

fn create_index(world: &mut World) {
    write(world, Mutation::put(definition().key(), definition().encode()));
    let review = ShardRead::Search(SearchRead::Review);
    send(world, 0, Request::ReadShard(GROUP, review.into()), seconds(1));
}

/// The leaders of the shards, each with its index.
fn leaders(world: &World) -> Vec<(GroupView, Option<ShardIndex>)> {
    let leads =
        |view: &GroupView| view.leader == Some(view.replica) && view.group != GroupId::CONTROL;
    let with_index = |(host, view): (usize, GroupView)| {
        let rows = world.hosts[host].store.view().expect("the store works");
        let indexes = read_indexes(&rows, view.row_prefix).expect("the store works");
        let index = indexes.iter().next().map(|(_, index)| index.clone());
        (view, index)
    };
    views(world).into_iter().filter(|(_, view)| leads(view)).map(with_index).collect()
}

/// `None` until all shards have all their rows.
fn indexed_documents(world: &World) -> Option<u64> {
    let count = |(_, index): (_, Option<ShardIndex>)| {
        Some(index.filter(|index| !index.has_work())?.state.progress.counts.listed)
    };
    leaders(world).into_iter().map(count).sum()
}

/// Its backfill takes several steps.
fn with_large_documents(count: u64) -> World {
    let mut world = start(quiet(3, 1));
    for number in 0..count {
        write(&mut world, store(document(number, 40_000)));
    }
    world
}

#[test]
fn backfill_continues_after_a_failover_and_a_restart_builds_nothing() {
    let mut world = with_large_documents(60);
    create_index(&mut world);
    let passed = |world: &World| match leaders(world).pop()?.1?.state.progress.stage {
        IndexStage::Backfill { keys, .. } => Some(keys),
        _ => None,
    };
    run_until(&mut world, |world| passed(world) > Some(25));
    world.kill(leader(&world, GROUP).expect("a leader"), false);
    run_until(&mut world, |world| {
        assert!(passed(world).is_none_or(|keys| keys > 10), "it has begun again");
        indexed_documents(world) == Some(60)
    });
    let built = leaders(&world).pop().expect("a leader").1;
    for host in 0..3 {
        world.kill(host, true);
    }
    world.heal();
    run_for(&mut world, seconds(20));
    assert_eq!(leaders(&world).pop().expect("a leader").1, built);
}

#[test]
fn split_builds_its_rows_before_it_opens_and_a_drop_removes_all() {
    let mut world = with_large_documents(60);
    create_index(&mut world);
    run_until(&mut world, |world| indexed_documents(world) == Some(60));
    world.request_as_operator(AdminAction::Split { shard: 0, slot: Some(8_192) });
    let opened = |world: &World| {
        let has_slots = |view: &GroupView| view.ownership.slots.is_some_and(|own| !own.is_empty());
        leaders(world).into_iter().find(|(view, _)| view.group != GROUP && has_slots(view))
    };
    run_until(&mut world, |world| opened(world).is_some());
    let index = opened(&world).and_then(|(_, index)| index).expect("it has the index");
    assert!(index.is_complete() && index.state.progress.counts.listed > 0, "{index:?}");
    run_until(&mut world, |world| indexed_documents(world) == Some(60));

    // Nobody tells the leaders.
    write(&mut world, Mutation::new(definition().key(), Change::Delete));
    run_until(&mut world, |world| leaders(world).iter().all(|(_, index)| index.is_none()));
}

#[test]
fn split_to_a_node_without_indexes_builds_its_rows_without_a_search() {
    let mut scenario = quiet(2, 1);
    scenario.replicas = 1;
    let mut world = start(scenario);
    create_index(&mut world);
    for number in 0..20 {
        write(&mut world, store(document(number, 0)));
    }
    run_until(&mut world, |world| indexed_documents(world) == Some(20));
    world.request_as_operator(AdminAction::Split { shard: 0, slot: Some(8_192) });
    run_until(&mut world, |world| {
        leaders(world).len() == 2 && indexed_documents(world) == Some(20)
    });
    let hosts = views(&world).into_iter().filter(|(_, view)| view.group != GroupId::CONTROL);
    assert_eq!(BTreeSet::from_iter(hosts.map(|(host, _)| host)).len(), 2);
}

#[test]
fn cache_whose_rows_outweigh_its_keys_evicts_only_its_surplus() {
    let mut world = start(quiet(3, 1));
    let limit = Some(Limit { bytes_max: Limit::BYTES_MIN, is_cache: true });
    let database = Space::DEFAULT;
    world.request_as_operator(AdminAction::SetLimit { database, limit, is_cache_allowed: true });
    let numbers = Vec::from_iter((0..200).map(|n| n.to_string())).join(",");
    for number in 0..400 {
        let text = format!(r#"{{"n":[{numbers}]}}"#);
        write(&mut world, store((document(number, 0).0, text.into())));
    }
    create_index(&mut world);
    run_for(&mut world, seconds(10));
    let index = leaders(&world).pop().and_then(|(_, index)| index).expect("an index");
    let percent = 100 * index.state.progress.counts.bytes / Limit::BYTES_MIN;
    assert!(!index.has_work() && (70..100).contains(&percent), "{index:?}");
}

#[test]
fn restore_builds_its_rows_after_its_end_without_a_search() {
    let row = |tag, (key, value)| KeyChange {
        kind: ChangeKind::Create,
        key,
        version: Version(1),
        tag,
        deadline: None,
        value,
    };
    let mut changes = Vec::from_iter((0..50).map(|number| row(JSON, document(number, 0))));
    changes.push(row(Tag::STRING, (definition().key(), definition().encode())));
    let keys = KeyCount { databases: 50, internal: 1 };
    let end = End { point: Timestamp(1), keys, positions: vec![Position::of(Version(9))] };
    let block = Block {
        format: BackupFormat::Continuous,
        backup: 1,
        number: 1,
        ranges_total: 1,
        discarded: Vec::new(),
        changes,
        sequel: Sequel::End(end),
    };
    let mut world = start(quiet(3, 3));
    world.spawn(BACKUP, |port| restore(port, vec![block], Vec::new()));
    world.finish_tasks();
    run_until(&mut world, |world| indexed_documents(world) == Some(50));
}

#[test]
fn writers_wait_for_an_indexer_that_is_slower_than_they_are() {
    const BYTES: usize = 100_000;
    let mut scenario = quiet(3, 1);
    scenario.round_trip = Duration::from_millis(100);
    let mut world = start(scenario);
    create_index(&mut world);
    write(&mut world, store(document(0, 0)));
    run_until(&mut world, |world| indexed_documents(world) == Some(1));
    let host = leader(&world, GROUP).expect("a leader");
    let mut replies: Vec<ReplySlot> = Vec::new();
    let mut lag_max = 0;
    while replies.len() < 400 {
        if replies.iter().filter(|reply| reply.borrow().is_none()).count() < 30 {
            let write = Request::Write(store(document(replies.len() as u64 % 40, BYTES)));
            replies.push(send(&mut world, host, write, seconds(9)));
        }
        run_for(&mut world, STEP);
        lag_max = lag_max.max(leaders(&world)[0].1.as_ref().expect("an index").lag().cost());
    }
    assert!((LAG_COST_MAX..2 * LAG_COST_MAX).contains(&lag_max), "{lag_max}");
    run_for(&mut world, seconds(5));
    assert!(replies.iter().all(|reply| matches!(reply.take(), Some(Reply::Written(_)))));
}
