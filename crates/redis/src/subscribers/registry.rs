//! The subscriptions of a node, and the messages that their clients have not read.
//!
//! Subscriptions may use half of the memory. A message counts once, however many queues have it.
//! If the memory is full, the client with the most unread bytes is closed.

use super::feed::{Feed, Start};
use super::patterns::Patterns;
use super::{Closed, Unread, gets_notifications};
use bytes::Bytes;
use flotilla_commands::{Message, SubscriptionKind};
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_protocol::watch::Position;
use flotilla_types::{Key, Slot};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};

/// The limit of one client, as in Redis.
pub(super) const UNREAD_BYTES_MAX: usize = 32 << 20;
/// Memory besides the names and the payloads.
const SUBSCRIPTION_BYTES: usize = 640;
const MESSAGE_BYTES: usize = 256;
/// A queue may have twice the capacity that it needs.
const DELIVERY_BYTES: usize = 2 * size_of::<Delivery>();
/// A parsed pattern needs this much for each byte of its text.
const PATTERN_FACTOR: usize = 64;
/// The capacity that an empty queue keeps.
const KEPT_DELIVERIES: usize = 8;
const KINDS: [SubscriptionKind; 3] =
    [SubscriptionKind::Channel, SubscriptionKind::Pattern, SubscriptionKind::ShardChannel];

/// Invariants: a client has a name exactly if that audience has the client. No audience is empty.
/// A feed with subscriptions is running, or has an id to start from.
pub(super) struct Registry {
    clients: BTreeMap<u64, Client>,
    next_id: u64,
    /// By kind, then by name.
    audiences: [BTreeMap<Bytes, Audience>; 3],
    /// The names of the audiences of patterns, parsed.
    patterns: Patterns,
    feeds: [FeedState; 2],
    subscription_bytes: usize,
    used_bytes: Arc<AtomicUsize>,
    bytes_max: usize,
}

#[derive(Default)]
struct Client {
    /// By kind.
    names: [BTreeSet<Bytes>; 3],
    queue: VecDeque<Delivery>,
    unread_bytes: usize,
    waker: Option<Waker>,
    closed: Option<Closed>,
}

/// The subscribers of one channel or pattern.
pub(super) struct Audience {
    subscription: Arc<Subscription>,
    /// Where each client begins in each feed.
    clients: BTreeMap<u64, Arc<[Start]>>,
}

struct Subscription {
    kind: SubscriptionKind,
    name: Bytes,
}

#[derive(Default)]
struct FeedState {
    subscriptions: usize,
    is_running: bool,
    start: Option<Vec<u8>>,
    waker: Option<Waker>,
}

/// The change that a message comes from.
#[derive(Clone, Copy)]
pub(super) struct Origin {
    pub(super) feed: Feed,
    pub(super) slot: Slot,
    pub(super) position: Position,
}

/// A message for one subscription.
pub struct Delivery {
    content: Arc<Content>,
    subscription: Arc<Subscription>,
}

/// Counts as used memory until its last delivery is dropped.
struct Content {
    message: Message,
    key: Option<Key>,
    shared_payload: OnceLock<Bytes>,
    used_bytes: Arc<AtomicUsize>,
}

impl Registry {
    pub(super) fn new(bytes_max: usize, used_bytes: Arc<AtomicUsize>) -> Registry {
        Registry {
            clients: BTreeMap::new(),
            next_id: 0,
            audiences: Default::default(),
            patterns: Patterns::default(),
            feeds: Default::default(),
            subscription_bytes: 0,
            used_bytes,
            bytes_max,
        }
    }

    pub(super) fn add_client(&mut self) -> u64 {
        self.next_id += 1;
        self.clients.insert(self.next_id, Client::default());
        self.next_id
    }

    pub(super) fn remove_client(&mut self, id: u64) {
        self.unsubscribe_all(id);
        self.clients.remove(&id);
    }

    pub(super) fn names(&self, kind: SubscriptionKind) -> &BTreeMap<Bytes, Audience> {
        &self.audiences[kind as usize]
    }

