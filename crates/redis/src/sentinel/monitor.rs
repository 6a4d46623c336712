//! Passes what the node knows to the directory, and exchanges announcements with other nodes.

use super::directory::{ANNOUNCE_INTERVAL, Master, bucket_of};
use super::{Sentinel, SentinelNode};
use bytes::Bytes;
use core::net::IpAddr;
use flotilla_gateway::{requests, timeout_at};
use flotilla_protocol::sentinel::{Announcement, Bucket};
use flotilla_types::Instant;
use futures_util::future::join;
use std::time::Duration;

const OBSERVE_INTERVAL: Duration = Duration::from_millis(100);
/// Clients ask as soon as their node has died, so an answer needs a more recent observation.
const OBSERVATION_AGE_MAX: Duration = Duration::from_millis(2);
/// How long an announcement waits for the nodes to confirm it.
const CONFIRM_TIME_MAX: Duration = Duration::from_millis(200);
/// How long a client waits for a Sentinel that is learning.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(2);
/// The time that subscribers get to leave a stopping node.
const LEAVE_TIME: Duration = Duration::from_millis(200);
/// A node that is cut off closes its Redis connections this often. By the first time, the other
/// Sentinels name another node.
const DISCONNECT_INTERVAL: Duration = Duration::from_secs(3);

/// Dismisses the node's Redis clients with the matching addresses, and returns their number.
type CloseClients<'a> = &'a dyn Fn(&dyn Fn(IpAddr) -> bool) -> usize;

impl Sentinel {
    /// Runs until it is dropped.
    pub async fn monitor(&self, node: &dyn SentinelNode, close_clients: CloseClients<'_>) {
        join(self.keep_observing(node, close_clients), self.keep_announcing(node)).await;
    }

    /// Takes the body of a question with `Topic::Sentinels`.
    pub fn handle_announcement(&self, body: Bytes, now: Instant) {
        match Announcement::decode(body) {
            Ok(received) => self.update(|directory| directory.handle_announcement(received, now)),
            Err(error) => tracing::debug!(%error, "ignoring another Sentinel"),
        }
    }

    /// Returns when the other Sentinels no longer name this node.
    pub async fn withdraw(&self, node: &dyn SentinelNode) {
        let own = self.directory().own().clone();
        let has_clients = own.choices.values().any(|choice| choice.node == own.node);
        self.update(|directory| directory.handle_stop());
        self.announce(node).await;
        if has_clients {
            node.sleep(LEAVE_TIME).await;
        }
    }

    /// `None` if this Sentinel knows no node that serves.
    pub(super) async fn find_master(
        &self,
        bucket: Bucket,
        node: &dyn SentinelNode,
    ) -> Option<Master> {
        let known = || self.directory().master_of(bucket, node.now());
        let is_recent = node.now() < self.directory().observed_at() + OBSERVATION_AGE_MAX;
        if is_recent && let Some(master) = known() {
            return Some(master);
        }
        self.catch_up(node).await;
        self.update(|directory| directory.assign(bucket));
        known()
    }

    /// Brings the directory up to date, which takes a moment after a start or a pause.
    pub async fn catch_up(&self, node: &dyn SentinelNode) {
        self.observe(node);
        timeout_at(node, node.now() + ANSWER_TIME_MAX, self.wait_while_learning()).await;
    }

    async fn wait_while_learning(&self) {
        loop {
            let changed = self.changes.notified();
            if !self.directory().is_learning() {
                return;
            }
            changed.await;
        }
    }

    async fn keep_observing(&self, node: &dyn SentinelNode, close_clients: CloseClients<'_>) {
        let mut disconnect_at = node.now() + DISCONNECT_INTERVAL;
        loop {
            self.observe(node);
            if !self.directory().strands_clients() {
                disconnect_at = node.now() + DISCONNECT_INTERVAL;
            } else if node.now() >= disconnect_at {
                disconnect_at = node.now() + DISCONNECT_INTERVAL;
                log_disconnects(close_clients(&|_| true), "cut off");
            }
            let dismissed = self.directory().take_dismissed(node.now());
            if !dismissed.is_empty() {
                let reason = if self.directory().is_active() { "slow" } else { "drained" };
                let connections = close_clients(&|client| dismissed.contains(&bucket_of(client)));
                log_disconnects(connections, reason);
            }
            node.sleep(OBSERVE_INTERVAL).await;
        }
    }

    fn observe(&self, node: &dyn SentinelNode) {
        let seen = node.observation();
        self.update(|directory| directory.handle_observation(&seen, node.now()));
    }

    async fn keep_announcing(&self, node: &dyn SentinelNode) {
        loop {
            let changed = self.changes.notified();
            self.announce(node).await;
            timeout_at(node, node.now() + ANNOUNCE_INTERVAL, changed).await;
        }
    }

    pub(super) async fn announce(&self, node: &dyn SentinelNode) {
        let question = self.directory().announcement(node.now()).to_question();
        // A node that misses it gets the next one.
        let _ = requests::ask_all_nodes(question).send(node, CONFIRM_TIME_MAX).await;
    }
}

/// Many clients ask a Sentinel again only when their connection breaks.
fn log_disconnects(connections: usize, reason: &str) {
    if connections > 0 {
        tracing::warn!(
            connections,
            "this node is {reason}: closing its Redis connections, so that clients ask a \
             Sentinel for another node"
        );
    }
}
