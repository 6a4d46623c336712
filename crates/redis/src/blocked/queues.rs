//! The blocked clients of each key, and whose turn it is.
//!
//! A queue counts the changes of its key. The key is ready while that count is above the one with
//! which an empty try began. So a client that leaves, fails or pops another key swallows no change.
//!
//! Pops take turns, and so do the consumers of one group. Only with `XREAD` do all clients try.

use super::Interruption;
use bytes::Bytes;
use flotilla_commands::Awaited;
use flotilla_types::{Key, ValueType};
use std::collections::{BTreeMap, BTreeSet};
use std::task::Waker;

/// The most clients of one queue that have their turn together.
const TURNS_MAX: usize = 256;

/// Names a blocked command. Later commands have higher tickets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ticket(u64);

/// A key, and the change of it that clients wait for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Interest {
    pub(super) key: Key,
    pub(super) awaited: Awaited,
    /// Each consumer group of a stream has its own queue.
    group: Option<Bytes>,
}

/// Invariant: a queue exists exactly while it has members or a watch.
#[derive(Default)]
pub(super) struct Queues {
    queues: BTreeMap<Interest, Queue>,
    clients: BTreeMap<Ticket, Client>,
    last_ticket: Ticket,
    /// Their watches must be started.
    unwatched: Vec<Interest>,
    watcher: Option<Waker>,
}

#[derive(Default)]
struct Queue {
    /// Includes the clients in their first try.
    members: usize,
    /// The members whose first try was empty.
    waiting: BTreeSet<Ticket>,
    changes: u64,
    /// The key had no element after this many changes.
    empty_at: u64,
    /// The number of elements after the last pop. For a consumer group it is an estimate, which
    /// rises with each served consumer and falls with each empty try.
    remaining: usize,
    is_watched: bool,
    /// Whether a client has waited since the last call of [`Queues::keep_watch`].
    was_used: bool,
}

struct Client {
    connection: u64,
    /// Each with its number of changes at the start of the last try.
    interests: Vec<(Interest, u64)>,
    interruption: Option<Interruption>,
    waker: Option<Waker>,
}

impl Queue {
    /// The clients that may try now. `XREAD` also needs a change that it has not seen.
    fn turns(&self, awaited: Awaited) -> impl Iterator<Item = &Ticket> {
        let count = if awaited == Awaited::Stream {
            usize::MAX
        } else if self.changes > self.empty_at {
            self.remaining.clamp(1, TURNS_MAX)
        } else {
            0
        };
        self.waiting.iter().take(count)
    }

    fn wake(&self, awaited: Awaited, clients: &mut BTreeMap<Ticket, Client>) {
        for ticket in self.turns(awaited) {
            clients.get_mut(ticket).expect("a client leaves all its queues").wake();
        }
    }
}

