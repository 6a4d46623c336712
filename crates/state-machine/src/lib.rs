//! The state machine of a replica: applies committed entries to rows, and reads them.
//!
//! Applying depends only on the state and the entry, so all replicas get the same rows. It uses no
//! clock, randomness or node id, and it does not matter which entries are applied in the same
//! batch.
//!
//! - `format`: the bytes of entries, rows and snapshots.
//! - [`apply`]: the effect of an entry on the rows.
//! - `transaction`: the steps of transactions in one shard.
//! - `sessions`: the results of writes, for nodes that have lost a reply.
//! - [`read`]: gets, scans and pages.
//! - [`maintenance`]: work on all rows of a replica.

pub mod apply;
pub(crate) mod format;
pub mod fuzzing;
pub mod maintenance;
pub mod read;
mod sessions;
pub mod transaction;

pub use apply::effort::COSTLY_BYTES;
pub use apply::effort::Effort;
pub use apply::expiry::ExpiredKeys;
pub use apply::idempotency::{IdempotencyUsage, RECORDS_MAX, RETENTION_MS};
pub use apply::lookahead::Lookahead;
pub use apply::removals::REMOVALS_MAX;
pub use apply::row_reader::Prefetcher;
pub use apply::{Applier, ApplyError, GroupApplied, GroupApply, StateMachineFaults, StopReason};
pub use format::entry::{ENTRY_BYTES_MAX, ENTRY_KEYS_MAX, Item, MutationBatch, Mutations};
pub use format::index_rows::read_indexes;
pub use format::snapshot::{ChunkError, ROW_OVERHEAD, SnapshotReader};
pub use format::state::{DIGEST_EVERY, GENESIS_START, ReplicaState};
pub use maintenance::generation::{InstallError, SWEEP_BYTES};
pub use maintenance::load::preview_states;
pub use maintenance::recovery::unused_version;
pub use maintenance::recovery::{NextControlState, RecoveryJob};
pub use maintenance::recovery::{REPLICA_MARGIN_BITS, recoveries_before};
pub use maintenance::scrub::{ScrubMark, ScrubStep};
pub use maintenance::scrub::{is_mark as is_scrub_mark, mark as scrub_mark};
pub use read::pages::{PageJob, PageRead, PageStart};
pub use read::scan::{ScanJob, Scanned, SharedView, run_scan};
pub use read::shard_view::ShardView;
pub use read::views::{SnapshotRead, ViewRead};