    pub(super) fn names_of(&self, id: u64, kind: SubscriptionKind) -> Vec<Bytes> {
        self.clients[&id].names[kind as usize].iter().cloned().collect()
    }

    pub(super) fn patterns(&self) -> Patterns {
        self.patterns.clone()
    }

    /// `matched` comes from [`Patterns::matching`].
    pub(super) fn count(&self, channel: &[u8], is_sharded: bool, matched: &[Bytes]) -> u64 {
        matching(&self.audiences, channel, is_sharded, matched).map(Audience::size).sum()
    }

    pub(super) fn subscribe(
        &mut self,
        id: u64,
        kind: SubscriptionKind,
        names: &[Bytes],
        mut starts: Vec<Start>,
    ) -> Result<Vec<usize>, Failure> {
        self.check_space(id, kind, names, &starts)?;
        for start in &mut starts {
            self.feeds[start.feed as usize].begin(std::mem::take(&mut start.watch_id));
        }
        let starts: Arc<[Start]> = starts.into();
        let own = &mut client(&mut self.clients, id).names[kind as usize];
        let mut counts = Vec::with_capacity(names.len());
        for name in names {
            // A copy, because the name shares the memory of its command.
            let name = Bytes::copy_from_slice(name);
            if own.insert(name.clone()) {
                let bytes = bytes_of(kind, &name, &starts);
                self.subscription_bytes += bytes;
                self.used_bytes.fetch_add(bytes, Relaxed);
                for feed in feeds_of(kind, &name) {
                    self.feeds[*feed as usize].subscriptions += 1;
                }
                if kind == SubscriptionKind::Pattern {
                    self.patterns.add(&name);
                }
                let entry = self.audiences[kind as usize].entry(name);
                let audience = entry.or_insert_with_key(|name| Audience::new(kind, name));
                audience.clients.insert(id, Arc::clone(&starts));
            }
            counts.push(own.len());
        }
        Ok(counts)
    }

    fn check_space(
        &self,
        id: u64,
        kind: SubscriptionKind,
        names: &[Bytes],
        starts: &[Start],
    ) -> Result<(), Failure> {
        let own = &self.clients[&id].names[kind as usize];
        let new = names.iter().filter(|name| !own.contains(*name));
        let bytes: usize = new.map(|name| bytes_of(kind, name, starts)).sum();
        let limit = self.bytes_max / 2;
        if self.subscription_bytes + bytes <= limit {
            return Ok(());
        }
        let detail = format!(
            "the subscriptions of this node would exceed {limit} bytes: end some, or raise \
             --memory-bytes"
        );
        Err(Failure::not_applied(FailureReason::TooLarge, detail))
    }

    pub(super) fn unsubscribe(
        &mut self,
        id: u64,
        kind: SubscriptionKind,
        names: &[Bytes],
    ) -> Vec<usize> {
        let client = client(&mut self.clients, id);
        let own = &mut client.names[kind as usize];
        let audiences = &mut self.audiences[kind as usize];
        let mut counts = Vec::with_capacity(names.len());
        for name in names {
            own.remove(name);
            counts.push(own.len());
            let Some(audience) = audiences.get_mut(name) else { continue };
            let Some(starts) = audience.clients.remove(&id) else { continue };
            if audience.clients.is_empty() {
                audiences.remove(name);
                if kind == SubscriptionKind::Pattern {
                    self.patterns.remove(name);
                }
            }
            let bytes = bytes_of(kind, name, &starts);
            self.subscription_bytes -= bytes;
            self.used_bytes.fetch_sub(bytes, Relaxed);
            for feed in feeds_of(kind, name) {
                self.feeds[*feed as usize].subscriptions -= 1;
            }
        }
        client.queue.retain(|delivery| delivery.kind() != kind || own.contains(delivery.name()));
        client.queue.shrink_to_fit();
        client.unread_bytes = client.queue.iter().map(|delivery| delivery.content.bytes()).sum();
        counts
    }

    fn unsubscribe_all(&mut self, id: u64) {
        for kind in KINDS {
            self.unsubscribe(id, kind, &self.names_of(id, kind));
        }
    }

