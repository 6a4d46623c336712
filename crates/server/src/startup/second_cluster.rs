//! Keeps a member that has lost its data from founding a second cluster (decision 85).
//!
//! On a network, a node listens for the other members before it creates a cluster. If they arrive
//! later, or on loopback, it gives its cluster up, unless that was used.

use super::error::ServerError;
use flotilla_config::ServerConfig;
use flotilla_gateway::requests;
use flotilla_host::data_dir::DataDir;
use flotilla_host::progress::StartProgress;
use flotilla_network::peer::{self, Claim};
use flotilla_network::tls::NodeKey;
use flotilla_protocol::counts::KeyCount;
use flotilla_runtime::Runtime;
use flotilla_runtime::handle::NodeHandle;
use flotilla_types::failure_detection::CLAIM_LISTEN_TIME;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::time::timeout;

const READ_TIME_MAX: Duration = Duration::from_secs(30);

pub(super) async fn check_before_creating(
    config: &ServerConfig,
    listener: &TcpListener,
    progress: &StartProgress,
) -> Result<(), ServerError> {
    if config.peer_addr.ip().is_loopback() {
        return Ok(());
    }
    progress.set("listening for a cluster that expects a member at this address");
    let acceptor = NodeKey::generate()?.acceptor()?;
    match timeout(CLAIM_LISTEN_TIME, peer::wait_for_claim(listener, &acceptor)).await {
        Ok(claim) => Err(refusal(&claim, config)),
        Err(_) => Ok(()),
    }
}

/// Returns a claim for which the node must stop.
pub(super) async fn watch(runtime: &Runtime, config: &ServerConfig) -> Option<Claim> {
    // A port that the system has chosen is a member's only by chance.
    if config.peer_addr.port() == 0 {
        return None;
    }
    let claim = runtime.links().claimed().await;
    if was_never_used(runtime.handle(), config).await {
        return Some(claim);
    }
    // A member with a new node-key is claimed by its own cluster.
    if runtime.handle().read_control(|control| control.nodes.len() > 1) {
        return None;
    }
    tracing::warn!(
        "another cluster expects a member at this address: if this node has lost its data and has \
         created a second cluster, export its keys, stop it, and run `flotilla doctor` on a \
         machine of the first cluster"
    );
    None
}

/// The node has stopped. Without its files, a restart does not continue the second cluster.
pub(super) fn give_up(
    claim: &Claim,
    node: &NodeHandle,
    config: &ServerConfig,
    data_dir: DataDir,
) -> Result<(), ServerError> {
    if is_unused(node, config) {
        data_dir.clear(config.formats.min)?;
    }
    Err(refusal(claim, config))
}

/// The versions of the shards show the writes of earlier processes. In doubt, there were some.
async fn was_never_used(node: &NodeHandle, config: &ServerConfig) -> bool {
    if !is_unused(node, config) {
        return false;
    }
    for (shard, slots) in node.slots().iter() {
        let state = requests::shard_state(shard, slots).send(node, READ_TIME_MAX).await;
        if !state.is_ok_and(|state| {
            state.position.0 == 0 && state.keys == KeyCount::default() && !state.has_locks
        }) {
            return false;
        }
    }
    is_unused(node, config)
}

fn is_unused(node: &NodeHandle, config: &ServerConfig) -> bool {
    let first_users = config.first_users.for_new_cluster().map_or(0, |users| users.len());
    let users_max =
        first_users.max(usize::from(config.prints_secrets && config.require_credentials));
    !node.has_written()
        && node.read_control(|control| control.nodes.len() == 1 && control.users.len() <= users_max)
}

fn refusal(claim: &Claim, config: &ServerConfig) -> ServerError {
    let scheme = if config.requires_tls { "https" } else { "http" };
    let member = claim.http.as_deref().unwrap_or("MEMBER:7070");
    ServerError::Claimed {
        path: config.data_dir.display().to_string(),
        member: format!("{scheme}://{member}"),
        needs_token: config.require_credentials && config.cluster_secret.is_none(),
    }
}
