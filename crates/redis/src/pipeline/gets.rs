//! Answers the gets of a step from the batches that connections share (decision 72). With
//! `--parallel-pipelines`, the large, locked or cold keys that those leave out get a request each.
//!
//! Neither request can be given a space. So the size of the last values sets how many are sent.

use super::member::Member;
use super::pause::Pause;
use crate::batches::{Joiner, Place, Route, Routing};
use crate::requests::RETRY_TIME_MIN;
use crate::{Service, Session};
use flotilla_commands::{Parsed, Plan};
use flotilla_gateway::requests;
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_types::{
    Feature, IdSet, Key, KeyAccess, Operation, OperationResult, Permit, SMALL_BYTES_MAX, ShardId,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Larger values cost more than their requests.
pub(super) const BATCHED_BYTES_MAX: usize = 4 << 10;
/// The requests of one round: at most, and before any size is known.
const SINGLES_MAX: usize = 64;
const SINGLES_FIRST: usize = 8;

#[derive(Default)]
pub(super) struct Gets {
    /// The mean of the last round.
    value_bytes: Option<usize>,
    pub(super) pause: Pause,
    /// Whether the pause covers the current run.
    is_paused: bool,
    /// For the small values in flight, which no other pool counts.
    permits: Vec<Permit>,
}

/// The gets to send next.
struct RoundSize {
    count: usize,
    /// What each value is expected to have.
    value_bytes: usize,
    is_memory_short: bool,
}

/// What the gets of a round have got.
#[derive(Default)]
pub(super) struct Answered {
    count: usize,
    bytes: usize,
    /// Whether a batch has left a command open.
    has_missed: bool,
    /// The longest time for which such a command has waited in a refused batch.
    pub(super) waited: Duration,
    /// The shards that have not answered a single get in time.
    failed_shards: BTreeMap<Option<ShardId>, Failure>,
}

impl Gets {
    /// Call this before each run of the pipeline.
    pub(super) fn begin_run(&mut self) {
        self.is_paused = self.pause.is_on();
        self.pause.count_run();
    }

    /// Sends the gets in one batch, if they suit one. It may answer only the first ones, or none.
    /// Returns how long the others have waited.
    pub(super) async fn run_together(
        &mut self,
        members: &mut [&mut Member],
        space: usize,
        session: &Session<'_>,
    ) -> Duration {
        let service = session.service;
        let waited = service.time_spent.get();
        let size = self.size_of_round(members.len(), space, service);
        let is_paused = self.is_paused || self.pause.is_on();
        // A batch would get a whole timeout again. The close of its client could end it for all.
        let may_batch = waited < RETRY_TIME_MIN && !session.presence.is_closed();
        if is_paused || !may_batch || size.count < members.len() || !size.suits_batches() {
            return waited;
        }
        self.charge(&size, service);
        let route = Route::of(&IdSet::from_iter(members.iter().filter_map(|member| member.shard)));
        let routing = Routing::Together(route);
        let answered = run_batched(members, routing, size.value_bytes, space, session).await;
        self.release();
        if answered.has_missed {
            self.pause.note_miss();
        } else {
            self.pause.note_success();
        }
        waited + answered.waited
    }

    /// Learns the size of the values from the gets that have their replies.
    pub(super) fn note_replies(&mut self, members: &[&mut Member]) {
        let count = members.iter().filter(|member| !member.is_open()).count();
        let bytes: usize = members.iter().map(|member| member.reply_bytes()).sum();
        self.value_bytes = bytes.checked_div(count).or(self.value_bytes);
    }

    /// Runs the gets in parallel. The members whose values do not fit stay open.
    pub(super) async fn run(
        &mut self,
        mut open: Vec<&mut Member>,
        mut space: usize,
        session: &Session<'_>,
    ) {
        let service = session.service;
        let is_paused = self.is_paused || self.pause.is_on();
        let mut may_batch = !is_paused || open.len() > SINGLES_MAX;
        let mut waited = service.time_spent.get();
        // A batch would get a whole timeout again.
        may_batch &= waited < RETRY_TIME_MIN;
        while !open.is_empty() && space > 0 {
            let size = self.size_of_round(open.len(), space, service);
            self.charge(&size, service);
            let members = &mut open[..size.count];
            // The close of its client could end the batches of all others.
            let answered = if may_batch && size.suits_batches() && !session.presence.is_closed() {
                let routing = Routing::ByKey(&service.node.slots());
                let answered =
                    run_batched(members, routing, size.value_bytes, space, session).await;
                if answered.has_missed {
                    may_batch = false;
                    waited += answered.waited;
                    self.pause.note_miss_of_several();
                } else {
                    self.pause.note_success();
                }
                answered
            } else {
                let count = size.count.min(if size.is_memory_short { 1 } else { SINGLES_MAX });
                let singles = run_singly(&mut members[..count], space, service);
                Box::pin(service.after_waiting(waited, singles)).await
            };
            self.value_bytes = answered.bytes.checked_div(answered.count).or(self.value_bytes);
            // Further rounds would each wait as long again.
            for member in open.iter_mut().filter(|member| member.is_open()) {
                if let Some(failure) = answered.failed_shards.get(&member.shard) {
                    member.set_reply(service.failure_reply(failure.clone()));
                }
            }
            open.retain(|member| member.is_open());
            space = space.saturating_sub(answered.bytes);
            // The next step has room for a whole round.
            if answered.bytes > space {
                break;
            }
        }
        self.release();
    }

    /// If so many gets can join the batches in one round, counts their memory until
    /// [`Gets::release`], and returns the size that each value is expected to have.
    pub(super) fn join_whole(&mut self, count: usize, service: &Service) -> Option<usize> {
        let size = self.size_of_round(count, service.space_of_gets(), service);
        if size.count < count || !size.suits_batches() {
            return None;
        }
        self.charge(&size, service);
        Some(size.value_bytes)
    }

    /// Batches have answered all gets that [joined them](Gets::join_whole).
    pub(super) fn note_batched(&mut self, count: usize, reply_bytes: usize) {
        self.value_bytes = Some(reply_bytes / count);
        self.pause.note_success();
    }

    pub(super) fn release(&mut self) {
        self.permits.clear();
    }

    fn size_of_round(&self, open: usize, space: usize, service: &Service) -> RoundSize {
        // Small values are never refused. So while memory is short, few are read at a time.
        let available = service.settings().unread.buffers.available();
        let room = if service.unread().is_crowded() { 0 } else { space.min(available) };
        let value_bytes = self.value_bytes.unwrap_or((room / SINGLES_FIRST).max(SMALL_BYTES_MAX));
        let count = (room.max(SMALL_BYTES_MAX) / value_bytes).clamp(1, open);
        RoundSize { count, value_bytes, is_memory_short: room == 0 }
    }

    fn charge(&mut self, size: &RoundSize, service: &Service) {
        let uncounted_bytes = size.count * size.value_bytes.min(SMALL_BYTES_MAX);
        if uncounted_bytes > SMALL_BYTES_MAX {
            self.permits.push(service.settings().unread.buffers.charge(uncounted_bytes));
        }
    }
}

impl RoundSize {
    fn suits_batches(&self) -> bool {
        self.count > 1 && self.value_bytes <= BATCHED_BYTES_MAX
    }
}

fn plan_of(member: &Member) -> &Plan {
    let Parsed::Keys(plan) = &member.last.parsed else { unreachable!("it is a get or a set") };
    plan
}

fn key_of(member: &Member) -> &Key {
    plan_of(member).operations[0].key()
}

async fn run_batched(
    members: &mut [&mut Member],
    routing: Routing<'_>,
    value_bytes: usize,
    space: usize,
    session: &Session<'_>,
) -> Answered {
    let service = session.service;
    let waiter = session.presence.waiter();
    let mut places = Vec::with_capacity(members.len());
    let keys = members.iter().map(|member| key_of(member)).map(|key| (key.space(), key.as_bytes()));
    let allows_long_batch = service.node.allows(Feature::OrderedPipelines);
    let joiner = Joiner { waiter, routing, allows_long_batch, places: &mut places };
    service.batches.join_gets(keys, value_bytes, joiner);
    waiter.answered().await;
    answer_members(members.iter_mut().map(|member| &mut **member).zip(&places), space, service)
}

/// Gives members the replies that their batches have. The last reply may exceed the space.
pub(super) fn answer_members<'a>(
    members: impl Iterator<Item = (&'a mut Member, &'a Place)>,
    space: usize,
    service: &Service,
) -> Answered {
    let mut answered = Answered::default();
    let mut left_out = BTreeSet::new();
    let keeps_order = !service.allows_parallel(KeyAccess::Read);
    for (member, place) in members {
        if answered.bytes >= space {
            break;
        }
        // A later get of a key must not return an older value. The puts of a key share a batch.
        let is_behind = !left_out.is_empty() && left_out.contains(key_of(member));
        let reply = if is_behind { None } else { place.reply(&plan_of(member).shape, service) };
        if let Some(reply) = reply {
            member.set_reply(reply);
            answered.add(member);
        } else {
            left_out.insert(key_of(member).clone());
            answered.waited = answered.waited.max(place.time_in_vain());
            // The later values would be older than its own.
            if keeps_order && member.is_get {
                break;
            }
        }
    }
    answered.has_missed = !left_out.is_empty();
    answered
}

