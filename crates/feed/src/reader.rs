//! Lists the keys of some shards, one shard after the other, and follows the changes of the listed
//! keys.
//!
//! A page of the list is from a later position than the keys before it. So it is held back until
//! their changes up to that position are delivered. No snapshot stays open.
//!
//! When slots leave a shard, its history says where they went. The reader follows them there, with
//! the same position.
//!
//! A reader keeps one page of the list (two on long links), and the replies to its requests for
//! changes. These requests share the size of a few pages. Each reply can exceed its size by one
//! value, so the server counts large values for all readers together. A refused reply is requested
//! again.

use crate::bookmark::{self, ShardCursor};
use flotilla_gateway::{Gateway, Pending, TypedRequest, requests};
use flotilla_protocol::migration::Departure;
use flotilla_protocol::request::Failure;
use flotilla_protocol::restore::ShardState;
use flotilla_protocol::step_size::StepSize;
use flotilla_protocol::watch::{
    Filter, KeyChange, ListPage, ListRequest, Listed, Position, WatchRequest, Watched,
};
use flotilla_types::{ClusterId, Instant, Key, NodeId, ShardId, Slots, Timestamp, planted_bug};
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_64;

/// A request stays at the leader after its client has left. So it waits only a few times as long as
/// the reader has existed.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// In addition to the wait.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Between two requests for a shard that has failed, or that had no more changes and must not wait.
pub(crate) const PAUSE: Duration = Duration::from_millis(50);

/// With more requests in flight, each asks for less than a page.
const PAGES_MAX: usize = 4;

/// Invariants: each cursor has a contact with the same index, and is in at most one request.
pub(crate) struct Reader {
    pub(crate) node: Rc<dyn Gateway>,
    /// After the items that were taken.
    pub(crate) cursors: Vec<ShardCursor>,
    /// Later changes are not delivered.
    pub(crate) ends: Option<Vec<Position>>,
    slots: Slots,
    filter: Filter,
    page_bytes: u32,
    /// The pages of lists may grow up to this size.
    pub(crate) list_bytes_max: u32,
    list_size: StepSize,
    seed: u64,
    since: Instant,
    contacts: Vec<Contact>,
    in_flight: Vec<SentRequest>,
    page: Option<(usize, ListPage)>,
    ready: VecDeque<(usize, Update)>,
    /// Rotates the shards of a request, because the first one may fill the reply.
    rounds: usize,
}

/// The state of the requests for one cursor.
#[derive(Clone, Default)]
struct Contact {
    is_busy: bool,
    has_answered: bool,
    /// Its changes go before the list, because the history may drop them.
    has_more: bool,
    not_before: Instant,
    failing_since: Option<Instant>,
    /// A node that does not lead it. If the route still goes there, the shard needs its own
    /// request, which finds the leader.
    refused_by: Option<NodeId>,
    /// The position may not exist: it is from an id, or a replica has not reached it.
    is_in_doubt: bool,
    /// Its list or check was refused, because slots have left. The history says when.
    has_moved: bool,
}

struct SentRequest {
    kind: RequestKind,
    route: NodeId,
    /// Indexes of `cursors`.
    shards: Vec<usize>,
    reply: Pending<Result<Answer, Failure>>,
}

