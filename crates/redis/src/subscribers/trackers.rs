//! The keys and prefixes that the caching clients of a node track (decision 75).
//!
//! They use at most half of the memory of subscriptions. Beyond that, a new key displaces another
//! one, whose client gets an invalidation.

use super::Closed;
use super::feed::Start;
use super::inbox::{Inbox, Invalidation};
use super::registry::{Origin, bytes_of_start};
use bytes::Bytes;
use flotilla_types::{DatabaseSet, Key, Permit, Pool, PoolId, Pools, Space};
use std::collections::{BTreeMap, BTreeSet, btree_set};
use std::ops::Bound::{Excluded, Unbounded};
use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

/// The memory of a tracked key or prefix, besides its name.
const NAME_BYTES: usize = 192;

/// Freeing this many keys takes about half a millisecond.
const STEP_KEYS: usize = 500;

/// A key or a prefix, and the number of a client that tracks it.
type Tracked = (Bytes, u64);

/// Invariant: a client has a prefix exactly if `prefixes` has that pair. `keys` has the keys of all
/// clients, and otherwise only those of `forgotten`.
pub(super) struct Trackers {
    clients: BTreeMap<u64, Client>,
    next_number: u64,
    keys: BTreeSet<Tracked>,
    /// The former keys of clients. They are freed in steps, because there may be millions.
    forgotten: Vec<(u64, btree_set::IntoIter<Bytes>)>,
    /// The task that frees them.
    cleaner: Option<Waker>,
    /// By their length.
    prefixes: BTreeMap<usize, BTreeMap<Tracked, Arc<Start>>>,
    /// The key that was displaced last. All keys take turns.
    displaced: Tracked,
    /// The connections to which others may redirect, by their ids, with their users.
    pub(super) targets: BTreeMap<u64, (Bytes, Weak<Inbox>)>,
    permit: Permit,
    pool: Pool,
    messages: Pool,
}

struct Client {
    inbox: Arc<Inbox>,
    databases: DatabaseSet,
    keys: BTreeSet<Bytes>,
    prefixes: Vec<Bytes>,
    /// It is not notified of the writes of this connection.
    ignored_signer: Option<u64>,
}

/// For `INFO`. A name counts once for each client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TrackingCounts {
    pub clients: usize,
    pub keys: usize,
    pub prefixes: usize,
}

