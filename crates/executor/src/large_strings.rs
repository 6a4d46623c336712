//! Keeps a large value off the network when a call returns only a small part of it, such as a path
//! of a document or the count of its bits.
//!
//! A follower asks the leader for the version, and takes the value from its own replica. If that
//! has another version, or the node has no replica, the command runs at the leader.

use crate::fetch;
use crate::read::HELD_BYTES_MAX;
use flotilla_commands::{Command, Flags, LocalStore};
use flotilla_gateway::requests::Row;
use flotilla_gateway::{Gateway, requests};
use flotilla_protocol::request::Failure;
use flotilla_protocol::terms::Terms;
use flotilla_types::{Instant, Key, Operation, OperationResult, Stored, Transaction};

const FETCHED_BYTES_MIN: u32 = 40 << 10;
const FETCHED_BYTES_PER_KEY: u32 = 1 << 10;
/// Local copies are read one by one, so a read of more keys does not look for them.
const COPIED_KEYS_MAX: usize = 8;

/// The most bytes that a node fetches from others for these commands. `None` if there is no limit:
/// they need their whole values, or the node leads all keys.
pub(crate) fn fetch_limit<'a>(
    node: &dyn Gateway,
    mut commands: impl Iterator<Item = &'static Command>,
    keys: impl Iterator<Item = &'a Key> + Clone,
) -> Option<u32> {
    if !commands.any(|command| command.has(Flags::READS_PART)) {
        return None;
    }
    let slots = node.slots();
    let is_remote = keys.clone().any(|key| !node.leads(slots.shard_of(key)));
    is_remote.then(|| FETCHED_BYTES_MIN + FETCHED_BYTES_PER_KEY * keys.count() as u32)
}

/// Whether this node has a replica of each key, and their values there exceed the limit together.
pub(crate) async fn exceed(
    limit: u32,
    node: &dyn Gateway,
    local_store: &dyn LocalStore,
    keys: &[Key],
    deadline: Instant,
) -> bool {
    if keys.len() > COPIED_KEYS_MAX || keys.iter().any(|key| local_store.clock(key).is_none()) {
        return false;
    }
    let mut bytes = 0;
    for key in keys {
        bytes += local_copy(node, key, deadline).await.map_or(0, |row| row.value.len());
    }
    bytes > limit as usize
}

/// The rows as of one moment, with the values of this node's replicas. `None` if one of those has
/// another version, or if the read would have to wait while it holds a very large value.
pub(crate) async fn confirmed_copies(
    node: &dyn Gateway,
    keys: &[Key],
    deadline: Instant,
) -> Result<Option<Vec<Option<Stored>>>, Failure> {
    let heads = Transaction::of(keys.iter().cloned().map(Operation::Head).collect());
    let heads = requests::transact(heads).with_terms(Terms::of_try());
    let heads = heads.send(node, deadline - node.now()).await?.results;
    let mut rows = Vec::with_capacity(keys.len());
    let mut held_bytes = 0;
    for (key, head) in keys.iter().zip(heads) {
        let OperationResult::Head(head) = head else {
            rows.push(None);
            continue;
        };
        if held_bytes > HELD_BYTES_MAX {
            return Ok(None);
        }
        let copy = local_copy(node, key, deadline).await;
        let Some(row) = copy.filter(|row| row.version == head.version) else { return Ok(None) };
        held_bytes += row.value.len();
        let stored = Row { expires_at: head.expires_at, ..row }.into_stored();
        // The next read may need the pool that counts this value.
        rows.push(Some(if keys.last() == Some(key) { stored } else { fetch::unshared(stored) }));
    }
    Ok(Some(rows))
}

async fn local_copy(node: &dyn Gateway, key: &Key, deadline: Instant) -> Option<Row> {
    requests::get_stale(key.clone()).send(node, deadline - node.now()).await.ok()?.row
}
