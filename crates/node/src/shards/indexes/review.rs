//! Reads all definitions, and adds or drops indexes until the shards led here agree with them.
//!
//! A node does that on request, and regularly while any of its replicas has an index. So a cluster
//! without indexes sends nothing. A late review costs time, but never a result.

use super::pace::Review;
use super::{propose, send};
use crate::shards::replica::table::Replicas;
use crate::turn::{Context, Turn};
use bytes::Bytes;
use flotilla_protocol::request::{Reply, Request};
use flotilla_protocol::transaction::{ShardRead, ShardReply};
use flotilla_protocol::watch::{Filter, ListPage, ListRequest, Listed};
use flotilla_search::Definition;
use flotilla_types::index::{IndexId, IndexStep, ShardIndex};
use flotilla_types::{GroupId, Instant, KeyRange, Purpose, Slots, Space};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(3);
/// Between two reviews, however often they are requested.
const PAUSE: Duration = Duration::from_millis(50);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const PAGE_TIME_MAX: Duration = Duration::from_secs(10);
const PAGE_BYTES: u32 = 64 << 10;
/// The indexes without room that a node reports.
const NAMED_MAX: usize = 1_000;

#[derive(Debug, Default)]
pub(super) struct Reviews {
    is_requested: bool,
    /// The earliest time of the next one, and its time without a request.
    not_before: Instant,
    due_at: Instant,
    running: Option<Pass>,
    /// The indexes for which some shard had no room in the last one.
    pub(super) without_room: BTreeSet<(Space, Bytes)>,
}

/// It adds the indexes of one page before it reads the next one.
#[derive(Debug)]
struct Pass {
    /// The shards that were ready at its beginning.
    groups: Vec<GroupId>,
    /// With the rules of their terms.
    defined: BTreeMap<IndexId, u8>,
    without_room: BTreeSet<(Space, Bytes)>,
    listed: Listed,
    /// The numbers of its requests.
    awaited: BTreeSet<u64>,
    page_request: u64,
    until: Instant,
    has_failed: bool,
}

impl Reviews {
    pub(super) fn request(&mut self) {
        self.is_requested = true;
    }

    pub(super) fn is_idle(&self) -> bool {
        !self.is_requested && self.running.is_none() && self.without_room.is_empty()
    }

    pub(super) fn awaits(&self, number: u64) -> bool {
        self.running.as_ref().is_some_and(|pass| pass.awaited.contains(&number))
    }

    /// Begins a review if one is due. `is_active`: a replica on this node has an index.
    pub(super) fn advance(
        &mut self,
        is_active: bool,
        replicas: &mut Replicas,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let now = cx.now.instant;
        if self.running.as_ref().is_some_and(|pass| pass.until <= now) {
            self.fail(now);
        }
        let mut groups = Vec::new();
        let mut is_awaited = false;
        let is_regular = is_active || !self.without_room.is_empty();
        let mut is_due = self.is_requested || is_regular && self.due_at <= now;
        for (&group, replica) in replicas.iter_mut() {
            let may_index = replica.may_index(cx);
            let Some(leader) = replica.leader.as_mut() else { continue };
            if !may_index {
                is_awaited |= leader.indexer.review == Review::Due;
                continue;
            }
            // The new shard of a split learns its indexes in this way.
            if is_active && leader.indexer.review != Review::Done {
                leader.indexer.review = Review::Due;
            }
            is_due |= leader.indexer.review == Review::Due;
            groups.push(group);
        }
        if groups.is_empty() {
            self.without_room.clear();
        }
        if !is_due || groups.is_empty() || self.running.is_some() || now < self.not_before {
            return;
        }
        // The request stays for a shard that is not ready yet.
        self.is_requested = is_awaited && !is_active;
        let pass = self.running.insert(Pass {
            groups,
            defined: BTreeMap::new(),
            without_room: BTreeSet::new(),
            listed: Listed::None,
            awaited: BTreeSet::new(),
            page_request: 0,
            until: now,
            has_failed: false,
        });
        pass.read_page(cx, turn);
    }

