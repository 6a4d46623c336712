//! Lists the rows that waiting jobs will read, so that they can be prefetched.
//!
//! The list is only a hint. It may lack rows or have extra ones, and no result depends on it.
//! Entries are decoded only when the list is read, so it costs almost nothing on a warm node.

use super::earlier;
use super::row_reader::RowFate;
use crate::format::entry::{Item, Mutations};
use crate::transaction::direct::needs_draft;
use bytes::Bytes;
use flotilla_protocol::migration::MigrationStep;
use flotilla_protocol::restore::RestoreStep;
use flotilla_protocol::transaction::{Prepare, ShardRead, ShardWrite};
use flotilla_protocol::watch::KeyChange;
use flotilla_storage::store::StateStore;
use flotilla_storage::store::layout::RowPrefix;
use flotilla_types::{Key, Mutation};
use std::collections::VecDeque;
use std::sync::Arc;

/// Lists rows in the order of their jobs. It omits the chunks of long values.
#[derive(Debug, Default)]
pub struct Lookahead {
    sources: VecDeque<(RowPrefix, Source)>,
    /// The remaining keys of the last decoded source.
    keys: VecDeque<(RowPrefix, Key, RowFate)>,
}

#[derive(Debug)]
enum Source {
    Entry(Bytes),
    Read(Arc<ShardRead>),
}

impl Lookahead {
    pub(super) fn clear(&mut self) {
        self.sources.clear();
        self.keys.clear();
    }

    pub(super) fn add_entry(&mut self, row_prefix: RowPrefix, data: &Bytes) {
        self.sources.push_back((row_prefix, Source::Entry(earlier::content(data))));
    }

    pub(super) fn add_read(&mut self, row_prefix: RowPrefix, read: &Arc<ShardRead>) {
        self.sources.push_back((row_prefix, Source::Read(Arc::clone(read))));
    }

    /// The store key of the next row that the applier would have to read from a table.
    pub fn next_cold(&mut self, store: &impl StateStore) -> Option<Vec<u8>> {
        loop {
            let (row_prefix, key, fate) = self.next_key()?;
            let row = row_prefix.key_row(key.space(), key.as_bytes());
            let is_known = fate == RowFate::Overwritten && store.plain_length(&row).is_some();
            if !is_known && store.get_cached(&row).is_none() {
                return Some(row);
            }
        }
    }

    fn next_key(&mut self) -> Option<(RowPrefix, Key, RowFate)> {
        while self.keys.is_empty() {
            let (row_prefix, source) = self.sources.pop_front()?;
            let keys = match source {
                Source::Entry(data) => keys_of_entry(data),
                Source::Read(read) => read_whole(keys_of_read(&read)),
            };
            self.keys.extend(keys.into_iter().map(|(key, fate)| (row_prefix, key, fate)));
        }
        self.keys.pop_front()
    }
}

fn read_whole(keys: Vec<Key>) -> Vec<(Key, RowFate)> {
    keys.into_iter().map(|key| (key, RowFate::MayStay)).collect()
}

fn keys_of_read(read: &ShardRead) -> Vec<Key> {
    match read {
        ShardRead::Part { part, .. } => part.transaction.keys().cloned().collect(),
        _ => Vec::new(),
    }
}

/// Ignores errors. The applier reports them when it reaches the entry.
fn keys_of_entry(data: Bytes) -> Vec<(Key, RowFate)> {
    let mut keys = Vec::new();
    let Ok(mut mutations) = Mutations::decode(data) else { return keys };
    let clock = mutations.clock();
    let key_of = |mutation: &Mutation| (mutation.key.clone(), RowFate::of(mutation, clock));
    while let Ok(Some(item)) = mutations.next_item() {
        match item {
            Item::Mutation(mutation) => keys.push(key_of(&mutation)),
            Item::ShardWrite(step) => match *step {
                ShardWrite::Run(part) if !needs_draft(&part.transaction) => {
                    let checks = part.transaction.checks.iter();
                    keys.extend(checks.map(|check| (check.key.clone(), RowFate::MayStay)));
                    keys.extend(part.transaction.mutations().map(key_of));
                }
                step => keys.extend(read_whole(keys_of_step(step))),
            },
            Item::Puts(puts) => {
                keys.extend(puts.iter().map(|put| (puts.key_of(put), RowFate::Overwritten)))
            }
        }
    }
    keys
}

fn keys_of_step(step: ShardWrite) -> Vec<Key> {
    let keys_of = |changes: Vec<KeyChange>| changes.into_iter().map(|change| change.key).collect();
    match step {
        ShardWrite::Run(part) | ShardWrite::Prepare(Prepare { part, .. }) => {
            part.transaction.keys().cloned().collect()
        }
        ShardWrite::Restore(RestoreStep::Load { changes, .. }) => keys_of(changes),
        ShardWrite::Migrate(MigrationStep::Load(page)) => keys_of(page.changes),
        ShardWrite::Database(step) => step.evicted_keys().cloned().collect(),
        // The prepare has already read the rows of a commit.
        ShardWrite::Resolve(..) => Vec::new(),
        ShardWrite::Forget(_)
        | ShardWrite::Fence(_)
        | ShardWrite::Session(_)
        | ShardWrite::Index(_)
        | ShardWrite::Restore(_)
        | ShardWrite::Migrate(_) => Vec::new(),
    }
}
