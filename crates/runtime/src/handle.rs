//! [`NodeHandle`]: the node, as listeners use it. A handle stays on its thread, so a request needs
//! no lock and no allocation.

use crate::Shared;
use crate::mailbox::Inbox;
use crate::metrics::write_node_metrics;
use crate::reply_table::{ReplyTable, ThreadNumber};
use crate::shared_node::NodeCopy;
use flotilla_commands::LocalStore;
use flotilla_control::ControlState;
use flotilla_gateway::{
    Admission, Gateway, Pending, PendingReply, ReplySlots, RequestPermit, UnreadReplies,
};
use flotilla_host::clock::Clock;
use flotilla_host::metrics::Exposition;
use flotilla_node::Node;
use flotilla_node::turn::event::{Event, ReplyId};
use flotilla_protocol::databases::Limit;
use flotilla_protocol::keyspace::SlotMap;
use flotilla_protocol::recipient::Recipient;
use flotilla_protocol::request::{NodeProfile, Reply, Request};
use flotilla_protocol::sentinel::Observation;
use flotilla_protocol::status::Figures;
use flotilla_protocol::terms::PackedTerms;
use flotilla_redis::sentinel::SentinelNode;
use flotilla_types::index::IndexScope;
use flotilla_types::{
    ClusterId, EventClasses, GroupId, Instant, NodeId, Pools, ShardId, Space, Timestamp,
};
use std::cell::{RefCell, RefMut};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

/// Clones share the node.
#[derive(Clone)]
pub struct NodeHandle(Rc<Local>);

/// The state of one thread.
struct Local {
    shared: Arc<Shared>,
    /// Read by the loop on its own thread, and by the relay on any other.
    inbox: Rc<Inbox>,
    reply_table: RefCell<ReplyTable>,
    copy: RefCell<NodeCopy>,
    /// The client of the task that is running.
    recipient: RefCell<Option<Recipient>>,
}

impl NodeHandle {
    pub(super) fn new(shared: Arc<Shared>, inbox: Rc<Inbox>, thread: ThreadNumber) -> NodeHandle {
        let copy = RefCell::new(shared.node.copy());
        let reply_table = RefCell::new(ReplyTable::new(thread));
        NodeHandle(Rc::new(Local {
            shared,
            inbox,
            reply_table,
            copy,
            recipient: RefCell::default(),
        }))
    }

    fn request(
        &self,
        request: Request,
        terms: PackedTerms,
        permit: Option<RequestPermit>,
        timeout: Duration,
    ) -> PendingReply {
        let now = self.clock().instant();
        let expires = now + timeout;
        let answered_by = terms.answered_by(now, expires);
        let reply_id = self.reply_table().open(permit, answered_by, request.may_change_something());
        let recipient = self.0.recipient.borrow().clone();
        self.0.inbox.push(Event::Request { reply_id, request, terms, expires, recipient });
        PendingReply::in_slot(self.0.clone(), reply_id.0)
    }

    /// Passes a control state to the node as if the member `from` had sent it.
    pub fn receive_control_copy(&self, from: NodeId, state: &ControlState) {
        self.0.inbox.push(Event::SeedState { member: from, state: state.encode() });
    }

    /// Sets the figures in this node's reports. The loop sets the free disk space.
    pub fn set_figures(&self, figures: Figures) {
        self.with_node(|node| {
            let own = node.figures_mut();
            *own = Figures { disk_free_bytes: own.disk_free_bytes, ..figures };
        });
    }

    /// See [`Node::set_sentinel`].
    pub fn set_sentinel(&self, address: String) {
        self.with_node(|node| node.set_sentinel(address));
    }

    /// See [`Node::set_has_clients`].
    pub fn set_has_clients(&self, has_clients: bool) {
        self.with_node(|node| node.set_has_clients(has_clients));
    }

    /// Connects to the addresses of a joining node.
    ///
    /// # Errors
    /// With the address that failed, and the reason.
    pub async fn reach(&self, id: NodeId, profile: NodeProfile) -> Result<(), String> {
        let stopped = format!("{}: this node has stopped", profile.peer);
        let loop_thread = &self.shared().loop_thread;
        let reached =
            loop_thread.call(move |runtime| async move { runtime.links.reach(id, &profile).await });
        reached.await.unwrap_or(Err(stopped))
    }

    /// The metrics of the node, as text. Empty once the loop has ended.
    pub async fn metrics(&self) -> String {
        let text = self.shared().loop_thread.call(|runtime| async move {
            let mut exposition = Exposition::default();
            write_node_metrics(&runtime, &mut exposition);
            exposition.into_text()
        });
        text.await.unwrap_or_default()
    }

