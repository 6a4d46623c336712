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
//! | `collection_copy` | the rows of one collection, for exports |

mod backup;
mod block;
mod bookmark;
mod collection_copy;
mod reader;
mod restore;
#[cfg(test)]
mod tests;
mod watch;

pub use backup::Backup;
pub use block::{BackupFormat, Block, BlockError, BlockReader, End, MAGIC, Sequel, error_block};
pub use bookmark::Place;
pub use collection_copy::CollectionCopy;
pub use restore::Restore;
pub use watch::{Watch, WatchEvent};

use flotilla_protocol::keyspace::SlotMap;
use flotilla_protocol::request::{Failure, FailureReason, Formats, Reply, Request};
use flotilla_protocol::restore::{RestoreState, ShardState};
use flotilla_protocol::transaction::{ShardRead, ShardReply};
use flotilla_types::{
    ClusterId, Feature, GroupId, Instant, NodeId, PlantedFault, ShardId, Slots, Timestamp,
};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

pub type Pending<T> = Pin<Box<dyn Future<Output = T>>>;

/// The node that serves a watch, a backup or a restore.
pub trait Gateway {
    /// Sends the request at once, not when the future is polled.
    fn send(&self, request: Request, timeout: Duration) -> Pending<Reply>;
    fn sleep_until(&self, instant: Instant) -> Pending<()>;
    fn now(&self) -> Instant;
    /// See [`flotilla_node::Node::time`].
    fn time(&self) -> Timestamp;
    /// See [`flotilla_node::Node::route_of`].
    fn route_of(&self, group: GroupId) -> Option<NodeId>;
    fn cluster(&self) -> ClusterId;
    /// See [`flotilla_node::Node::slots`].
    fn slots(&self) -> Arc<SlotMap>;
    /// Whether the shard was removed after a merge.
    fn is_dropped(&self, shard: ShardId) -> bool;

    /// The cluster's format level, as far as this node knows.
    fn format_level(&self) -> u32 {
        Formats::SUPPORTED.max
    }

    /// Whether that level has the feature.
    fn allows(&self, feature: Feature) -> bool {
        feature.is_allowed_at(self.format_level())
    }

    /// Whether a split or a merge is planned or in progress.
    fn has_migrations(&self) -> bool {
        false
    }

    /// The size of the replies for a watch.
    fn page_bytes(&self) -> u32 {
        64 << 10
    }

    fn has_fault(&self, _fault: PlantedFault) -> bool {
        false
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FeedError {
    #[error(
        "this id is too old, or belongs to another cluster or watch: start again with --initial \
         or initial=true"
    )]
    Expired,
    #[error("{0}")]
    NotEmpty(&'static str),
    /// Trying again will not help.
    #[error("{0}")]
    Invalid(String),
    #[error("{}", .0.detail)]
    Failed(Failure),
}

impl FeedError {
    fn is_moved(&self) -> bool {
        matches!(self, FeedError::Failed(Failure { reason: FailureReason::Moved(_), .. }))
    }
}

impl dyn Gateway {
    fn read(&self, shard: ShardId, read: ShardRead, timeout: Duration) -> Pending<Reply> {
        self.send(Request::ReadShard(shard.group(), Arc::new(read)), timeout)
    }

    /// Reads the shards in parallel. Each read is linearizable. A shard that is being restored
    /// counts as a failure.
    async fn states(
        &self,
        shards: impl Iterator<Item = (ShardId, Slots)>,
        timeout: Duration,
    ) -> Vec<Result<ShardState, FeedError>> {
        let read = |(shard, slots)| self.read(shard, ShardRead::State(slots), timeout);
        let replies: Vec<_> = shards.map(read).collect();
        let mut states = Vec::new();
        for reply in replies {
            states.push(match state_of(reply.await) {
                Ok(state) if is_closed(&state) => Err(FeedError::Failed(Failure::restoring())),
                result => result,
            });
        }
        states
    }
}

/// Whether a restore has closed the shard to clients.
fn is_closed(state: &ShardState) -> bool {
    state.restore.is_some_and(RestoreState::is_closed)
}

fn state_of(reply: Reply) -> Result<ShardState, FeedError> {
    match reply {
        Reply::Shard(ShardReply::State(state)) => Ok(*state),
        other => Err(error_of(other)),
    }
}

fn error_of(reply: Reply) -> FeedError {
    FeedError::Failed(match reply {
        Reply::Failed(failure) => failure,
        _ => Failure::not_applied(
            FailureReason::Damaged,
            "the node answered a different request: this is a bug",
        ),
    })
}
