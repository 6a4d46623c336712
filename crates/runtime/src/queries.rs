//! The questions that listeners and start-up may ask the node. The answers come from this node's
//! own data, as of its last turn.
//!
//! `epoch`, `format_level`, `slots`, `user_of`, `users` and `cluster_time` use copies. All others
//! wait until the current turn has ended, so keep them off the path of gets and puts.

use crate::handle::NodeHandle;
use flotilla_control::{ControlState, User};
use flotilla_protocol::access::{Rights, TokenHash};
use flotilla_protocol::databases::DatabaseStatus;
use flotilla_protocol::keyspace::SlotMap;
use flotilla_protocol::request::Failure;
use flotilla_protocol::status::{ClusterStatus, IndexReport, Location};
use flotilla_types::{DatabaseSet, Key, NodeId, ShardId, Timestamp};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

impl NodeHandle {
    pub fn id(&self) -> NodeId {
        self.with_node(|node| node.id())
    }

    pub fn name(&self) -> String {
        self.with_node(|node| node.view().name_of(node.id()))
    }

    /// Changes whenever the control state does.
    #[inline]
    pub fn epoch(&self) -> u64 {
        self.copy().epoch
    }

    pub fn format_level(&self) -> u32 {
        self.copy().format_level
    }

    pub fn slots(&self) -> Arc<SlotMap> {
        Arc::clone(&self.copy().slots)
    }

    /// Reads the control state. The node waits meanwhile, so `read` must not use this handle.
    pub fn read_control<T>(&self, read: impl FnOnce(&ControlState) -> T) -> T {
        self.with_node(|node| read(node.control()))
    }

    /// The time by the clocks of the nodes; 0 while it is not known.
    pub fn cluster_time(&self) -> Timestamp {
        self.shared().node.agreed_time()
    }

    /// The name and the rights of the user with this token.
    pub fn user_of(&self, token: TokenHash) -> Option<(String, Rights)> {
        self.copy().user_of(token, &self.shared().node, self.clock().instant())
    }

    pub fn users(&self) -> Arc<BTreeMap<String, User>> {
        Arc::clone(&self.copy().all_users)
    }

    /// Whether a rotation has replaced the token. It may still work.
    pub fn is_old_token(&self, token: TokenHash) -> bool {
        self.copy().old_tokens.contains(&token.0)
    }

    pub fn has_old_tokens(&self) -> bool {
        !self.copy().old_tokens.is_empty()
    }

    /// Whether the list of users may be out of date.
    pub fn may_lack_users(&self) -> bool {
        self.with_node(|node| node.view().may_lack_users(self.clock().instant()))
    }

    /// Whether a join token is still valid; `None` if the cluster does not list it.
    pub fn accepts_join_token(&self, token: TokenHash) -> Option<bool> {
        self.with_node(|node| node.view().accepts_join_token(token))
    }

    /// The leader of a shard, if it is known and reachable.
    pub fn leader_of(&self, shard: ShardId) -> Option<NodeId> {
        self.with_node(|node| {
            let leader = node.view().leader_of(shard.group())?;
            node.view().is_reachable(leader).then_some(leader)
        })
    }

    /// The address that a node advertises to Redis clients.
    pub fn resp_address_of(&self, id: NodeId) -> Option<String> {
        self.read_control(|control| control.nodes.get(&id)?.profile.resp.clone())
    }

    pub fn compact_members(&self) -> Vec<NodeId> {
        self.with_node(|node| node.view().compact_members())
    }

    pub fn unreachable_members(&self) -> Vec<NodeId> {
        self.with_node(|node| node.view().unreachable_members())
    }

    /// The fewest voters that any group has, or should have.
    pub fn voters_min(&self) -> usize {
        self.with_node(|node| node.view().voters_min())
    }

    pub fn locate(&self, key: &Key) -> Location {
        self.with_node(|node| node.view().locate(key))
    }

    /// The indexes of these databases, in the shards that this node leads.
    pub fn indexes(&self, visible: DatabaseSet) -> IndexReport {
        let mut all = self.with_node(|node| node.view().indexes());
        all.retain(|(database, _), _| visible.contains(*database));
        all
    }

    /// Those of the databases that have keys or a limit.
    pub fn databases(&self, visible: DatabaseSet) -> Vec<DatabaseStatus> {
        let mut all = self.with_node(|node| node.view().databases());
        all.retain(|one| {
            flotilla_types::Space::database(one.db).is_some_and(|space| visible.contains(space))
        });
        all
    }

    pub fn cluster_status(&self) -> ClusterStatus {
        self.with_node(|node| node.view().cluster_status())
    }

    /// Why a put of the key would fail now, if this is known without its value.
    pub fn refusal_of_put(&self, key: &Key) -> Option<Failure> {
        self.with_node(|node| node.view().refusal_of_put(key))
    }

    pub fn is_ready(&self) -> bool {
        self.with_node(|node| node.view().is_ready())
    }

    /// Whether this node has reached the leader of any group in the last seconds.
    pub fn has_reached_a_leader(&self) -> bool {
        self.with_node(|node| node.view().has_reached_a_leader())
    }

    /// Whether a restore has closed all shards that have a replica here. `None` without any.
    pub fn is_restoring(&self) -> Option<bool> {
        self.with_node(|node| node.view().is_restoring())
    }

    /// Whether the control group's leader has been silent for some seconds.
    pub fn is_lost(&self) -> bool {
        self.with_node(|node| node.view().is_lost())
    }

    /// The expired keys that leaders on this node have deleted.
    pub fn expired_keys(&self) -> u64 {
        self.with_node(|node| node.stats().expired_keys)
    }

    /// The memory of the Lua states of all threads.
    pub fn lua_bytes(&self) -> u64 {
        self.shared().executor.script_bytes.load(Relaxed)
    }

    pub fn has_full_disk(&self) -> bool {
        self.with_node(|node| node.view().has_full_disk())
    }

    /// Whether a leader on this node has proposed a write since the start.
    pub fn has_written(&self) -> bool {
        self.with_node(|node| node.stats().mutations > 0)
    }

    /// The format level that the data directory must be marked with.
    pub fn data_format(&self) -> u32 {
        self.with_node(|node| node.view().data_format())
    }

    /// Whether a damaged replica waits for its replacement.
    pub fn has_damage(&self) -> bool {
        self.with_node(|node| node.view().has_damage())
    }

    /// Whether `flotilla cluster recover` was ever used.
    pub fn was_recovered(&self) -> bool {
        self.with_node(|node| node.view().was_recovered())
    }

    /// Whether this node is leaving, and has no replicas left.
    pub fn awaits_removal(&self) -> bool {
        self.with_node(|node| node.control().awaits_removal(node.id()))
    }

    /// Whether a group with a replica on this node is in a joint configuration.
    pub fn is_changing_members(&self) -> bool {
        self.with_node(|node| node.inspect().any(|group| !group.membership.outgoing.is_empty()))
    }

    /// Whether this node leads no group that another node could lead, and runs no call.
    pub fn has_handed_over(&self) -> bool {
        self.with_node(|node| node.view().has_handed_over())
    }
}
