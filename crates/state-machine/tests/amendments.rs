//! Amendments of strings: they act like patches, but share one buffer and one write of the rows.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use crate::spaces::{Shard, key};
use bytes::Bytes;
use flotilla_protocol::request::Reply;
use flotilla_protocol::transaction::{Decision, Part, Prepare, ShardWrite, TransactionId};
use flotilla_protocol::watch::{KeyChange, Position};
use flotilla_state_machine::apply::changes::ChangeRun;
use flotilla_state_machine::{GroupApplied, ReplicaState};
use flotilla_types::{
    Change, Edit, Key, Lifetime, Mutation, NodeId, Operation, Pages, Patch, Rng, Slot, Tag,
    Timestamp, Transaction, Ttl, ValueType,
};
use std::collections::BTreeMap;

const MIB: usize = 1 << 20;

fn part(operations: Vec<Operation>) -> Part {
    Part { transaction: Transaction::of(operations), fingerprint: 0, value_bytes_max: u32::MAX }
}

fn patch(old: &[u8], new: &[u8]) -> Patch {
    Patch::between(old, &Bytes::copy_from_slice(new), usize::MAX).unwrap().unshared()
}

fn write(key: &Key, edit: Edit) -> Operation {
    Operation::Write(Mutation::edit(key.clone(), edit))
}

fn apply(shard: &mut Shard, step: &ShardWrite) -> GroupApplied {
    shard.apply(|batch| batch.push_step(step))
}

fn changes_of(applied: &GroupApplied) -> impl Iterator<Item = (Position, KeyChange)> {
    let runs = applied.changes.as_ref().unwrap().iter();
    runs.flat_map(|run| run.changes().map(|change| (change.position, run.expand(&change, false))))
}

/// Operations on three keys. `values` follows them.
fn random_operations(
    rng: &mut Rng,
    values: &mut BTreeMap<Key, Vec<u8>>,
    now: u64,
) -> Vec<Operation> {
    let mut operations = Vec::new();
    for _ in 0..rng.between(1, 20) {
        let key = key(rng.below(3) as u8);
        let lifetime = match rng.below(3) {
            0 => Lifetime::Set(Ttl::Until(Timestamp(now + rng.below(3)))),
            _ => Lifetime::Clear,
        };
        operations.push(match (rng.below(10), values.get_mut(&key)) {
            (0, _) => Operation::Get(key),
            (1, _) => {
                values.remove(&key);
                Operation::Write(Mutation::new(key, Change::Delete))
            }
            (2, _) => {
                values.remove(&key);
                let head = Pages { id: rng.next_u64().into(), slot: Slot(1) }.encode().to_vec();
                let tag = Tag { value_type: ValueType::List, has_pages: true };
                write(&key, Edit::store(tag, b"", &head.into(), lifetime))
            }
            (3, _) | (_, None) => {
                let value = vec![1; *rng.pick(&[10, 16_380, 70_000]).unwrap()];
                values.insert(key.clone(), value.clone());
                write(&key, Edit::store(Tag::STRING, b"", &value.into(), lifetime))
            }
            (4, Some(value)) => {
                let too_long = vec![0; value.len() + 1];
                write(&key, Edit::Amend(Patch::keeping(&too_long)))
            }
            (_, Some(value)) => {
                let old = value.clone();
                value.resize((old.len() + rng.below(20) as usize).saturating_sub(5).max(1), 0);
                let at = rng.below(value.len() as u64) as usize;
                value[at] = value[at].wrapping_add(1);
                let patch = patch(&old, value);
                if patch.keeps_value() {
                    continue;
                }
                write(&key, Edit::Amend(patch))
            }
        });
    }
    operations
}

fn as_patch(operation: &Operation) -> Operation {
    let Some(patch) = operation.mutation().and_then(Mutation::amendment).cloned() else {
        return operation.clone();
    };
    write(operation.key(), Edit::Patch { tag: Tag::STRING, patch, lifetime: Lifetime::Keep })
}

#[test]
fn amendments_have_the_results_rows_and_changes_of_patches() {
    let mut rng = Rng::new(1);
    let mut amended = Shard::new();
    let mut patched = Shard::new();
    let mut values = BTreeMap::new();
    let mut interim_states = 0;
    for number in 1..=300 {
        let operations = random_operations(&mut rng, &mut values, number);
        let patches = operations.iter().map(as_patch).collect();
        let is_prepared = rng.chance(1, 3);
        let mut run = |shard: &mut Shard, operations| {
            shard.clock = Timestamp(number);
            let part = part(operations);
            let id = TransactionId { coordinator: NodeId(1), run: 1, number };
            let steps = if is_prepared {
                let prepare = Prepare { id, participants: Vec::new(), part, unused: false };
                let commit = Some(Decision::Commit { succeeded: true });
                vec![ShardWrite::Prepare(prepare), ShardWrite::Resolve(id, commit)]
            } else {
                vec![ShardWrite::Run(part)]
            };
            let mut seen: Vec<(Reply, Vec<_>)> = Vec::new();
            for step in &steps {
                let mut applied = apply(shard, step);
                let changes = applied.changes.iter().flatten().flat_map(ChangeRun::changes);
                interim_states += changes.filter(|change| change.is_interim()).count();
                seen.push((applied.answers[0].2.remove(0), changes_of(&applied).collect()));
            }
            seen
        };
        assert!(run(&mut amended, operations) == run(&mut patched, patches), "round {number}");
        let without_digest =
            |shard: &Shard| ReplicaState { hash: 0, marked_digest: None, ..shard.state().clone() };
        assert_eq!(without_digest(&amended), without_digest(&patched), "round {number}");
        // A patch leaves the unchanged chunks of a large value with their earlier versions.
        let names = |shard: &Shard| Vec::from_iter(shard.data_rows().into_iter().map(|row| row.0));
        assert_eq!(names(&amended), names(&patched), "round {number}");
        for key in (0..3).map(key) {
            assert!(amended.get(&key) == patched.get(&key), "round {number}");
        }
    }
    assert!(interim_states > 100, "{interim_states}");
}

#[test]
fn many_amendments_copy_write_and_record_a_value_once() {
    let key = key(0);
    let place = |number: usize| number * 3_001;
    let mut value = vec![0; MIB];
    let mut operations = vec![Operation::Write(Mutation::put(key.clone(), value.clone()))];
    for number in 0..300 {
        let old = value.clone();
        value[place(number)] = 1;
        operations.push(write(&key, Edit::Amend(patch(&old, &value))));
    }
    let step = ShardWrite::Run(part(operations));
    assert!(step.bytes() < MIB + MIB / 8, "{}", step.bytes());

    let mut shard = Shard::new();
    let applied = apply(&mut shard, &step);
    let copied_and_written = applied.effort.bytes as usize;
    assert!(copied_and_written < 2 * MIB + MIB / 8, "{copied_and_written}");
    let recorded: usize = applied.changes.iter().flatten().map(ChangeRun::bytes).sum();
    assert!(recorded < MIB + MIB / 8, "{recorded}");
    assert!(shard.get(&key).unwrap().1 == value);

    let mut expected = vec![0; MIB];
    assert_eq!(applied.changes.as_ref().unwrap()[0].changes().count(), 301);
    for (number, (_, change)) in changes_of(&applied).enumerate() {
        assert!(change.value == expected, "state {number}");
        expected[place(number)] = 1;
    }
}
