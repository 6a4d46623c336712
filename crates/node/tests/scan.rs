//! Compares scans of a node's shards with a sorted map, on both stores.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use bytes::Bytes;
use flotilla_node::router::merge;
use flotilla_protocol::scan::{PageFill, ScanRequest};
use flotilla_state_machine::{
    Applier, GroupApply, MutationBatch, ReplicaState, ScanJob, SharedView, StateMachineFaults,
    run_scan,
};
use flotilla_storage::store::layout::{
    CHUNK_BYTES, INLINE_VALUE_BYTES_MAX, RowKind, RowPrefix, data_row,
};
use flotilla_storage::store::{EngineOptions, EngineStore, SimulatedStore, StateStore};
use flotilla_types::{
    Entry, EntryKind, GroupId, Key, KeyRange, LogIndex, Member, Membership, Mutation, NodeId,
    ReplicaId, ReplicaKey, Rng, Slots, Space, Term, Timestamp, Ttl,
};
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

const SHARDS: u32 = 3;
const SIZES: [usize; 5] = [0, 5, 300, INLINE_VALUE_BYTES_MAX, CHUNK_BYTES + 1];

fn shard(number: u32) -> ReplicaKey {
    ReplicaKey { group: GroupId(number + 1), replica: ReplicaId(1) }
}

/// A store with these keys, spread over a few shards.
fn fill<S: StateStore>(store: S, keys: &BTreeMap<Vec<u8>, usize>) -> Applier<S> {
    let (mut applier, _) = Applier::open(store, StateMachineFaults::default()).unwrap();
    for number in 0..SHARDS {
        let members = Membership::of_voters([Member { replica: ReplicaId(1), node: NodeId(9) }]);
        applier.create(shard(number), ReplicaState::new(members)).unwrap();
        let mut batch = MutationBatch::default();
        for (key, size) in keys.iter().filter(|(key, _)| shard_of(key) == number) {
            batch.push(&Mutation::put(Key::new(key.clone()).unwrap(), value(key, *size)));
        }
        let data = batch.finish(Timestamp(1));
        let entries =
            vec![Entry { index: LogIndex(1), term: Term(1), kind: EntryKind::Normal, data }];
        let group = GroupApply {
            replica: shard(number),
            entries,
            memberships: vec![],
            needs_answers: false,
        };
        applier.apply(vec![group]).unwrap();
    }
    applier
}

fn shard_of(key: &[u8]) -> u32 {
    key.iter().map(|byte| u32::from(*byte)).sum::<u32>() % SHARDS
}

fn value(key: &[u8], size: usize) -> Bytes {
    key.iter().copied().cycle().take(SIZES[size]).collect()
}

fn job(store: &impl StateStore, ask: &ScanRequest, shards: std::ops::Range<u32>) -> ScanJob {
    let view = SharedView(std::sync::Arc::new(store.view().unwrap()));
    ScanJob {
        part: 1,
        shards: shards
            .map(|number| {
                (
                    shard(number),
                    RowPrefix { under: shard(number), generation: 1 },
                    Slots::ALL,
                    view.clone(),
                )
            })
            .collect(),
        request: ask.clone(),
        skipping: (0..SHARDS)
            .filter(|_| ask.fill == PageFill::Readable)
            .map(|number| shard(number).group)
            .collect(),
    }
}

/// All pages of a scan that two nodes answer.
fn pages<S: StateStore>(store: &S, mut ask: ScanRequest) -> Vec<(Vec<u8>, Option<Bytes>)> {
    let mut found = Vec::new();
    loop {
        let chunks = [0..1, 1..SHARDS].map(|shards| run_scan(&job(store, &ask, shards)).unwrap());
        assert!(chunks.iter().all(|(_, gone)| gone.is_empty()));
        let page = merge(chunks.into_iter().map(|(chunk, _)| chunk).collect(), &ask);
        assert!(page.items.len() <= ask.items_max as usize);
        found.extend(page.items.into_iter().map(|item| (item.key.as_bytes().to_vec(), item.value)));
        match page.rest {
            Some(rest) => ask.range = rest,
            None => return found,
        }
    }
}

fn expected(keys: &BTreeMap<Vec<u8>, usize>, ask: &ScanRequest) -> Vec<(Vec<u8>, Option<Bytes>)> {
    let within = keys.iter().filter(|(key, _)| ask.range.contains(key));
    let mut found: Vec<_> = within
        .map(|(key, size)| (key.clone(), (!ask.keys_only).then(|| value(key, *size))))
        .collect();
    if ask.reverse {
        found.reverse();
    }
    found
}

fn ask(range: KeyRange, bounds: (u32, u32), reverse: bool) -> ScanRequest {
    ScanRequest {
        range,
        reverse,
        keys_only: bounds.0.is_multiple_of(4),
        items_max: bounds.0,
        bytes_max: bounds.1,
        fill: PageFill::Whole,
    }
}

fn bytes_of(alphabet: &'static [u8], length: Range<usize>) -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(prop::sample::select(alphabet), length)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn pages_match_sorted_map(
        keys in prop::collection::btree_map(bytes_of(b"\0ab\xFE\xFF", 1..5), 0..SIZES.len(), 0..60),
        start in bytes_of(b"\0a\xFF", 0..4),
        end in prop::option::of(bytes_of(b"\0b\xFF", 0..4)),
        items_max in 1u32..40, bytes_max in 1u32..100_000, reverse: bool,
    ) {
        let applier = fill(SimulatedStore::new(), &keys);
        let end = end.map(Bytes::from);
        let bounded = KeyRange { space: Space::DEFAULT, start: start.clone().into(), end };
        for range in [bounded, KeyRange::of_prefix(&start)] {
            let ask = ask(range, (items_max, bytes_max), reverse);
            prop_assert_eq!(pages(applier.store(), ask.clone()), expected(&keys, &ask));
        }
    }
}

