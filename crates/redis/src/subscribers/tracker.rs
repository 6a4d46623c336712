//! The entries of one connection among the trackers of its node. They end when they are dropped.

use super::feed::{Feed, Start};
use super::{Inbox, Subscribers, TrackingCounts};
use bytes::Bytes;
use flotilla_commands::Caller;
use flotilla_gateway::Gateway;
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_types::{DatabaseSet, Space};
use std::rc::Rc;
use std::sync::{Arc, Weak};

/// A connection with `CLIENT TRACKING ON`.
pub(crate) struct Tracker {
    all: Subscribers,
    number: u64,
    pub(crate) inbox: Arc<Inbox>,
    pub(crate) databases: DatabaseSet,
}

/// A connection that may get the invalidations of others.
pub(crate) struct RedirectTarget {
    all: Subscribers,
    id: u64,
    pub(crate) inbox: Arc<Inbox>,
    pub(crate) databases: DatabaseSet,
}

impl Subscribers {
    pub fn tracking_counts(&self) -> TrackingCounts {
        self.lock().trackers.counts()
    }

    /// Tells the caching clients that may use the flushed database to drop all keys. The question
    /// is empty if all databases are flushed.
    pub fn handle_flush(&self, question: &[u8]) {
        self.lock().trackers.invalidate_all(question.first().copied().and_then(Space::database));
    }

    /// # Errors
    /// If the watch of keys must start, and a shard does not answer.
    pub(crate) async fn add_tracker(
        &self,
        databases: DatabaseSet,
        node: Rc<dyn Gateway>,
    ) -> Result<Tracker, Failure> {
        let mut start = None;
        // The second round has a start.
        loop {
            if let Some(tracker) = self.try_add_tracker(start, databases) {
                return Ok(tracker);
            }
            start = Some(Start::read(Feed::Keys, &node).await?);
        }
    }

    fn try_add_tracker(&self, start: Option<Start>, databases: DatabaseSet) -> Option<Tracker> {
        let mut registry = self.lock();
        if registry.trackers.is_empty() {
            registry.begin_feed(&mut start?);
        }
        let inbox = registry.trackers.new_inbox();
        Some(Tracker {
            all: self.clone(),
            number: registry.trackers.add(Arc::clone(&inbox), databases),
            inbox,
            databases,
        })
    }

    /// Lists the connection under its present user.
    pub(crate) fn offer_target(&self, target: &mut Option<RedirectTarget>, caller: &Caller) {
        let trackers = &mut self.lock().trackers;
        let target = target.get_or_insert_with(|| RedirectTarget {
            all: self.clone(),
            id: caller.client,
            inbox: trackers.new_inbox(),
            databases: caller.rights.databases,
        });
        target.databases = caller.rights.databases;
        trackers.targets.insert(target.id, (caller.user.clone(), Arc::downgrade(&target.inbox)));
    }

    /// Only administrators find the connections of other users.
    pub(crate) fn find_target(&self, id: u64, caller: &Caller) -> Option<Weak<Inbox>> {
        let (user, inbox) = self.lock().trackers.targets.get(&id)?.clone();
        (user == caller.user || caller.rights.is_admin).then_some(inbox)
    }
}

impl Tracker {
    /// Afterwards, it gets all later changes of keys with these prefixes.
    ///
    /// # Errors
    /// If a shard does not answer, or memory is short. Then nothing has changed.
    pub(crate) async fn add_prefixes(
        &self,
        prefixes: &[Bytes],
        node: Rc<dyn Gateway>,
    ) -> Result<(), Failure> {
        let start = Start { watch_id: Vec::new(), ..Start::read(Feed::Keys, &node).await? };
        if self.all.lock().trackers.add_prefixes(self.number, prefixes, start) {
            return Ok(());
        }
        let detail = "this node tracks too many prefixes: use fewer, or raise --memory-bytes";
        Err(Failure::not_applied(FailureReason::TooLarge, detail))
    }

    pub(crate) fn ignore_signer(&self, signer: Option<u64>) {
        self.all.lock().trackers.ignore_signer(self.number, signer);
    }

    /// Call this before the key is read.
    pub(crate) fn track(&self, key: &[u8]) {
        self.inbox.note_read();
        self.all.lock().trackers.track(self.number, key);
    }

    /// Invalidates the key, if it is tracked.
    pub(crate) fn invalidate(&self, key: &[u8]) {
        self.all.lock().trackers.invalidate_for(self.number, key);
    }
}

impl Drop for Tracker {
    fn drop(&mut self) {
        self.all.lock().trackers.remove(self.number);
    }
}

impl Drop for RedirectTarget {
    fn drop(&mut self) {
        self.all.lock().trackers.targets.remove(&self.id);
    }
}
