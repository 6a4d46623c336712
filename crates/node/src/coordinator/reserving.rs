//! Reserves the keys of a transaction that has lost its try, in all shards at once
//! (docs/internals/busy-keys.md). It waits without locks, and keeps its age until it ends.

use super::client::Client;
use super::key_queue::QueuePosition;
use super::{Coordinator, send};
use crate::turn::{Context, Turn};
use flotilla_protocol::call::{RENEWAL_INTERVAL, RENEWED_TIME_MAX, RESERVATION_TIME};
use flotilla_protocol::request::{Cause, Failure, FailureReason, Reply, Request};
use flotilla_protocol::terms::ReservationId;
use flotilla_protocol::transaction::{Part, Reserve, ShardRead, ShardReply};
use flotilla_types::{Instant, Operation, Outcome, Transaction};
use std::sync::Arc;

#[derive(Debug)]
pub(super) struct Reserving {
    client: Client,
    place: QueuePosition,
    /// The number of shards that have not granted it yet.
    missing: usize,
}

impl Client {
    fn begin_renewals(&mut self, first: Instant) {
        self.renewals = first..first + RENEWED_TIME_MAX;
    }

    /// Call this with each tick, also while the prepares are on their way.
    pub(super) fn renew(&mut self, now: Instant, turn: &mut Turn) {
        if self.renewals.contains(&now) {
            self.renewals.start = now + RENEWAL_INTERVAL;
            self.tell_shards(ShardRead::Renew, now, turn);
        }
    }

    /// Renews or releases its reservation. No task gets the replies.
    pub(super) fn tell_shards(
        &self,
        step: fn(ReservationId) -> ShardRead,
        now: Instant,
        turn: &mut Turn,
    ) {
        let Some(id) = self.terms().reservation else { return };
        for group in &self.groups {
            let request = Request::ReadShard(*group, Arc::new(step(id)));
            send(turn.next_number(), 0, request, now + RESERVATION_TIME, turn);
        }
    }
}

impl Coordinator {
    pub(super) fn reserve(
        &mut self,
        mut client: Client,
        place: QueuePosition,
        now: Instant,
        turn: &mut Turn,
    ) {
        let task = turn.next_number();
        let id = ReservationId(self.run ^ task);
        if client.age.is_some() {
            client.begin_renewals(now + RENEWAL_INTERVAL);
        }
        let age = *client.age.get_or_insert_with(|| self.ages.new_age(now, id.0));
        client.set_reservation(Some(id));
        // The rest of the time is for the attempt.
        let expires = now + (client.waiter.expires - now) * 9 / 10;
        for (at, (group, part)) in client.groups.iter().zip(&client.parts).enumerate() {
            let heads = part.transaction.keys().cloned().map(Operation::Head).collect();
            let part = Part { transaction: Transaction::of(heads), ..Part::default() };
            let reserve = ShardRead::Reserve(Reserve { id, age, needs_rows: false, part });
            client.send(task, at, Request::ReadShard(*group, Arc::new(reserve)), expires, turn);
        }
        let missing = client.groups.len();
        self.reserving.insert(task, Reserving { client, place, missing });
    }

    pub(super) fn handle_grant(&mut self, task: u64, reply: Reply, now: Instant) {
        let Some(reserving) = self.reserving.get_mut(&task) else { return };
        match reply {
            Reply::Shard(ShardReply::Granted(clock)) => {
                self.ages.observe(clock, now);
                reserving.missing -= 1;
                if reserving.missing == 0 {
                    let first = reserving.client.attempted_at + RENEWAL_INTERVAL;
                    reserving.client.begin_renewals(first.max(now));
                    self.granted.push(task);
                }
            }
            // A release that is sent now could overtake the requests to the other shards.
            Reply::Failed(failure) => self.refused.push((task, failure)),
            _ => self.refused.push((task, Failure::wrong_reply(Outcome::NotApplied))),
        }
    }

    /// Begins the attempts that have all their keys, unless a backup has paused the writes.
    pub(super) fn start_granted(&mut self, cx: &Context, turn: &mut Turn) {
        for task in std::mem::take(&mut self.granted) {
            let Some(reserving) = self.reserving.get(&task) else { continue };
            if cx.is_paused() && cx.now.instant < reserving.client.start_by {
                self.granted.push(task);
            } else if let Some(Reserving { client, place, .. }) = self.reserving.remove(&task) {
                self.start_attempt(client, place, cx, turn);
            }
        }
    }

    /// Renews the reservations that wait, and releases those that have failed.
    pub(super) fn tick_reservations(&mut self, cx: &Context, turn: &mut Turn) {
        let now = cx.now.instant;
        for (task, Reserving { client, missing, .. }) in &mut self.reserving {
            if client.waiter.expires <= now || (*missing > 0 && client.must_be_divided(cx)) {
                self.refused.push((*task, Failure::busy(Cause::KeysInUse)));
            } else {
                client.renew(now, turn);
            }
        }
        for (task, failure) in std::mem::take(&mut self.refused) {
            let Some(Reserving { mut client, place, .. }) = self.reserving.remove(&task) else {
                continue;
            };
            client.tell_shards(ShardRead::Release, now, turn);
            client.set_reservation(None);
            self.key_queue.leave(place);
            let failure = failure.with_outcome(Outcome::NotApplied);
            if failure.reason == FailureReason::Overloaded {
                self.park(client, failure, now, turn);
            } else {
                self.park_or_fail(client, failure, now, turn);
            }
        }
    }
}