    fn close(&mut self, id: u64, reason: Closed) {
        self.unsubscribe_all(id);
        let client = client(&mut self.clients, id);
        client.closed = Some(reason);
        wake(&mut client.waker);
    }

    pub(super) fn poll_next(
        &mut self,
        id: u64,
        cx: &Context<'_>,
    ) -> Poll<Result<Delivery, Closed>> {
        let client = client(&mut self.clients, id);
        if let Some(reason) = client.closed {
            return Poll::Ready(Err(reason));
        }
        let Some(delivery) = client.queue.pop_front() else {
            client.queue.shrink_to(KEPT_DELIVERIES);
            client.waker = Some(cx.waker().clone());
            return Poll::Pending;
        };
        client.unread_bytes -= delivery.content.bytes();
        Poll::Ready(Ok(delivery))
    }

    /// `matched` comes from [`Patterns::matching`]. Returns the number of deliveries.
    pub(super) fn deliver(
        &mut self,
        message: Message,
        key: Option<Key>,
        origin: Origin,
        matched: &[Bytes],
    ) -> usize {
        let mut work = 0;
        let content = Arc::new(Content::new(message, key, &self.used_bytes));
        let Message { channel, is_sharded, .. } = &content.message;
        let mut too_slow = Vec::new();
        for Audience { subscription, clients } in
            matching(&self.audiences, channel, *is_sharded, matched)
        {
            if !feeds_of(subscription.kind, &subscription.name).contains(&origin.feed) {
                continue;
            }
            work += clients.len();
            for (id, _) in clients.iter().filter(|(_, starts)| origin.follows(starts)) {
                let client = client(&mut self.clients, *id);
                if client.unread_bytes >= UNREAD_BYTES_MAX {
                    too_slow.push(*id);
                }
                client.unread_bytes += content.bytes();
                client.queue.push_back(Delivery::new(&content, subscription));
                wake(&mut client.waker);
            }
        }
        for id in too_slow {
            self.close(id, Closed::TooSlow);
        }
        if Arc::strong_count(&content) > 1 {
            self.close_slowest(content.bytes());
        }
        work
    }

    pub(super) fn unread(&self, id: u64) -> Option<Unread> {
        let client = self.clients.get(&id)?;
        Some(Unread { messages: client.queue.len(), bytes: client.unread_bytes })
    }

    /// The newest message does not count, so that even one above the limit can be delivered.
    fn close_slowest(&mut self, newest_bytes: usize) {
        while self.used_bytes.load(Relaxed) > self.bytes_max + newest_bytes {
            let slowest = self.clients.iter().max_by_key(|(_, client)| client.unread_bytes);
            match slowest {
                Some((&id, client)) if client.unread_bytes > 0 => self.close(id, Closed::TooSlow),
                _ => return,
            }
        }
    }

    /// The id from which a stopped feed must start.
    pub(super) fn poll_start(&mut self, feed: Feed, cx: &Context<'_>) -> Poll<Vec<u8>> {
        let state = &mut self.feeds[feed as usize];
        state.waker = Some(cx.waker().clone());
        state.start.take().map_or(Poll::Pending, Poll::Ready)
    }

    pub(super) fn stop_if_unused(&mut self, feed: Feed) -> bool {
        let state = &mut self.feeds[feed as usize];
        state.is_running = state.subscriptions > 0;
        !state.is_running
    }

    /// Stops a feed, and closes the clients that need it.
    pub(super) fn fail(&mut self, feed: Feed, reason: Closed) {
        self.feeds[feed as usize].is_running = false;
        let mut ids = BTreeSet::<u64>::new();
        for Audience { subscription, clients } in self.audiences.iter().flat_map(BTreeMap::values) {
            if feeds_of(subscription.kind, &subscription.name).contains(&feed) {
                ids.extend(clients.keys());
            }
        }
        for id in ids {
            self.close(id, reason);
        }
    }
}