/// The gets of one key share a request. The last reply may exceed the space.
async fn run_singly(members: &mut [&mut Member], space: usize, service: &Service) -> Answered {
    let mut keys: Vec<&Key> = Vec::new();
    let mut places = Vec::new();
    for key in members.iter().map(|member| key_of(member)) {
        places.push(keys.iter().position(|other| *other == key).unwrap_or_else(|| {
            keys.push(key);
            keys.len() - 1
        }));
    }
    let send = |key: &Key| service.send(requests::run(vec![Operation::Get(key.clone())]));
    let mut results: Vec<Result<OperationResult, Failure>> = Vec::new();
    for sent in Vec::from_iter(keys.into_iter().map(send)) {
        results.push(sent.await.map(|mut read| read.results.remove(0)));
    }
    let mut answered = Answered::default();
    for (member, at) in members.iter_mut().zip(places) {
        let reply = match &results[at] {
            Err(failure) if failure.lacks_space() => {
                // Its size is unknown, so it counts as all of the space.
                answered.bytes = answered.bytes.max(space);
                answered.count += 1;
                break;
            }
            _ if answered.bytes >= space => continue,
            Ok(result) => {
                service.reply(plan_of(member).shape.clone(), std::slice::from_ref(result))
            }
            Err(failure) => {
                if matches!(failure.reason, FailureReason::NoQuorum | FailureReason::Timeout) {
                    answered.failed_shards.entry(member.shard).or_insert_with(|| failure.clone());
                }
                service.failure_reply(failure.clone())
            }
        };
        member.set_reply(reply);
        answered.add(member);
    }
    answered
}

impl Answered {
    fn add(&mut self, member: &Member) {
        self.count += 1;
        self.bytes += member.reply_bytes();
    }
}
