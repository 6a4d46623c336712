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

/// Names a blocked command. Later commands have higher ids.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WaiterId(u64);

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
    clients: BTreeMap<WaiterId, Client>,
    last_id: WaiterId,
    /// Their watches must be started.
    unwatched: Vec<Interest>,
    watcher: Option<Waker>,
}

#[derive(Default)]
struct Queue {
    /// Includes the clients in their first try.
    members: usize,
    /// The members whose first try was empty.
    waiting: BTreeSet<WaiterId>,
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
    /// In the order of the command.
    keys: Vec<ClientKey>,
    interruption: Option<Interruption>,
    waker: Option<Waker>,
}

struct ClientKey {
    interest: Interest,
    /// The number of changes at the start of the last try that read the key.
    seen: u64,
    /// Each try reads the key until one finds it empty. So a failed try swallows no change.
    is_tried: bool,
}

impl Queue {
    /// The clients that may try now. `XREAD` also needs a change that it has not seen.
    fn turns(&self, awaited: Awaited) -> impl Iterator<Item = &WaiterId> {
        let count = if awaited == Awaited::Stream {
            usize::MAX
        } else if self.changes > self.empty_at {
            self.remaining.clamp(1, TURNS_MAX)
        } else {
            0
        };
        self.waiting.iter().take(count)
    }

