//! The subscriptions of a node, and the messages that their clients have not read.
//!
//! Both have their own pool. A message counts once, however many queues have it.
//! If their pool is full, the client with the most unread bytes is closed.

use super::feed::{Feed, Start};
use super::patterns::Patterns;
use super::trackers::Trackers;
use super::{Closed, Unread, gets_notifications};
use bytes::Bytes;
use flotilla_commands::{Message, SubscriptionKind};
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_protocol::watch::Position;
use flotilla_types::{
    DatabaseSet, Key, KeyAccess, Permit, Pool, PoolId, Pools, Rights, Slot, Slots, Space,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, Waker};

/// The limit of one client, as in Redis. It applies to the channels and the payloads.
pub(super) const UNREAD_BYTES_MAX: usize = 32 << 20;
/// Memory besides the names and the payloads.
const SUBSCRIPTION_BYTES: usize = 352;
const START_BYTES: usize = 128;
const MESSAGE_BYTES: usize = 256;
/// A queue may have twice the capacity that it needs.
const DELIVERY_BYTES: usize = 2 * size_of::<Delivery>();
/// A parsed pattern needs this much for each byte of its text.
const PATTERN_FACTOR: usize = 64;
/// The capacity that an empty queue keeps.
const KEPT_DELIVERIES: usize = 8;
/// A queue is purged after one ended subscription for this many deliveries. So each
/// `UNSUBSCRIBE` takes constant time on average.
const DELIVERIES_PER_PURGE: usize = 8;
const KINDS: [SubscriptionKind; 3] =
    [SubscriptionKind::Channel, SubscriptionKind::Pattern, SubscriptionKind::ShardChannel];

/// Invariants: a client has a name exactly if that audience has the client. No audience is empty.
/// A feed with subscriptions is running, or has an id to start from.
pub(super) struct Registry {
    clients: BTreeMap<u64, Client>,
    /// The databases of the clients whose users are confined. They may be out of date, so they only
    /// serve to count. A connection checks each message against its current rights.
    confined: BTreeMap<u64, DatabaseSet>,
    next_id: u64,
    /// By kind, then by name.
    audiences: [BTreeMap<Bytes, Audience>; 3],
    /// The names of the audiences of patterns, parsed.
    patterns: Patterns,
    feeds: [FeedState; 2],
    pub(super) trackers: Trackers,
    subscriptions: Pool,
    messages: Pool,
}

#[derive(Default)]
struct Client {
    /// By kind.
    names: [BTreeSet<Bytes>; 3],
    /// It may have deliveries of ended subscriptions, which are skipped.
    queue: VecDeque<Delivery>,
    ended_since_purge: usize,
    unread_bytes: usize,
    waker: Option<Waker>,
    closed: Option<Closed>,
    /// Those of its last command.
    last_starts: Weak<Starts>,
    /// The selected one, at its last subscription.
    database: Space,
}

/// The subscribers of one channel or pattern.
#[derive(Default)]
pub(super) struct Audience {
    /// In the order of their clients.
    subscriptions: Vec<Arc<Subscription>>,
}

struct Subscription {
    client: u64,
    kind: SubscriptionKind,
    name: Bytes,
    starts: Arc<Starts>,
    has_ended: AtomicBool,
    _permit: Permit,
}

/// Where the subscriptions of one command begin in each feed.
struct Starts {
    by_feed: Vec<Start>,
    _permit: Permit,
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
    _permit: Permit,
}

/// Counts as used memory until its last delivery is dropped.
struct Content {
    message: Message,
    key: Option<Key>,
    shared_payload: OnceLock<Bytes>,
    permit: Permit,
}