impl Trackers {
    pub(super) fn new(pools: &Pools) -> Trackers {
        let pool = pools[PoolId::Subscriptions].clone();
        Trackers {
            clients: BTreeMap::new(),
            next_number: 0,
            keys: BTreeSet::new(),
            prefixes: BTreeMap::new(),
            forgotten: Vec::new(),
            cleaner: None,
            displaced: Tracked::default(),
            targets: BTreeMap::new(),
            permit: pool.charge(0),
            pool,
            messages: pools[PoolId::Messages].clone(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.clients.is_empty()
    }

    pub(super) fn counts(&self) -> TrackingCounts {
        let prefixes = self.prefixes.values().map(BTreeMap::len).sum();
        let keys = self.clients.values().map(|client| client.keys.len()).sum();
        TrackingCounts { clients: self.clients.len(), keys, prefixes }
    }

    pub(super) fn new_inbox(&self) -> Arc<Inbox> {
        Arc::new(Inbox::new(self.messages.clone()))
    }

    /// The watch of keys must be running. Returns the client's number. Once the client is closed,
    /// calls with that number do nothing.
    pub(super) fn add(&mut self, inbox: Arc<Inbox>, databases: DatabaseSet) -> u64 {
        self.next_number += 1;
        let client = Client {
            inbox,
            databases,
            keys: BTreeSet::new(),
            prefixes: Vec::new(),
            ignored_signer: None,
        };
        self.clients.insert(self.next_number, client);
        self.next_number
    }

    pub(super) fn remove(&mut self, number: u64) {
        self.forget_keys(number);
        let Some(client) = self.clients.remove(&number) else { return };
        for prefix in client.prefixes {
            let of_length = self.prefixes.entry(prefix.len()).or_default();
            let start = of_length.remove(&(prefix.clone(), number)).expect("it has the prefix");
            if of_length.is_empty() {
                self.prefixes.remove(&prefix.len());
            }
            self.release(prefix_bytes(&prefix, &start));
        }
    }

    pub(super) fn close_all(&mut self, reason: Closed) {
        while let Some((&number, client)) = self.clients.first_key_value() {
            client.inbox.close(reason);
            self.remove(number);
        }
    }

    /// For the planted bug `TrackersNotClosed`.
    pub(super) fn plant_forget_all(&mut self) {
        while let Some(&number) = self.clients.keys().next() {
            self.remove(number);
        }
    }

    pub(super) fn ignore_signer(&mut self, number: u64, signer: Option<u64>) {
        if let Some(client) = self.clients.get_mut(&number) {
            client.ignored_signer = signer;
        }
    }

    /// The prefixes must be new to the client. Returns false if they do not fit.
    pub(super) fn add_prefixes(&mut self, number: u64, prefixes: &[Bytes], start: Start) -> bool {
        if !self.clients.contains_key(&number) {
            return true;
        }
        if !self.reserve(prefixes.iter().map(|prefix| prefix_bytes(prefix, &start)).sum()) {
            return false;
        }
        let start = Arc::new(start);
        for prefix in prefixes {
            let of_length = self.prefixes.entry(prefix.len()).or_default();
            let earlier = of_length.insert((prefix.clone(), number), Arc::clone(&start));
            assert!(earlier.is_none(), "a client has each prefix once");
        }
        self.client(number).prefixes.extend_from_slice(prefixes);
        true
    }

    /// Call this before the key is read.
    pub(super) fn track(&mut self, number: u64, key: &[u8]) {
        if self.clients.get(&number).is_none_or(|client| client.keys.contains(key)) {
            return;
        }
        // A copy, because the key shares the memory of its command.
        let key = Bytes::copy_from_slice(key);
        if !self.reserve(NAME_BYTES + key.len()) {
            return self.client(number).inbox.push(Invalidation::Key(key));
        }
        self.client(number).keys.insert(key.clone());
        self.keys.insert((key, number));
    }

    /// Tells the clients of a key that it has changed. Returns their number.
    pub(super) fn invalidate(&mut self, key: &Key, signer: Option<u64>, origin: Origin) -> usize {
        let is_notified = |number: &u64| {
            self.clients.get(number).is_some_and(|client| {
                client.databases.contains(key.space())
                    && (signer.is_none() || client.ignored_signer != signer)
            })
        };
        let key = key.to_bytes();
        let mut count = 0;
        for (length, prefixes) in self.prefixes.range(..=key.len()) {
            for ((_, number), start) in prefixes.range(all_clients_of(key.slice(..length))) {
                if is_notified(number) && start.precedes(origin.slot, origin.position) {
                    self.clients[number].inbox.push(Invalidation::Key(key.clone()));
                    count += 1;
                }
            }
        }
        let readers = self.keys.range(all_clients_of(key.clone())).map(|(_, number)| *number);
        for number in readers.filter(is_notified).collect::<Vec<_>>() {
            self.invalidate_for(number, &key);
            count += 1;
        }
        count
    }

    /// Tells one client, if it tracks the key. It then no longer does.
    pub(super) fn invalidate_for(&mut self, number: u64, key: &[u8]) {
        let Some(client) = self.clients.get_mut(&number) else { return };
        let Some(key) = client.keys.take(key) else { return };
        client.inbox.push(Invalidation::Key(key.clone()));
        self.forget((key, number));
    }

    pub(super) fn invalidate_all(&mut self, flushed: Option<Space>) {
        let affected = self
            .clients
            .iter()
            .filter(|(_, client)| flushed.is_none_or(|space| client.databases.contains(space)));
        for number in affected.map(|(number, _)| *number).collect::<Vec<_>>() {
            self.forget_keys(number);
            self.client(number).inbox.push(Invalidation::All);
        }
    }

    fn forget_keys(&mut self, number: u64) {
        let Some(client) = self.clients.get_mut(&number) else { return };
        self.forgotten.push((number, std::mem::take(&mut client.keys).into_iter()));
        if let Some(cleaner) = self.cleaner.take() {
            cleaner.wake();
        }
    }

    /// Frees some forgotten keys. Pending if there are none.
    pub(super) fn poll_clean(&mut self, cx: &Context<'_>) -> Poll<()> {
        if self.forgotten.is_empty() {
            self.cleaner = Some(cx.waker().clone());
            return Poll::Pending;
        }
        for _ in 0..STEP_KEYS {
            self.free_forgotten_key();
        }
        Poll::Ready(())
    }

    fn free_forgotten_key(&mut self) {
        let Some((number, keys)) = self.forgotten.last_mut() else { return };
        let number = *number;
        let Some(key) = keys.next() else {
            self.forgotten.pop();
            return;
        };
        self.release(NAME_BYTES + key.len());
        // The client may have read it again since a flush.
        if !self.clients.get(&number).is_some_and(|client| client.keys.contains(&key)) {
            self.keys.remove(&(key, number));
        }
    }

    fn forget(&mut self, tracked: Tracked) {
        assert!(self.keys.remove(&tracked), "the key of a client is in the index");
        self.release(NAME_BYTES + tracked.0.len());
    }

    /// Displaces keys until the bytes fit. Returns false if they cannot.
    fn reserve(&mut self, bytes: usize) -> bool {
        let Some(others_max) = (self.pool.bytes_max() / 2).checked_sub(bytes) else { return false };
        while self.permit.bytes() > others_max || self.pool.available() < bytes {
            if !self.forgotten.is_empty() {
                self.free_forgotten_key();
                continue;
            }
            let next = self.keys.range((Excluded(&self.displaced), Unbounded)).next();
            let Some((key, number)) = next.or(self.keys.first()).cloned() else { return false };
            self.invalidate_for(number, &key);
            self.displaced = (key, number);
        }
        self.permit.resize(self.permit.bytes() + bytes)
    }

    fn release(&mut self, bytes: usize) {
        self.permit.resize(self.permit.bytes() - bytes);
    }

    fn client(&mut self, number: u64) -> &mut Client {
        self.clients.get_mut(&number).expect("the caller has found the client")
    }
}

fn all_clients_of(name: Bytes) -> RangeInclusive<Tracked> {
    (name.clone(), 0)..=(name, u64::MAX)
}

fn prefix_bytes(prefix: &[u8], start: &Start) -> usize {
    NAME_BYTES + prefix.len() + bytes_of_start(start.positions.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::{Context, Poll, Waker};

    const POOL_BYTES: usize = 64 << 10;

    fn next(inbox: &Inbox) -> Poll<Result<Invalidation, Closed>> {
        inbox.poll_next(&Context::from_waker(Waker::noop()))
    }

    /// Returns the number of steps.
    fn clean(trackers: &mut Trackers) -> usize {
        let cx = Context::from_waker(Waker::noop());
        (0..1000).take_while(|_| trackers.poll_clean(&cx).is_ready()).count()
    }

    #[test]
    fn flush_frees_keys_in_steps_and_spares_those_that_are_read_again() {
        let pools = Pools::uniform(16 << 20);
        let mut trackers = Trackers::new(&pools);
        let number = trackers.add(trackers.new_inbox(), DatabaseSet::ALL);
        for name in 0..10 * STEP_KEYS {
            trackers.track(number, name.to_string().as_bytes());
        }
        trackers.invalidate_all(None);
        trackers.track(number, b"7");
        assert!(clean(&mut trackers) >= 10);
        assert_eq!(trackers.keys, BTreeSet::from([("7".into(), number)]));
        assert_eq!(pools[PoolId::Subscriptions].used(), NAME_BYTES + 1);
    }

    #[test]
    fn each_displaced_key_is_invalidated_and_memory_returns() {
        let pools = Pools::uniform(POOL_BYTES);
        let mut trackers = Trackers::new(&pools);
        let inbox = trackers.new_inbox();
        let number = trackers.add(Arc::clone(&inbox), DatabaseSet::ALL);
        let mut cached = BTreeSet::new();
        for name in 0..10_000 {
            let key = Bytes::from(name.to_string());
            trackers.track(number, &key);
            cached.insert(key);
            while let Poll::Ready(Ok(Invalidation::Key(key))) = next(&inbox) {
                assert!(cached.remove(&key));
            }
            assert!(pools[PoolId::Subscriptions].used() <= POOL_BYTES / 2);
        }
        assert!(cached.len() > 100 && cached == trackers.client(number).keys);
        trackers.close_all(Closed::Expired);
        clean(&mut trackers);
        assert_eq!(next(&inbox), Poll::Ready(Err(Closed::Expired)));
        assert_eq!(pools[PoolId::Subscriptions].used() + pools[PoolId::Messages].used(), 0);
    }

    #[test]
    fn client_that_does_not_read_gets_one_invalidation_of_all_keys() {
        let pools = Pools::uniform(POOL_BYTES);
        let inbox = Trackers::new(&pools).new_inbox();
        for _ in 0..10_000 {
            inbox.push(Invalidation::Key("key".into()));
            assert!(pools[PoolId::Messages].used() < POOL_BYTES);
        }
        assert_eq!(
            [next(&inbox), next(&inbox)],
            [Poll::Ready(Ok(Invalidation::All)), Poll::Pending]
        );
    }
}
