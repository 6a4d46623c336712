//! Edits of large values write only their changed chunks, and otherwise act like whole writes.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use crate::spaces::{Shard, findings, key};
use bytes::Bytes;
use flotilla_protocol::request::Reply;
use flotilla_protocol::transaction::{Decision, Part, Prepare, ShardWrite, TransactionId};
use flotilla_protocol::watch::KeyChange;
use flotilla_state_machine::GroupApplied;
use flotilla_storage::store::layout::{CHECKSUM_BYTES, GENERATION_PREFIX_BYTES};
use flotilla_storage::store::{StateStore, WriteBatch};
use flotilla_types::{
    BitAction, BitField, ByteRange, CHUNK_BYTES, Change, Edit, Lifetime, Mutation, NodeId,
    Operation, Overflow, Patch, Piece, Rng, Tag, Timestamp, Transaction, Ttl,
};

const MIB: usize = 1 << 20;

fn splice(offset: Option<usize>, bytes: &'static str) -> Edit {
    let offset = offset.map(|offset| offset as u32);
    Edit::Splice { offset, bytes: bytes.into(), value_bytes_max: u32::MAX }
}

fn deadline(ms: u64) -> Edit {
    Edit::SetDeadline { ttl: Some(Ttl::Until(Timestamp(ms))), rules: Vec::new() }
}

/// Often at the edge of a chunk.
fn position(rng: &mut Rng, end: usize) -> usize {
    let edge = (rng.below(5) as usize * CHUNK_BYTES + rng.below(5) as usize).saturating_sub(2);
    if rng.chance(1, 2) { edge.min(end) } else { rng.below(end as u64 + 1) as usize }
}

/// It suits `old`, unless earlier operations of its transaction change that.
fn random_operation(rng: &mut Rng, space: u8, old: &[u8], now: u64) -> Operation {
    let key = key(space);
    let mut new = old.to_vec();
    let at = position(rng, old.len());
    let edit = match rng.below(14) {
        0 => return Operation::Get(key),
        1 | 2 => {
            let (first, last) = (at as i64, position(rng, old.len()) as i64 - 9);
            return Operation::Range(Box::new(ByteRange { key, first, last }));
        }
        3 if rng.chance(1, 4) => return Operation::Write(Mutation::new(key, Change::Delete)),
        3 => {
            let length = *rng.pick(&[10, 16_384, 65_536, 200_000]).unwrap();
            let value = Vec::from_iter((0..length).map(|_| rng.below(256) as u8));
            return Operation::Write(Mutation::put(key, value));
        }
        4 => splice(None, "appended"),
        5 => splice(Some(position(rng, 300_000)), "spliced"),
        6 => deadline(now + rng.below(40)),
        7 | 8 => {
            let action = BitAction::Increment(rng.below(3) as i64, Overflow::Wrap);
            let offset = 8 * position(rng, 280_000) as u32 + 3;
            let fields = vec![BitField { offset, width: 20, is_signed: false, action }];
            Edit::Bits { fields, value_bytes_max: u32::MAX }
        }
        9 => {
            new.splice(at..old.len().min(at + *rng.pick(&[0, 3, 150_000]).unwrap()), *b"new");
            Edit::store(Tag::STRING, old, &new.into(), Lifetime::Keep)
        }
        10 => {
            new.splice(at..at, *b"in");
            new.drain(at / 3..(at / 3 + 2).min(at));
            let pieces = Piece::between(old, &new.into());
            Edit::Pieces { tag: Tag::STRING, pieces, lifetime: Lifetime::Clear }
        }
        _ => {
            new.resize(old.len().max(at + 1), 0);
            new[at] ^= 1;
            Edit::Amend(Patch::between(old, &new.into(), usize::MAX).unwrap())
        }
    };
    Operation::Write(Mutation::edit(key, edit))
}

fn observed(applied: &GroupApplied) -> (Vec<Reply>, Vec<KeyChange>) {
    let runs = applied.changes.as_ref().unwrap().iter();
    let changes = runs.flat_map(|run| run.changes().map(|change| run.expand(&change, false)));
    (applied.answers[0].2.clone(), changes.collect())
}

