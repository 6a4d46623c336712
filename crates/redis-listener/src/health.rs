//! Whether this node serves any key, for the health checks of Redis clients (decision 116).
//!
//! The trouble of a single shard does not count. Every node forwards to that shard, so a load
//! balancer would drop all nodes, and with them the shards that still serve.

use crate::RedisServer;
use flotilla_gateway::requests;
use flotilla_protocol::restore::RestoreState;
use flotilla_redis::Outage;
use flotilla_runtime::handle::NodeHandle;
use flotilla_types::Slots;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

const ASK_INTERVAL: Duration = Duration::from_secs(1);
const ASK_TIME_MAX: Duration = Duration::from_secs(2);
/// A restore closes all shards, so two are enough to tell it from the trouble of one.
const ASKED_SHARDS_MAX: usize = 2;

/// The outage that health checks show. Without `--strict-ping`, they show none.
pub(crate) fn reported_outage(server: &RedisServer) -> Option<Outage> {
    if !server.options.has_strict_ping {
        return None;
    }
    if !server.node.has_reached_a_leader() {
        return Some(Outage::NoLeader);
    }
    is_restoring(server).then_some(Outage::Restore)
}

pub(crate) fn is_restoring(server: &RedisServer) -> bool {
    server.node.is_restoring().unwrap_or_else(|| server.shared.was_restoring.load(Relaxed))
}

/// Finds out about restores while this node has no replica that would show them. It never returns.
pub(crate) async fn watch_restores(server: Rc<RedisServer>) {
    loop {
        let is_restoring = match server.node.is_restoring() {
            None => ask_shards(&server.node).await,
            known => known,
        };
        if let Some(is_restoring) = is_restoring {
            server.shared.was_restoring.store(is_restoring, Relaxed);
        }
        tokio::time::sleep(ASK_INTERVAL).await;
    }
}

/// Whether a restore has closed the shards that answer. `None` if none does.
async fn ask_shards(node: &NodeHandle) -> Option<bool> {
    let mut is_restoring = None;
    for (shard, _) in node.slots().iter().take(ASKED_SHARDS_MAX) {
        match requests::shard_state(shard, Slots::NONE).send(node, ASK_TIME_MAX).await {
            Ok(state) if state.restore.is_some_and(RestoreState::is_closed) => {
                is_restoring = Some(true);
            }
            Ok(_) => return Some(false),
            Err(_) => {}
        }
    }
    is_restoring
}
