//! Start-up as a state machine. [`Boot::next_step`] returns the next step, and the caller carries
//! it out and reports the result: the server with real files and connections, the simulation with
//! simulated ones.
//!
//! Each step follows from the content of the disk. So an interrupted start continues where it
//! ended.

pub mod check;
mod identity;
#[cfg(test)]
mod tests;

pub(crate) use identity::created;
pub use identity::{Identity, genesis, joined, new_identity};

use crate::store_worker::StoredStates;
use flotilla_control::{ClientSettings, ControlState, User};
use flotilla_protocol::request::{JoinRequest, NodeProfile};
use flotilla_state_machine::GENESIS_START;
use flotilla_storage::log::{LogBatch, Recovered, RecoveredReplica};
use flotilla_types::wire::DecodeError;
use flotilla_types::{ClusterId, Feature, GroupId, IdSet, NodeId, ReplicaKey};
use std::collections::BTreeMap;

/// Settings of the process that starts.
#[derive(Clone, Debug)]
pub struct BootOptions {
    /// The desired name. Without it, the node keeps its recorded name, or gets one that is derived
    /// from its id.
    pub name: Option<String>,
    /// Addresses, zone and weight. [`Boot`] sets the name.
    pub profile: NodeProfile,
    /// Random ids for a new node and a new cluster.
    pub new_ids: (NodeId, ClusterId),
    pub new_node: NewNode,
}

/// How a node without a cluster gets one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewNode {
    CreateCluster { shards: u32, replicas: u32 },
    JoinCluster { replace: bool },
}

/// How the node became a member of its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartKind {
    CreatedCluster,
    JoinedCluster,
    /// It was a member before this start.
    Restarted,
}

/// What the caller of [`Boot`] does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BootStep {
    /// Append the batch to the log, sync it and open the log again. Then call [`Boot::log_opened`].
    WriteLog(LogBatch),
    /// Send the request to members of the cluster until one accepts it. Then call
    /// [`Boot::join_accepted`].
    Join(JoinRequest),
    /// Call [`Boot::store_opened`] or [`Boot::store_damaged`].
    OpenStore,
    /// As `OpenStore`, but accept damage that does not prevent the use of the store.
    OpenDamagedStore,
    /// Ask these members whether all groups serve without this node. Then call
    /// [`Boot::members_answered`].
    AskMembers(NodeId, Box<ControlState>),
    /// Close the store and set its files aside. Then call [`Boot::store_discarded`].
    DiscardStore { damage: String },
    /// Start the node with this data.
    Run(Box<NodeData>),
}

/// Data on disk of a node that can run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeData {
    pub identity: Identity,
    pub recovered: Recovered,
    pub stored: StoredStates,
    pub start: StartKind,
    /// The store is damaged but stays in use, because the cluster may need its data.
    pub store_damage: Option<String>,
}

/// Why the node cannot start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BootError {
    #[error("the node's identity cannot be read: {0}")]
    Identity(DecodeError),
    #[error(
        "it has a state store but no raft log: restore the log directory, or start with an empty \
         data directory, --join and --replace"
    )]
    NoLog,
    #[error(
        "damage in the Raft log hides which cluster it belongs to: restore the log directory, or \
         start with an empty data directory, --join and --replace"
    )]
    UnknownCluster,
    #[error(
        "it belongs to node {recorded}, not to {given}: start it with --name {recorded} or \
         without --name, or use another data directory"
    )]
    OtherName { recorded: String, given: String },
    #[error(
        "the state store is damaged ({damage}), and no other node has all of its data: restore \
         the data directory or a backup"
    )]
    LastReplicaDamaged { damage: String },
}

/// The state of a start-up.
#[derive(Debug)]
pub struct Boot {
    options: BootOptions,
    first_users: BTreeMap<String, User>,
    client_settings: Option<ClientSettings>,
    recovered: Recovered,
    store: Store,
    accepted: Option<ControlState>,
    start: StartKind,
    /// The answer to [`BootStep::AskMembers`].
    is_dispensable: Option<bool>,
}

#[derive(Debug)]
enum Store {
    Closed {
        exists: bool,
    },
    Open(StoredStates),
    /// It did not pass the verification.
    Damaged {
        damage: String,
    },
    /// It was opened in spite of its damage.
    OpenDamaged {
        damage: String,
        states: StoredStates,
    },
    /// It cannot be opened.
    Unusable {
        damage: String,
    },
}

impl Boot {
    /// `recovered` is the content of the log. `has_store` says whether a store exists, which is not
    /// open yet.
    pub fn new(options: BootOptions, recovered: Recovered, has_store: bool) -> Boot {
        Boot {
            options,
            first_users: BTreeMap::new(),
            client_settings: None,
            recovered,
            store: Store::Closed { exists: has_store },
            accepted: None,
            start: StartKind::Restarted,
            is_dispensable: None,
        }
    }

    /// If this start creates a cluster, the same write creates these users.
    pub fn with_first_users(self, first_users: BTreeMap<String, User>) -> Boot {
        Boot { first_users, ..self }
    }

