//! An eviction that comes late has no effect.

use crate::spaces::{Shard, key};
use flotilla_protocol::databases::DatabaseStep;
use flotilla_protocol::transaction::{Part, Prepare, ShardWrite, TransactionId};
use flotilla_types::{GroupId, Mutation, NodeId, Operation, Transaction, Version};

/// Returns whether the key is gone.
fn evict(shard: &mut Shard, epoch: u64, version: u64) -> bool {
    let step = DatabaseStep::Evict { epoch, keys: vec![(key(1), Version(version))] };
    shard.apply(|batch| batch.push_step(&ShardWrite::Database(step)));
    shard.get(&key(1)).is_none()
}

#[test]
fn key_stays_after_a_write_and_after_the_end_of_its_cache() {
    let mut shard = Shard::new();
    shard.apply(|batch| batch.push_step(&ShardWrite::Database(DatabaseStep::Fence(5))));
    for space in [1, 1, 0] {
        shard.write(&Mutation::put(key(space), "value"));
    }
    let mut shard = shard.copy_by_snapshot();
    assert_eq!(
        [(5, 1), (4, 2), (5, 2)].map(|(epoch, version)| evict(&mut shard, epoch, version)),
        [false, false, true]
    );
    let tally = shard.state().tally.as_ref().unwrap();
    assert_eq!([&tally.bytes[..2], &tally.evicted_keys[..2]], [[6, 0], [0, 1]]);
}

#[test]
fn key_stays_while_a_transaction_holds_it() {
    let mut shard = Shard::new();
    let put = Mutation::put(key(1), "value");
    shard.write(&put);
    let prepare = Prepare {
        id: TransactionId { coordinator: NodeId(1), run: 1, number: 1 },
        participants: vec![GroupId(3), GroupId(4)],
        part: Part { transaction: Transaction::of(vec![Operation::Write(put)]), ..Part::default() },
        unused: false,
    };
    shard.apply(|batch| batch.push_step(&ShardWrite::Prepare(prepare)));
    assert!(!evict(&mut shard, 1, 1));
}
