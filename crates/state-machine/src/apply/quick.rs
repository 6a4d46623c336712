//! Finds the jobs that cost less than passing them to the apply thread.

use super::{Applier, GroupApply};
use crate::format::entry::{Item, Mutations};
use crate::format::rows::decode_head;
use crate::read::chunk_rows::chunk_row_key;
use crate::read::key::decode_stored;
use crate::transaction::direct::needs_draft;
use flotilla_protocol::transaction::{ShardRead, ShardWrite};
use flotilla_storage::store::StateStore;
use flotilla_storage::store::layout::{GENERATION_PREFIX_BYTES, RowPrefix};
use flotilla_types::{
    CHUNK_BYTES, Check, Chunks, Entry, EntryKind, Expected, GroupId, Key, Operation, ReplicaKey,
    Stored,
};

/// Of all entries together, and of each old value.
const BYTES_MAX: usize = 4 << 10;
/// More writes share the cost of the hand-off, and show that the loop has other work.
const WRITES_MAX: usize = 2;
const READS_MAX: usize = 16;
/// Of all rows of a read: a little more than one chunk.
const READ_BYTES_MAX: usize = CHUNK_BYTES + BYTES_MAX;

impl<S: StateStore> Applier<S> {
    /// Whether the entries are few plain writes, and all rows that they read are in memory.
    pub fn is_quick(&self, runs: &[GroupApply]) -> bool {
        let bytes: usize =
            runs.iter().flat_map(|run| &run.entries).map(|entry| entry.data.len()).sum();
        let mut writes = 0;
        let is_quick = |run: &GroupApply| {
            let Some(state) = self.state(run.replica) else { return false };
            let rows = state.row_prefix(run.replica);
            run.replica.group != GroupId::CONTROL
                && run.entries.iter().all(|entry| self.is_quick_entry(entry, rows, &mut writes))
        };
        // A write may wait for a checkpoint.
        let may_wait = self.store.is_persist_due();
        bytes <= BYTES_MAX && !may_wait && runs.iter().all(is_quick)
    }

    /// Whether it reads few rows, and they are in memory.
    pub fn is_quick_read(&self, replica: ReplicaKey, read: &ShardRead) -> bool {
        let (ShardRead::Part { part, .. }, Some(loaded)) = (read, self.running(replica)) else {
            return false;
        };
        let rows = loaded.state.row_prefix(replica);
        let transaction = &part.transaction;
        if transaction.checks.len() + transaction.operations().count() > READS_MAX {
            return false;
        }
        // A call that has changed nothing, such as a pop of an empty queue, ends with only checks.
        let of_check = |Check { key, expected }: &Check| match expected {
            Expected::Value(_) => None,
            _ => self.cached_bytes(&Operation::Head(key.clone()), rows),
        };
        let bytes = transaction.operations().map(|operation| self.cached_bytes(operation, rows));
        bytes
            .chain(transaction.checks.iter().map(of_check))
            .sum::<Option<usize>>()
            .is_some_and(|bytes| bytes <= READ_BYTES_MAX)
    }

    /// The bytes of the rows that a read verifies. `None` unless they are all in memory.
    fn cached_bytes(&self, read: &Operation, rows: RowPrefix) -> Option<usize> {
        let key = read.key();
        let row_key = rows.key_row(key.space(), key.as_bytes());
        let Some(row) = self.store.get_cached(&row_key)? else { return Some(0) };
        let row_bytes = row.len();
        if !read.is_get() {
            return Some(row_bytes);
        }
        let Stored { head, .. } = decode_stored(&row_key, row).ok()?;
        match read {
            _ if head.chunks == 0 => Some(row_bytes),
            Operation::Range(range) => {
                let chunks = Chunks::spanned_by(range.within(head.value_bytes as usize));
                let cached = |(number, _)| self.store.get_cached(&chunk_row_key(rows, key, number));
                chunks.map(|chunk| Some(cached(chunk)??.len())).sum()
            }
            _ => None,
        }
    }

    fn is_quick_entry(&self, entry: &Entry, rows: RowPrefix, writes: &mut usize) -> bool {
        let (EntryKind::Normal, Ok(mut items)) =
            (entry.kind, Mutations::decode(entry.data.clone()))
        else {
            return false;
        };
        loop {
            let is_quick = match items.next_item() {
                Ok(None) => return true,
                _ if *writes == WRITES_MAX => false,
                Ok(Some(Item::Mutation(write))) => {
                    write.as_edit().is_none()
                        && write.request_id.is_none()
                        && self.is_in_memory(&write.key, rows)
                }
                Ok(Some(Item::ShardWrite(ref step))) if let ShardWrite::Run(part) = &**step => {
                    let mut keys: Vec<&Key> = part.transaction.keys().collect();
                    keys.dedup();
                    !needs_draft(&part.transaction)
                        && keys.iter().all(|key| self.is_in_memory(key, rows))
                }
                Ok(Some(Item::Puts(puts))) => {
                    puts.iter().all(|put| self.is_in_memory(&puts.key_of(put), rows))
                }
                _ => false,
            };
            if !is_quick {
                return false;
            }
            *writes += 1;
        }
    }

    /// The write of a head with pages may also read its garbage marker.
    fn is_in_memory(&self, key: &Key, rows: RowPrefix) -> bool {
        let row_key = rows.key_row(key.space(), key.as_bytes());
        match self.store.get_cached(&row_key) {
            Some(Some(row)) if row.len() <= BYTES_MAX => {
                decode_head(&row_key[GENERATION_PREFIX_BYTES..], row)
                    .is_ok_and(|(head, _)| head.chunks == 0 && !head.tag.has_pages)
            }
            Some(None) => true,
            _ => false,
        }
    }
}