#[test]
fn real_store_behaves_like_simulated_store() {
    let directory = tempfile::tempdir().unwrap();
    let mut rng = Rng::new(7);
    let keys: BTreeMap<Vec<u8>, usize> = (0..2_000)
        .map(|_| (format!("key{}", rng.below(9_999)).into_bytes(), rng.below(3) as usize))
        .collect();
    let applier =
        fill(EngineStore::open(directory.path(), EngineOptions::default()).unwrap(), &keys);
    for (prefix, reverse) in [(&b""[..], false), (b"key1", true), (b"key", true)] {
        let ask = ask(KeyRange::of_prefix(prefix), (101, 50_000), reverse);
        assert_eq!(pages(applier.store(), ask.clone()), expected(&keys, &ask));
    }
}

#[test]
fn chunk_has_limits_and_reports_more_items() {
    let keys: BTreeMap<Vec<u8>, usize> = (b'a'..=b'z').map(|name| (vec![name], 2)).collect();
    let applier = fill(SimulatedStore::new(), &keys);
    let run = |items_max, bytes_max| {
        let ask = ScanRequest {
            keys_only: false,
            ..ask(KeyRange::default(), (items_max, bytes_max), false)
        };
        let (chunk, _) = run_scan(&job(applier.store(), &ask, 0..SHARDS)).unwrap();
        (chunk.items.len(), chunk.more)
    };
    assert_eq!(run(26, 1 << 20), (26, false));
    assert_eq!(run(25, 1 << 20), (25, true));
    assert_eq!(run(100, 3 * 333), (3, true), "three items of 32 and 1 and 300 bytes");
    assert_eq!(run(100, 1), (1, true), "one item always fits");
}

#[test]
fn replaced_replica_is_reported_and_not_read() {
    let keys: BTreeMap<Vec<u8>, usize> = (b'a'..=b'z').map(|name| (vec![name], 1)).collect();
    let applier = fill(SimulatedStore::new(), &keys);
    let ask = ask(KeyRange::default(), (99, 1 << 20), false);
    let mut job = job(applier.store(), &ask, 0..SHARDS);
    job.shards[1].1.generation = 2;
    job.shards[2].0.replica = ReplicaId(8);
    let (chunk, gone) = run_scan(&job).unwrap();
    assert_eq!(gone, [GroupId(2), GroupId(3)]);
    assert!(
        chunk.items.iter().all(|item| shard_of(item.key.as_bytes()) == 0)
            && !chunk.items.is_empty()
    );
}

#[test]
fn damaged_keys_are_skipped_only_on_request() {
    let mut keys: BTreeMap<Vec<u8>, usize> =
        (0..9).map(|number| (format!("key{number}").into_bytes(), 4)).collect();
    let applier = fill(SimulatedStore::new(), &keys);
    for (key, kind, chunk) in
        [(&b"key2"[..], RowKind::Key, &[][..]), (b"key6", RowKind::Chunk, &[0; 4])]
    {
        let row = data_row(shard(shard_of(key)), 1, kind, &[key, chunk].concat());
        applier.store().tamper(&row, Some("damaged".into()));
        keys.remove(key);
    }
    let ask = ask(KeyRange::default(), (3, 1 << 20), false);
    assert!(run_scan(&job(applier.store(), &ask, 0..SHARDS)).is_err());
    assert_eq!(
        pages(applier.store(), ScanRequest { fill: PageFill::Readable, ..ask.clone() }),
        expected(&keys, &ask)
    );
}

#[test]
fn expired_keys_are_skipped() {
    let mut applier = fill(SimulatedStore::new(), &BTreeMap::new());
    let mut apply = |index, mutations: &[Mutation], clock| {
        let mut batch = MutationBatch::default();
        assert!(mutations.iter().all(|mutation| batch.push(mutation)));
        let entries = vec![Entry {
            index: LogIndex(index),
            term: Term(1),
            kind: EntryKind::Normal,
            data: batch.finish(Timestamp(clock)),
        }];
        let group =
            GroupApply { replica: shard(0), entries, memberships: vec![], needs_answers: false };
        applier.apply(vec![group]).unwrap();
        let ask = ask(KeyRange::default(), (9, 1 << 20), false);
        let (chunk, _) = run_scan(&job(applier.store(), &ask, 0..SHARDS)).unwrap();
        chunk.items.iter().map(|item| item.key.as_bytes()[0]).collect::<Vec<u8>>()
    };
    let key = |name: u8| Key::new(vec![name]).unwrap();
    let put_for =
        |name, ms| Mutation::put_with_ttl(key(name), "", Ttl::For(Duration::from_millis(ms)));
    assert_eq!(
        apply(2, &[put_for(b'a', 10), Mutation::put(key(b'b'), ""), put_for(b'c', 11)], 100),
        b"abc"
    );
    assert_eq!(
        apply(3, &[Mutation::put(key(b'd'), "")], 110),
        b"bcd",
        "a key expires at its deadline"
    );
}