impl Registry {
    pub(super) fn new(pools: &Pools) -> Registry {
        Registry {
            clients: BTreeMap::new(),
            confined: BTreeMap::new(),
            next_id: 0,
            audiences: Default::default(),
            patterns: Patterns::default(),
            feeds: Default::default(),
            trackers: Trackers::new(pools),
            subscriptions: pools[PoolId::Subscriptions].clone(),
            messages: pools[PoolId::Messages].clone(),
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
        self.confined.remove(&id);
    }

    pub(super) fn select(&mut self, id: u64, database: Space) {
        client(&mut self.clients, id).database = database;
    }

    pub(super) fn confine(&mut self, id: u64, databases: DatabaseSet) {
        if databases == DatabaseSet::ALL {
            self.confined.remove(&id);
        } else {
            self.confined.insert(id, databases);
        }
    }

    /// The number of subscribers that get the messages of any of these databases.
    pub(super) fn count_receivers(&self, audience: &Audience, databases: DatabaseSet) -> u64 {
        if self.confined.is_empty() {
            return audience.size();
        }
        let receives = |one: &&Arc<Subscription>| {
            self.confined.get(&one.client).is_none_or(|own| own.overlaps(databases))
        };
        audience.subscriptions.iter().filter(receives).count() as u64
    }

    /// The number of subscribers that work in any of these databases. The name of a channel often
    /// contains a key, so it is not enough that a subscriber may use them.
    pub(super) fn count_residents(&self, audience: &Audience, databases: DatabaseSet) -> u64 {
        if databases == DatabaseSet::ALL {
            return audience.size();
        }
        let resides = |one: &&Arc<Subscription>| {
            let selected = self.clients[&one.client].database;
            match self.confined.get(&one.client) {
                // Many clients select no database for their subscriptions.
                Some(own) if !own.contains(selected) => own.overlaps(databases),
                _ => databases.contains(selected),
            }
        };
        audience.subscriptions.iter().filter(resides).count() as u64
    }

    pub(super) fn names(&self, kind: SubscriptionKind) -> &BTreeMap<Bytes, Audience> {
        &self.audiences[kind as usize]
    }

    pub(super) fn subscribed_client_count(&self) -> usize {
        let is_subscribed = |client: &&Client| client.names.iter().any(|names| !names.is_empty());
        self.clients.values().filter(is_subscribed).count()
    }

    pub(super) fn names_of(&self, id: u64, kind: SubscriptionKind) -> Vec<Bytes> {
        self.clients[&id].names[kind as usize].iter().cloned().collect()
    }

    pub(super) fn patterns(&self) -> Patterns {
        self.patterns.clone()
    }

    /// `matched` comes from [`Patterns::matching`].
    pub(super) fn count(&self, message: &Message, matched: &[Bytes]) -> u64 {
        let databases = message.database.map_or(DatabaseSet::ALL, |one| DatabaseSet::of(&[one]));
        let audiences = matching(&self.audiences, &message.channel, message.is_sharded, matched);
        audiences.map(|audience| self.count_receivers(audience, databases)).sum()
    }

    pub(super) fn subscribe(
        &mut self,
        id: u64,
        kind: SubscriptionKind,
        names: &[Bytes],
        mut starts: Vec<Start>,
    ) -> Result<Vec<usize>, Failure> {
        self.check_space(id, kind, names, bytes_of_starts(&starts))?;
        for start in &mut starts {
            self.begin_feed(start);
        }
        let permit = self.subscriptions.charge(bytes_of_starts(&starts));
        let starts = Arc::new(Starts { by_feed: starts, _permit: permit });
        client(&mut self.clients, id).last_starts = Arc::downgrade(&starts);
        Ok(self.add_subscriptions(id, kind, names, starts))
    }

    /// Subscribes from the same moment as the client's last command. `None` if that is impossible.
    pub(super) fn subscribe_with_last(
        &mut self,
        id: u64,
        kind: SubscriptionKind,
        names: &[Bytes],
    ) -> Option<Vec<usize>> {
        let client = &self.clients[&id];
        let starts = client.last_starts.upgrade().filter(|_| client.closed.is_none())?;
        let is_covered = |feed: &Feed| {
            self.feeds[*feed as usize].is_running
                && starts.by_feed.iter().any(|start| start.feed == *feed)
        };
        if !names.iter().flat_map(|name| feeds_of(kind, name)).all(is_covered) {
            return None;
        }
        self.check_space(id, kind, names, 0).ok()?;
        Some(self.add_subscriptions(id, kind, names, starts))
    }

    fn add_subscriptions(
        &mut self,
        id: u64,
        kind: SubscriptionKind,
        names: &[Bytes],
        starts: Arc<Starts>,
    ) -> Vec<usize> {
        let own = &mut client(&mut self.clients, id).names[kind as usize];
        let mut counts = Vec::with_capacity(names.len());
        for name in names {
            // A copy, because the name shares the memory of its command.
            let name = Bytes::copy_from_slice(name);
            if own.insert(name.clone()) {
                for feed in feeds_of(kind, &name) {
                    self.feeds[*feed as usize].subscriptions += 1;
                }
                if kind == SubscriptionKind::Pattern {
                    self.patterns.add(&name);
                }
                let subscription = Subscription {
                    client: id,
                    kind,
                    name: name.clone(),
                    starts: Arc::clone(&starts),
                    has_ended: AtomicBool::new(false),
                    _permit: self.subscriptions.charge(bytes_of(kind, &name)),
                };
                self.audiences[kind as usize].entry(name).or_default().add(subscription);
            }
            counts.push(own.len());
        }
        counts
    }

    fn check_space(
        &self,
        id: u64,
        kind: SubscriptionKind,
        names: &[Bytes],
        start_bytes: usize,
    ) -> Result<(), Failure> {
        let own = &self.clients[&id].names[kind as usize];
        let new = names.iter().filter(|name| !own.contains(*name));
        let bytes: usize = new.map(|name| bytes_of(kind, name)).sum();
        if bytes == 0 || bytes + start_bytes <= self.subscriptions.available() {
            return Ok(());
        }
        let limit = self.subscriptions.bytes_max();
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
            let Ok(at) = audience.find(id) else { continue };
            audience.remove(at).has_ended.store(true, Relaxed);
            client.ended_since_purge += 1;
            if audience.subscriptions.is_empty() {
                audiences.remove(name);
                if kind == SubscriptionKind::Pattern {
                    self.patterns.remove(name);
                }
            }
            for feed in feeds_of(kind, name) {
                self.feeds[*feed as usize].subscriptions -= 1;
            }
        }
        client.purge_if_due();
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
        while let Some(delivery) = client.queue.pop_front() {
            client.unread_bytes -= delivery.content.bytes();
            if delivery.is_wanted() {
                return Poll::Ready(Ok(delivery));
            }
        }
        client.queue.shrink_to(KEPT_DELIVERIES);
        client.waker = Some(cx.waker().clone());
        Poll::Pending
    }

