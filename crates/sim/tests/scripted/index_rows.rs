//! When shards build their index rows. The checker `index rows` verifies each step of that.

use super::driver::{finish, quiet, run_for, send, start, start_with_executors};
use super::{GROUP, leader, seconds};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_feed::{BackupFormat, Block, End, Sequel};
use flotilla_node::GroupView;
use flotilla_protocol::admin::AdminAction;
use flotilla_protocol::counts::KeyCount;
use flotilla_protocol::databases::Limit;
use flotilla_protocol::request::{Reply, Request};
use flotilla_protocol::search::SearchRead;
use flotilla_protocol::transaction::{ShardRead, ShardWrite};
use flotilla_protocol::watch::{ChangeKind, KeyChange, Position};
use flotilla_search::{Definition, Scale};
use flotilla_sim::calls::clients::words;
use flotilla_sim::checkers::{Violation, is_found};
use flotilla_sim::feeds::BACKUP;
use flotilla_sim::feeds::backups::restore;
use flotilla_sim::scenario::Scenario;
use flotilla_sim::verdict::views;
use flotilla_sim::world::{ReplySlot, World};
use flotilla_state_machine::read_indexes;
use flotilla_storage::store::layout::{self, RowKind, RowPrefix};
use flotilla_storage::store::{StateStore, StoreView};
use flotilla_types::index::{
    IndexId, IndexPart, IndexStage, IndexStep, IndexUpdate, LAG_COST_MAX, ShardIndex,
};
use flotilla_types::{
    Change, Edit, GroupId, Key, Lifetime, Mutation, PlantedFault, Space, Tag, Timestamp, ValueType,
    Version,
};
use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

const JSON: Tag = Tag::of(ValueType::Json);
const STEP: Duration = Duration::from_millis(2);
/// It exists while a merge of segments is unfinished, and has its place.
const MERGE_ROW: &[u8] = &[IndexPart::Manifest as u8, 1];

fn definition() -> Definition {
    definition_of("$.n AS n NUMERIC")
}

fn definition_of(schema: &str) -> Definition {
    let words = words(&format!("ON JSON PREFIX 1 doc: SCHEMA {schema}"));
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
    create(world, &definition());
}

fn create(world: &mut World, definition: &Definition) {
    write(world, Mutation::put(definition.key(), definition.encode()));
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

/// The rows of the only index of the only shard, by their names. Empty without a leader.
fn rows_of_index(world: &World) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let mut rows = BTreeMap::new();
    let (Some(host), Some((view, _))) = (leader(world, GROUP), leaders(world).pop()) else {
        return rows;
    };
    let RowPrefix { under, generation } = view.row_prefix;
    let row = |number: u32| {
        layout::data_row(under, generation, RowKind::IndexData, &number.to_be_bytes())
    };
    let (from, to) = (row(0), row(u32::MAX));
    let store = world.hosts[host].store.view().expect("the store works");
    let scanned = store.scan(&from, &to, &mut |key, value| {
        rows.insert(key[from.len()..].to_vec(), value.to_vec());
        ControlFlow::Continue(())
    });
    scanned.expect("the store works");
    rows
}

fn with_tiny_segments(shards: u32) -> Scenario {
    let mut scenario = quiet(3, shards);
    scenario.node.index_scale = Scale::SMALLEST;
    scenario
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
    // Its segments merge meanwhile.
    run_for(&mut world, seconds(1));
    let built = leaders(&world).pop().expect("a leader").1;
    for host in 0..3 {
        world.kill(host, true);
    }
    world.heal();
    run_for(&mut world, seconds(20));
    assert_eq!(leaders(&world).pop().expect("a leader").1, built);
}

/// Returns the rows after all merges.
fn merge_segments(has_failover: bool) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let mut world = start(with_tiny_segments(1));
    for number in 0..8 {
        write(&mut world, store(document(number, 0)));
    }
    create_index(&mut world);
    let place = |world: &World| rows_of_index(world).remove(MERGE_ROW);
    run_until(&mut world, |world| place(world).is_some());
    let first_place = place(&world);
    run_until(&mut world, |world| place(world) != first_place);
    if has_failover {
        world.kill(leader(&world, GROUP).expect("a leader"), false);
        run_until(&mut world, |world| leader(world, GROUP).is_some());
        assert!(place(&world).is_some(), "the merge has ended before the failover");
    }
    run_until(&mut world, |world| {
        assert_ne!(place(world), first_place, "it has begun again");
        indexed_documents(world) == Some(8)
    });
    run_for(&mut world, seconds(3));
    rows_of_index(&world)
}

#[test]
fn merge_continues_after_a_failover_and_writes_the_same_rows() {
    let rows = merge_segments(true);
    assert!(!rows.contains_key(MERGE_ROW));
    assert_eq!(rows, merge_segments(false));
}

