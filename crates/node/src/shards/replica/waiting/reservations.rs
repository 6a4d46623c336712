//! Keys that are reserved for one commit (docs/internals/busy-keys.md).
//!
//! A reservation is granted by the lock queue, and answered with its rows once the earlier writes
//! are applied. Later writes wait in that queue. It exists only in the leader's memory, and no
//! result depends on it.

use super::WaitingRequests;
use super::locks::SMALL_BYTES_MAX;
use crate::shards::replica::kinds::ReserveRequest;
use crate::shards::replica::serving::Serving;
use crate::turn::effect::{ReplyTo, StoreJob};
use crate::turn::{Context, Turn};
use flotilla_protocol::age::Age;
use flotilla_protocol::call::RESERVATION_TIME;
use flotilla_protocol::request::{Cause, Failure, FailureReason, Reply, Request};
use flotilla_protocol::terms::ReservationId;
use flotilla_protocol::transaction::{Part, ShardRead, ShardReply};
use flotilla_types::{Instant, Key, LimitFactor, LogIndex, NodeId};
use std::collections::BTreeMap;
use std::sync::Arc;

/// In one shard, times its limit factor.
const RESERVATIONS_MAX: usize = 1_000;
/// The holder may need this many to reserve the keys of other shards, and to send its commit.
const RESERVATION_ROUND_TRIPS: u32 = 4;

/// Invariant: `keys` has exactly the keys of `granted`. [`Reservations::end`] asserts that none is
/// left over.
#[derive(Debug, Default)]
pub(crate) struct Reservations {
    keys: BTreeMap<Key, ReservationId>,
    granted: BTreeMap<ReservationId, Reservation>,
    bytes: usize,
    ended: u64,
}

#[derive(Debug)]
struct Reservation {
    holder: ReplyTo,
    age: Age,
    /// A read of each key.
    part: Part,
    until: Instant,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Earlier writes of its keys wait for their proposal.
    Granted,
    /// The rows can be read when this entry is applied.
    Applying(LogIndex),
    Answered,
    /// The holder's commit has arrived as this request.
    Committing(ReplyTo),
}

