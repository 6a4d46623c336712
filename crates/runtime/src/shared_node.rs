//! The node behind a lock, which the loop holds during a turn.
//!
//! Most requests need the epoch or the slots, and must not wait for a turn to end. So each thread
//! keeps a [`NodeCopy`], and locks the node only when that is out of date.

use flotilla_control::{ControlState, User};
use flotilla_node::Node;
use flotilla_protocol::access::{Rights, TokenHash};
use flotilla_protocol::databases::Limit;
use flotilla_protocol::keyspace::SlotMap;
use flotilla_types::index::IndexScope;
use flotilla_types::{EventClasses, Instant, Space, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// Tokens also expire with time, which does not change the epoch.
const USER_TIME_MAX: Duration = Duration::from_millis(100);

pub(super) struct SharedNode {
    node: Mutex<Node>,
    /// Rises when the epoch, the slots or the lagging indexes change, and only under the lock.
    version: AtomicU64,
    /// [`Node::time`] after the last turn. Each run of a call needs it.
    time: AtomicU64,
    /// The same, but 0 until enough clocks agree.
    agreed_time: AtomicU64,
    awaits_clocks: AtomicBool,
}

/// The facts that a thread knows without the lock.
pub(super) struct NodeCopy {
    version: u64,
    pub(super) epoch: u64,
    pub(super) format_level: u32,
    pub(super) keyspace_events: Option<EventClasses>,
    /// The databases with a limit.
    pub(super) limits: BTreeMap<Space, Limit>,
    pub(super) lagging_indexes: Arc<Vec<Arc<IndexScope>>>,
    pub(super) slots: Arc<SlotMap>,
    /// The hashes of the tokens that a rotation has replaced.
    pub(super) old_tokens: BTreeSet<[u8; 32]>,
    pub(super) all_users: Arc<BTreeMap<String, User>>,
    /// By the hash of the token. Only valid tokens are added, which limits the size.
    users: BTreeMap<[u8; 32], KnownUser>,
}

struct KnownUser {
    user: (String, Rights),
    until: Instant,
}

impl SharedNode {
    pub(super) fn new(node: Node) -> SharedNode {
        let time = AtomicU64::new(node.time().0);
        let agreed_time = AtomicU64::new(node.view().time().0);
        let awaits_clocks = AtomicBool::new(false);
        SharedNode {
            node: Mutex::new(node),
            agreed_time,
            awaits_clocks,
            version: AtomicU64::new(0),
            time,
        }
    }

    pub(super) fn time(&self) -> Timestamp {
        Timestamp(self.time.load(Ordering::Relaxed))
    }

    pub(super) fn agreed_time(&self) -> Timestamp {
        Timestamp(self.agreed_time.load(Ordering::Relaxed))
    }

    pub(super) fn awaits_clocks(&self) -> bool {
        self.awaits_clocks.load(Ordering::Relaxed)
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Node> {
        self.node.lock().expect("a panic in the node ends the process")
    }

    pub(super) fn copy(&self) -> NodeCopy {
        NodeCopy::new(&self.lock(), self.version.load(Ordering::Acquire))
    }

    /// Invalidates all copies if `node` differs from `last`. The loop calls this before it sends
    /// the replies of a turn. So once a client learns that a token is revoked, no thread accepts
    /// it.
    pub(super) fn publish(&self, node: &MutexGuard<'_, Node>, last: &mut NodeCopy) {
        self.agreed_time.store(node.view().time().0, Ordering::Relaxed);
        self.time.store(node.time().0, Ordering::Relaxed);
        self.awaits_clocks.store(node.view().awaits_clocks(), Ordering::Relaxed);
        if last.epoch != node.control().epoch
            || !Arc::ptr_eq(&last.slots, node.slots())
            || !Arc::ptr_eq(&last.lagging_indexes, node.lagging_indexes())
        {
            *last = NodeCopy::new(node, last.version + 1);
            self.version.store(last.version, Ordering::Release);
        }
    }
}

impl NodeCopy {
    fn new(node: &Node, version: u64) -> NodeCopy {
        let slots = Arc::clone(node.slots());
        let ControlState { epoch, format_level, keyspace_events, .. } = *node.control();
        let limits = node.control().databases.limits.clone();
        let replaced = node.control().users.values().flat_map(|user| &user.previous_tokens);
        NodeCopy {
            old_tokens: replaced.map(|(hash, _)| hash.0).collect(),
            all_users: Arc::new(node.control().users.clone()),
            version,
            epoch,
            limits,
            lagging_indexes: Arc::clone(node.lagging_indexes()),
            format_level,
            keyspace_events,
            slots,
            users: BTreeMap::new(),
        }
    }

    #[inline]
    pub(super) fn refresh(&mut self, node: &SharedNode) {
        if self.version != node.version.load(Ordering::Acquire) {
            self.replace(node);
        }
    }

    #[cold]
    fn replace(&mut self, node: &SharedNode) {
        *self = node.copy();
    }

    pub(super) fn user_of(
        &mut self,
        token: TokenHash,
        node: &SharedNode,
        now: Instant,
    ) -> Option<(String, Rights)> {
        if let Some(known) = self.users.get(&token.0)
            && now < known.until
        {
            return Some(known.user.clone());
        }
        let user = node.lock().view().user_of(token)?;
        self.users.insert(token.0, KnownUser { user: user.clone(), until: now + USER_TIME_MAX });
        Some(user)
    }
}
