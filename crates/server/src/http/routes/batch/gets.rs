//! The gets of a batch. No large value is read before its memory is reserved.
//!
//! A get first asks the shard for a value of limited size. For a larger one, the shard returns only
//! the length, and a second request reads the value if the response has space for it. Gets of
//! one shard first try a common request, which is enough for small values.

use super::{Batch, Chain, Job, JobEnd, result_of};
use crate::listener::node::Backend;
use crate::runtime::unread_replies::too_many_unread;
use flotilla_api::http::BatchOp;
use flotilla_protocol::access::KeyAccess;
use flotilla_protocol::request::{Failure, FailureReason, Reply, Request};
use flotilla_protocol::transaction::{Part, ShardRead, ShardReply};
use flotilla_types::{Key, Operation, OperationResult, Transaction};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(super) const PARALLEL_MAX: usize = 64;
/// Total size of the values in a response. Gets that would exceed it fail with 413.
const VALUES_BYTES_MAX: usize = 16 << 20;
/// The largest value that the first request returns.
const FIRST_BYTES_MAX: usize = 64 << 10;
/// Limits of a common request. The time is short, because one locked key delays all others.
const COMMON_GETS_MAX: usize = 16;
const COMMON_TIME_MAX: Duration = Duration::from_millis(250);

impl<B: Backend> Batch<B> {
    pub(super) fn combine_gets(&self, chains: Vec<Chain>) -> VecDeque<Job> {
        let may_read = |key: &Key| self.caller.rights.allows_key(KeyAccess::Read, key.as_bytes());
        let mut jobs = VecDeque::new();
        let mut last_of_group = BTreeMap::new();
        for chain in chains {
            let (place, key) = match &chain[..] {
                [(place, BatchOp::Get { key })] if may_read(key) => (*place, key.clone()),
                _ => {
                    jobs.push_back(Job::Chain(chain));
                    continue;
                }
            };
            let group = self.backend.group_of(&key);
            match last_of_group.get(&group).and_then(|at| jobs.get_mut(*at)) {
                Some(Job::Gets(gets)) if gets.len() < COMMON_GETS_MAX => gets.push((place, key)),
                _ => {
                    last_of_group.insert(group, jobs.len());
                    jobs.push_back(Job::Gets(vec![(place, key)]));
                }
            }
        }
        jobs
    }

    /// After any refusal, each get runs alone, so that it succeeds or fails alone.
    pub(super) async fn get_together(self: Rc<Self>, gets: Vec<(usize, Key)>) -> JobEnd {
        let _turn = self.gets.acquire().await;
        let now = Instant::now();
        let time = COMMON_TIME_MAX.min(self.deadline.saturating_duration_since(now) / 4);
        let request = self.limited_read(gets.iter().map(|(_, key)| key));
        let reply = self.send_until(request, now + time).await;
        let Reply::Shard(ShardReply::Read { vote: Some(vote), .. }) = reply else {
            let alone = |(place, key)| Job::Chain(vec![(place, BatchOp::Get { key })]);
            return JobEnd::Divided(gets.into_iter().map(alone).collect());
        };
        let mut done = Vec::with_capacity(gets.len());
        for ((place, _), result) in gets.into_iter().zip(vote.then) {
            let reply = self.keep(reply_of(result)).unwrap_or_else(Reply::Failed);
            done.push((place, result_of(reply, false)));
        }
        JobEnd::Results(done)
    }

    pub(super) async fn get(&self, key: Key) -> Reply {
        let _turn = self.gets.acquire().await;
        self.read_within_limits(key).await.unwrap_or_else(Reply::Failed)
    }

    async fn read_within_limits(&self, key: Key) -> Result<Reply, Failure> {
        let reply = match self.send(self.limited_read([&key])).await {
            Reply::Shard(ShardReply::Read { vote: Some(mut vote), .. }) if vote.then.len() == 1 => {
                reply_of(vote.then.remove(0))
            }
            Reply::Shard(ShardReply::NeedsSpace(bytes)) => {
                self.reserve(bytes as usize)?;
                let reply = self.send(Request::Get { key }).await;
                // The value may have changed since.
                self.release(bytes as usize);
                reply
            }
            Reply::Failed(failure) if Instant::now() >= self.deadline => return Err(failure),
            // Only a plain get follows its key to another shard, and waits for a new leader.
            _ => self.send(Request::Get { key }).await,
        };
        self.keep(reply)
    }

    fn keep(&self, reply: Reply) -> Result<Reply, Failure> {
        self.reserve(reply.value_bytes())?;
        Ok(reply)
    }

    /// There is at least one key, and all are in one shard.
    fn limited_read<'a>(&self, keys: impl IntoIterator<Item = &'a Key>) -> Request {
        let gets: Vec<_> = keys.into_iter().cloned().map(Operation::Get).collect();
        let group = self.backend.group_of(gets[0].key());
        let bytes_left = VALUES_BYTES_MAX - self.space.borrow().bytes();
        let part = Part {
            transaction: Transaction::of(gets),
            value_bytes_max: bytes_left.min(FIRST_BYTES_MAX) as u32,
            ..Part::default()
        };
        let read = ShardRead::Part { part, known: None };
        Request::ReadShard(group, Arc::new(read))
    }

    fn reserve(&self, bytes: usize) -> Result<(), Failure> {
        let mut space = self.space.borrow_mut();
        let total = space.bytes().saturating_add(bytes);
        if total > VALUES_BYTES_MAX {
            let detail = format!(
                "the values of this batch exceed {VALUES_BYTES_MAX} bytes: get this key separately"
            );
            return Err(Failure::not_applied(FailureReason::TooLarge, detail));
        }
        if space.resize(total) { Ok(()) } else { Err(too_many_unread()) }
    }

    fn release(&self, bytes: usize) {
        let mut space = self.space.borrow_mut();
        let rest = space.bytes() - bytes;
        space.resize(rest);
    }
}

fn reply_of(result: OperationResult) -> Reply {
    match result {
        OperationResult::Value { version, tag, value, expires_at } => {
            Reply::Value { version, tag, value, expires_at }
        }
        _ => Reply::Absent,
    }
}
