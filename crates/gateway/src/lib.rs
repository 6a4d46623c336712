//! The one way into a node, for both listeners, the executor and the feeds (decision 57).
//!
//! [`requests`] has a function for each operation, which knows the type of its result:
//! `requests::get(key).send(node, timeout).await` is a `Result<Found, Failure>`.
//!
//! The futures need no runtime, because [`Gateway`] provides requests and timers. So the simulation
//! runs the same code as the server.
//!
//! | Module | Content |
//! |---|---|
//! | [`requests`], `typed` | the operations of one request; how their replies are awaited |
//! | [`ranges`] | the operations of many requests: lists, counts and deletes keys |
//! | `quota` | lets a write that adds no bytes pass a full quota |
//! | `recipients` | ties the requests of a task to its client |
//! | `retry` | repeats an operation, and follows slots that have moved |
//! | `admission`, `unread_replies` | limit the requests of clients, and their replies |
//! | `database_lanes` | keeps the writers of one database from taking all of that memory |
//! | `pool_queue` | lets requests wait for memory in order |

mod admission;
mod database_lanes;
mod pool_queue;
mod quota;
pub mod ranges;
mod recipients;
pub mod requests;
mod retry;
#[cfg(test)]
mod tests;
mod typed;
mod unread_replies;

pub use admission::{Admission, AdmissionLimits, ConnectionPermit, RequestPermit};
pub use database_lanes::{DatabaseLanes, Lane};
pub use pool_queue::{PoolQueue, QueuePermit};
pub use recipients::{note_closed, on_behalf_of, poll_on_behalf_of};
pub use retry::{Retry, follow_slots, timeout_at, yield_once};
pub use typed::{PendingReply, PendingResult, ReplySlots, TypedRequest};
pub use unread_replies::{LARGE_CALL_BYTES, UnreadReplies};

use flotilla_protocol::databases::Limit;
use flotilla_protocol::keyspace::SlotMap;
use flotilla_protocol::recipient::Recipient;
use flotilla_protocol::request::{Formats, Reply, Request};
use flotilla_protocol::terms::PackedTerms;
use flotilla_types::index::IndexScope;
use flotilla_types::{
    ClusterId, EventClasses, Feature, GroupId, Instant, NodeId, PlantedFault, ShardId, Space,
    Timestamp,
};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

pub type Pending<T> = Pin<Box<dyn Future<Output = T>>>;

/// A node, as the clients in its process see it.
pub trait Gateway {
    /// Sends the request at once, not when the future is polled. A reply always arrives within
    /// `timeout`. Dropping the future does not cancel the request.
    fn send(&self, request: Request, terms: PackedTerms, timeout: Duration) -> Pending<Reply>;
    fn sleep_until(&self, instant: Instant) -> Pending<()>;
    fn now(&self) -> Instant;
    /// The cluster's time, as far as this node knows it.
    fn time(&self) -> Timestamp;
    /// The same, but 0 while that is only this node's wall clock, which may be wrong. Use it for
    /// decisions that last. The default is for a node whose clock is always right.
    fn agreed_time(&self) -> Timestamp {
        self.time()
    }
    /// Whether the time may leap in a moment, as after a suspend.
    fn awaits_clocks(&self) -> bool {
        false
    }
    /// The node to which a request for the group would go.
    fn route_of(&self, group: GroupId) -> Option<NodeId>;
    fn cluster(&self) -> ClusterId;
    /// The shard of each slot. It may be out of date.
    fn slots(&self) -> Arc<SlotMap>;
    /// Whether the shard was removed after a merge.
    fn is_dropped(&self, shard: ShardId) -> bool;

    /// Like [`Gateway::send`], for a request that keeps its permit until the reply.
    fn send_admitted(
        &self,
        request: Request,
        terms: PackedTerms,
        permit: RequestPermit,
        timeout: Duration,
    ) -> PendingReply {
        let reply = self.send(request, terms, timeout);
        PendingReply::boxed(Box::pin(async move {
            let _permit = permit;
            reply.await
        }))
    }

    /// Sets the recipient of all requests that this thread sends from now on, and returns the
    /// former one. Use [`on_behalf_of`]. The default is for a node whose clients never leave.
    fn replace_recipient(&self, _recipient: Option<Recipient>) -> Option<Recipient> {
        None
    }

    /// A recipient has given up, so the node need not wait for its next tick. Use [`note_closed`].
    fn report_departure(&self) {}

    /// Whether this node leads the shard, as far as it knows.
    fn leads(&self, _shard: ShardId) -> bool {
        false
    }

    fn sleep(&self, time: Duration) -> Pending<()> {
        self.sleep_until(self.now() + time)
    }

    /// The cluster's format level, as far as this node knows.
    fn format_level(&self) -> u32 {
        Formats::SUPPORTED.max
    }

    /// Whether that level has the feature.
    fn allows(&self, feature: Feature) -> bool {
        feature.is_allowed_at(self.format_level())
    }

    /// The setting `notify-keyspace-events`, as far as this node knows it.
    fn keyspace_events(&self) -> Option<EventClasses> {
        None
    }

    /// `None` unless the database is a cache or has a quota.
    fn limit_of(&self, _database: Space) -> Option<Limit> {
        None
    }

    /// Whether one of these indexes lags so much in a replica here that its writers may wait.
    fn has_lagging_index(&self, _is_concerned: &dyn Fn(&IndexScope) -> bool) -> bool {
        false
    }

    /// Whether a split or a merge is planned or in progress.
    fn has_migrations(&self) -> bool {
        false
    }

    /// The size of the replies for a watch.
    fn page_bytes(&self) -> u32 {
        64 << 10
    }

    /// What a backup or a restore should move in one step, if the nodes are far apart.
    fn copy_bytes(&self) -> u32 {
        0
    }

    fn has_fault(&self, _fault: PlantedFault) -> bool {
        false
    }
}