enum Answer {
    Page(ListPage),
    State(ShardState),
    Changes(Vec<Watched>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RequestKind {
    List,
    Check,
    Poll,
    Wait,
}

/// Cursors with the same value share a request for changes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Batch {
    route: NodeId,
    waits: bool,
    /// A cursor that needs its own request.
    only: Option<usize>,
}

/// An update of a cursor that has arrived. It takes effect when the caller takes it.
enum Update {
    Change(Position, KeyChange),
    Advance(Position),
    List(KeyChange),
    EndPage(Listed),
    Expire,
    Move(Departure),
}

pub(crate) enum Item {
    /// A change, or a key of the list.
    Change(KeyChange),
    /// All shards are listed.
    Synced,
    /// Changes of these slots are missing. The caller must list them again.
    Expired(Slots),
}

fn unlisted(node: &dyn Gateway, slots: Slots) -> Vec<ShardCursor> {
    node.slots()
        .parts_of(slots)
        .map(|(shard, slots)| ShardCursor {
            slots,
            shard,
            position: Position(0),
            clock: Timestamp(0),
            listed: Listed::None,
        })
        .collect()
}

/// The parts of a range before and after a hole.
fn outside(range: Slots, hole: Slots) -> impl Iterator<Item = Slots> {
    [Slots { start: 0, end: hole.start }, Slots { start: hole.end, ..Slots::ALL }]
        .into_iter()
        .filter_map(move |side| side.intersection(range))
}

/// An id is valid only for this cluster and filter.
pub(crate) fn seed_of(cluster: ClusterId, filter: &Filter) -> u64 {
    xxh3_64(&borsh::to_vec(&(cluster.0, filter)).expect("lengths are below 4 GiB"))
}

impl Reader {
    pub(crate) fn new(node: Rc<dyn Gateway>, filter: Filter, page_bytes: u32) -> Reader {
        let slots = filter.slot().map_or(Slots::ALL, Slots::only);
        let cursors = unlisted(&*node, slots);
        let seed = seed_of(node.cluster(), &filter);
        Reader {
            since: node.now(),
            contacts: vec![Contact::default(); cursors.len()],
            node,
            cursors,
            ends: None,
            slots,
            filter,
            page_bytes,
            list_bytes_max: 0,
            list_size: StepSize::default(),
            seed,
            in_flight: Vec::new(),
            page: None,
            ready: VecDeque::new(),
            rounds: 0,
        }
    }

    /// Forgets the keys of these slots.
    pub(crate) fn list_again(&mut self, slots: Slots) {
        let kept = self.cursors.iter().flat_map(|cursor| {
            outside(cursor.slots, slots).map(|slots| ShardCursor { slots, ..cursor.clone() })
        });
        let forgotten = unlisted(&*self.node, slots.intersection(self.slots).unwrap_or_default());
        self.set_cursors(kept.chain(forgotten).collect());
    }

    /// Drops the items that were not taken. They are requested again.
    fn set_cursors(&mut self, cursors: Vec<ShardCursor>) {
        let is_in_doubt = self.is_in_doubt();
        self.contacts = vec![Contact::default(); cursors.len()];
        self.cursors = cursors;
        self.ends = None;
        self.in_flight.clear();
        self.page = None;
        self.ready.clear();
        if is_in_doubt {
            self.doubt_cursors();
        }
    }

    /// Handles splits and merges that no history shows.
    fn update_cursors(&mut self) {
        let map = self.node.slots();
        for at in (0..self.cursors.len()).filter(|at| self.contacts[*at].failing_since.is_some()) {
            let ShardCursor { slots, shard, ref listed, .. } = self.cursors[at];
            if *listed == Listed::None && !map.parts_of(slots).eq([(shard, slots)]) {
                return self.list_again(slots);
            }
            if self.node.is_dropped(shard) {
                return self.ready.push_back((at, Update::Expire));
            }
        }
        if self.cursors.len() > map.shard_count() as usize && self.ends.is_none() {
            let mut cursors = self.cursors.clone();
            cursors.sort_by_key(|cursor| cursor.slots);
            cursors.dedup_by(|next, cursor| {
                let is_same = (next.shard, next.position, &next.listed)
                    == (cursor.shard, cursor.position, &cursor.listed);
                if is_same {
                    cursor.slots.end = next.slots.end;
                }
                is_same
            });
            if cursors.len() < self.cursors.len() {
                self.set_cursors(cursors);
            }
        }
    }