impl Reservations {
    pub(crate) fn is_empty(&self) -> bool {
        self.granted.is_empty()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Large reservations do not count against small ones.
    fn is_full_for(&self, part: &Part, factor: LimitFactor, bytes_max: usize) -> bool {
        let is_large = part.transaction.memory_bytes() > SMALL_BYTES_MAX;
        let sizes = self.granted.values().map(|other| other.part.transaction.memory_bytes());
        let competing = sizes.filter(|bytes| is_large || *bytes <= SMALL_BYTES_MAX);
        self.granted.len() >= factor.times(RESERVATIONS_MAX)
            || (self.bytes >= bytes_max && competing.sum::<usize>() >= bytes_max)
    }

    /// Rises whenever a reservation ends.
    pub(super) fn ended(&self) -> u64 {
        self.ended
    }

    pub(super) fn holder(&self, key: &Key) -> Option<ReservationId> {
        self.keys.get(key).copied()
    }

    pub(super) fn age_of(&self, id: ReservationId) -> Age {
        self.granted[&id].age
    }

    /// The commit of a holder that has its answer becomes an ordinary try. Others ask again.
    fn displace(&mut self, id: ReservationId, by: Age, turn: &mut Turn) {
        let younger = self.granted.get_mut(&id).expect("each key has its reservation");
        assert!(by <= younger.age, "a reservation has lost its keys to a younger one");
        if matches!(younger.stage, Stage::Granted | Stage::Applying(_)) {
            younger.stage = Stage::Answered;
            turn.answer(younger.holder, Reply::Failed(Failure::busy(Cause::Displaced)));
        }
        self.end(id, turn);
    }

    /// The reservation whose commit this request is.
    pub(super) fn of_commit(&self, to: ReplyTo, request: &Request) -> Option<ReservationId> {
        if self.is_empty() {
            return None;
        }
        let mut ids = request.keys().filter_map(|key| self.holder(key));
        ids.find(|id| self.granted[id].stage == Stage::Committing(to))
    }

    pub(super) fn end(&mut self, id: ReservationId, turn: &mut Turn) {
        let Some(ended) = self.granted.remove(&id) else { return };
        self.ended += 1;
        self.bytes -= ended.part.transaction.memory_bytes();
        for key in ended.part.transaction.keys() {
            self.keys.remove(key);
        }
        assert!(!self.granted.is_empty() || self.keys.is_empty(), "a key outlives its reservation");
        if matches!(ended.stage, Stage::Granted | Stage::Applying(_)) {
            let detail = "the reservation ended before earlier writes were applied";
            turn.refuse(ended.holder, FailureReason::Timeout, detail);
        }
    }

    /// Returns the number of reservations that matched.
    fn end_if(&mut self, matches: impl Fn(&Reservation) -> bool, turn: &mut Turn) -> usize {
        let ended = self.granted.iter().filter(|(_, reservation)| matches(reservation));
        let ids: Vec<ReservationId> = ended.map(|(id, _)| *id).collect();
        for id in &ids {
            self.end(*id, turn);
        }
        ids.len()
    }

    pub(super) fn expect_commit(&mut self, id: ReservationId, to: ReplyTo) {
        if let Some(reservation) = self.granted.get_mut(&id)
            && reservation.stage == Stage::Answered
        {
            reservation.stage = Stage::Committing(to);
        }
    }

    pub(crate) fn end_all(&mut self, turn: &mut Turn) {
        self.end_if(|_| true, turn);
    }

    /// The waiting writes continue with the next tick.
    pub(crate) fn handle_link_down(&mut self, peer: NodeId, turn: &mut Turn) {
        self.end_if(|one| matches!(one.holder, ReplyTo::Peer { node, .. } if node == peer), turn);
    }

    pub(crate) fn expire(&mut self, now: Instant, turn: &mut Turn) {
        let count = self.end_if(|reservation| reservation.until <= now, turn);
        turn.stats.reservations_expired += count as u64;
    }
}

fn expiry(cx: &Context) -> Instant {
    cx.now.instant + cx.plus_round_trips(RESERVATION_TIME, RESERVATION_ROUND_TRIPS)
}

impl WaitingRequests {
    /// The lock queue has found all keys free, or reserved by younger work.
    pub(super) fn grant_reservation(
        &mut self,
        holder: ReplyTo,
        request: &ReserveRequest,
        age: Age,
        shard: &Serving,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let (id, part) = request.id_and_part();
        let clock = self.age_at(cx.now.instant);
        let all = &mut self.reservations;
        all.end(id, turn);
        if all.is_full_for(part, shard.limit_factor(cx), cx.config.memory.call_bytes) {
            let detail = "the shard has too many reservations";
            return turn.refuse(holder, FailureReason::Overloaded, detail);
        }
        for key in part.transaction.keys() {
            if let Some(younger) = all.holder(key) {
                all.displace(younger, age, turn);
            }
        }
        turn.stats.reservations += 1;
        all.bytes += part.transaction.memory_bytes();
        all.keys.extend(part.transaction.keys().map(|key| (key.clone(), id)));
        let needs_rows = request.needs_rows();
        if !needs_rows {
            turn.answer(holder, Reply::Shard(ShardReply::Granted(clock)));
        }
        let stage = if needs_rows { Stage::Granted } else { Stage::Answered };
        let reservation = Reservation { holder, age, part: part.clone(), until: expiry(cx), stage };
        all.granted.insert(id, reservation);
        self.answer_reservations(shard, cx, turn);
    }

    pub(crate) fn renew_reservation(&mut self, id: ReservationId, cx: &Context) {
        if let Some(reservation) = self.reservations.granted.get_mut(&id) {
            reservation.until = reservation.until.max(expiry(cx));
        }
    }

    /// Reads the rows of the reservations whose earlier writes are applied.
    pub(super) fn answer_reservations(&mut self, shard: &Serving, cx: &Context, turn: &mut Turn) {
        if self.reservations.is_empty() {
            return;
        }
        let now = shard.time(cx);
        let Reservations { keys, granted, .. } = &mut self.reservations;
        for (id, Reservation { holder, part, stage, .. }) in granted {
            let is_reserved = |key: &Key| keys.get(key) == Some(id);
            if *stage == Stage::Granted && !shard.clients.pending_keys().any(is_reserved) {
                *stage = Stage::Applying(shard.clients.last_proposal_of(part.transaction.keys()));
            }
            if matches!(*stage, Stage::Applying(index) if index <= shard.applied.index()) {
                *stage = Stage::Answered;
                let read = Arc::new(ShardRead::Part { part: part.clone(), known: None });
                let job = StoreJob::ReadPart { to: *holder, replica: shard.key, read, now };
                turn.effects.store.push(job);
            }
        }
    }

    /// Whether the commit of the reservation waits here. It then ends the reservation itself.
    pub(crate) fn has_waiting_commit(&self, id: ReservationId) -> bool {
        let Some(reservation) = self.reservations.granted.get(&id) else { return false };
        let mut waiting = self.requests();
        waiting.any(|(waiter, request)| {
            reservation.stage == Stage::Committing(waiter.to)
                && self.reservations.of_commit(waiter.to, request).is_some()
        })
    }
}