    pub(super) fn handle_reply(
        &mut self,
        number: u64,
        reply: Reply,
        replicas: &mut Replicas,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let now = cx.now.instant;
        let Some(mut pass) = self.running.take() else { return };
        pass.awaited.remove(&number);
        match reply {
            Reply::Shard(ShardReply::Listed(page)) => pass.add_indexes(page, replicas, turn),
            Reply::Absent => {}
            // One shard that refuses its step must not keep the others from theirs.
            _ if number != pass.page_request => pass.has_failed = true,
            _ => return self.fail(now),
        }
        if pass.awaited.is_empty() {
            if pass.listed == Listed::All {
                return self.end(&pass, replicas, now, turn);
            }
            pass.read_page(cx, turn);
        }
        self.running = Some(pass);
    }

    fn end(&mut self, pass: &Pass, replicas: &mut Replicas, now: Instant, turn: &mut Turn) {
        let has_other_rules = |ShardIndex { scope, .. }: &ShardIndex| {
            pass.defined.get(&scope.id).is_some_and(|rules| *rules != scope.term_rules)
        };
        let is_obsolete = |(_, index): &(u32, &ShardIndex)| {
            !pass.defined.contains_key(&index.scope.id) || has_other_rules(index)
        };
        // An index with other rules is dropped now, and the next review adds it again.
        let mut must_repeat = pass.has_failed;
        for group in &pass.groups {
            let Some(replica) = replicas.get_mut(group) else { continue };
            must_repeat |= replica.indexes().live().any(|(_, index)| has_other_rules(index));
            let obsolete = replica.indexes().live().filter(is_obsolete);
            let numbers: Vec<u32> = obsolete.map(|(number, _)| number).collect();
            if !numbers.is_empty() {
                propose(*group, IndexStep::Drop(numbers), now + PAGE_TIME_MAX, turn);
            }
            if let Some(leader) = &mut replica.leader {
                leader.indexer.review = Review::Done;
            }
        }
        self.without_room.clone_from(&pass.without_room);
        self.due_at = now + INTERVAL;
        self.not_before = now + PAUSE;
        if must_repeat {
            self.fail(now);
        }
    }

    fn fail(&mut self, now: Instant) {
        self.running = None;
        self.is_requested = true;
        self.not_before = now + RETRY_PAUSE;
    }
}

impl Pass {
    fn read_page(&mut self, cx: &Context, turn: &mut Turn) {
        let prefix = KeyRange::of_purpose(Purpose::Index).start;
        let list = ShardRead::List(ListRequest {
            slots: Slots::only(Definition::SLOT),
            filter: Filter { prefix, ..Filter::all(Space::INTERNAL.into()) },
            after: self.listed.cursor(),
            bytes_max: PAGE_BYTES,
            is_for_restore: false,
        });
        let group = cx.group_of(&Definition::key_of(Space::DEFAULT, &[]));
        self.until = cx.now.instant + PAGE_TIME_MAX;
        self.page_request = send(Request::ReadShard(group, Arc::new(list)), self.until, turn);
        self.awaited.insert(self.page_request);
    }

    fn add_indexes(&mut self, page: ListPage, replicas: &Replicas, turn: &mut Turn) {
        let mut scopes = Vec::new();
        for row in page.keys {
            if let Ok(definition) = Definition::decode(&row.key, row.value.clone()) {
                let scope = definition.scope();
                self.defined.insert(scope.id, scope.term_rules);
                scopes.push((scope, row.value));
            }
        }
        self.listed = page.listed;
        for group in &self.groups {
            let Some(replica) = replicas.get(group) else { continue };
            let indexes = replica.indexes();
            let lacking = scopes.iter().filter(|(scope, _)| indexes.find(scope.id).is_none());
            let lacking: Vec<_> = lacking.cloned().collect();
            if !indexes.has_room() {
                let named = lacking.iter().take(NAMED_MAX - self.without_room.len());
                let name_of = |name| Bytes::copy_from_slice(name);
                self.without_room.extend(named.map(|(own, _)| (own.database, name_of(&own.name))));
            } else if !lacking.is_empty() {
                self.awaited.insert(propose(*group, IndexStep::Add(lacking), self.until, turn));
            }
        }
    }
}
