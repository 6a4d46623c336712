//! Matches the node's replies with the tasks that wait for them.
//!
//! Slots are reused, so a request needs no allocation. The generation in a ticket distinguishes the
//! requests of a slot. A slot stays in use until the node replies, even if no task waits any more,
//! because the request still uses memory.

use flotilla_gateway::RequestPermit;
use flotilla_node::turn::event::Ticket;
use flotilla_protocol::request::{Failure, FailureReason, Reply};
use flotilla_types::{Instant, Outcome};
use std::task::{Poll, Waker};

/// The thread on which a request waits. A ticket has it in its highest 8 bits, followed by 24 bits
/// for the generation and 32 for the slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ThreadNumber(u8);

const GENERATION_MASK: u32 = (1 << 24) - 1;

/// The requests of one thread.
#[derive(Debug)]
pub(super) struct Tickets {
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
    ticket: Ticket,
    is_write: bool,
}

impl ThreadNumber {
    pub(super) const LOOP: ThreadNumber = ThreadNumber(0);

    pub(super) fn of_relay(index: usize) -> ThreadNumber {
        ThreadNumber(u8::try_from(index + 1).expect("the settings limit the number of threads"))
    }

    /// The relay that a reply must pass; `None` for a request of the loop's thread.
    pub(super) fn relay_of(ticket: Ticket) -> Option<usize> {
        ((ticket.0 >> 56) as usize).checked_sub(1)
    }

    fn ticket(self, generation: u32, index: u32) -> Ticket {
        Ticket(u64::from(self.0) << 56 | u64::from(generation) << 32 | u64::from(index))
    }
}

impl Tickets {
    pub(super) fn new(thread: ThreadNumber) -> Tickets {
        Tickets { thread, slots: Vec::new(), free: Vec::new() }
    }

    /// Adds a request, which keeps its permit until the reply.
    pub(super) fn open(
        &mut self,
        permit: Option<RequestPermit>,
        expires: Instant,
        is_write: bool,
    ) -> Ticket {
        let state = State::Waiting(None);
        if let Some(index) = self.free.pop() {
            let slot = &mut self.slots[index as usize];
            *slot = Slot { generation: slot.generation, state, permit, expires, is_write };
            return self.thread.ticket(slot.generation, index);
        }
        let index =
            u32::try_from(self.slots.len()).expect("`Admission` limits the number of requests");
        self.slots.push(Slot { generation: 0, state, permit, expires, is_write });
        self.thread.ticket(0, index)
    }

    /// Sets the reply. Only the first one counts.
    pub(super) fn reply(&mut self, ticket: Ticket, reply: Reply) {
        let Some((index, slot)) = self.find(ticket) else { return };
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
    pub(super) fn poll(&mut self, ticket: Ticket, waker: &Waker) -> Poll<Reply> {
        let (index, slot) = self.find(ticket).expect("the slot is in use until its reply is taken");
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
    pub(super) fn abandon(&mut self, ticket: Ticket) {
        let Some((index, slot)) = self.find(ticket) else { return };
        match slot.state {
            State::Waiting(_) => slot.state = State::Abandoned,
            State::Replied(_) => self.release(index),
            State::Abandoned | State::Free => {}
        }
    }

    /// Fails the requests without a reply whose deadline was before `moment`.
    pub(super) fn fail_overdue(&mut self, moment: Instant) {
        for Overdue { ticket, is_write } in self.overdue(moment) {
            tracing::error!(
                ticket = ticket.0,
                "the node did not reply to a request: this is a bug"
            );
            let outcome = if is_write { Outcome::Unknown } else { Outcome::NotApplied };
            let detail = "the node did not reply in time".to_owned();
            let failure = Failure { reason: FailureReason::Timeout, outcome, detail };
            self.reply(ticket, Reply::Failed(failure));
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
                ticket: self.thread.ticket(slot.generation, index as u32),
                is_write: slot.is_write,
            })
            .collect()
    }

    fn find(&mut self, ticket: Ticket) -> Option<(u32, &mut Slot)> {
        let index = ticket.0 as u32;
        let slot = self.slots.get_mut(index as usize)?;
        let is_in_use = !matches!(slot.state, State::Free);
        let is_same = self.thread.ticket(slot.generation, index) == ticket;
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
    fn ticket_names_its_thread_also_after_the_last_generation() {
        let mut tickets = Tickets::new(ThreadNumber::of_relay(1));
        tickets.open(None, Instant::ZERO, false);
        tickets.slots[0].generation = GENERATION_MASK;
        tickets.release(0);
        assert_eq!(ThreadNumber::relay_of(tickets.open(None, Instant::ZERO, false)), Some(1));
        let of_loop = Tickets::new(ThreadNumber::LOOP).open(None, Instant::ZERO, false);
        assert_eq!(ThreadNumber::relay_of(of_loop), None);
    }

    #[test]
    fn reply_reaches_only_its_own_request() {
        let mut tickets = Tickets::new(ThreadNumber::LOOP);
        let first = tickets.open(None, Instant::ZERO, true);
        tickets.reply(first, Reply::Absent);
        assert_eq!(tickets.poll(first, Waker::noop()), Poll::Ready(Reply::Absent));
        let second = tickets.open(None, Instant::ZERO, true);
        assert_ne!(first, second, "the slot is reused with a new ticket");
        tickets.reply(first, Reply::Absent);
        assert!(tickets.poll(second, Waker::noop()).is_pending());
    }

    #[test]
    fn abandoned_request_keeps_its_permit_until_the_reply() {
        let admission =
            Admission::new(AdmissionLimits { requests_max: 1, pools: Pools::uniform(1) });
        let mut tickets = Tickets::new(ThreadNumber::LOOP);
        let ticket = tickets.open(admission.admit().ok(), Instant::ZERO, true);
        tickets.abandon(ticket);
        assert_eq!(admission.requests(), 1);
        assert_eq!(tickets.overdue(Instant::from_nanos(1)), [Overdue { ticket, is_write: true }]);
        tickets.reply(ticket, Reply::Absent);
        tickets.reply(ticket, Reply::Absent);
        assert_eq!(
            (admission.requests(), tickets.overdue(Instant::from_nanos(1))),
            (0, Vec::new())
        );
    }
}