    fn follow(&mut self, at: usize, Departure { position, slots, target }: Departure) {
        let before = ShardCursor { position, ..self.cursors[at].clone() };
        for kept in outside(before.slots, slots) {
            self.cursors.push(ShardCursor { slots: kept, ..before.clone() });
            self.contacts.push(Contact::default());
            if let Some(ends) = &mut self.ends {
                ends.push(ends[at]);
            }
        }
        self.cursors[at] = ShardCursor {
            slots: before.slots.intersection(slots).unwrap_or_default(),
            shard: target,
            clock: Timestamp(0),
            ..before
        };
        self.contacts[at] = Contact::default();
        self.page.take_if(|(own, _)| *own == at);
    }

    pub(crate) fn shards(&self) -> impl Iterator<Item = (ShardId, Slots)> {
        self.cursors.iter().map(|cursor| (cursor.shard, cursor.slots))
    }

    pub(crate) fn id(&self) -> Vec<u8> {
        bookmark::encode(&self.cursors, self.seed)
    }

    /// For a new reader. Returns whether the id is valid, and not for many more than `shards`.
    pub(crate) fn resume(&mut self, id: &[u8], shards: u32) -> bool {
        let Some(cursors) = bookmark::decode(id, self.slots, shards, self.seed) else {
            return false;
        };
        self.set_cursors(cursors);
        self.doubt_cursors();
        true
    }

    fn doubt_cursors(&mut self) {
        for (contact, cursor) in self.contacts.iter_mut().zip(&self.cursors) {
            contact.is_in_doubt = cursor.is_dated();
        }
    }

    /// The caller has compared the cursor with the state of its shard.
    pub(crate) fn trust(&mut self, at: usize) {
        self.contacts[at].is_in_doubt = false;
    }

    pub(crate) fn is_in_doubt(&self) -> bool {
        self.contacts.iter().any(|contact| contact.is_in_doubt)
    }

    pub(crate) fn is_synced(&self) -> bool {
        self.cursors.iter().all(|cursor| cursor.listed == Listed::All)
    }

    /// The shards whose requests have failed for this long.
    pub(crate) fn failing_for(&self, time: Duration) -> Vec<ShardId> {
        let is_failing = |contact: &Contact| {
            contact.failing_since.is_some_and(|since| since + time <= self.node.now())
        };
        self.shards()
            .zip(&self.contacts)
            .filter(|(_, contact)| is_failing(contact))
            .map(|((shard, _), _)| shard)
            .collect()
    }

    /// Takes the next item that has arrived.
    pub(crate) fn take(&mut self) -> Option<Item> {
        loop {
            if self.ready.is_empty() {
                self.release_page();
            }
            let (at, update) = self.ready.pop_front()?;
            let cursor = &mut self.cursors[at];
            match update {
                Update::Advance(position) => cursor.position = position,
                Update::Change(position, change) => {
                    cursor.position = position;
                    planted_bug!(
                        self.node,
                        ListedChangesSkipped,
                        if cursor.listed != Listed::All {
                            continue;
                        }
                    );
                    if cursor.listed.contains(&change.key) {
                        return Some(Item::Change(change));
                    }
                }
                Update::List(key) => {
                    cursor.listed = Listed::Through(key.key.clone());
                    return Some(Item::Change(key));
                }
                Update::EndPage(listed) => {
                    cursor.listed = listed;
                    if self.is_synced() {
                        return Some(Item::Synced);
                    }
                }
                Update::Expire => return Some(Item::Expired(cursor.slots)),
                Update::Move(departure) => self.follow(at, departure),
            }
        }
    }

    /// Whether the changes of the keys before the page are delivered, up to its position.
    fn is_page_due(&self) -> bool {
        let Some((at, page)) = &self.page else { return false };
        planted_bug!(self.node, PageBeforeChanges, return true);
        let cursor = &self.cursors[*at];
        cursor.listed == Listed::None || cursor.position == page.position
    }