    fn wake(&self, awaited: Awaited, clients: &mut BTreeMap<WaiterId, Client>) {
        for id in self.turns(awaited) {
            clients.get_mut(id).expect("a client leaves all its queues").wake();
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
    ) -> WaiterId {
        let mut joined = Vec::with_capacity(keys.len());
        for key in keys {
            let interest = Interest { key: key.clone(), awaited, group: group.clone() };
            self.queues.entry(interest.clone()).or_default().members += 1;
            joined.push(ClientKey { interest, seen: 0, is_tried: true });
        }
        self.last_id.0 += 1;
        let client = Client { connection, keys: joined, interruption: None, waker: None };
        self.clients.insert(self.last_id, client);
        self.last_id
    }

    pub(super) fn leave(&mut self, id: WaiterId) {
        let client = self.clients.remove(&id).expect("a client leaves once");
        for ClientKey { interest, .. } in &client.keys {
            let queue = self.queues.get_mut(interest).expect("it has a member");
            queue.members -= 1;
            if queue.waiting.remove(&id) && interest.awaited != Awaited::Stream {
                queue.wake(interest.awaited, &mut self.clients);
            }
            if queue.members == 0 && !queue.is_watched {
                self.queues.remove(interest);
            }
        }
    }

    /// Returns the indexes of the keys that the try must read. The first try reads all.
    pub(super) fn begin_try(&mut self, id: WaiterId, woken_by: Option<usize>) -> Vec<usize> {
        let keys = &mut self.clients.get_mut(&id).expect("the client has joined").keys;
        // A pop prefers earlier keys, while a read of streams returns entries of all.
        let relevant = match woken_by {
            Some(at) if keys[at].interest.awaited.is_element() => at + 1,
            _ => keys.len(),
        };
        let mut indexes = Vec::new();
        for (index, key) in keys.iter_mut().enumerate() {
            let queue = &self.queues[&key.interest];
            // A watch may lag, so even a key without a known change is read.
            key.is_tried |= index < relevant;
            if key.is_tried {
                key.seen = queue.changes;
                indexes.push(index);
            }
        }
        indexes
    }

    /// The try has learned nothing about its other keys.
    pub(super) fn narrow_try(&mut self, id: WaiterId, only: usize) {
        let keys = &mut self.clients.get_mut(&id).expect("the client has joined").keys;
        for (_, key) in keys.iter_mut().enumerate().filter(|(index, _)| *index != only) {
            key.seen = 0;
        }
    }

    /// The last try has found nothing, so the client waits.
    pub(super) fn note_empty(&mut self, id: WaiterId) {
        let client = self.clients.get_mut(&id).expect("the client has joined");
        for ClientKey { interest, seen, is_tried } in &mut client.keys {
            if !std::mem::take(is_tried) {
                continue;
            }
            let queue = self.queues.get_mut(interest).expect("it has a member");
            queue.waiting.insert(id);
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
    pub(super) fn note_remaining(&mut self, id: WaiterId, at: usize, remaining: usize) {
        let ClientKey { interest, seen, .. } = &self.clients[&id].keys[at];
        let queue = self.queues.get_mut(interest).expect("it has a member");
        queue.remaining = remaining;
        if remaining == 0 {
            queue.empty_at = queue.empty_at.max(*seen);
        }
    }

    /// A consumer has its reply, after its key with the index `at` woke it. While all tries
    /// succeed, each round has twice as many.
    pub(super) fn note_served(&mut self, id: WaiterId, at: usize) {
        let interest = &self.clients[&id].keys[at].interest;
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
        id: WaiterId,
        waker: &Waker,
    ) -> Result<Option<usize>, Interruption> {
        let client = self.clients.get_mut(&id).expect("the client has joined");
        if let Some(interruption) = client.interruption {
            return Err(interruption);
        }
        client.waker = Some(waker.clone());
        Ok(client.keys.iter().position(|ClientKey { interest, seen, .. }| {
            let queue = &self.queues[interest];
            if interest.awaited == Awaited::Stream {
                queue.changes > *seen
            } else {
                queue.turns(interest.awaited).any(|other| *other == id)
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
    fn blocked(awaited: Awaited) -> (Queues, Interest, [WaiterId; 3]) {
        let key = Key::new("jobs").expect("a key");
        let mut queues = Queues::default();
        let ids = [1, 2, 3].map(|connection| {
            let id = queues.join(connection, &[key.clone(), key.clone()], awaited, None);
            queues.begin_try(id, Some(0));
            queues.note_empty(id);
            id
        });
        (queues, Interest { key, awaited, group: None }, ids)
    }

    fn turns(queues: &mut Queues) -> Vec<WaiterId> {
        let mut ids = Vec::from_iter(queues.clients.keys().copied());
        ids.retain(|id| queues.poll_turn(*id, Waker::noop()) == Ok(Some(0)));
        ids
    }

    #[test]
    fn client_that_leaves_passes_its_turn_on() {
        let (mut queues, jobs, [first, second, _]) = blocked(Awaited::List);
        queues.note_change(&jobs, Some(ValueType::String));
        assert_eq!(turns(&mut queues), []);
        queues.note_change(&jobs, LIST);
        assert_eq!(turns(&mut queues), [first]);
        queues.begin_try(first, Some(0));
        queues.leave(first);
        assert!(queues.clients[&second].waker.is_none(), "it was woken");
        assert_eq!(turns(&mut queues), [second]);
    }

    #[test]
    fn change_during_an_empty_try_keeps_the_key_ready() {
        let (mut queues, jobs, [first, ..]) = blocked(Awaited::List);
        queues.begin_try(first, Some(0));
        queues.note_change(&jobs, LIST);
        queues.note_empty(first);
        assert_eq!(turns(&mut queues), [first]);
        queues.begin_try(first, Some(0));
        queues.note_empty(first);
        assert_eq!(turns(&mut queues), []);
    }

    #[test]
    fn as_many_clients_follow_as_elements_remain() {
        for remaining in 0..3 {
            let (mut queues, jobs, [first, others @ ..]) = blocked(Awaited::List);
            queues.note_change(&jobs, LIST);
            queues.begin_try(first, Some(0));
            queues.note_remaining(first, 0, remaining);
            queues.leave(first);
            assert_eq!(turns(&mut queues), others[..remaining]);
        }
    }

    #[test]
    fn each_reader_of_a_stream_tries_once() {
        let (mut queues, jobs, [first, others @ ..]) = blocked(Awaited::Stream);
        queues.note_change(&jobs, Some(ValueType::Stream));
        queues.begin_try(first, Some(0));
        queues.note_empty(first);
        assert_eq!(turns(&mut queues), others);
    }

    #[test]
    fn more_consumers_of_a_group_try_until_one_finds_nothing() {
        let key = Key::new("jobs").expect("a key");
        let mut queues = Queues::default();
        for connection in 0..100 {
            let keys = std::slice::from_ref(&key);
            let id = queues.join(connection, keys, Awaited::StreamGroup, Some("g".into()));
            queues.note_empty(id);
        }
        let jobs = queues.take_unwatched(Waker::noop()).remove(0);
        queues.note_change(&jobs, Some(ValueType::Stream));
        for count in [1, 1, 2, 4, 8] {
            let round = turns(&mut queues);
            assert_eq!(round.len(), count);
            for id in round {
                queues.note_served(id, 0);
                queues.leave(id);
            }
        }
        for id in turns(&mut queues) {
            queues.begin_try(id, Some(0));
            queues.note_empty(id);
        }
        assert_eq!(turns(&mut queues), []);
        queues.note_change(&jobs, Some(ValueType::Stream));
        assert_eq!(turns(&mut queues).len(), 1);
    }

    #[test]
    fn clients_share_a_watch_that_ends_after_the_last_one() {
        let (mut queues, jobs, ids) = blocked(Awaited::List);
        assert_eq!(queues.take_unwatched(Waker::noop()).len(), 1);
        for id in ids {
            assert!(queues.keep_watch(&jobs));
            queues.leave(id);
        }
        assert!(!queues.keep_watch(&jobs));
        assert!(queues.queues.is_empty() && queues.clients.is_empty());
    }

    /// A client that waits for 20 keys.
    fn blocked_on_many(awaited: Awaited) -> (Queues, Vec<Interest>, WaiterId) {
        let keys: Vec<_> = (0..20).map(|at| Key::new(format!("q{at}")).expect("a key")).collect();
        let mut queues = Queues::default();
        let id = queues.join(1, &keys, awaited, None);
        assert_eq!(queues.begin_try(id, None).len(), keys.len());
        queues.note_empty(id);
        let interests = queues.take_unwatched(Waker::noop());

        (queues, interests, id)
    }

    #[test]
    fn woken_client_reads_all_keys_that_can_affect_its_reply() {
        for (awaited, value_type) in [
            (Awaited::List, ValueType::List),
            (Awaited::SortedSet, ValueType::SortedSet),
            (Awaited::Stream, ValueType::Stream),
            (Awaited::StreamGroup, ValueType::Stream),
        ] {
            let (mut queues, keys, id) = blocked_on_many(awaited);
            queues.note_change(&keys[9], Some(value_type));
            let up_to = |last| Vec::from_iter(0..=if awaited.is_element() { last } else { 19 });
            assert_eq!(queues.begin_try(id, Some(9)), up_to(9));
            queues.note_change(&keys[15], Some(value_type));
            queues.note_empty(id);
            assert_eq!(queues.poll_turn(id, Waker::noop()), Ok(Some(15)));
            assert_eq!(queues.begin_try(id, Some(15)), up_to(15));
            queues.note_empty(id);
            assert_eq!(queues.poll_turn(id, Waker::noop()), Ok(None));
        }
    }

    #[test]
    fn keys_of_a_failed_try_are_read_again() {
        let (mut queues, _, id) = blocked_on_many(Awaited::List);
        assert_eq!(queues.begin_try(id, Some(2)), [0, 1, 2]);
        assert_eq!(queues.begin_try(id, Some(0)), [0, 1, 2]);
    }
}