/// A step from an old view arrives after a later one, as that of a former leader can.
fn send_late_step(plant: Option<PlantedFault>) -> Option<Violation> {
    let mut scenario = quiet(3, 1);
    scenario.plant = plant;
    scenario.node.fault = plant;
    let mut world = start(scenario);
    create_index(&mut world);
    write(&mut world, store(document(0, 0)));
    run_until(&mut world, |world| indexed_documents(world) == Some(1));
    let host = leader(&world, GROUP).expect("a leader");
    let (view, _) = leaders(&world).pop().expect("a leader");
    let rows = world.hosts[host].store.view().expect("the store works");
    let indexes = read_indexes(&rows, view.row_prefix).expect("the store works");
    let (number, ShardIndex { state, .. }) = indexes.iter().next().expect("an index");
    let progress = Some(state.progress.clone());
    let update = IndexUpdate { number, serial: state.serial, progress, rows: Vec::new() };

    write(&mut world, store(document(1, 0)));
    run_until(&mut world, |world| indexed_documents(world) == Some(2));
    let step = IndexStep::Update { reader: view.replica, updates: vec![update] };
    let request = Request::WriteShard(GROUP, Arc::new(ShardWrite::Index(step)));
    let reply = send(&mut world, host, request, seconds(1));
    world.run_until(world.now + seconds(1));
    assert_eq!(reply.take(), Some(Reply::Absent));
    world.violation
}

#[test]
fn late_step_has_no_effect() {
    assert_eq!(send_late_step(None), None);
    let fault = PlantedFault::StepIgnoresSerial;
    assert!(is_found(fault, send_late_step(Some(fault)).as_ref()));
}

/// Writes move the clock of the shard past deadlines before its leader deletes those keys.
fn search_while_keys_expire(plant: Option<PlantedFault>) -> Option<Violation> {
    let mut scenario = quiet(3, 1);
    scenario.plant = plant;
    scenario.node.fault = plant;
    let mut world = start_with_executors(1, scenario);
    create_index(&mut world);
    finish(&mut world, 0, async |client| {
        let mut connection = client.open();
        for number in 0..5 {
            let set = format!(r#"JSON.SET doc:{number} $ {{"n":1}}"#);
            let expire = format!("PEXPIRE doc:{number} {}", 300 + 20 * number);
            let replies = connection.pipeline(vec![words(&set), words(&expire)]).await;
            assert_eq!(replies[1], Ok(Value::Integer(1)));
        }
    });
    run_until(&mut world, |world| indexed_documents(world) == Some(5));
    world.add_client(0, async |client| {
        let mut connection = client.open();
        let nothing = Ok(Value::Array(vec![Value::Integer(0)]));
        while connection.ask("FT.SEARCH docs * NOCONTENT").await != nothing {
            connection.ask("INCR other").await.expect("there are no faults");
        }
    });
    world.run_until(world.now + seconds(1));
    assert!(world.violation.is_some() || indexed_documents(&world) == Some(0));
    world.violation
}

#[test]
fn search_hides_the_entries_of_expired_keys_before_they_are_deleted() {
    assert_eq!(search_while_keys_expire(None), None);
    let fault = PlantedFault::ExpiredEntriesNotHidden;
    assert!(is_found(fault, search_while_keys_expire(Some(fault)).as_ref()));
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
    for number in 0..400 {
        let text = format!(r#"{{"tag":"{number:x<200}"}}"#);
        write(&mut world, store((document(number, 0).0, text.into())));
    }
    // Each field has the tag in its terms and in its column.
    let fields = Vec::from_iter((0..10).map(|field| format!("$.tag AS tag{field} TAG")));
    create(&mut world, &definition_of(&fields.join(" ")));
    run_for(&mut world, seconds(10));
    let index = leaders(&world).pop().and_then(|(_, index)| index).expect("an index");
    let counts = index.state.progress.counts;
    assert!(counts.listed < 400, "nothing is evicted: {index:?}");
    let percent = 100 * (counts.bytes - counts.stale_bytes) / Limit::BYTES_MIN;
    assert!(!index.has_work() && (70..100).contains(&percent), "{index:?}");
}

/// The backup has the index, and 50 documents.
fn restore_documents(world: &mut World) {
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
    world.spawn(BACKUP, |port| restore(port, vec![block], Vec::new()));
    world.finish_tasks();
}

#[test]
fn restore_builds_its_rows_after_its_end_without_a_search() {
    let mut world = start(quiet(3, 3));
    restore_documents(&mut world);
    run_until(&mut world, |world| indexed_documents(world) == Some(50));
}

#[test]
fn searches_are_right_while_a_restored_index_is_built() {
    let mut world = start_with_executors(1, with_tiny_segments(3));
    restore_documents(&mut world);
    let keys = ["doc:39", "doc:38"].map(Value::bulk);
    let expected = Ok(Value::Array([Value::Integer(30)].into_iter().chain(keys).collect()));
    let search = |world: &mut World| {
        finish(world, 0, async |client| {
            let query = ["FT.SEARCH", "docs", "@n:[10 39]"].map(Bytes::from).to_vec();
            let command = [query, words("NOCONTENT SORTBY n DESC LIMIT 0 2")].concat();
            client.open().pipeline(vec![command]).await.remove(0)
        })
    };
    assert_ne!(indexed_documents(&world), Some(50));
    assert_eq!(search(&mut world), expected);
    run_until(&mut world, |world| indexed_documents(world) == Some(50));
    assert_eq!(search(&mut world), expected);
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