/// Level 6 writes whole values. One replica of level 7 keeps its history, and so knows the chunks.
/// The other one reads them from its rows, which it often gets by a snapshot.
#[test]
fn edits_have_the_results_values_and_changes_of_whole_writes() {
    let mut rng = Rng::new(1);
    let [mut whole, mut warm, mut cold] = [(); 3].map(|()| Shard::new());
    let mut history = Vec::new();
    let mut differing_rounds = 0;
    for number in 1..=300 {
        let count = *rng.pick(&[1, 1, 2, 6]).unwrap();
        let operations = (0..count).map(|_| {
            let space = rng.below(2) as u8;
            let old = whole.get(&key(space)).map_or_default(|(_, value)| value);
            random_operation(&mut rng, space, &old, number)
        });
        let transaction = Transaction::of(operations.collect());
        let part = Part { transaction, fingerprint: 0, value_bytes_max: u32::MAX };
        let id = TransactionId { coordinator: NodeId(1), run: 1, number };
        let steps = if rng.chance(1, 4) {
            let prepare = Prepare { id, participants: Vec::new(), part, unused: false };
            let commit = Some(Decision::Commit { succeeded: true });
            vec![ShardWrite::Prepare(prepare), ShardWrite::Resolve(id, commit)]
        } else {
            vec![ShardWrite::Run(part)]
        };
        for step in &steps {
            let apply = |shard: &mut Shard, level| {
                shard.clock = Timestamp(number);
                shard.apply(|batch| {
                    batch.set_format_level(level);
                    batch.push_step(step)
                })
            };
            // A new leader may not know the level yet.
            let level = if rng.chance(1, 20) { 6 } else { 7 };
            let expected = observed(&apply(&mut whole, 6));
            assert!(observed(&apply(&mut cold, level)) == expected, "round {number}");
            history.push(apply(&mut warm, level));
            assert!(observed(history.last().unwrap()) == expected, "round {number}");
        }
        history.drain(..history.len().saturating_sub(5));
        assert_eq!(warm.state().hash, cold.state().hash, "round {number}");
        for key in [key(0), key(1)] {
            assert!(warm.get(&key) == whole.get(&key), "round {number}");
        }
        let rows = warm.rows();
        assert_eq!(findings(&rows), [""; 0], "round {number}");
        differing_rounds += usize::from(warm.data_rows() != whole.data_rows());
        if rng.chance(1, 10) {
            cold = cold.copy_by_snapshot();
        }
    }
    assert!(differing_rounds > 100, "{differing_rounds}");
}

#[test]
fn an_edit_writes_only_its_chunk_and_a_deadline_none() {
    let mut shard = Shard::new();
    shard.write(&Mutation::put(key(0), vec![7; 4 * MIB]));
    for (edit, chunks) in [(splice(Some(MIB), "x"), 1), (deadline(99), 0), (splice(None, "x"), 1)] {
        let before = shard.data_rows();
        let applied = shard.write(&Mutation::edit(key(0), edit));
        let mut new_rows = shard.data_rows();
        new_rows.retain(|row| row.0[GENERATION_PREFIX_BYTES] == 2 && !before.contains(row));
        assert_eq!(new_rows.len(), chunks);
        assert!(applied.effort.extra_row_bytes < 2 * CHUNK_BYTES as u64);
    }
}

/// Never change these bytes.
#[test]
fn rows_of_an_edited_value_stay_the_same_and_reveal_a_missed_write() {
    let mut shard = Shard::new();
    shard.write(&Mutation::put(key(0), vec![7; CHUNK_BYTES + 1]));
    let stale_chunk = shard.data_rows().pop().unwrap();
    shard.write(&Mutation::edit(key(0), splice(None, "a")));
    shard.write(&Mutation::edit(key(0), splice(None, "b")));
    let rows = shard.data_rows();
    let bodies = Vec::from_iter(rows.iter().map(|(_, row)| &row[CHECKSUM_BYTES..]));
    assert_eq!(bodies[0], b"\x01\x03\0\0\0\0\0\0\0\x03\0\x01\0\x02\0\0\0\x02\0\0\0");
    assert_eq!(bodies[1][..9], *b"\x01\0\0\0\0\0\0\0\x07");
    assert_eq!(bodies[2], b"\x03\0\0\0\0\0\0\0\x07ab");

    let stale_first = rows[1].clone();
    shard.write(&Mutation::edit(key(0), splice(Some(0), "c")));
    for (key, row) in [stale_first, stale_chunk] {
        let mut batch = WriteBatch::default();
        batch.put(Bytes::from(key), row.into());
        shard.store().write(batch).unwrap();
        assert_eq!(findings(&shard.rows()).len(), 1);
    }
}