    /// If this start creates a cluster, that stores these settings.
    pub fn with_client_settings(self, settings: ClientSettings) -> Boot {
        Boot { client_settings: Some(settings), ..self }
    }

    /// Returns the next step.
    ///
    /// # Errors
    /// If the node cannot start with this data.
    pub fn next_step(&mut self) -> Result<BootStep, BootError> {
        let identity = match &self.recovered.identity {
            Some(bytes) => Identity::decode(bytes.clone()).map_err(BootError::Identity)?,
            // The log is synced before the store is created, so the log was lost.
            None if self.has_store() => return Err(BootError::NoLog),
            None => {
                let node = self.options.new_ids.0;
                Identity::new(node, generated_name(node))
            }
        };
        if identity.cluster.is_none() {
            return if self.has_data() {
                self.find_cluster(identity)
            } else {
                Ok(self.enter_cluster(identity))
            };
        }
        if let Some(given) = self.options.name.as_ref().filter(|name| **name != identity.name) {
            return Err(BootError::OtherName { recorded: identity.name, given: given.clone() });
        }
        match &self.store {
            Store::Closed { .. } => Ok(BootStep::OpenStore),
            Store::Damaged { .. } => Ok(BootStep::OpenDamagedStore),
            Store::OpenDamaged { damage, states } => {
                let step = self.choose_replacement(&identity, damage, states)?;
                Ok(step.unwrap_or_else(|| self.run(identity)))
            }
            Store::Unusable { damage } => {
                let control = identity.last_control().map_err(BootError::Identity)?;
                let damage = damage.clone();
                if log_lacks_last_replica(identity.node, control.as_ref(), &self.recovered) {
                    return Err(BootError::LastReplicaDamaged { damage });
                }
                Ok(BootStep::DiscardStore { damage })
            }
            Store::Open(_) => Ok(self.run(identity)),
        }
    }

    /// The next step towards replacing a damaged store; `None` if the store must stay in use.
    fn choose_replacement(
        &self,
        identity: &Identity,
        damage: &str,
        states: &StoredStates,
    ) -> Result<Option<BootStep>, BootError> {
        let control = identity.last_control().map_err(BootError::Identity)?;
        if store_may_have_last_replica(identity.node, control.as_ref(), &self.recovered, states) {
            return Ok(None);
        }
        let log_has_all =
            !self.recovered.may_hide_replicas && self.recovered.replicas.values().all(is_in_log);
        if self.is_dispensable.unwrap_or(log_has_all) {
            return Ok(Some(BootStep::DiscardStore { damage: damage.to_owned() }));
        }
        if self.is_dispensable.is_some() {
            return Ok(None);
        }
        // The stores of the other voters may be damaged too.
        Ok(control.map(|control| BootStep::AskMembers(identity.node, Box::new(control))))
    }

    /// Finds out whether the start would be refused, without any step that writes. `store` has the
    /// states in the store, or the damage that prevents its use.
    ///
    /// # Errors
    /// If the node cannot start with this data.
    pub fn rehearse(mut self, store: &Result<StoredStates, String>) -> Result<(), BootError> {
        while let BootStep::OpenStore | BootStep::OpenDamagedStore = self.next_step()? {
            match store.clone() {
                Ok(states) => self.store_opened(states),
                Err(damage) => self.store_damaged(damage),
            }
        }
        Ok(())
    }

    /// The batch of [`BootStep::WriteLog`] is synced, and the log was opened again.
    pub fn log_opened(&mut self, recovered: Recovered) {
        self.recovered = recovered;
    }

    /// A member accepted the request of [`BootStep::Join`].
    pub fn join_accepted(&mut self, state: ControlState) {
        self.accepted = Some(state);
    }

    /// The store is open and has these replicas.
    pub fn store_opened(&mut self, states: StoredStates) {
        self.store = match &self.store {
            Store::Damaged { damage } => Store::OpenDamaged { damage: damage.clone(), states },
            _ => Store::Open(states),
        };
    }

    /// The store was not opened because of this damage.
    pub fn store_damaged(&mut self, damage: String) {
        self.store = match &self.store {
            Store::Damaged { damage } => Store::Unusable { damage: damage.clone() },
            _ => Store::Damaged { damage },
        };
    }

    pub fn members_answered(&mut self, is_dispensable: bool) {
        self.is_dispensable = Some(is_dispensable);
    }

    /// The next [`BootStep::OpenStore`] creates an empty store.
    pub fn store_discarded(&mut self) {
        self.store = Store::Closed { exists: false };
    }

    fn has_store(&self) -> bool {
        !matches!(self.store, Store::Closed { exists: false })
    }

    fn has_data(&self) -> bool {
        self.has_store() || self.recovered.may_hide_replicas || !self.recovered.replicas.is_empty()
    }