    fn release_page(&mut self) {
        if self.is_page_due()
            && let Some((at, page)) = self.page.take()
        {
            self.cursors[at].position = page.position;
            self.cursors[at].clock = page.clock;
            self.request_ahead(at, &page.listed);
            let updates =
                page.keys.into_iter().map(Update::List).chain([Update::EndPage(page.listed)]);
            self.ready.extend(updates.map(|update| (at, update)));
        }
    }

    /// On a long link, the next page travels while the caller takes this one.
    fn request_ahead(&mut self, at: usize, listed: &Listed) {
        if self.list_bytes_max > self.page_bytes
            && *listed != Listed::All
            && !self.is_behind()
            && !self.contacts[at].is_busy
            && !self.contacts[at].is_in_doubt
            && let Some(route) = self.node.route_of(self.cursors[at].shard.group())
        {
            self.request_page(at, route, listed.cursor());
        }
    }

    fn is_behind(&self) -> bool {
        self.contacts.iter().any(|contact| contact.has_more && contact.failing_since.is_none())
    }

    /// Waits for one reply, at most until `deadline`. All items must have been taken. It is safe to
    /// drop the future.
    pub(crate) async fn fetch(&mut self, may_wait: bool, deadline: Instant) {
        assert!(self.ready.is_empty(), "these items would be requested twice");
        assert_eq!(self.cursors.len(), self.contacts.len(), "each cursor has a contact");
        self.update_cursors();
        if !self.ready.is_empty() {
            return;
        }
        let retry_at = self.send_requests(may_wait && self.is_synced());
        let mut timer = self.node.sleep_until(retry_at.map_or(deadline, |at| at.min(deadline)));
        let answered = poll_fn(|cx| {
            for (at, sent) in self.in_flight.iter_mut().enumerate() {
                if let Poll::Ready(reply) = sent.reply.as_mut().poll(cx) {
                    return Poll::Ready(Some((at, reply)));
                }
            }
            timer.as_mut().poll(cx).map(|()| None)
        });
        if let Some((at, reply)) = answered.await {
            let sent = self.in_flight.remove(at);
            self.handle_reply(&sent, reply, may_wait && self.is_synced());
        }
    }

    /// The position after which the changes of a cursor are not delivered yet.
    fn end_of(&self, at: usize) -> Option<Position> {
        match &self.page {
            Some((own, page)) if *own == at => Some(page.position),
            _ => self.ends.as_ref().map(|ends| ends[at]),
        }
    }

    /// Returns when a paused shard is due.
    fn send_requests(&mut self, may_wait: bool) -> Option<Instant> {
        let now = self.node.now();
        let mut batches = BTreeMap::<Batch, Vec<usize>>::new();
        // After a split, several lists can be unfinished. The first continues, and the others only
        // follow their changes.
        let listing =
            self.cursors.iter().position(|cursor| matches!(cursor.listed, Listed::Through(_)));
        let mut may_list = !self.is_behind()
            && self.page.is_none()
            && self.in_flight.iter().all(|sent| sent.kind != RequestKind::List);
        for at in 0..self.cursors.len() {
            let cursor = &self.cursors[at];
            let contact = &self.contacts[at];
            let end = self.end_of(at);
            let is_at_end = end.is_some_and(|end| cursor.position >= end);
            if contact.is_busy || contact.not_before > now || is_at_end {
                continue;
            }
            let Some(route) = self.node.route_of(cursor.shard.group()) else {
                self.note_failure(at);
                continue;
            };
            let only_follows = cursor.listed != Listed::None && listing != Some(at);
            if contact.is_in_doubt {
                let slots = if contact.has_moved { Slots::NONE } else { cursor.slots };
                let request = requests::shard_state(cursor.shard, slots);
                self.send(RequestKind::Check, route, vec![at], request, Answer::State);
            } else if only_follows || end.is_some() || contact.has_moved || contact.has_more {
                // A reply must show soon that a shard is back. A client with short connections
                // needs a newer id from each.
                let waits = may_wait && contact.has_answered && contact.failing_since.is_none();
                let only = (contact.refused_by == Some(route)).then_some(at);
                batches.entry(Batch { route, waits, only }).or_default().push(at);
            } else if may_list && listing.is_none_or(|own| own == at) {
                self.request_page(at, route, cursor.listed.cursor());
                may_list = false;
            }
        }
        let requests = (self.in_flight.len() + batches.len()).max(PAGES_MAX);
        let bytes_max = (PAGES_MAX * self.page_bytes as usize).div_ceil(requests) as u32;
        for (batch, shards) in batches {
            self.request_changes(batch, shards, bytes_max);
        }
        let retry_at =
            self.contacts.iter().map(|contact| contact.not_before).filter(|at| *at > now).min();
        debug_assert!(
            self.is_synced() || !self.in_flight.is_empty() || retry_at.is_some(),
            "the list is stuck at {:?}",
            self.cursors
        );
        retry_at
    }

