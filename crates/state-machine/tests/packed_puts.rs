//! Packed puts leave the rows, the digest and the events of single puts, whatever their keys were.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use bytes::Bytes;
use flotilla_protocol::put_batch::{Put, Puts, PutsBuilder};
use flotilla_protocol::request::{FailureReason, Reply};
use flotilla_protocol::transaction::{Part, Prepare, ShardWrite, TransactionId};
use flotilla_protocol::watch::{KeyChange, Position};
use flotilla_state_machine::{Applier, GroupApplied, GroupApply, MutationBatch, ReplicaState};
use flotilla_storage::store::layout::INLINE_VALUE_BYTES_MAX;
use flotilla_storage::store::{RecentStore, SimulatedStore, StateStore, StoreView};
use flotilla_types::{
    Change, Edit, Entry, EntryKind, GroupId, Key, Lifetime, LogIndex, Membership, Mutation, NodeId,
    Operation, ReplicaId, ReplicaKey, Rng, Space, Tag, Term, Timestamp, Transaction, Ttl,
    ValueType,
};
use std::assert_matches;
use std::ops::ControlFlow;
use std::time::Duration;

const REPLICA: ReplicaKey = ReplicaKey { group: GroupId(3), replica: ReplicaId(7) };
const KEYS: u64 = 12;

type Store = RecentStore<SimulatedStore>;

enum Step {
    Packed(Puts),
    Single(Mutation),
}

fn start() -> Applier<Store> {
    let store = RecentStore::new(SimulatedStore::new());
    let (mut applier, _) = Applier::open(store, Default::default()).unwrap();
    applier.create(REPLICA, ReplicaState::new(Membership::default())).unwrap();
    applier
}

fn apply(applier: &mut Applier<Store>, entries: Vec<Bytes>) -> GroupApplied {
    let first = applier.state(REPLICA).unwrap().applied.0.next();
    let entry = |(index, data)| Entry {
        index: LogIndex(index),
        term: Term(1),
        kind: EntryKind::Normal,
        data,
    };
    let entries = (first.0..).zip(entries).map(entry).collect();
    let job =
        GroupApply { replica: REPLICA, entries, memberships: Vec::new(), needs_answers: true };
    applier.apply(vec![job]).unwrap().remove(0)
}

fn entry(clock: u64, add: impl FnOnce(&mut MutationBatch)) -> Bytes {
    let mut batch = MutationBatch::default();
    add(&mut batch);
    batch.finish(Timestamp(clock))
}

fn rows(applier: &Applier<Store>) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut rows = Vec::new();
    let visit = &mut |key: &[u8], value: &[u8]| {
        rows.push((key.to_vec(), value.to_vec()));
        ControlFlow::Continue(())
    };
    applier.store().view().unwrap().scan(&[0], &[u8::MAX], visit).unwrap();
    rows
}

fn events(applied: GroupApplied) -> Vec<(Position, KeyChange)> {
    let mut events = Vec::new();
    for run in applied.changes.unwrap() {
        events.extend(run.changes().map(|change| (change.position, run.expand(&change, false))));
    }
    events
}

fn draw_step(rng: &mut Rng) -> Step {
    let database = Space::database(rng.below(2) as u8).unwrap();
    let name = |rng: &mut Rng| format!("key{}", rng.below(KEYS));
    let value = |rng: &mut Rng| {
        let bytes_max = [0, 20, 20, 300, 2 * INLINE_VALUE_BYTES_MAX][rng.below(5) as usize];
        vec![rng.below(256) as u8; rng.below(bytes_max as u64 + 1) as usize]
    };
    let ttl = |rng: &mut Rng| rng.chance(1, 3).then(|| Duration::from_millis(1 + rng.below(300)));
    if rng.chance(1, 2) {
        let mut puts = PutsBuilder::default();
        for _ in 0..=rng.below(8) {
            puts.push(Put { key: name(rng).as_bytes(), value: &value(rng), ttl: ttl(rng) });
        }
        return Step::Packed(puts.finish(database));
    }
    let key = Key::in_space(database, name(rng)).unwrap();
    Step::Single(match rng.below(6) {
        0 => Mutation::new(key, Change::Delete),
        1 => Mutation::new(key, Change::Expire),
        2 => Mutation::new(key, Change::Increment { by: 1 }),
        3 => {
            let tag = Tag::of(ValueType::Set);
            Mutation::edit(key, Edit::store(tag, b"", &value(rng).into(), Lifetime::Keep))
        }
        4 => {
            let splice = Edit::Splice { offset: None, bytes: "x".into(), value_bytes_max: 1 << 20 };
            Mutation::edit(key, splice)
        }
        _ => Mutation::new(
            key,
            Change::Put { value: value(rng).into(), ttl: ttl(rng).map(Ttl::For) },
        ),
    })
}

fn encode(steps: &[Step], clock: u64, is_packed: bool) -> Bytes {
    entry(clock, |batch| {
        for step in steps {
            match step {
                Step::Packed(puts) if is_packed => assert!(batch.push_puts(puts)),
                Step::Packed(puts) => {
                    assert!(puts.iter().all(|put| batch.push(&puts.mutation_of(put))))
                }
                // An entry has room for one rewrite.
                Step::Single(mutation) => _ = batch.push(mutation),
            }
        }
    })
}

#[test]
fn packed_and_single_puts_leave_the_same_rows_digests_and_events() {
    for seed in 0..30 {
        let mut rng = Rng::new(seed);
        let [mut packed, mut single] = [(); 2].map(|()| start());
        let mut clock = 1;
        for _ in 0..30 {
            let mut jobs = [Vec::new(), Vec::new()];
            for _ in 0..=rng.below(3) {
                clock += rng.below(60);
                let steps = Vec::from_iter((0..=rng.below(4)).map(|_| draw_step(&mut rng)));
                jobs[0].push(encode(&steps, clock, true));
                jobs[1].push(encode(&steps, clock, false));
            }
            let [packed_job, single_job] = jobs;
            let own_events = events(apply(&mut packed, packed_job));
            assert!(own_events == events(apply(&mut single, single_job)), "seed {seed}");
            assert_eq!(packed.state(REPLICA), single.state(REPLICA), "seed {seed}");
            assert!(rows(&packed) == rows(&single), "seed {seed}");
            if rng.chance(1, 5) {
                packed.store().persist().unwrap();
            }
        }
        assert!(packed.state(REPLICA).unwrap().keys > 0);
    }
}

#[test]
fn one_locked_key_refuses_all_puts_of_its_batch() {
    let mut applier = start();
    let write = Operation::Write(Mutation::put(Key::new("locked").unwrap(), "1"));
    let prepare = ShardWrite::Prepare(Prepare {
        id: TransactionId { coordinator: NodeId(1), run: 1, number: 1 },
        participants: vec![REPLICA.group, GroupId(4)],
        part: Part { transaction: Transaction::of(vec![write]), ..Part::default() },
        unused: false,
    });
    apply(&mut applier, vec![entry(1, |batch| assert!(batch.push_step(&prepare)))]);

    let mut puts = PutsBuilder::default();
    for key in ["free", "locked"] {
        puts.push(Put { key: key.as_bytes(), value: b"2", ttl: None });
    }
    let puts = puts.finish(Space::DEFAULT);
    let applied = apply(&mut applier, vec![entry(2, |batch| assert!(batch.push_puts(&puts)))]);
    let replies = &applied.answers[0].2;
    assert_matches!(&replies[..], [Reply::Failed(one)] if one.reason == FailureReason::Locked);
    assert_eq!(applier.state(REPLICA).unwrap().keys, 0);
}
