//! The transactions that a shard has prepared or committed and not forgotten, and their rows
//! (docs/internals/formats.md, "Transactions").

use super::draft::Start;
use crate::apply::entry_applier::EntryApplier;
use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_protocol::transaction::{Prepare, TransactionId};
use flotilla_storage::store::layout::{self, CHUNK_BYTES, GENERATION_PREFIX_BYTES, RowKind};
use flotilla_storage::store::{StateStore, StoreError, StoreView};
use flotilla_types::{
    GroupId, IdMap, IdSet, Key, NodeId, ReplicaKey, RequestId, Slots, Transaction, WriteTicket,
};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

/// Follows the coordinator in the key of the row that fences it.
const FENCE_ROW: u64 = 0;
/// The locks of this many keys are sorted first. Their tree then needs half of the memory.
pub const BULK_KEYS_MIN: usize = 1_000;

/// Invariant: `locked` and `request_ids` are those of the prepared transactions, and each belongs
/// to only one. The applier asserts that for each prepare.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OpenTransactions {
    /// Each transaction, with the number of its rows.
    open: BTreeMap<TransactionId, (Arc<OpenTransaction>, usize)>,
    /// For each coordinator, the highest number that the shard has promised not to prepare.
    floors: IdMap<NodeId, u64>,
    /// Removed coordinators whose transactions were finished and forgotten by other nodes.
    fenced: IdSet<NodeId>,
    locked: BTreeSet<Key>,
    request_ids: BTreeSet<RequestId>,
}

#[derive(Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum OpenTransaction {
    Prepared { prepare: Box<Prepare>, start: Start, holds: bool },
    Committed { participants: Vec<GroupId>, succeeded: bool },
}

/// The new state of a transaction. `None`: it has ended, or was refused.
pub(crate) type TransactionChange = (TransactionId, Option<Arc<OpenTransaction>>);

impl OpenTransaction {
    fn prepared(&self) -> Option<&Transaction> {
        if let OpenTransaction::Prepared { prepare, .. } = self {
            Some(&prepare.part.transaction)
        } else {
            None
        }
    }
}

impl OpenTransactions {
    pub(crate) fn read<V: StoreView>(
        view: &V,
        replica: ReplicaKey,
        generation: u32,
    ) -> Result<OpenTransactions, StoreError> {
        let damaged =
            || StoreError::Damaged(format!("{replica} has an invalid row of a transaction"));
        let prefix = layout::data_row(replica, generation, RowKind::Transaction, &[]);
        let mut table = OpenTransactions::default();
        let mut joined: BTreeMap<TransactionId, Vec<u8>> = BTreeMap::new();
        view.try_scan(&prefix, &layout::prefix_end(&prefix), &mut |key, value| {
            let body = layout::verify(&key[GENERATION_PREFIX_BYTES..], value)?;
            let numbers: Vec<u64> =
                key[prefix.len()..].as_chunks().0.iter().copied().map(u64::from_be_bytes).collect();
            match numbers[..] {
                [node] => {
                    let floor = borsh::from_slice(body).map_err(|_| damaged())?;
                    table.floors.insert(NodeId(node), floor);
                }
                [node, FENCE_ROW] => {
                    table.fenced.insert(NodeId(node));
                }
                [node, run, number] => {
                    let id = TransactionId { coordinator: NodeId(node), run, number };
                    joined.entry(id).or_default().extend(body);
                }
                _ => return Err(damaged()),
            }
            Ok(ControlFlow::Continue(()))
        })?;
        for (id, bytes) in joined {
            let open = borsh::from_slice(&bytes).map_err(|_| damaged())?;
            table.insert(id, Arc::new(open), bytes.len().div_ceil(CHUNK_BYTES));
        }
        Ok(table)
    }

    pub fn iter(&self) -> impl Iterator<Item = (TransactionId, &OpenTransaction)> {
        self.open.iter().map(|(id, (open, _))| (*id, &**open))
    }

    pub(crate) fn get(&self, id: TransactionId) -> Option<Arc<OpenTransaction>> {
        self.open.get(&id).map(|(open, _)| Arc::clone(open))
    }

    /// The tickets of the calls whose commits are prepared.
    pub(crate) fn prepared_tickets(&self) -> impl Iterator<Item = WriteTicket> {
        let prepared = self.open.values().filter_map(|(open, _)| open.prepared());
        prepared.flat_map(Transaction::kept_replies).map(|kept| kept.ticket)
    }

    pub(crate) fn floor(&self, coordinator: NodeId) -> u64 {
        self.floors.get(&coordinator).copied().unwrap_or(0)
    }

    pub(crate) fn is_fenced(&self, coordinator: NodeId) -> bool {
        self.fenced.contains(&coordinator)
    }

    pub(crate) fn has_locks(&self) -> bool {
        !self.locked.is_empty()
    }

    pub(crate) fn has_locks_in(&self, slots: Slots) -> bool {
        self.locked.iter().any(|key| slots.has_key(key))
    }

    pub(crate) fn is_locked(&self, key: &Key) -> bool {
        self.locked.contains(key)
    }

    pub(crate) fn has_request_id(&self, id: RequestId) -> bool {
        self.request_ids.contains(&id)
    }

    /// Whether a prepared transaction owns a key of this one.
    fn conflicts_with(&self, open: &OpenTransaction) -> bool {
        let Some(transaction) = open.prepared() else { return false };
        transaction.keys().any(|key| self.is_locked(key))
    }