    fn request_page(&mut self, at: usize, route: NodeId, after: Option<Key>) {
        let bytes_max = self.list_size.begin(
            self.page_bytes as usize,
            self.list_bytes_max as usize,
            self.node.now(),
        );
        let cursor = &self.cursors[at];
        let request = ListRequest {
            slots: cursor.slots,
            filter: self.filter.clone(),
            after,
            bytes_max: bytes_max as u32,
            is_for_restore: false,
        };
        let request = requests::list(cursor.shard, request);
        self.send(RequestKind::List, route, vec![at], request, Answer::Page);
    }

    fn request_changes(&mut self, batch: Batch, mut shards: Vec<usize>, bytes_max: u32) {
        let Batch { route, waits, .. } = batch;
        let mut wait = Duration::ZERO;
        if waits {
            wait = (4 * (self.node.now() - self.since)).clamp(PAUSE, WAIT_MAX);
            // One waiting request for each node is enough. The reply to the replaced one is
            // ignored.
            let is_replaced =
                |sent: &mut SentRequest| sent.kind == RequestKind::Wait && sent.route == route;
            shards.extend(self.in_flight.extract_if(.., is_replaced).flat_map(|sent| sent.shards));
        }
        self.rounds += 1;
        let first = xxh3_64(&self.rounds.to_le_bytes()) as usize % shards.len();
        shards.rotate_left(first);
        let cursors = shards.iter().map(|at| &self.cursors[*at]);
        let positions = cursors.map(|cursor| (cursor.shard.group(), cursor.slots, cursor.position));
        let request = WatchRequest {
            filter: self.filter.clone(),
            positions: positions.collect(),
            bytes_max,
            wait_ms: wait.as_millis() as u32,
        };
        let kind = if waits { RequestKind::Wait } else { RequestKind::Poll };
        let request = requests::changes(self.cursors[shards[0]].shard, request);
        self.send(kind, route, shards, request, Answer::Changes);
    }

    fn send<T: 'static>(
        &mut self,
        kind: RequestKind,
        route: NodeId,
        shards: Vec<usize>,
        request: TypedRequest<T>,
        answer: fn(T) -> Answer,
    ) {
        for at in &shards {
            self.contacts[*at].is_busy = true;
        }
        let timeout = if kind == RequestKind::Wait { WAIT_MAX + TIMEOUT } else { TIMEOUT };
        let result = request.send(&*self.node, timeout);
        let reply = Box::pin(async move { result.await.map(answer) });
        self.in_flight.push(SentRequest { kind, route, shards, reply });
    }

    /// Paused shards become due together, so that they share a request.
    fn pause(&mut self, at: usize, time: Duration) {
        let now = self.node.now();
        self.contacts[at].not_before =
            now + (time - Duration::from_nanos(now.as_nanos() % time.as_nanos() as u64));
    }

    fn note_failure(&mut self, at: usize) {
        let now = self.node.now();
        let since = *self.contacts[at].failing_since.get_or_insert(now);
        self.pause(at, if now - since < 20 * PAUSE { PAUSE } else { 10 * PAUSE });
    }