    /// `matched` comes from [`Patterns::matching`]. Returns the number of deliveries.
    pub(super) fn deliver(
        &mut self,
        message: Message,
        key: Option<Key>,
        origin: Origin,
        matched: &[Bytes],
    ) -> usize {
        let content = Arc::new(Content::new(message, key, &self.messages));
        let Message { channel, is_sharded, .. } = &content.message;
        let mut work = 0;
        let mut too_slow = Vec::new();
        let audiences = matching(&self.audiences, channel, *is_sharded, matched);
        for subscription in audiences.flat_map(|audience| &audience.subscriptions) {
            work += 1;
            if !subscription.needs(origin.feed) || !origin.follows(&subscription.starts.by_feed) {
                continue;
            }
            let client = client(&mut self.clients, subscription.client);
            if client.unread_bytes - client.queue.len() * MESSAGE_BYTES >= UNREAD_BYTES_MAX {
                too_slow.push(subscription.client);
            }
            client.unread_bytes += content.bytes();
            client.queue.push_back(Delivery {
                content: Arc::clone(&content),
                subscription: Arc::clone(subscription),
                _permit: self.messages.charge(DELIVERY_BYTES),
            });
            wake(&mut client.waker);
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
        while self.messages.used() > self.messages.bytes_max() + newest_bytes {
            let slowest = self.clients.iter().max_by_key(|(_, client)| client.unread_bytes);
            match slowest {
                Some((&id, client)) if client.unread_bytes > 0 => self.close(id, Closed::TooSlow),
                _ => return,
            }
        }
    }

    pub(super) fn begin_feed(&mut self, start: &mut Start) {
        self.feeds[start.feed as usize].begin(std::mem::take(&mut start.watch_id));
    }

    pub(super) fn has_subscriptions(&self, feed: Feed) -> bool {
        self.feeds[feed as usize].subscriptions > 0
    }

    /// The id from which a stopped feed must start.
    pub(super) fn poll_start(&mut self, feed: Feed, cx: &Context<'_>) -> Poll<Vec<u8>> {
        let state = &mut self.feeds[feed as usize];
        state.waker = Some(cx.waker().clone());
        state.start.take().map_or(Poll::Pending, Poll::Ready)
    }

    pub(super) fn stop_if_unused(&mut self, feed: Feed) -> bool {
        let state = &mut self.feeds[feed as usize];
        let has_trackers = feed == Feed::Keys && !self.trackers.is_empty();
        state.is_running = state.subscriptions > 0 || has_trackers;
        !state.is_running
    }

    /// Stops a feed, and closes the clients that need it.
    pub(super) fn fail(&mut self, feed: Feed, reason: Closed) {
        self.feeds[feed as usize].is_running = false;
        if feed == Feed::Keys {
            self.trackers.close_all(reason);
        }
        let audiences = self.audiences.iter().flat_map(BTreeMap::values);
        let subscriptions = audiences.flat_map(|audience| &audience.subscriptions);
        let affected = subscriptions.filter(|subscription| subscription.needs(feed));
        let ids: BTreeSet<u64> = affected.map(|subscription| subscription.client).collect();
        for id in ids {
            self.close(id, reason);
        }
    }
}

impl Client {
    /// Frees the messages of ended subscriptions.
    fn purge_if_due(&mut self) {
        let has_subscriptions = self.names.iter().any(|names| !names.is_empty());
        if has_subscriptions && self.ended_since_purge * DELIVERIES_PER_PURGE < self.queue.len() {
            return;
        }
        self.ended_since_purge = 0;
        self.queue.retain(Delivery::is_wanted);
        self.queue.shrink_to_fit();
        self.unread_bytes = self.queue.iter().map(|delivery| delivery.content.bytes()).sum();
    }
}

impl Subscription {
    fn needs(&self, feed: Feed) -> bool {
        feeds_of(self.kind, &self.name).contains(&feed)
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
    fn find(&self, client: u64) -> Result<usize, usize> {
        self.subscriptions.binary_search_by_key(&client, |subscription| subscription.client)
    }

    fn add(&mut self, subscription: Subscription) {
        let at = self.find(subscription.client).expect_err("a client has each name once");
        self.subscriptions.insert(at, Arc::new(subscription));
    }

    fn remove(&mut self, at: usize) -> Arc<Subscription> {
        self.subscriptions.shrink_to(4 * self.subscriptions.len().next_power_of_two());
        self.subscriptions.remove(at)
    }

    fn size(&self) -> u64 {
        self.subscriptions.len() as u64
    }
}

impl Delivery {
    fn is_wanted(&self) -> bool {
        !self.subscription.has_ended.load(Relaxed)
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

    /// Whether the message belongs to a database that the user may not use.
    pub fn is_foreign_to(&self, rights: &Rights) -> bool {
        self.message().database.is_some_and(|database| !rights.databases.contains(database))
    }

    /// The user must be allowed to read the key of a notification, or else the channel.
    pub fn is_visible_with(&self, rights: &Rights) -> bool {
        let allows_channel = || rights.allows_channel(KeyAccess::Read, &self.message().channel);
        match &self.content.key {
            Some(key) => {
                rights.allows_key(KeyAccess::Read, key)
                    && (rights.channels.is_none() || allows_channel())
            }
            None => allows_channel(),
        }
    }
}

impl Content {
    fn new(message: Message, key: Option<Key>, pool: &Pool) -> Content {
        let key_bytes = key.as_ref().map_or(0, |key| key.as_bytes().len());
        let bytes = MESSAGE_BYTES + key_bytes + message.channel.len() + message.payload.len();
        Content { message, key, shared_payload: OnceLock::new(), permit: pool.charge(bytes) }
    }

    fn bytes(&self) -> usize {
        self.permit.bytes()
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

fn bytes_of(kind: SubscriptionKind, name: &[u8]) -> usize {
    let factor = if kind == SubscriptionKind::Pattern { PATTERN_FACTOR } else { 1 };
    SUBSCRIPTION_BYTES + factor * name.len()
}

pub(super) fn bytes_of_start(shards: usize) -> usize {
    START_BYTES + shards * size_of::<(Slots, Position)>()
}

fn bytes_of_starts(starts: &[Start]) -> usize {
    starts.iter().map(|start| bytes_of_start(start.positions.len())).sum()
}

/// The memory of a subscription to a channel that has its own `SUBSCRIBE`.
pub fn channel_bytes(name: &[u8], shards: usize) -> usize {
    bytes_of(SubscriptionKind::Channel, name) + bytes_of_start(shards)
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}