    fn insert(&mut self, id: TransactionId, open: Arc<OpenTransaction>, rows: usize) {
        if let Some(transaction) = open.prepared() {
            let keys = transaction.keys().cloned();
            if self.locked.is_empty() && transaction.then.len() >= BULK_KEYS_MIN {
                self.locked = keys.collect();
            } else {
                self.locked.extend(keys);
            }
            self.request_ids.extend(transaction.request_id);
        }
        self.open.insert(id, (open, rows));
    }

    /// Returns the number of its rows.
    fn remove(&mut self, id: TransactionId) -> usize {
        let Some((open, rows)) = self.open.remove(&id) else { return 0 };
        if let Some(transaction) = open.prepared() {
            for key in transaction.keys() {
                self.locked.remove(key);
            }
            if let Some(id) = &transaction.request_id {
                self.request_ids.remove(id);
            }
        }
        rows
    }
}

/// The relative key of a row, without its kind.
fn row_rest(id: TransactionId, piece: usize) -> Vec<u8> {
    let id = [id.coordinator.0, id.run, id.number].map(u64::to_be_bytes);
    [id.as_flattened(), &(piece as u32).to_be_bytes()].concat()
}

impl<S: StateStore> EntryApplier<'_, S> {
    pub(crate) fn set_transaction(&mut self, id: TransactionId, open: Option<OpenTransaction>) {
        let bytes = match &open {
            Some(open) => borsh::to_vec(open).expect("lengths are below 4 GiB"),
            None => Vec::new(),
        };
        let rows = bytes.len().div_ceil(CHUNK_BYTES);
        let rows_before = self.loaded.state.transactions.remove(id);
        for (number, piece) in bytes.chunks(CHUNK_BYTES).enumerate() {
            self.put_row(RowKind::Transaction, &row_rest(id, number), piece);
        }
        for number in rows..rows_before {
            self.delete_row(RowKind::Transaction, &row_rest(id, number));
        }
        let open = open.map(Arc::new);
        if let Some(open) = &open {
            let table = &mut self.loaded.state.transactions;
            assert!(!table.conflicts_with(open), "{id:?} is prepared with a locked key");
            table.insert(id, Arc::clone(open), rows);
        }
        self.transactions.push((id, open));
    }

    pub(crate) fn fence(&mut self, coordinator: NodeId) {
        if self.loaded.state.transactions.fenced.insert(coordinator) {
            let rest = [coordinator.0, FENCE_ROW].map(u64::to_be_bytes).concat();
            self.put_row(RowKind::Transaction, &rest, &[]);
        }
    }

    pub(crate) fn raise_floor(&mut self, id: TransactionId) {
        let table = &mut self.loaded.state.transactions;
        if id.number > table.floor(id.coordinator) {
            table.floors.insert(id.coordinator, id.number);
            let rest = id.coordinator.0.to_be_bytes();
            self.put_row(RowKind::Transaction, &rest, &id.number.to_le_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Applier, GroupApply, MutationBatch, ReplicaState};
    use bytes::Bytes;
    use flotilla_protocol::request::Reply;
    use flotilla_protocol::transaction::{Part, ShardReply, ShardWrite};
    use flotilla_storage::store::SimulatedStore;
    use flotilla_types::{
        Entry, EntryKind, GroupId, LogIndex, Membership, ReplicaId, ReplicaKey, Term, Timestamp,
    };

    const SHARD: ReplicaKey = ReplicaKey { group: GroupId(1), replica: ReplicaId(1) };

    /// An entry that fences node 5, with its attempt 7 of run 6.
    const FENCE: &[u8] = b"\x01\0\0\0\0\0\0\0\0\x07\x06\x01\0\0\0\
        \x05\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0";

    fn apply(applier: &mut Applier<SimulatedStore>, data: Bytes) -> Reply {
        let index = applier.state(SHARD).expect("it exists").applied.0.next();
        let entries = vec![Entry { index, term: Term(1), kind: EntryKind::Normal, data }];
        let job =
            GroupApply { replica: SHARD, entries, memberships: Vec::new(), needs_answers: true };
        let mut applied = applier.apply(vec![job]).expect("the store works").remove(0);
        applied.answers.remove(0).2.remove(0)
    }

    #[test]
    fn fence_keeps_its_format_and_outlasts_a_restart() {
        let store = SimulatedStore::new();
        let open = || Applier::open(store.clone(), Default::default()).expect("it opens").0;
        let mut applier = open();
        applier.create(SHARD, ReplicaState::new(Membership::default())).expect("it is new");
        apply(&mut applier, Bytes::from_static(FENCE));
        let rest = b"\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\0";
        let row = store.get(&layout::data_row(SHARD, 1, RowKind::Transaction, rest));
        assert!(row.expect("the store works").is_some());
        assert_eq!(borsh::to_vec(&ShardReply::Fenced).expect("it is small"), [15]);

        let mut applier = open();
        assert_eq!(applier.state(SHARD).expect("it exists").applied.0, LogIndex(1));
        for (node, expected) in [(5, ShardReply::Fenced), (4, ShardReply::Absent { floor: 8 })] {
            let id = TransactionId { coordinator: NodeId(node), run: 6, number: 8 };
            let prepare =
                Prepare { id, participants: Vec::new(), part: Part::default(), unused: false };
            for step in [ShardWrite::Resolve(id, None), ShardWrite::Prepare(prepare)] {
                let mut batch = MutationBatch::default();
                batch.push_step(&step);
                let reply = apply(&mut applier, batch.finish(Timestamp(0)));
                assert_eq!(reply, Reply::Shard(expected.clone()));
            }
        }
    }
}