    fn handle_reply(&mut self, sent: &SentRequest, reply: Result<Answer, Failure>, may_wait: bool) {
        for at in &sent.shards {
            self.contacts[*at].is_busy = false;
        }
        let first = sent.shards[0];
        let cursor = &self.cursors[first];
        // The reads are linearizable, so a later position does not exist.
        let is_ahead_of = |position| cursor.listed != Listed::None && cursor.position > position;
        match reply {
            Ok(Answer::Page(page)) if is_ahead_of(page.position) => {
                self.ready.push_back((first, Update::Expire))
            }
            Ok(Answer::Page(page)) => {
                self.contacts[first] = Contact::default();
                self.page = Some((first, page));
            }
            Ok(Answer::State(state)) => {
                // The target of a migration reaches the position only when it opens.
                let is_ahead = is_ahead_of(state.position) && !self.contacts[first].has_moved;
                if is_ahead || cursor.is_undone(&state) {
                    self.ready.push_back((first, Update::Expire));
                }
                self.contacts[first].is_in_doubt = false;
            }
            Ok(Answer::Changes(shards)) => {
                for (at, watched) in sent.shards.iter().zip(shards) {
                    self.handle_watched(*at, watched, sent.route, may_wait);
                }
            }
            Err(failure)
                if failure.is_moved()
                    && matches!(sent.kind, RequestKind::List | RequestKind::Check) =>
            {
                self.contacts[first].has_moved = cursor.listed != Listed::None;
                self.note_failure(first);
            }
            _ => {
                for at in &sent.shards {
                    self.note_failure(*at);
                }
            }
        }
    }

    fn handle_watched(&mut self, at: usize, watched: Watched, route: NodeId, may_wait: bool) {
        let mut limit = self.end_of(at);
        planted_bug!(self.node, ChangesAfterPoint, limit.take_if(|_| self.ends.is_some()));
        match watched {
            Watched::Expired => self.ready.push_back((at, Update::Expire)),
            Watched::Behind => {
                self.contacts[at].is_in_doubt = true;
                self.contacts[at].has_moved = false;
                self.note_failure(at);
            }
            Watched::Changes { changes, end, clock, has_more, leads, departure } => {
                self.cursors[at].clock = clock;
                let end = limit.map_or(end, |limit| limit.min(end));
                let departure = departure.filter(|departure| departure.position == end);
                self.queue_changes(at, changes, end, departure);
                if !leads {
                    self.contacts[at].refused_by = Some(route);
                    return self.note_failure(at);
                }
                self.contacts[at] = Contact {
                    has_answered: true,
                    has_more: has_more && limit != Some(end),
                    ..Contact::default()
                };
                if !may_wait && !has_more && limit != Some(end) {
                    self.pause(at, PAUSE);
                }
            }
        }
    }

    /// Queues the changes up to `end`, and then the update that takes the cursor there.
    fn queue_changes(
        &mut self,
        at: usize,
        mut changes: Vec<(Position, KeyChange)>,
        end: Position,
        departure: Option<Departure>,
    ) {
        planted_bug!(self.node, WatchSkipsToTarget, changes.retain(|_| departure.is_none()));
        if changes.is_empty() && departure.is_none() {
            // The ids of the other shards' changes should include this position already.
            self.cursors[at].position = end;
        }
        changes.retain(|(position, _)| *position <= end);
        if departure.is_none()
            && let Some((position, _)) = changes.last_mut()
        {
            // With the newest id, the client needs no `progress` after it.
            *position = end;
        }
        for (mut position, change) in changes {
            planted_bug!(self.node, IdAheadOfEvents, position = end);
            self.ready.push_back((at, Update::Change(position, change)));
        }
        self.ready.push_back((at, departure.map_or(Update::Advance(end), Update::Move)));
    }
}