    pub fn admission(&self) -> &Arc<Admission> {
        &self.shared().admission
    }

    pub fn unread(&self) -> &UnreadReplies {
        &self.shared().unread
    }

    pub fn pools(&self) -> &Pools {
        &self.shared().pools
    }

    pub fn clock(&self) -> Clock {
        self.shared().clock
    }

    /// Calls `f` with the node, between two turns of the loop.
    pub(super) fn with_node<T>(&self, f: impl FnOnce(&mut Node) -> T) -> T {
        f(&mut self.shared().node.lock())
    }

    pub(super) fn push(&self, event: Event) {
        self.0.inbox.push(event);
    }

    /// This thread's copy, brought up to date.
    #[inline]
    pub(super) fn copy(&self) -> RefMut<'_, NodeCopy> {
        let mut copy = self.0.copy.borrow_mut();
        copy.refresh(&self.shared().node);
        copy
    }

    pub(super) fn reply_table(&self) -> RefMut<'_, ReplyTable> {
        self.0.reply_table.borrow_mut()
    }

    pub(super) fn shared(&self) -> &Arc<Shared> {
        &self.0.shared
    }
}

impl Gateway for NodeHandle {
    fn send(&self, request: Request, terms: PackedTerms, timeout: Duration) -> Pending<Reply> {
        Box::pin(self.request(request, terms, None, timeout))
    }

    fn send_admitted(
        &self,
        request: Request,
        terms: PackedTerms,
        permit: RequestPermit,
        timeout: Duration,
    ) -> PendingReply {
        self.request(request, terms, Some(permit), timeout)
    }

    fn replace_recipient(&self, recipient: Option<Recipient>) -> Option<Recipient> {
        self.0.recipient.replace(recipient)
    }

    fn report_departure(&self) {
        self.push(Event::ClientGaveUp);
    }

    fn sleep_until(&self, instant: Instant) -> Pending<()> {
        Box::pin(tokio::time::sleep_until(self.clock().deadline(instant)))
    }

    fn now(&self) -> Instant {
        self.clock().instant()
    }

    fn time(&self) -> Timestamp {
        self.shared().node.time()
    }

    fn agreed_time(&self) -> Timestamp {
        self.cluster_time()
    }

    fn awaits_clocks(&self) -> bool {
        self.shared().node.awaits_clocks()
    }

    fn route_of(&self, group: GroupId) -> Option<NodeId> {
        self.with_node(|node| node.route_of(group))
    }

    fn leads(&self, shard: ShardId) -> bool {
        self.with_node(|node| node.route_of(shard.group()) == Some(node.id()))
    }

    fn copy_bytes(&self) -> u32 {
        self.with_node(|node| node.view().copy_bytes()) as u32
    }

    fn cluster(&self) -> ClusterId {
        self.with_node(|node| node.control().cluster)
    }

    fn slots(&self) -> Arc<SlotMap> {
        NodeHandle::slots(self)
    }

    fn is_dropped(&self, shard: ShardId) -> bool {
        self.with_node(|node| node.control().is_dropped(shard.group()))
    }

    fn format_level(&self) -> u32 {
        NodeHandle::format_level(self)
    }

    fn keyspace_events(&self) -> Option<EventClasses> {
        self.copy().keyspace_events
    }

    fn limit_of(&self, database: Space) -> Option<Limit> {
        self.copy().limits.get(&database).copied()
    }

    fn has_lagging_index(&self, is_concerned: &dyn Fn(&IndexScope) -> bool) -> bool {
        self.copy().lagging_indexes.iter().any(|scope| is_concerned(scope))
    }

    fn has_migrations(&self) -> bool {
        self.with_node(|node| !node.control().layout.migrations.is_empty())
    }
}

impl flotilla_redis::Node for NodeHandle {
    fn cached_store(&self) -> Box<dyn LocalStore + '_> {
        Box::new(self.cached_local_store())
    }

    fn yield_now(&self) -> Pending<()> {
        Box::pin(tokio::task::yield_now())
    }
}

impl SentinelNode for NodeHandle {
    fn observation(&self) -> Observation {
        self.with_node(|node| node.view().observation())
    }
}

impl ReplySlots for Local {
    fn poll(&self, reply_id: u64, waker: &Waker) -> Poll<Reply> {
        self.reply_table.borrow_mut().poll(ReplyId(reply_id), waker)
    }

    fn abandon(&self, reply_id: u64) {
        self.reply_table.borrow_mut().abandon(ReplyId(reply_id));
    }
}
