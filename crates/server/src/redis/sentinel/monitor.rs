//! Passes what the node knows to the directory, and exchanges announcements with other nodes.

use super::Sentinel;
use super::directory::{ANNOUNCE_INTERVAL, Master, Observation, Phase};
use crate::runtime::handle::NodeHandle;
use bytes::Bytes;
use flotilla_control::NodeState;
use flotilla_gateway::{Gateway, requests};
use flotilla_protocol::call::Topic;
use flotilla_protocol::sentinel::{Announcement, Bucket};
use flotilla_types::Feature;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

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

impl Sentinel {
    /// Runs until it is dropped.
    pub(crate) async fn monitor(self: Arc<Self>, node: NodeHandle) {
        let sentinel = Arc::clone(&self);
        let clock = node.clock();
        node.answer_questions(Topic::Sentinels, move |body| {
            match Announcement::decode(body) {
                Ok(received) => sentinel
                    .update(|directory| directory.handle_announcement(received, clock.instant())),
                Err(error) => tracing::debug!(%error, "ignoring another Sentinel"),
            }
            Bytes::new()
        });
        tokio::join!(self.keep_observing(&node), self.keep_announcing(&node));
    }

    /// Returns when the other Sentinels no longer name this node.
    pub(crate) async fn withdraw(&self, node: &NodeHandle) {
        let own = self.directory.borrow().own().clone();
        let has_clients = own.choices.values().any(|choice| choice.node == own.node);
        self.update(|directory| directory.handle_stop());
        self.announce(node).await;
        if has_clients {
            sleep(LEAVE_TIME).await;
        }
    }

    /// `None` if this Sentinel knows no node that serves.
    pub(super) async fn find_master(&self, bucket: Bucket, node: &NodeHandle) -> Option<Master> {
        let known = || self.directory.borrow().master_of(bucket, node.now());
        let is_recent = node.now() < self.directory.borrow().observed_at() + OBSERVATION_AGE_MAX;
        if is_recent && let Some(master) = known() {
            return Some(master);
        }
        self.observe(node);
        let mut changes = self.directory.subscribe();
        let learned =
            changes.wait_for(|directory| !matches!(directory.phase(), Phase::Learning { .. }));
        drop(timeout(ANSWER_TIME_MAX, learned).await);
        self.update(|directory| directory.assign(bucket));
        known()
    }

    async fn keep_observing(&self, node: &NodeHandle) {
        let mut disconnect_at = node.now() + DISCONNECT_INTERVAL;
        loop {
            self.observe(node);
            if !self.directory.borrow().strands_clients() {
                disconnect_at = node.now() + DISCONNECT_INTERVAL;
            } else if node.now() >= disconnect_at {
                disconnect_at = node.now() + DISCONNECT_INTERVAL;
                self.disconnect_redis_clients();
            }
            sleep(OBSERVE_INTERVAL).await;
        }
    }

    fn observe(&self, node: &NodeHandle) {
        let me = node.id();
        let seen = Observation {
            other_members: node.read_control(|control| {
                control.members().map(|(id, _)| id).filter(|id| *id != me).collect()
            }),
            unreachable: node.unreachable_members(),
            is_cut_off: node.is_cut_off(),
            is_ready: node.is_ready(),
            is_active: node.read_control(|control| {
                control.node_record(me).is_some_and(|record| record.state == NodeState::Active)
            }),
        };
        self.update(|directory| directory.handle_observation(&seen, node.now()));
    }

    /// Many clients ask a Sentinel again only when their connection breaks.
    fn disconnect_redis_clients(&self) {
        let connections = self.redis.tools.clients.close_all();
        if connections > 0 {
            tracing::warn!(
                connections,
                "this node is cut off: closing its Redis connections, so that clients ask a \
                 Sentinel for another node"
            );
        }
    }

    async fn keep_announcing(&self, node: &NodeHandle) {
        let mut changes = self.directory.subscribe();
        loop {
            self.announce(node).await;
            let _ = timeout(ANNOUNCE_INTERVAL, changes.changed()).await;
        }
    }

    async fn announce(&self, node: &NodeHandle) {
        if !node.allows(Feature::Sentinels) {
            return;
        }
        let question = self.directory.borrow().own().to_question();
        // A node that misses it gets the next one.
        let _ = requests::ask_all_nodes(question).send(node, CONFIRM_TIME_MAX).await;
    }
}
