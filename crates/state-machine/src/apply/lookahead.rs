//! Lists the rows that waiting jobs will read, so that they can be prefetched.
//!
//! The list is only a hint. It may lack rows or have extra ones, and no result depends on it.
//! Entries are decoded only when the list is read, so it costs almost nothing on a warm node.

use super::converted;
use crate::format::entry::{Item, Mutations};
use bytes::Bytes;
use flotilla_protocol::migration::MigrationStep;
use flotilla_protocol::restore::RestoreStep;
use flotilla_protocol::transaction::{Prepare, ShardRead, ShardWrite};
use flotilla_protocol::watch::KeyChange;
use flotilla_storage::store::layout::RowPrefix;
use flotilla_types::Key;
use std::collections::VecDeque;
use std::sync::Arc;

/// Yields the store keys of rows, in the order of their jobs. It omits the chunks of long values.
#[derive(Debug, Default)]
pub struct Lookahead {
    sources: VecDeque<(RowPrefix, Source)>,
    /// The remaining keys of the last decoded source.
    keys: VecDeque<(RowPrefix, Key)>,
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
        self.sources.push_back((row_prefix, Source::Entry(converted::content(data))));
    }

    pub(super) fn add_read(&mut self, row_prefix: RowPrefix, read: &Arc<ShardRead>) {
        self.sources.push_back((row_prefix, Source::Read(Arc::clone(read))));
    }
}

impl Iterator for Lookahead {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        while self.keys.is_empty() {
            let (row_prefix, source) = self.sources.pop_front()?;
            let keys = match source {
                Source::Entry(data) => keys_of_entry(data),
                Source::Read(read) => keys_of_read(&read),
            };
            self.keys.extend(keys.into_iter().map(|key| (row_prefix, key)));
        }
        let (row_prefix, key) = self.keys.pop_front()?;
        Some(row_prefix.key_row(key.space(), key.as_bytes()))
    }
}

fn keys_of_read(read: &ShardRead) -> Vec<Key> {
    match read {
        ShardRead::Part { part, .. } => part.transaction.keys().cloned().collect(),
        _ => Vec::new(),
    }
}

/// Ignores errors. The applier reports them when it reaches the entry.
fn keys_of_entry(data: Bytes) -> Vec<Key> {
    let mut keys = Vec::new();
    let Ok(mut mutations) = Mutations::decode(data) else { return keys };
    while let Ok(Some(item)) = mutations.next_item() {
        match item {
            Item::Mutation(mutation) => keys.push(mutation.key),
            Item::ShardWrite(step) => keys.extend(keys_of_step(*step)),
            Item::Puts(puts) => keys.extend(puts.iter().map(|put| puts.key_of(put))),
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
        | ShardWrite::Restore(_)
        | ShardWrite::Migrate(_) => Vec::new(),
    }
}
