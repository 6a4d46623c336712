//! Lets each write of this node take effect once and get its own reply (decision 62).
//!
//! Each attempt has a ticket, and its shard keeps the result (`flotilla_state_machine::sessions`).
//! If the reply is lost, this node *settles* the attempt through the shard's log:
//!
//! | The shard has | Reaction |
//! |---|---|
//! | the result | answers the client |
//! | a prepared commit with the ticket | asks again |
//! | nothing, and now refuses the ticket | sends the write again, with a new ticket |
//! | forgotten the results of that time | answers that the outcome is unknown |
//!
//! Invariant: a write has at most one attempt that can take effect. The attempt owns the [`Write`].

mod session;
#[cfg(test)]
mod tests;

use super::group_of;
use super::handling::Handling;
use crate::turn::effect::{ReplyTo, Waiter};
use crate::turn::{Context, FollowUp, Turn};
use flotilla_protocol::request::Cause;
use flotilla_protocol::request::{Failure, FailureReason, Reply, Request};
use flotilla_protocol::session::{Settled, Settlement};
use flotilla_protocol::transaction::{ShardReply, ShardWrite};
use flotilla_state_machine::recoveries_before;
use flotilla_types::wire::Reader;
use flotilla_types::{GroupId, IdMap, Instant, Outcome};
use session::{STEP_TIMEOUT, Session};
use std::sync::Arc;
use std::time::Duration;

/// The pause before a refused write is sent again. It doubles up to four times.
const RETRY_PAUSE: Duration = Duration::from_millis(10);
/// With less time left, another attempt would only turn a certain outcome into an unknown one.
const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(crate) struct Sessions {
    run: u32,
    by_group: IdMap<GroupId, Session>,
    /// Writes without an attempt, and the time of the next one.
    paused: Vec<(Instant, Box<Write>)>,
}

#[derive(Debug)]
struct Write {
    client: Waiter,
    request: Request,
    began: Instant,
    refusals: u32,
    /// The number of the cluster's recoveries that this node knew of at the start.
    recoveries: u64,
}

impl Write {
    /// The departure of one client is no fault for the others.
    fn note_held_up(&self, cx: &Context) {
        if !self.client.is_abandoned(cx) {
            cx.note_held_up();
        }
    }

    fn settle_until(&self) -> Instant {
        let expires = self.client.expires;
        if self.request.prepare().is_some() {
            // A coordinator keeps the last tenth of its time for a query. But once another node has
            // finished the transaction, only the session has its results.
            return expires + (expires - self.began) / 9;
        }
        self.client.terms.answered_by(self.began, expires)
    }
}

impl Sessions {
    pub(super) fn new(run: u32) -> Sessions {
        Sessions { run, ..Sessions::default() }
    }

    /// The clients of the writes in flight, with the shard of each.
    pub(super) fn clients(&self) -> impl Iterator<Item = (GroupId, &Waiter)> {
        self.by_group.iter().flat_map(|(group, one)| one.clients().map(|client| (*group, client)))
    }

    /// Returns the waiter with which the request must be routed.
    pub(super) fn begin(&mut self, client: Waiter, request: &Request, cx: &Context) -> Waiter {
        let needs_ticket = client.ticket.is_none()
            && Handling::of(request, &client.terms).changes_keys
            && !is_covered_by_calls(request);
        if !needs_ticket {
            return client;
        }
        let write = Write {
            client,
            request: request.clone(),
            began: cx.now.instant,
            refusals: 0,
            recoveries: recoveries_before(cx.control.next_replica),
        };
        self.open(Box::new(write), cx)
    }

    fn open(&mut self, write: Box<Write>, cx: &Context) -> Waiter {
        let ticket_key = write.client.terms.ticket_key.as_ref();
        let group = ticket_key.map_or_else(|| group_of(&write.request, cx), |key| cx.group_of(key));
        let session = self.by_group.entry(group).or_insert_with(|| {
            let first = cx.config.first_ticket.unwrap_or(cx.now.wall.0.saturating_mul(1_000));
            Session::new(group, self.run, first.min(u64::MAX / 2))
        });
        let attempt = write.client.for_step(write.client.to, write.client.expires);
        let ticket = session.open(write, cx);
        let to = ReplyTo::Session { group, number: ticket.number };
        Waiter { to, ticket: Some(ticket), ..attempt }
    }

    pub(crate) fn handle_reply(
        &mut self,
        group: GroupId,
        number: u64,
        reply: Reply,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let now = cx.now.instant;
        let Some(session) = self.by_group.get_mut(&group) else { return };
        match reply {
            Reply::Failed(failure) if failure.outcome == Outcome::Unknown => {
                session.note_doubt(number, failure);
            }
            Reply::Failed(mut failure) => {
                if let FailureReason::TicketRefused { node, done } = failure.reason
                    && node == cx.me
                {
                    session.skip_to(done);
                }
                let Some(write) = session.close(number, 0, now) else { return };
                if is_own_ticket_refused(&write.request, &failure) {
                    failure = Failure::interrupted();
                }
                self.handle_refusal(write, failure, cx, turn);
            }
            reply => {
                let write = if reply.shows_no_effect() {
                    session.close_without_effect(number)
                } else {
                    session.close(number, reply.value_bytes(), now)
                };
                if let Some(write) = write {
                    turn.answer(write.client.to, reply);
                }
            }
        }
    }

