//! The pages for a read on the thread of its connection. With them, it needs one run instead of one
//! for each level of a tree.

use crate::handle::NodeHandle;
use flotilla_commands::{LocalRow, LocalStore};
use flotilla_node::LocalRows;
use flotilla_types::{Instant, Key, Timestamp};
use std::cell::OnceCell;
use std::sync::Arc;
use std::time::Duration;

struct CachedLocalStore<'a> {
    node: &'a NodeHandle,
    /// Taking them needs the node's lock, and most reads need no page.
    rows: OnceCell<LocalRows>,
}

impl NodeHandle {
    /// The local rows that are in memory. Work counts as time, so a read needs no clock.
    pub(crate) fn cached_local_store(&self) -> impl LocalStore {
        CachedLocalStore { node: self, rows: OnceCell::new() }
    }
}

impl CachedLocalStore<'_> {
    fn rows(&self) -> &LocalRows {
        self.rows.get_or_init(|| {
            let store = Arc::clone(&self.node.shared().cached_rows);
            self.node.with_node(|node| node.local_rows(store))
        })
    }
}

impl LocalStore for CachedLocalStore<'_> {
    fn row(&self, key: &Key) -> Option<LocalRow> {
        self.rows().row(key)
    }

    fn clock(&self, key: &Key) -> Option<Timestamp> {
        Some(self.rows().shard_of(key)?.clock)
    }

    fn now(&self) -> Instant {
        Instant::ZERO
    }

    fn cpu_time(&self) -> Option<Duration> {
        None
    }
}
