//! Watches, backups and restores (decision 27). They are clients of one node, and last for many
//! requests.
//!
//! They are futures without a runtime: [`Gateway`] provides requests and timers. So the simulation
//! runs the same code as the server.
//!
//! | Module | Content |
//! |---|---|
//! | `reader` | lists the keys of some shards, and follows their changes |
//! | `bookmark` | how far a reader has come |
//! | `watch` | the events of a watch |
//! | `backup`, `block`, `restore` | a watch of all keys that ends; its file; the way back |
//! | `slot_sizes` | where an empty cluster splits for a restore |
//! | `limits`, `index_sizes` | whether the caches of a cluster can take a restore |
//! | `sample` | the rows on which those estimates are based |
//! | [`archive`] | the files of a backup that does not end |
//! | `collection_copy` | the rows of one collection, for exports |

pub mod archive;
mod backup;
mod block;
mod bookmark;
mod collection_copy;
mod index_sizes;
mod limits;
mod reader;
mod restore;
mod sample;
mod slot_sizes;
#[cfg(test)]
mod tests;
mod watch;

pub use backup::Backup;
pub use block::{BackupFormat, Block, BlockError, BlockReader, End, MAGIC, Sequel, error_block};
pub use bookmark::ShardCursor;
pub use collection_copy::CollectionCopy;
pub use index_sizes::{IndexInput, IndexShape, IndexSizes};
pub use limits::{CacheSizes, Limits};
pub use restore::{FileLoad, FileStep, Phase, Progress, Restore};
pub use slot_sizes::SlotSizes;
pub use watch::{Watch, WatchEvent};

use flotilla_gateway::{Gateway, requests};
use flotilla_protocol::request::Failure;
use flotilla_protocol::restore::{RestoreState, ShardState};
use flotilla_types::{ShardId, Slots};
use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FeedError {
    #[error(
        "this id is too old, or belongs to another cluster or watch: start again with --initial \
         or initial=true"
    )]
    Expired,
    #[error("{0}")]
    NotEmpty(&'static str),
    #[error(
        "this backup was already restored here: to get back one database, use `flotilla export \
         --from BACKUP --db N` and `flotilla import`; to restore all again, first run FLUSHALL"
    )]
    AlreadyRestored,
    /// Trying again will not help.
    #[error("{0}")]
    Invalid(String),
    #[error("{}", .0.detail)]
    Failed(Failure),
}

impl FeedError {
    fn is_moved(&self) -> bool {
        matches!(self, FeedError::Failed(failure) if failure.is_moved())
    }
}

/// Whether a restore has closed the shard to clients.
fn is_closed(state: &ShardState) -> bool {
    state.restore.is_some_and(RestoreState::is_closed)
}

impl From<Failure> for FeedError {
    fn from(failure: Failure) -> FeedError {
        FeedError::Failed(failure)
    }
}

/// Reads the shards in parallel. Each read is linearizable. A shard that is being restored counts
/// as a failure.
async fn states(
    node: &dyn Gateway,
    shards: impl Iterator<Item = (ShardId, Slots)>,
    timeout: Duration,
) -> Vec<Result<ShardState, Failure>> {
    let read = |(shard, slots)| requests::shard_state(shard, slots).send(node, timeout);
    let sent: Vec<_> = shards.map(read).collect();
    let mut states = Vec::new();
    for state in sent {
        states.push(match state.await {
            Ok(state) if is_closed(&state) => Err(Failure::restoring()),
            result => result,
        });
    }
    states
}
