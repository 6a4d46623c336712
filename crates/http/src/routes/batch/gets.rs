//! The gets of a batch. No large value is read before its memory is reserved.
//!
//! A get first asks the shard for a value of limited size. For a larger one, the shard returns only
//! the length, and a second request reads the value if the response has space for it. Gets of
//! one shard first try a common request, which is enough for small values.

use super::{Batch, Chain, Job, JobEnd, absent, failed};
use crate::response::problem_of;
use flotilla_api::http::{BatchOp, BatchResult};
use flotilla_gateway::requests::{LimitedRows, Row};
use flotilla_gateway::{TypedRequest, requests};
use flotilla_protocol::access::KeyAccess;
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_types::Key;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::{Duration, Instant};

pub(super) const PARALLEL_MAX: usize = 64;
/// Total size of the values in a response. Gets that would exceed it fail with 413.
const VALUES_BYTES_MAX: usize = 16 << 20;
/// The largest value that the first request returns.
const FIRST_BYTES_MAX: usize = 64 << 10;
/// Limits of a common request. The time is short, because one locked key delays all others.
const COMMON_GETS_MAX: usize = 16;
const COMMON_TIME_MAX: Duration = Duration::from_millis(250);

impl Batch {
    pub(super) fn combine_gets(&self, chains: Vec<Chain>) -> VecDeque<Job> {
        let may_read = |key: &Key| self.caller.rights.allows_key(KeyAccess::Read, key);
        let slots = self.node.slots();
        let mut jobs = VecDeque::new();
        let mut last_of_shard = BTreeMap::new();
        for chain in chains {
            let (place, key) = match &chain[..] {
                [(place, BatchOp::Get { key })] if may_read(key) => (*place, key.clone()),
                _ => {
                    jobs.push_back(Job::Chain(chain));
                    continue;
                }
            };
            let shard = slots.shard_of(&key);
            match last_of_shard.get(&shard).and_then(|at| jobs.get_mut(*at)) {
                Some(Job::Gets(gets)) if gets.len() < COMMON_GETS_MAX => gets.push((place, key)),
                _ => {
                    last_of_shard.insert(shard, jobs.len());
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
        let request = self.limited_read(gets.iter().map(|(_, key)| key.clone()).collect());
        let reply = self.send_until(request, now + time).await;
        let Ok(LimitedRows::Read(results)) = reply else {
            let alone = |(place, key)| Job::Chain(vec![(place, BatchOp::Get { key })]);
            return JobEnd::Divided(gets.into_iter().map(alone).collect());
        };
        let mut done = Vec::with_capacity(gets.len());
        for ((place, _), result) in gets.into_iter().zip(results) {
            done.push((place, self.keep(Ok(Row::of(result)))));
        }
        JobEnd::Results(done)
    }

    pub(super) async fn get(&self, key: Key) -> BatchResult {
        let _turn = self.gets.acquire().await;
        self.keep(self.read_within_limits(key).await)
    }

    async fn read_within_limits(&self, key: Key) -> Result<Option<Row>, Failure> {
        match self.send(self.limited_read(vec![key.clone()])).await {
            Ok(LimitedRows::Read(mut results)) if results.len() == 1 => {
                Ok(Row::of(results.remove(0)))
            }
            Ok(LimitedRows::NeedSpace(bytes)) => {
                self.reserve(bytes as usize)?;
                let found = self.send(requests::get(key)).await;
                // The value may have changed since.
                self.release(bytes as usize);
                Ok(found?.row)
            }
            Err(failure) if Instant::now() >= self.deadline => Err(failure),
            // Only a plain get follows its key to another shard, and waits for a new leader.
            _ => Ok(self.send(requests::get(key)).await?.row),
        }
    }

    /// Reserves memory for the value in the response.
    fn keep(&self, read: Result<Option<Row>, Failure>) -> BatchResult {
        let kept = read.and_then(|row| {
            let Some(Row { version, tag, value, expires_at }) = row else { return Ok(absent()) };
            self.reserve(value.len())?;
            Ok(BatchResult::Value { version, tag, value, expires_at })
        });
        kept.unwrap_or_else(|failure| failed(problem_of(failure), None))
    }

    /// There is at least one key, and all are in one shard.
    fn limited_read(&self, keys: Vec<Key>) -> TypedRequest<LimitedRows> {
        let shard = self.node.slots().shard_of(&keys[0]);
        let bytes_left = VALUES_BYTES_MAX - self.space.borrow().bytes();
        requests::get_limited(shard, keys, bytes_left.min(FIRST_BYTES_MAX) as u32)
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
        if space.resize(total) { Ok(()) } else { Err(Failure::too_many_unread()) }
    }

    fn release(&self, bytes: usize) {
        let mut space = self.space.borrow_mut();
        let rest = space.bytes() - bytes;
        space.resize(rest);
    }
}