    pub(crate) fn handle_step_reply(
        &mut self,
        group: GroupId,
        reply: Reply,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let Some(session) = self.by_group.get_mut(&group) else { return };
        session.end_step(matches!(reply, Reply::Failed(_)), cx.now.instant);
        if let Reply::Shard(ShardReply::Settled(settled)) = reply {
            self.handle_settled(group, settled, cx, turn);
        }
    }

    fn handle_refusal(
        &mut self,
        mut write: Box<Write>,
        failure: Failure,
        cx: &Context,
        turn: &mut Turn,
    ) {
        use FailureReason::{Moved, NoQuorum, NotLeader, Timeout};
        let next_try = cx.now.instant + RETRY_PAUSE * (1 << write.refusals.min(4));
        // A later refusal usually means that the write has used up its time.
        let last_try = write.began + (write.client.expires - write.began) * 3 / 4;
        // A prepare must not wait, because its transaction blocks keys of other shards.
        let may_wait = next_try < last_try && write.request.prepare().is_none();
        let is_temporary = matches!(failure.reason, NoQuorum | NotLeader | Timeout)
            || failure.cause() == Some(Cause::FullSessions);
        match failure.reason {
            Moved(released) => turn.moved(write.client, write.request, released),
            _ if is_temporary && may_wait => {
                write.note_held_up(cx);
                if write.request.is_batch() {
                    return turn.answer(write.client.to, Reply::Failed(Failure::interrupted()));
                }
                write.refusals += 1;
                self.paused.push((next_try, write));
            }
            _ => turn.answer(write.client.to, Reply::Failed(failure)),
        }
    }

    fn handle_settled(&mut self, group: GroupId, settled: Settled, cx: &Context, turn: &mut Turn) {
        for (number, settlement) in settled.attempts {
            let session = self.by_group.get_mut(&group).expect("it has sent the step");
            let Some(write) = session.close(number, 0, cx.now.instant) else { continue };
            let forgotten = || Reply::Failed(Failure::result_forgotten());
            let reply = match settlement {
                Settlement::Applied(reply) => {
                    turn.stats.replies_recovered += 1;
                    Reply::decode(&mut Reader::new(reply)).unwrap_or_else(|_| forgotten())
                }
                Settlement::AppliedWithoutReply => Reply::Failed(Failure::reply_not_kept()),
                Settlement::Forgotten => forgotten(),
                // The shard may have lost its part of a commit that other shards have applied.
                Settlement::Cancelled if settled.recoveries > write.recoveries => forgotten(),
                // A prepare is sent only once. Its coordinator now asks for the outcome.
                Settlement::Cancelled if write.request.prepare().is_some() => {
                    Reply::Failed(Failure::leader_changed())
                }
                Settlement::Cancelled => {
                    write.note_held_up(cx);
                    self.send_again(write, cx, turn);
                    continue;
                }
            };
            turn.answer(write.client.to, reply);
        }
    }

    fn send_again(&mut self, write: Box<Write>, cx: &Context, turn: &mut Turn) {
        if let Some(failure) = write.client.end_if_abandoned(cx) {
            return turn.answer(write.client.to, Reply::Failed(failure));
        }
        // Connections send a guest again without its home, and the puts of a batch one by one.
        if write.client.terms.is_guest()
            || write.request.is_batch()
            || write.client.expires <= cx.now.instant + ATTEMPT_TIME_MIN
        {
            return turn.answer(write.client.to, Reply::Failed(Failure::interrupted()));
        }
        turn.stats.writes_resent += 1;
        let request = write.request.clone();
        let waiter = self.open(write, cx);
        turn.follow_ups.push(FollowUp::Send { waiter, request });
    }

    /// Call this after the replies of a tick are delivered, so that no client waits another tick.
    pub(crate) fn tick(&mut self, cx: &Context, turn: &mut Turn) {
        let now = cx.now.instant;
        let due: Vec<_> = self.paused.extract_if(.., |(at, _)| *at <= now).collect();
        for (_, write) in due {
            self.send_again(write, cx, turn);
        }
        self.by_group.retain(|&group, session| {
            if cx.control.is_dropped(group) {
                for (write, _) in session.give_up(|_| true) {
                    turn.answer(write.client.to, Reply::Failed(Failure::result_forgotten()));
                }
                return session.has_clients();
            }
            session.cancel_if(|write| write.client.is_abandoned(cx));
            for (write, failure) in session.give_up(|write| cx.must_give_up(write.settle_until())) {
                turn.answer(write.client.to, Reply::Failed(failure));
            }
            if let Some(step) = session.begin_step(cx) {
                let to = ReplyTo::SessionStep(group);
                let waiter = Waiter::new(to, now + STEP_TIMEOUT);
                let request = Request::WriteShard(group, Arc::new(ShardWrite::Session(step)));
                turn.follow_ups.push(FollowUp::Send { waiter, request });
            }
            true
        });
    }
}

/// The nodes of its calls settle such a commit themselves.
fn is_covered_by_calls(request: &Request) -> bool {
    let first = request.transaction().and_then(|commit| commit.kept_replies().next());
    first.is_some_and(|kept| kept.covers_commit)
}

/// The commit of an executor also has the tickets of its calls. Repeating it would not help them.
fn is_own_ticket_refused(request: &Request, failure: &Failure) -> bool {
    let FailureReason::TicketRefused { node, .. } = failure.reason else { return false };
    let Some(commit) = request.transaction() else { return true };
    commit.kept_replies().all(|kept| kept.ticket.node != node)
}
