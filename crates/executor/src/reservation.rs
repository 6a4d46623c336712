//! Keeps other writers away from contended keys until a commit
//! (docs/decisions/0049-routing-and-reservations.md).
//!
//! A reservation is only a hint. It may lack some keys or end early, and its rows are not
//! confirmed by a quorum. The commit needs all its checks.

use flotilla_gateway::requests::LimitedRows;
use flotilla_gateway::{Gateway, Pending, requests};
use flotilla_protocol::call::{Privileges, RESERVATION_TIME, ReservationId};
use flotilla_protocol::request::Failure;
use flotilla_types::{
    Feature, IdMap, IdSet, Instant, Key, OperationResult, ShardId, Transaction, TransactionResult,
    planted_bug,
};
use std::rc::Rc;
use std::time::Duration;

/// A shard with more bytes of values reserves its keys, but returns no rows.
const VALUE_BYTES_MAX: u32 = 256 << 10;

/// A slow call renews its reservation this often, and for this long.
/// The writes that wait for it must not time out.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(250);
const RENEWED_TIME_MAX: Duration = Duration::from_secs(5);
/// Long enough for the reservation of a dead holder to end.
const OPTIONAL_WAIT_MAX: Duration = Duration::from_secs(2);

/// Dropping it releases the keys.
pub(crate) struct Reservation {
    node: Rc<dyn Gateway>,
    id: ReservationId,
    /// The shards that may have granted it.
    shards: IdSet<ShardId>,
    /// Its renewals end with it.
    life: Rc<()>,
    since: Instant,
}

impl Reservation {
    /// Reserves the keys, and returns the rows of those that their leaders could read. It stops at
    /// the first shard that refuses. `id` is random. Only the `needed` shards get the whole
    /// timeout.
    pub(crate) async fn acquire(
        node: Rc<dyn Gateway>,
        id: u64,
        keys: Vec<Key>,
        needed: IdSet<ShardId>,
        timeout: Duration,
    ) -> (Reservation, Vec<(Key, OperationResult)>) {
        let deadline = node.now() + timeout;
        let shards = in_locking_order(&*node, id, keys);
        let mut reservation = Reservation {
            since: node.now(),
            node,
            id: ReservationId(id),
            shards: IdSet::new(),
            life: Rc::default(),
        };
        let mut rows = Vec::new();
        let mut renewed_at = reservation.since;
        for (shard, keys) in shards {
            reservation.shards.insert(shard);
            let reserve = requests::reserve(shard, reservation.id, keys.clone(), VALUE_BYTES_MAX);
            let time = deadline.saturating_since(reservation.node.now());
            let time = if needed.contains(&shard) { time } else { time.min(OPTIONAL_WAIT_MAX) };
            match reserve.send(&*reservation.node, time).await {
                Ok(LimitedRows::Read(results)) => rows.extend(keys.into_iter().zip(results)),
                Ok(LimitedRows::NeedSpace(_)) => {}
                Err(_) => break,
            }
            // At a distance, the first shards would give up before the last one has answered.
            let now = reservation.node.now();
            if now >= renewed_at + RESERVATION_TIME {
                // Its time in a queue does not count. Earlier shards were not renewed meanwhile.
                reservation.since = now;
            }
            if now >= renewed_at + RENEWAL_INTERVAL && now < reservation.since + RENEWED_TIME_MAX {
                renewed_at = now;
                renew(&*reservation.node, reservation.id, &reservation.shards);
            }
        }
        (reservation, rows)
    }

    pub(crate) fn is_renewed(&self) -> bool {
        Rc::weak_count(&self.life) > 0
    }

    /// Keeps the keys reserved during runs that take longer than [`RESERVATION_TIME`].
    pub(crate) fn renewals(&self) -> impl Future<Output = ()> + use<> {
        let node = self.node.clone();
        let id = self.id;
        let shards = self.shards.clone();
        let life = Rc::downgrade(&self.life);
        let end = self.since + RENEWED_TIME_MAX;
        async move {
            while life.strong_count() > 0 && node.now() < end {
                renew(&*node, id, &shards);
                node.sleep(RENEWAL_INTERVAL).await;
            }
        }
    }

    /// Sends the transaction at once, ahead of the writes that wait for the keys.
    pub(crate) fn commit(
        mut self,
        transaction: Transaction,
        privileges: Privileges,
        timeout: Duration,
    ) -> Pending<Result<TransactionResult, Failure>> {
        let slots = self.node.slots();
        // A step that reaches the log ends the reservation in its shard.
        let mut logged = IdSet::new();
        if !transaction.is_read_only() {
            logged.extend(transaction.keys().map(|key| slots.shard_of(key)));
        }
        let privileges = Privileges { reservation: Some(self.id), ..privileges };
        let request = requests::transact(transaction).with_privileges(privileges);
        let reply = request.send(&*self.node, timeout);
        Box::pin(async move {
            let reply = reply.await;
            if reply.is_ok() {
                self.shards.retain(|shard| !logged.contains(shard));
            }
            drop(self);
            reply
        })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        for shard in &self.shards {
            drop(requests::release(*shard, self.id).send(&*self.node, RESERVATION_TIME));
        }
    }
}

fn renew(node: &dyn Gateway, id: ReservationId, shards: &IdSet<ShardId>) {
    for shard in shards.iter().filter(|_| node.allows(Feature::LongCalls)) {
        drop(requests::renew(*shard, id).send(node, RESERVATION_TIME));
    }
}

/// A holder waits only for higher shards, as transactions do. So there is no deadlock.
fn in_locking_order(node: &dyn Gateway, id: u64, keys: Vec<Key>) -> Vec<(ShardId, Vec<Key>)> {
    let slots = node.slots();
    let mut by_shard: IdMap<ShardId, Vec<Key>> = IdMap::new();
    for key in keys {
        by_shard.entry(slots.shard_of(&key)).or_default().push(key);
    }
    planted_bug!(node, ReservationsOutOfOrder, {
        if id.is_multiple_of(2) {
            return by_shard.into_iter().rev().collect();
        }
    });
    by_shard.into_iter().collect()
}
