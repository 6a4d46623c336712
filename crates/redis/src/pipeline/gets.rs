//! Answers the gets of a step: from the batches that connections share (decision 72), and with a
//! request each for the large, locked or cold keys that those leave out.
//!
//! Neither request can be given a space. So the size of the last values sets how many are sent.

use super::member::Member;
use crate::{Service, Session};
use flotilla_commands::Parsed;
use flotilla_gateway::requests;
use flotilla_protocol::request::Failure;
use flotilla_types::{Feature, Key, Operation, OperationResult, SMALL_BYTES_MAX, ShardId};
use futures_util::future::{Either, select};
use std::collections::BTreeSet;
use std::pin::pin;

/// Larger values cost more than their requests.
const BATCHED_BYTES_MAX: usize = 4 << 10;
/// The requests of one round: at most, and before any size is known.
const SINGLES_MAX: usize = 64;
const SINGLES_FIRST: usize = 8;
/// After a key that a batch has left out, this many short steps try none.
const UNBATCHED_STEPS: u8 = 4;

#[derive(Default)]
pub(super) struct Gets {
    /// The mean of the last round.
    value_bytes: Option<usize>,
    unbatched_steps: u8,
}

/// The gets that are sent together.
struct Round<'a> {
    service: &'a Service,
    /// What is left of the step's space. The last reply may exceed it.
    space: usize,
    answered: usize,
    bytes: usize,
}

impl Gets {
    /// The members whose values do not fit stay open.
    pub(super) async fn run(
        &mut self,
        mut open: Vec<&mut Member>,
        mut space: usize,
        session: &Session<'_>,
    ) {
        let service = session.service;
        let buffers = &service.settings().unread.buffers;
        let mut may_batch = (self.unbatched_steps == 0 || open.len() > SINGLES_MAX)
            && service.node.allows(Feature::GetBatches);
        self.unbatched_steps = self.unbatched_steps.saturating_sub(1);
        let mut permits = Vec::new();
        while !open.is_empty() && space > 0 {
            // Small values are never refused. So while memory is short, few are read at a time.
            let room =
                if service.unread().is_crowded() { 0 } else { space.min(buffers.available()) };
            let value_bytes =
                self.value_bytes.unwrap_or((room / SINGLES_FIRST).max(SMALL_BYTES_MAX));
            let count = (room.max(SMALL_BYTES_MAX) / value_bytes).clamp(1, open.len());
            let uncounted_bytes = count * value_bytes.min(SMALL_BYTES_MAX);
            permits.extend(
                (uncounted_bytes > SMALL_BYTES_MAX).then(|| buffers.charge(uncounted_bytes)),
            );

            let mut round = Round { service, space, answered: 0, bytes: 0 };
            // A shared batch cannot end with one client, so a closed connection sends its own gets.
            if may_batch
                && count > 1
                && value_bytes <= BATCHED_BYTES_MAX
                && !session.presence.is_closed()
            {
                if !round.run_batched(&mut open[..count], value_bytes, session).await {
                    may_batch = false;
                    self.unbatched_steps = UNBATCHED_STEPS;
                }
            } else {
                let count_max = if room == 0 { 1 } else { SINGLES_MAX };
                Box::pin(round.run_singly(&mut open[..count.min(count_max)])).await;
            }
            self.value_bytes = round.bytes.checked_div(round.answered).or(self.value_bytes);
            open.retain(|member| member.is_open());
            // The next step has room for a whole round.
            space = if round.bytes > round.space { 0 } else { round.space };
        }
    }
}

fn get_of<'a>(member: &'a &mut Member) -> (ShardId, &'a Key) {
    match (member.shard, member.last.parsed.operations()) {
        (Some(shard), [Operation::Get(key)]) => (shard, key),
        _ => unreachable!("this lane has only gets"),
    }
}

impl Round<'_> {
    /// Returns whether the batches have answered all keys.
    async fn run_batched(
        &mut self,
        members: &mut [&mut Member],
        value_bytes: usize,
        session: &Session<'_>,
    ) -> bool {
        let joined =
            self.service.join_batches(&Vec::from_iter(members.iter().map(get_of)), value_bytes);
        self.service.send_batches().await;
        let mut left_out = BTreeSet::new();
        for (get, member) in joined.iter().zip(members) {
            if let Some(answer) = get.pending_answer()
                && let Either::Right(_) = select(answer, pin!(session.presence.closed())).await
            {
                return false;
            }
            // A later get of a key must not return an older value.
            let is_behind = !left_out.is_empty() && left_out.contains(get_of(member).1);
            match get.result() {
                Some(result) if !is_behind => self.answer(member, result),
                _ => drop(left_out.insert(get_of(member).1.clone())),
            }
        }
        left_out.is_empty()
    }

    /// The gets of one key share a request.
    async fn run_singly(&mut self, members: &mut [&mut Member]) {
        let service = self.service;
        let mut keys: Vec<&Key> = Vec::new();
        let mut places = Vec::new();
        for (_, key) in members.iter().map(get_of) {
            places.push(keys.iter().position(|other| *other == key).unwrap_or_else(|| {
                keys.push(key);
                keys.len() - 1
            }));
        }
        let send = |key: &Key| service.send(requests::run(vec![Operation::Get(key.clone())]));
        let mut results = Vec::new();
        for sent in Vec::from_iter(keys.into_iter().map(send)) {
            results.push(sent.await.map(|mut read| read.results.remove(0)));
        }
        for (member, at) in members.iter_mut().zip(places) {
            if results[at].as_ref().is_err_and(Failure::lacks_space) {
                // Its size is unknown, so it counts as all of the space.
                self.bytes += std::mem::take(&mut self.space);
                self.answered += 1;
                return;
            }
            self.answer(member, results[at].as_ref());
        }
    }

    fn answer(&mut self, member: &mut Member, result: Result<&OperationResult, &Failure>) {
        let Parsed::Keys(plan) = &member.last.parsed else { unreachable!("a get has a plan") };
        if self.space == 0 {
            return;
        }
        member.set_reply(match result {
            Ok(result) => self.service.reply(plan.shape.clone(), std::slice::from_ref(result)),
            Err(failure) => self.service.failure_reply(failure.clone()),
        });
        self.space = self.space.saturating_sub(member.reply_bytes());
        self.bytes += member.reply_bytes();
        self.answered += 1;
    }
}
