//! Keeps other writers away from contended keys until a commit
//! (docs/decisions/0049-routing-and-reservations.md).
//!
//! A reservation is only a hint. It may lack some keys or end early, and its rows are not
//! confirmed by a quorum. The commit needs all its checks.

use flotilla_feed::{Gateway, Pending};
use flotilla_protocol::call::{Privileges, RESERVATION_TIME, ReservationId};
use flotilla_protocol::request::{Reply, Request};
use flotilla_protocol::transaction::{Part, ShardRead, ShardReply};
use flotilla_types::{GroupId, Key, Operation, OperationResult, Transaction, planted_bug};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// A shard with more bytes of values reserves its keys, but returns no rows.
const VALUE_BYTES_MAX: u32 = 256 << 10;

/// Dropping it releases the keys.
pub(crate) struct Reservation {
    node: Rc<dyn Gateway>,
    id: ReservationId,
    /// The shards that may have granted it.
    groups: BTreeSet<GroupId>,
}

impl Reservation {
    /// Reserves the keys, and returns the rows of those that their leaders could read. It stops at
    /// the first shard that refuses. `id` is random.
    pub(crate) async fn acquire(
        node: Rc<dyn Gateway>,
        id: u64,
        keys: Vec<Key>,
        timeout: Duration,
    ) -> (Reservation, Vec<(Key, OperationResult)>) {
        let deadline = node.now() + timeout;
        let shards = in_locking_order(&*node, id, keys);
        let mut reservation = Reservation { node, id: ReservationId(id), groups: BTreeSet::new() };
        let mut rows = Vec::new();
        for (group, keys) in shards {
            reservation.groups.insert(group);
            let transaction = Transaction::of(keys.iter().cloned().map(Operation::Get).collect());
            let part = Part { transaction, fingerprint: 0, value_bytes_max: VALUE_BYTES_MAX };
            let time = deadline.saturating_since(reservation.node.now());
            match reservation.send(group, ShardRead::Reserve(reservation.id, part), time).await {
                Reply::Shard(ShardReply::Read { vote: Some(vote), .. }) => {
                    rows.extend(keys.into_iter().zip(vote.then));
                }
                Reply::Shard(ShardReply::NeedsSpace(_)) => {}
                _ => break,
            }
        }
        (reservation, rows)
    }

    /// Sends the transaction at once, ahead of the writes that wait for the keys.
    pub(crate) fn commit(
        mut self,
        transaction: Transaction,
        privileges: Privileges,
        timeout: Duration,
    ) -> Pending<Reply> {
        let slots = self.node.slots();
        // A step that reaches the log ends the reservation in its shard.
        let mut logged = BTreeSet::new();
        if !transaction.is_read_only() {
            logged.extend(transaction.keys().map(|key| slots.shard_of(key).group()));
        }
        let privileges = Privileges { reservation: Some(self.id), ..privileges };
        let request = Request::Transaction(Box::new(transaction)).with_privileges(privileges);
        let reply = self.node.send(request, timeout);
        Box::pin(async move {
            let reply = reply.await;
            if matches!(reply, Reply::Transaction(_)) {
                self.groups.retain(|group| !logged.contains(group));
            }
            drop(self);
            reply
        })
    }

    fn send(&self, group: GroupId, read: ShardRead, timeout: Duration) -> Pending<Reply> {
        self.node.send(Request::ReadShard(group, Arc::new(read)), timeout)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        for group in &self.groups {
            drop(self.send(*group, ShardRead::Release(self.id), RESERVATION_TIME));
        }
    }
}

/// A holder waits only for higher shards, as transactions do. So there is no deadlock.
fn in_locking_order(node: &dyn Gateway, id: u64, keys: Vec<Key>) -> Vec<(GroupId, Vec<Key>)> {
    let slots = node.slots();
    let mut by_group: BTreeMap<GroupId, Vec<Key>> = BTreeMap::new();
    for key in keys {
        by_group.entry(slots.shard_of(&key).group()).or_default().push(key);
    }
    planted_bug!(node, ReservationsOutOfOrder, {
        if id.is_multiple_of(2) {
            return by_group.into_iter().rev().collect();
        }
    });
    by_group.into_iter().collect()
}
