//! Matches the node's replies with the tasks that wait for them.
//!
//! Slots are reused, so a request needs no allocation. The generation in a reply id distinguishes
//! the requests of a slot. A slot stays in use until the node replies, even if no task waits any
//! more, because the request still uses memory.

use flotilla_gateway::RequestPermit;
use flotilla_node::turn::event::ReplyId;
use flotilla_protocol::request::{Failure, FailureReason, Reply};
use flotilla_types::{Instant, Outcome};
use std::task::{Poll, Waker};

/// The thread on which a request waits. A reply id has it in its highest 8 bits, followed by 24
/// bits for the generation and 32 for the slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ThreadNumber(u8);

const GENERATION_MASK: u32 = (1 << 24) - 1;

/// The requests of one thread.
#[derive(Debug)]
pub(super) struct ReplyTable {
    thread: ThreadNumber,
    slots: Vec<Slot>,
    free: Vec<u32>,
}

#[derive(Debug)]
struct Slot {
    generation: u32,
    state: State,
    permit: Option<RequestPermit>,
    expires: Instant,
    is_write: bool,
}

#[derive(Debug)]
enum State {
    Free,
    Waiting(Option<Waker>),
    /// The request is in flight, but no task waits for the reply.
    Abandoned,
    /// The reply has arrived, but the task has not taken it yet.
    Replied(Reply),
}

/// A request without a reply after its deadline.
#[derive(Debug, PartialEq, Eq)]
struct Overdue {
    reply_id: ReplyId,
    is_write: bool,
}

impl ThreadNumber {
    pub(super) const LOOP: ThreadNumber = ThreadNumber(0);

    pub(super) fn of_relay(index: usize) -> ThreadNumber {
        ThreadNumber(u8::try_from(index + 1).expect("the settings limit the number of threads"))
    }

    /// The relay that a reply must pass; `None` for a request of the loop's thread.
    pub(super) fn relay_of(reply_id: ReplyId) -> Option<usize> {
        ((reply_id.0 >> 56) as usize).checked_sub(1)
    }

    fn reply_id(self, generation: u32, index: u32) -> ReplyId {
        ReplyId(u64::from(self.0) << 56 | u64::from(generation) << 32 | u64::from(index))
    }
}

impl ReplyTable {
    pub(super) fn new(thread: ThreadNumber) -> ReplyTable {
        ReplyTable { thread, slots: Vec::new(), free: Vec::new() }
    }

    /// Adds a request, which keeps its permit until the reply.
    pub(super) fn open(
        &mut self,
        permit: Option<RequestPermit>,
        expires: Instant,
        is_write: bool,
    ) -> ReplyId {
        let state = State::Waiting(None);
        if let Some(index) = self.free.pop() {
            let slot = &mut self.slots[index as usize];
            *slot = Slot { generation: slot.generation, state, permit, expires, is_write };
            return self.thread.reply_id(slot.generation, index);
        }
        let index =
            u32::try_from(self.slots.len()).expect("`Admission` limits the number of requests");
        self.slots.push(Slot { generation: 0, state, permit, expires, is_write });
        self.thread.reply_id(0, index)
    }

    /// Sets the reply. Only the first one counts.
    pub(super) fn reply(&mut self, reply_id: ReplyId, reply: Reply) {
        let Some((index, slot)) = self.find(reply_id) else { return };
        slot.permit = None;
        match std::mem::replace(&mut slot.state, State::Free) {
            State::Waiting(waker) => {
                slot.state = State::Replied(reply);
                if let Some(waker) = waker {
                    waker.wake();
                }
            }
            State::Abandoned => self.release(index),
            before @ (State::Replied(_) | State::Free) => slot.state = before,
        }
    }

    /// Takes the reply, which frees the slot.
    pub(super) fn poll(&mut self, reply_id: ReplyId, waker: &Waker) -> Poll<Reply> {
        let (index, slot) =
            self.find(reply_id).expect("the slot is in use until its reply is taken");
        match &mut slot.state {
            State::Waiting(Some(old)) if old.will_wake(waker) => Poll::Pending,
            State::Waiting(old) => {
                *old = Some(waker.clone());
                Poll::Pending
            }
            State::Replied(_) => {
                let State::Replied(reply) = std::mem::replace(&mut slot.state, State::Free) else {
                    unreachable!("just matched")
                };
                self.release(index);
                Poll::Ready(reply)
            }
            State::Abandoned | State::Free => unreachable!("no task polls such a slot"),
        }
    }

