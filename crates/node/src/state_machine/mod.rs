//! The state machine of a replica: applies committed entries to rows, and reads them.
//!
//! Applying depends only on the state and the entry, so all replicas get the same rows. It uses no clock, randomness or node
//! id, and it does not matter which entries are applied in the same batch.

pub mod apply;
mod change;
pub mod changes;
pub mod check;
pub mod converted;
mod draft;
mod effort;
pub mod entry;
pub mod expiry;
mod float;
pub(crate) mod fuzzing;
pub mod generation;
mod idempotency;
mod migration;
pub mod open_transactions;
mod pages;
pub mod read;
mod recovery;
mod restore;
pub mod rows;
pub mod scan;
pub mod scrub;
pub mod snapshot;
pub mod state;
mod transaction;
mod work;
mod write;

pub use apply::{Applier, ApplyError, GroupApplied, GroupApply, StateMachineFaults, StopReason};
pub(crate) use effort::COSTLY_BYTES;
pub use effort::Effort;
pub use entry::{ENTRY_BYTES_MAX, ENTRY_KEYS_MAX, Item, MutationBatch, Mutations};
pub use expiry::ExpiredKeys;
pub use generation::{InstallError, SWEEP_BYTES, preview_states};
pub use idempotency::{RECORDS_MAX, RETENTION_MS};
pub use pages::{PageJob, PageRead, PageStart};
pub(crate) use recovery::REPLICA_MARGIN_BITS;
pub(crate) use recovery::unused_version;
pub use recovery::{NextControlState, RecoveryJob, VERSION_MARGIN};
pub use scan::{ScanJob, Scanned, SharedView, run_scan};
pub use scrub::{ScrubMark, ScrubStep};
pub(crate) use scrub::{is_mark as is_scrub_mark, mark as scrub_mark};
pub use snapshot::{ChunkError, SnapshotReader};
pub use state::{CHECKPOINT_EVERY, GENESIS_START, ReplicaState};
