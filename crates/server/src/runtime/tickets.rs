//! Matches the node's replies with the tasks that wait for them.
//!
//! Slots are reused, so a request needs no allocation. The generation in a ticket distinguishes the
//! requests of a slot. A slot stays in use until the node replies, even if no task waits any more,
//! because the request still uses memory.

use crate::runtime::admission::Permit;
use flotilla_node::protocol::request::Reply;
use flotilla_node::turn::event::Ticket;
use flotilla_types::Instant;
use std::task::{Poll, Waker};

#[derive(Debug, Default)]
pub(crate) struct Tickets {
    slots: Vec<Slot>,
    free: Vec<u32>,
}

#[derive(Debug)]
struct Slot {
    generation: u32,
    state: State,
    permit: Option<Permit>,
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
pub(crate) struct Overdue {
    pub(crate) ticket: Ticket,
    pub(crate) is_write: bool,
}

impl Tickets {
    /// Adds a request, which keeps its permit until the reply.
    pub(crate) fn open(
        &mut self,
        permit: Option<Permit>,
        expires: Instant,
        is_write: bool,
    ) -> Ticket {
        let state = State::Waiting(None);
        if let Some(index) = self.free.pop() {
            let slot = &mut self.slots[index as usize];
            *slot = Slot { generation: slot.generation, state, permit, expires, is_write };
            return ticket(slot.generation, index);
        }
        let index =
            u32::try_from(self.slots.len()).expect("`Admission` limits the number of requests");
        self.slots.push(Slot { generation: 0, state, permit, expires, is_write });
        ticket(0, index)
    }

    /// Sets the reply. Only the first one counts.
    pub(crate) fn reply(&mut self, ticket: Ticket, reply: Reply) {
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
    pub(crate) fn poll(&mut self, ticket: Ticket, waker: &Waker) -> Poll<Reply> {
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
    pub(crate) fn abandon(&mut self, ticket: Ticket) {
        let Some((index, slot)) = self.find(ticket) else { return };
        match slot.state {
            State::Waiting(_) => slot.state = State::Abandoned,
            State::Replied(_) => self.release(index),
            State::Abandoned | State::Free => {}
        }
    }

    /// Requests without a reply whose deadline was before `moment`.
    pub(crate) fn overdue(&self, moment: Instant) -> Vec<Overdue> {
        let is_overdue = |slot: &Slot| {
            matches!(slot.state, State::Waiting(_) | State::Abandoned) && slot.expires < moment
        };
        self.slots
            .iter()
            .enumerate()
            .filter(|(_, slot)| is_overdue(slot))
            .map(|(index, slot)| Overdue {
                ticket: ticket(slot.generation, index as u32),
                is_write: slot.is_write,
            })
            .collect()
    }

    fn find(&mut self, ticket: Ticket) -> Option<(u32, &mut Slot)> {
        let (generation, index) = ((ticket.0 >> 32) as u32, ticket.0 as u32);
        let slot = self.slots.get_mut(index as usize)?;
        (slot.generation == generation && !matches!(slot.state, State::Free))
            .then_some((index, slot))
    }

    fn release(&mut self, index: u32) {
        let slot = &mut self.slots[index as usize];
        slot.state = State::Free;
        slot.generation = slot.generation.wrapping_add(1);
        self.free.push(index);
    }
}

fn ticket(generation: u32, index: u32) -> Ticket {
    Ticket(u64::from(generation) << 32 | u64::from(index))
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::runtime::admission::{Admission, AdmissionLimits};

    #[test]
    fn reply_reaches_only_its_own_request() {
        let mut tickets = Tickets::default();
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
        let admission = Admission::new(AdmissionLimits { requests_max: 1, bytes_max: 1 });
        let mut tickets = Tickets::default();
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
