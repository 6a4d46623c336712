//! The bytes of entries, rows and snapshots (docs/formats.md).

pub mod entry;
pub mod rows;
pub mod snapshot;
pub mod state;
