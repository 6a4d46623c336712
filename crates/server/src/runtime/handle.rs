//! [`NodeHandle`]: the node, as listeners use it. It stays on the loop's thread, so a request needs
//! no lock and no allocation.

use crate::host::clock::Clock;
use crate::host::disk_space::Space;
use crate::peer::Links;
use crate::runtime::admission::{Admission, Permit};
use crate::runtime::mailbox::{Inbox, Mailbox};
use crate::runtime::threads::{LogNumbers, StoreNumbers};
use crate::runtime::tickets::Tickets;
use crate::runtime::unread_replies::UnreadReplies;
use crate::tls::Certificate;
use flotilla_feed::{Gateway, Pending};
use flotilla_node::Node;
use flotilla_node::control::ControlState;
use flotilla_node::protocol::keyspace::SlotMap;
use flotilla_node::protocol::message::PeerMessage;
use flotilla_node::protocol::request::{Reply, Request};
use flotilla_node::turn::event::{Event, Ticket};
use flotilla_types::{ClusterId, GroupId, Instant, NodeId, ShardId, Timestamp};
use std::cell::{Cell, RefCell};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

/// Clones share the node.
#[derive(Clone)]
pub struct NodeHandle(pub(crate) Rc<Shared>);

/// Shared by the loop and the listeners.
pub(crate) struct Shared {
    pub(crate) node: RefCell<Node>,
    pub(crate) inbox: Rc<Inbox>,
    pub(crate) mailbox: Arc<Mailbox>,
    pub(crate) tickets: RefCell<Tickets>,
    pub(crate) is_stopped: Cell<bool>,
    pub(crate) clock: Clock,
    pub(crate) admission: Arc<Admission>,
    pub(crate) links: Links,
    pub(crate) unread: UnreadReplies,
    pub(crate) stats: Cell<DriverStats>,
    pub(crate) log: Arc<LogNumbers>,
    pub(crate) store: Arc<StoreNumbers>,
    pub(crate) disk_space: Cell<Option<Space>>,
    pub(crate) certificate: Certificate,
    /// The start of the process.
    pub(crate) since: SystemTime,
    pub(crate) store_cache_bytes_max: u64,
    pub(crate) unapplied_bytes_max: u64,
}

/// Counters of the loop.
#[derive(Clone, Copy, Debug, Default)]
pub struct DriverStats {
    pub turns: u64,
    pub events: u64,
    /// Reads of one key on the loop's thread.
    pub reads_inline: u64,
    /// Reads of one key on reader threads, because the store was slow.
    pub reads_handed_over: u64,
    pub turn_time_max: Duration,
}

impl NodeHandle {
    /// Executes a request. A reply always arrives within `timeout`. Dropping the future does not
    /// cancel the request, which keeps its permit. The node's own requests need none.
    pub fn request(
        &self,
        request: Request,
        permit: Option<Permit>,
        timeout: Duration,
    ) -> impl Future<Output = Reply> + use<> {
        let shared = &self.0;
        let expires = shared.clock.instant() + timeout;
        let ticket =
            shared.tickets.borrow_mut().open(permit, expires, request.may_change_something());
        shared.inbox.push(Event::Request { ticket, request, expires });
        PendingReply { shared: Rc::clone(shared), ticket, is_taken: false }
    }

    /// Calls `f` with the node, between two turns of the loop.
    pub fn with_node<T>(&self, f: impl FnOnce(&mut Node) -> T) -> T {
        f(&mut self.0.node.borrow_mut())
    }

    /// Passes a control state to the node as if the member `from` had sent it.
    pub fn receive_control_copy(&self, from: NodeId, state: &ControlState) {
        let messages = vec![PeerMessage::ControlCopy(state.encode())];
        self.0.inbox.push(Event::Messages { from, messages });
    }

    pub fn admission(&self) -> &Admission {
        &self.0.admission
    }

    pub fn driver_stats(&self) -> DriverStats {
        self.0.stats.get()
    }

    pub fn links(&self) -> &Links {
        &self.0.links
    }

    pub fn clock(&self) -> Clock {
        self.0.clock
    }
}

/// Its requests need no permit: they may wait for long, and a connection has few of them.
impl Gateway for NodeHandle {
    fn send(&self, request: Request, timeout: Duration) -> Pending<Reply> {
        Box::pin(self.request(request, None, timeout))
    }

    fn sleep_until(&self, instant: Instant) -> Pending<()> {
        Box::pin(tokio::time::sleep_until(self.0.clock.deadline(instant)))
    }

    fn now(&self) -> Instant {
        self.0.clock.instant()
    }

    fn time(&self) -> Timestamp {
        self.with_node(|node| node.time())
    }

    fn route_of(&self, group: GroupId) -> Option<NodeId> {
        self.with_node(|node| node.route_of(group))
    }

    fn cluster(&self) -> ClusterId {
        self.with_node(|node| node.control().cluster)
    }

    fn slots(&self) -> Arc<SlotMap> {
        self.with_node(|node| Arc::clone(node.slots()))
    }

    fn is_dropped(&self, shard: ShardId) -> bool {
        self.with_node(|node| node.control().is_dropped(shard.group()))
    }

    fn has_migrations(&self) -> bool {
        self.with_node(|node| !node.control().layout.migrations.is_empty())
    }
}

impl Shared {
    /// Ends the loop after its next turn.
    pub(crate) fn stop(&self) {
        self.is_stopped.set(true);
        self.inbox.wake();
    }

    pub(crate) fn count(&self, change: impl FnOnce(&mut DriverStats)) {
        let mut stats = self.stats.get();
        change(&mut stats);
        self.stats.set(stats);
    }
}

struct PendingReply {
    shared: Rc<Shared>,
    ticket: Ticket,
    is_taken: bool,
}

impl Future for PendingReply {
    type Output = Reply;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Reply> {
        let polled = self.shared.tickets.borrow_mut().poll(self.ticket, context.waker());
        self.is_taken = polled.is_ready();
        polled
    }
}

impl Drop for PendingReply {
    fn drop(&mut self) {
        if !self.is_taken {
            self.shared.tickets.borrow_mut().abandon(self.ticket);
        }
    }
}