    /// The task no longer waits for the reply.
    pub(super) fn abandon(&mut self, reply_id: ReplyId) {
        let Some((index, slot)) = self.find(reply_id) else { return };
        match slot.state {
            State::Waiting(_) => slot.state = State::Abandoned,
            State::Replied(_) => self.release(index),
            State::Abandoned | State::Free => {}
        }
    }

    /// Fails the requests without a reply whose deadline was before `moment`.
    pub(super) fn fail_overdue(&mut self, moment: Instant) {
        for Overdue { reply_id, is_write } in self.overdue(moment) {
            tracing::error!(
                ticket = reply_id.0,
                "the node did not reply to a request: this is a bug"
            );
            let outcome = if is_write { Outcome::Unknown } else { Outcome::NotApplied };
            let detail = "the node did not reply in time".to_owned();
            let failure = Failure::new(FailureReason::Timeout, outcome, detail);
            self.reply(reply_id, Reply::Failed(failure));
        }
    }

    fn overdue(&self, moment: Instant) -> Vec<Overdue> {
        let is_overdue = |slot: &Slot| {
            matches!(slot.state, State::Waiting(_) | State::Abandoned) && slot.expires < moment
        };
        self.slots
            .iter()
            .enumerate()
            .filter(|(_, slot)| is_overdue(slot))
            .map(|(index, slot)| Overdue {
                reply_id: self.thread.reply_id(slot.generation, index as u32),
                is_write: slot.is_write,
            })
            .collect()
    }

    fn find(&mut self, reply_id: ReplyId) -> Option<(u32, &mut Slot)> {
        let index = reply_id.0 as u32;
        let slot = self.slots.get_mut(index as usize)?;
        let is_in_use = !matches!(slot.state, State::Free);
        let is_same = self.thread.reply_id(slot.generation, index) == reply_id;
        (is_in_use && is_same).then_some((index, slot))
    }

    fn release(&mut self, index: u32) {
        let slot = &mut self.slots[index as usize];
        slot.state = State::Free;
        slot.generation = (slot.generation + 1) & GENERATION_MASK;
        self.free.push(index);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use flotilla_gateway::{Admission, AdmissionLimits};
    use flotilla_types::Pools;

    #[test]
    fn reply_id_names_its_thread_also_after_the_last_generation() {
        let mut reply_table = ReplyTable::new(ThreadNumber::of_relay(1));
        reply_table.open(None, Instant::ZERO, false);
        reply_table.slots[0].generation = GENERATION_MASK;
        reply_table.release(0);
        assert_eq!(ThreadNumber::relay_of(reply_table.open(None, Instant::ZERO, false)), Some(1));
        let of_loop = ReplyTable::new(ThreadNumber::LOOP).open(None, Instant::ZERO, false);
        assert_eq!(ThreadNumber::relay_of(of_loop), None);
    }

    #[test]
    fn reply_reaches_only_its_own_request() {
        let mut reply_table = ReplyTable::new(ThreadNumber::LOOP);
        let first = reply_table.open(None, Instant::ZERO, true);
        reply_table.reply(first, Reply::Absent);
        assert_eq!(reply_table.poll(first, Waker::noop()), Poll::Ready(Reply::Absent));
        let second = reply_table.open(None, Instant::ZERO, true);
        assert_ne!(first, second, "the slot is reused with a new id");
        reply_table.reply(first, Reply::Absent);
        assert!(reply_table.poll(second, Waker::noop()).is_pending());
    }

    #[test]
    fn abandoned_request_keeps_its_permit_until_the_reply() {
        let admission =
            Admission::new(AdmissionLimits { requests_max: 1, pools: Pools::uniform(1) });
        let mut reply_table = ReplyTable::new(ThreadNumber::LOOP);
        let reply_id = reply_table.open(admission.admit().ok(), Instant::ZERO, true);
        reply_table.abandon(reply_id);
        assert_eq!(admission.requests(), 1);
        assert_eq!(
            reply_table.overdue(Instant::from_nanos(1)),
            [Overdue { reply_id, is_write: true }]
        );
        reply_table.reply(reply_id, Reply::Absent);
        reply_table.reply(reply_id, Reply::Absent);
        assert_eq!(
            (admission.requests(), reply_table.overdue(Instant::from_nanos(1))),
            (0, Vec::new())
        );
    }
}