impl FeedState {
    /// A running feed may be beyond the id. The changes between them are concurrent with the
    /// subscription, so it need not get them.
    fn begin(&mut self, watch_id: Vec<u8>) {
        if !self.is_running {
            self.is_running = true;
            self.start = Some(watch_id);
            wake(&mut self.waker);
        }
    }
}

impl Origin {
    fn follows(self, starts: &[Start]) -> bool {
        starts
            .iter()
            .any(|start| start.feed == self.feed && start.precedes(self.slot, self.position))
    }
}

impl Audience {
    fn new(kind: SubscriptionKind, name: &Bytes) -> Audience {
        let subscription = Arc::new(Subscription { kind, name: name.clone() });
        Audience { subscription, clients: BTreeMap::new() }
    }

    pub(super) fn size(&self) -> u64 {
        self.clients.len() as u64
    }
}

impl Delivery {
    fn new(content: &Arc<Content>, subscription: &Arc<Subscription>) -> Delivery {
        content.used_bytes.fetch_add(DELIVERY_BYTES, Relaxed);
        Delivery { content: Arc::clone(content), subscription: Arc::clone(subscription) }
    }

    pub fn message(&self) -> &Message {
        &self.content.message
    }

    /// `wrap` runs once for all deliveries of the message, so that it can count their memory once.
    pub fn shared_payload(&self, wrap: impl FnOnce(Bytes) -> Bytes) -> Bytes {
        self.content.shared_payload.get_or_init(|| wrap(self.message().payload.clone())).clone()
    }

    pub fn kind(&self) -> SubscriptionKind {
        self.subscription.kind
    }

    /// The channel or the pattern of the subscription.
    pub fn name(&self) -> &Bytes {
        &self.subscription.name
    }

    /// What the user must be allowed to read: the key of a notification, or else the channel.
    pub fn subject(&self) -> &[u8] {
        self.content.key.as_ref().map_or(&self.message().channel, Key::as_bytes)
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        self.content.used_bytes.fetch_sub(DELIVERY_BYTES, Relaxed);
    }
}

impl Content {
    fn new(message: Message, key: Option<Key>, used_bytes: &Arc<AtomicUsize>) -> Content {
        let content = Content {
            message,
            key,
            shared_payload: OnceLock::new(),
            used_bytes: Arc::clone(used_bytes),
        };
        used_bytes.fetch_add(content.bytes(), Relaxed);
        content
    }

    fn bytes(&self) -> usize {
        let key_bytes = self.key.as_ref().map_or(0, |key| key.as_bytes().len());
        MESSAGE_BYTES + key_bytes + self.message.channel.len() + self.message.payload.len()
    }
}

impl Drop for Content {
    fn drop(&mut self) {
        self.used_bytes.fetch_sub(self.bytes(), Relaxed);
    }
}

fn client(clients: &mut BTreeMap<u64, Client>, id: u64) -> &mut Client {
    clients.get_mut(&id).expect("a client stays until its subscriber is dropped")
}

/// The audience of the channel comes before those of patterns, as in Redis.
fn matching<'a>(
    [channels, patterns, shard_channels]: &'a [BTreeMap<Bytes, Audience>; 3],
    channel: &'a [u8],
    is_sharded: bool,
    matched: &'a [Bytes],
) -> impl Iterator<Item = &'a Audience> {
    let named = if is_sharded { shard_channels } else { channels };
    // A pattern may have lost its last subscriber since it matched.
    let by_pattern = matched.iter().filter_map(|name| patterns.get(name));
    named.get(channel).into_iter().chain(by_pattern)
}

fn feeds_of(kind: SubscriptionKind, name: &[u8]) -> &'static [Feed] {
    if gets_notifications(kind, name) { &[Feed::Messages, Feed::Keys] } else { &[Feed::Messages] }
}

fn bytes_of(kind: SubscriptionKind, name: &[u8], starts: &[Start]) -> usize {
    let factor = if kind == SubscriptionKind::Pattern { PATTERN_FACTOR } else { 1 };
    let positions: usize = starts.iter().map(|start| size_of_val(&start.positions[..])).sum();
    SUBSCRIPTION_BYTES + factor * name.len() + positions
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}