impl Client {
    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl Queues {
    pub(super) fn join(
        &mut self,
        connection: u64,
        keys: &[Key],
        awaited: Awaited,
        group: Option<Bytes>,
    ) -> Ticket {
        let mut interests = Vec::with_capacity(keys.len());
        for key in keys {
            let interest = Interest { key: key.clone(), awaited, group: group.clone() };
            self.queues.entry(interest.clone()).or_default().members += 1;
            interests.push((interest, 0));
        }
        self.last_ticket.0 += 1;
        let client = Client { connection, interests, interruption: None, waker: None };
        self.clients.insert(self.last_ticket, client);
        self.last_ticket
    }

    pub(super) fn leave(&mut self, ticket: Ticket) {
        let client = self.clients.remove(&ticket).expect("a client leaves once");
        for (interest, _) in &client.interests {
            let queue = self.queues.get_mut(interest).expect("it has a member");
            queue.members -= 1;
            if queue.waiting.remove(&ticket) && interest.awaited != Awaited::Stream {
                queue.wake(interest.awaited, &mut self.clients);
            }
            if queue.members == 0 && !queue.is_watched {
                self.queues.remove(interest);
            }
        }
    }

    pub(super) fn begin_try(&mut self, ticket: Ticket) {
        let client = self.clients.get_mut(&ticket).expect("the client has joined");
        for (interest, seen) in &mut client.interests {
            *seen = self.queues[&*interest].changes;
        }
    }

    /// The last try has found nothing, so the client waits.
    pub(super) fn note_empty(&mut self, ticket: Ticket) {
        for (interest, seen) in &self.clients[&ticket].interests {
            let queue = self.queues.get_mut(interest).expect("it has a member");
            queue.waiting.insert(ticket);
            queue.empty_at = queue.empty_at.max(*seen);
            queue.remaining = match interest.awaited {
                Awaited::StreamGroup => queue.remaining.saturating_sub(1),
                _ => 0,
            };
            queue.was_used = true;
            if !queue.is_watched {
                queue.is_watched = true;
                self.unwatched.push(interest.clone());
            }
        }
        if !self.unwatched.is_empty()
            && let Some(watcher) = self.watcher.take()
        {
            watcher.wake();
        }
    }

    /// The last try has left this many elements in the client's key with the index `at`.
    pub(super) fn note_remaining(&mut self, ticket: Ticket, at: usize, remaining: usize) {
        let (interest, seen) = &self.clients[&ticket].interests[at];
        let queue = self.queues.get_mut(interest).expect("it has a member");
        queue.remaining = remaining;
        if remaining == 0 {
            queue.empty_at = queue.empty_at.max(*seen);
        }
    }

    /// A consumer has its reply, after its key with the index `at` woke it. While all tries
    /// succeed, each round has twice as many.
    pub(super) fn note_served(&mut self, ticket: Ticket, at: usize) {
        let (interest, _) = &self.clients[&ticket].interests[at];
        let queue = self.queues.get_mut(interest).expect("it has a member");
        queue.remaining = TURNS_MAX.min(queue.remaining + 1);
    }

    /// `value_type` is `None` if the key was removed, or may have been.
    pub(super) fn note_change(&mut self, interest: &Interest, value_type: Option<ValueType>) {
        if interest.awaited.is_woken_by(value_type) {
            let queue = self.queues.get_mut(interest).expect("it has a watch");
            queue.changes += 1;
            queue.wake(interest.awaited, &mut self.clients);
        }
    }

    /// The index of a key for which the client may try now. Registers the waker.
    pub(super) fn poll_turn(
        &mut self,
        ticket: Ticket,
        waker: &Waker,
    ) -> Result<Option<usize>, Interruption> {
        let client = self.clients.get_mut(&ticket).expect("the client has joined");
        if let Some(interruption) = client.interruption {
            return Err(interruption);
        }
        client.waker = Some(waker.clone());
        Ok(client.interests.iter().position(|(interest, seen)| {
            let queue = &self.queues[interest];
            if interest.awaited == Awaited::Stream {
                queue.changes > *seen
            } else {
                queue.turns(interest.awaited).any(|other| *other == ticket)
            }
        }))
    }

    /// Returns whether the connection is blocked.
    pub(super) fn interrupt(&mut self, connection: u64, interruption: Interruption) -> bool {
        let mut clients = self.clients.values_mut();
        let Some(client) = clients.find(|client| client.connection == connection) else {
            return false;
        };
        client.interruption = Some(interruption);
        client.wake();
        true
    }

    /// Takes the keys that need a watch. Registers the waker for further ones.
    pub(super) fn take_unwatched(&mut self, waker: &Waker) -> Vec<Interest> {
        self.watcher = Some(waker.clone());
        std::mem::take(&mut self.unwatched)
    }

    /// Whether a client has waited for the key since the last call. If not, its watch must end.
    pub(super) fn keep_watch(&mut self, interest: &Interest) -> bool {
        let queue = self.queues.get_mut(interest).expect("it has a watch");
        if std::mem::take(&mut queue.was_used) || !queue.waiting.is_empty() {
            return true;
        }
        queue.is_watched = false;
        if queue.members == 0 {
            self.queues.remove(interest);
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST: Option<ValueType> = Some(ValueType::List);

    /// Three clients that wait for one key, which each names twice.
    fn blocked(awaited: Awaited) -> (Queues, Interest, [Ticket; 3]) {
        let key = Key::new("jobs").expect("a key");
        let mut queues = Queues::default();
        let tickets = [1, 2, 3].map(|connection| {
            let ticket = queues.join(connection, &[key.clone(), key.clone()], awaited, None);
            queues.begin_try(ticket);
            queues.note_empty(ticket);
            ticket
        });
        (queues, Interest { key, awaited, group: None }, tickets)
    }

    fn turns(queues: &mut Queues) -> Vec<Ticket> {
        let mut tickets = Vec::from_iter(queues.clients.keys().copied());
        tickets.retain(|ticket| queues.poll_turn(*ticket, Waker::noop()) == Ok(Some(0)));
        tickets
    }

    #[test]
    fn client_that_leaves_passes_its_turn_on() {
        let (mut queues, jobs, [first, second, _]) = blocked(Awaited::List);
        queues.note_change(&jobs, Some(ValueType::String));
        assert_eq!(turns(&mut queues), []);
        queues.note_change(&jobs, LIST);
        assert_eq!(turns(&mut queues), [first]);
        queues.begin_try(first);
        queues.leave(first);
        assert!(queues.clients[&second].waker.is_none(), "it was woken");
        assert_eq!(turns(&mut queues), [second]);
    }

    #[test]
    fn change_during_an_empty_try_keeps_the_key_ready() {
        let (mut queues, jobs, [first, ..]) = blocked(Awaited::List);
        queues.begin_try(first);
        queues.note_change(&jobs, LIST);
        queues.note_empty(first);
        assert_eq!(turns(&mut queues), [first]);
        queues.begin_try(first);
        queues.note_empty(first);
        assert_eq!(turns(&mut queues), []);
    }

    #[test]
    fn as_many_clients_follow_as_elements_remain() {
        for remaining in 0..3 {
            let (mut queues, jobs, [first, others @ ..]) = blocked(Awaited::List);
            queues.note_change(&jobs, LIST);
            queues.begin_try(first);
            queues.note_remaining(first, 0, remaining);
            queues.leave(first);
            assert_eq!(turns(&mut queues), others[..remaining]);
        }
    }

    #[test]
    fn each_reader_of_a_stream_tries_once() {
        let (mut queues, jobs, [first, others @ ..]) = blocked(Awaited::Stream);
        queues.note_change(&jobs, Some(ValueType::Stream));
        queues.begin_try(first);
        queues.note_empty(first);
        assert_eq!(turns(&mut queues), others);
    }

    #[test]
    fn more_consumers_of_a_group_try_until_one_finds_nothing() {
        let key = Key::new("jobs").expect("a key");
        let mut queues = Queues::default();
        for connection in 0..100 {
            let keys = std::slice::from_ref(&key);
            let ticket = queues.join(connection, keys, Awaited::StreamGroup, Some("g".into()));
            queues.note_empty(ticket);
        }
        let jobs = queues.take_unwatched(Waker::noop()).remove(0);
        queues.note_change(&jobs, Some(ValueType::Stream));
        for count in [1, 1, 2, 4, 8] {
            let round = turns(&mut queues);
            assert_eq!(round.len(), count);
            for ticket in round {
                queues.note_served(ticket, 0);
                queues.leave(ticket);
            }
        }
        for ticket in turns(&mut queues) {
            queues.begin_try(ticket);
            queues.note_empty(ticket);
        }
        assert_eq!(turns(&mut queues), []);
        queues.note_change(&jobs, Some(ValueType::Stream));
        assert_eq!(turns(&mut queues).len(), 1);
    }

    #[test]
    fn clients_share_a_watch_that_ends_after_the_last_one() {
        let (mut queues, jobs, tickets) = blocked(Awaited::List);
        assert_eq!(queues.take_unwatched(Waker::noop()).len(), 1);
        for ticket in tickets {
            assert!(queues.keep_watch(&jobs));
            queues.leave(ticket);
        }
        assert!(!queues.keep_watch(&jobs));
        assert!(queues.queues.is_empty() && queues.clients.is_empty());
    }
}