    /// Damage in a young log can hide the record of the cluster. The store of a node with a control
    /// replica has it too.
    fn find_cluster(&self, identity: Identity) -> Result<BootStep, BootError> {
        let states = match &self.store {
            Store::Closed { .. } => return Ok(BootStep::OpenStore),
            Store::Open(states) => states,
            _ => return Err(BootError::UnknownCluster),
        };
        let mut controls =
            states.values().filter_map(|state| state.as_ref().ok()?.control.as_ref());
        let control = controls
            .find(|control| control.nodes.contains_key(&identity.node))
            .ok_or(BootError::UnknownCluster)?;
        Ok(BootStep::WriteLog(joined(identity, control).1))
    }

    /// Creates or joins a cluster.
    fn enter_cluster(&mut self, recorded: Identity) -> BootStep {
        let name = self.options.name.clone().unwrap_or_else(|| recorded.name.clone());
        let identity = Identity { name: name.clone(), ..recorded };
        let profile = NodeProfile { name, ..self.options.profile.clone() };
        // The identity gets a batch before all others. So the cluster never sees an id that the
        // next start does not know, and damage to the batch that creates the cluster does not hide
        // the identity.
        if self.recovered.identity != Some(identity.encode()) {
            return BootStep::WriteLog(new_identity(&identity));
        }
        match (self.options.new_node, self.accepted.take()) {
            (NewNode::CreateCluster { shards, replicas }, _) => {
                self.start = StartKind::CreatedCluster;
                let (_, cluster) = self.options.new_ids;
                let mut control =
                    ControlState::genesis(cluster, identity.node, profile, shards, replicas);
                control.adopt_first_shards();
                control.users.clone_from(&self.first_users);
                if control.allows(Feature::ClientSettings) {
                    control.client_settings.clone_from(&self.client_settings);
                }
                let (_, batch) = genesis(identity, control);
                BootStep::WriteLog(batch)
            }
            (NewNode::JoinCluster { .. }, Some(state)) => {
                self.start = StartKind::JoinedCluster;
                BootStep::WriteLog(joined(identity, &state).1)
            }
            (NewNode::JoinCluster { replace }, None) => {
                BootStep::Join(JoinRequest { id: identity.node, profile, replace, token: None })
            }
        }
    }

    fn run(&mut self, identity: Identity) -> BootStep {
        let (stored, store_damage) =
            match std::mem::replace(&mut self.store, Store::Closed { exists: true }) {
                Store::Open(states) => (states, None),
                Store::OpenDamaged { damage, states } => (states, Some(damage)),
                _ => unreachable!("the store is open"),
            };
        let recovered = std::mem::take(&mut self.recovered);
        BootStep::Run(Box::new(NodeData {
            identity,
            recovered,
            stored,
            start: self.start,
            store_damage,
        }))
    }
}

/// Whether the log can rebuild the replica.
fn is_in_log(replica: &RecoveredReplica) -> bool {
    !replica.is_lost && !replica.first_state.is_empty()
}

/// Whether no other node is known to have a replica of the group.
fn is_only_on(node: NodeId, control: Option<&ControlState>, group: GroupId) -> bool {
    let record = control.and_then(|state| state.groups.get(&group));
    record.is_none_or(|record| record.is_only_on(node))
}

/// Whether the node may have the last replica of a group, and the log alone cannot rebuild it.
fn log_lacks_last_replica(
    node: NodeId,
    control: Option<&ControlState>,
    recovered: &Recovered,
) -> bool {
    let groups: IdSet<GroupId> = match control {
        // The log may have lost all records of a replica.
        Some(state) if recovered.may_hide_replicas => state.groups.keys().copied().collect(),
        None if recovered.may_hide_replicas => return true,
        _ => recovered.replicas.keys().map(|key| key.group).collect(),
    };
    let can_rebuild = |group: GroupId| {
        let mut replicas =
            recovered.replicas.iter().filter(|(key, _)| key.group == group).peekable();
        replicas.peek().is_some() && replicas.all(|(_, replica)| is_in_log(replica))
    };
    groups.into_iter().any(|group| is_only_on(node, control, group) && !can_rebuild(group))
}

/// Whether the store may have a replica that its group needs and the log cannot rebuild.
fn store_may_have_last_replica(
    node: NodeId,
    control: Option<&ControlState>,
    recovered: &Recovered,
    states: &StoredStates,
) -> bool {
    let keys: IdSet<&ReplicaKey> = recovered.replicas.keys().chain(states.keys()).collect();
    keys.into_iter().filter(|key| !recovered.tombstones.contains(key)).any(|key| {
        match (recovered.replicas.get(key), states.get(key)) {
            (Some(replica), _) if is_in_log(replica) => false,
            // The process ended before the log had the new replica.
            (None, Some(Ok(state)))
                if state.applied <= GENESIS_START && !recovered.may_hide_replicas =>
            {
                false
            }
            // While a cluster grows, the desired voters include nodes that have no data yet. So the
            // applied voters count.
            (_, Some(Ok(state))) => !state.membership.is_quorum(|_, voter| voter != node),
            _ => is_only_on(node, control, key.group),
        }
    })
}

/// For a node without `--name`.
pub(crate) fn generated_name(node: NodeId) -> String {
    format!("node-{:06x}", node.0 & 0xff_ffff)
}
