//! The bytes of entries, rows and snapshots (docs/internals/formats.md).

pub(crate) mod entry;
pub(crate) mod index_rows;
pub(crate) mod row_queue;
pub(crate) mod rows;
pub(crate) mod snapshot;
pub(crate) mod state;
