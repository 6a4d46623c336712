//! Runs the first open members of a section, with one batch for each lane.

use super::gets::Gets;
use super::member::Member;
use super::order::{self, Lane};
use super::stride::Progress;
use crate::commit::{self, Values};
use crate::error::BatchError;
use crate::{Service, Session};
use flotilla_api::redis::Value;
use flotilla_commands::{CallRequest, unshare};
use flotilla_types::{Change, Operation, Permit, SMALL_BYTES_MAX};
use futures_util::future::{join, join_all};
use std::borrow::BorrowMut;
use std::cell::Cell;

pub(super) struct Step<'a> {
    /// See [`order::keeps_order`].
    pub(super) keeps_order: bool,
    /// For all its replies. A single member may exceed it.
    pub(super) space: usize,
    /// A call of the connection, without commands.
    pub(super) empty_call: &'a CallRequest,
    /// Whether a slowed cache has refused a single member of the pipeline. Each refusal takes
    /// seconds, so the others then get theirs together.
    pub(super) has_waited_in_vain: &'a Cell<bool>,
    pub(super) session: &'a Session<'a>,
}

impl Step<'_> {
    /// The members that stay open have had no effect, nor has any later one with their keys.
    pub(super) async fn run(
        &self,
        members: &mut [Member],
        count: usize,
        gets: &mut Gets,
    ) -> Progress {
        let mut taken = Vec::with_capacity(count.min(members.len()));
        taken.extend(members.iter_mut().filter(|member| member.is_open()).take(count));
        if taken.len() == 1 {
            Box::pin(self.run_batch(&mut taken, None)).await;
        } else if taken.iter().all(|member| member.is_get) && !self.keeps_order {
            self.run_gets(&mut taken, gets).await;
        } else {
            Box::pin(self.run_lanes(&mut taken, gets)).await;
        }
        let mut progress =
            Progress { taken: taken.len(), answered: 0, reply_bytes: 0, has_errors: false };
        for (at, member) in taken.into_iter().enumerate() {
            let Some((reply, bytes)) = &mut member.reply else { continue };
            // It waits for an earlier member, which may need the pool that counts its values.
            if progress.answered < at {
                unshare(reply);
            }
            progress.answered += 1;
            progress.reply_bytes += *bytes;
            progress.has_errors |= matches!(reply, Value::Error(_));
        }
        progress
    }

    async fn run_lanes(&self, members: &mut [&mut Member], gets: &mut Gets) {
        let service = self.session.service;
        let lanes = order::lanes(members, self.keeps_order, &*service.node);
        let mut of_gets =
            Vec::with_capacity(lanes.iter().filter(|lane| **lane == Lane::Gets).count());
        let mut batches: Vec<(Lane, Vec<&mut Member>)> = Vec::new();
        for (member, lane) in members.iter_mut().zip(lanes) {
            if lane == Lane::Gets {
                of_gets.push(&mut **member);
                continue;
            }
            let at = batches.binary_search_by_key(&lane, |(own, _)| *own).unwrap_or_else(|at| {
                batches.insert(at, (lane, Vec::new()));
                at
            });
            batches[at].1.push(member);
        }
        let space = self.space.checked_div(batches.len());
        let is_only = batches.len() + usize::from(!of_gets.is_empty()) == 1;
        let batches = join_all(batches.iter_mut().map(async |(_, members)| {
            self.run_batch(members, space).await;
            if is_only { None } else { set_aside(members, service) }
        }));
        let gets = async {
            self.run_gets(&mut of_gets, gets).await;
            if is_only { None } else { set_aside(&mut of_gets, service) }
        };
        join(batches, gets).await;
    }

    async fn run_gets(&self, members: &mut [&mut Member], gets: &mut Gets) {
        let open = members.iter_mut().map(|member| &mut **member).collect();
        gets.run(open, self.space.min(self.session.service.reply_share()), self.session).await;
    }

    async fn run_batch(&self, members: &mut [&mut Member], space: Option<usize>) {
        let Step { empty_call, session, .. } = *self;
        let parts = Vec::from_iter(members.iter().map(|member| member.as_part()));
        let result = commit::run_parts(&parts, space, empty_call, session).await;
        let mut is_final = space.is_none();
        if result.as_ref().is_err_and(BatchError::is_of_slowed_cache) {
            self.has_waited_in_vain.update(|has| has || members.len() == 1);
            is_final |= self.has_waited_in_vain.get();
        }
        answer(members, result, is_final, session.service);
    }
}

/// Counts large replies as unread while other members run. Those may wait for the pool that has
/// counted the values so far.
pub(super) fn set_aside(
    members: &mut [impl BorrowMut<Member>],
    service: &Service,
) -> Option<Permit> {
    let bytes = members.iter().map(|member| member.borrow().reply_bytes()).sum();
    if bytes <= SMALL_BYTES_MAX {
        return None;
    }
    for (reply, _) in members.iter_mut().flat_map(|member| &mut member.borrow_mut().reply) {
        unshare(reply);
    }
    Some(service.settings().unread.buffers.charge(bytes))
}

/// Gives the members of a batch their replies. Unless the result is final, those that may succeed
/// in a smaller batch stay open.
fn answer(members: &mut [&mut Member], result: Values, is_final: bool, service: &Service) {
    let error = match result {
        Ok(values) => {
            let mut values = values.into_iter();
            return members.iter_mut().for_each(|one| one.set_reply(one.reply_from(&mut values)));
        }
        Err(error) => error,
    };
    let may_succeed = !is_final && (error.may_succeed_alone(members.len()) || error.lacks_space());
    // Other shards may have space.
    let is_full = error.is_disk_full()
        && members.iter().all(|member| member.shard.is_some() && member.shard == members[0].shard);
    for member in members {
        let mut writes = member.last.parsed.operations().iter().filter_map(Operation::mutation);
        if !may_succeed || (is_full && writes.any(|one| one.change != Change::Delete)) {
            member.set_reply(error.clone().reply(service));
        }
    }
}
