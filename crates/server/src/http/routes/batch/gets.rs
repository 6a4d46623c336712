//! The gets of a batch. No large value is read before its memory is reserved.
//!
//! A get first asks the shard for a value of limited size. For a larger one, the shard returns only
//! the length, and a second request reads the value if the response has space for it.

use super::Batch;
use crate::http::backend::Backend;
use crate::unread_replies::too_many_unread;
use flotilla_node::protocol::request::{Failure, FailureReason, Reply, Request};
use flotilla_node::protocol::transaction::{Part, ShardRead, ShardReply};
use flotilla_types::{Key, Operation, OperationResult, Transaction};
use std::sync::Arc;
use std::time::Instant;

pub(super) const PARALLEL_MAX: usize = 64;
/// Total size of the values in a response. Gets that would exceed it fail with 413.
const VALUES_BYTES_MAX: usize = 16 << 20;
/// The largest value that the first request returns.
const FIRST_BYTES_MAX: usize = 64 << 10;

impl<B: Backend> Batch<B> {
    pub(super) async fn get(&self, key: Key) -> Reply {
        let _turn = self.gets.acquire().await;
        self.read_within_limits(key).await.unwrap_or_else(Reply::Failed)
    }

    async fn read_within_limits(&self, key: Key) -> Result<Reply, Failure> {
        let reply = match self.send(self.limited_read(&key)).await {
            Reply::Shard(ShardReply::Read { vote: Some(mut vote), .. }) => match vote.then.pop() {
                Some(OperationResult::Value { version, value, expires_at }) => {
                    Reply::Value { version, value, expires_at }
                }
                _ => Reply::Absent,
            },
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
        self.reserve(reply.value_bytes())?;
        Ok(reply)
    }

    fn limited_read(&self, key: &Key) -> Request {
        let bytes_left = VALUES_BYTES_MAX - self.space.borrow().bytes();
        let part = Part {
            transaction: Transaction::of(vec![Operation::Get(key.clone())]),
            value_bytes_max: bytes_left.min(FIRST_BYTES_MAX) as u32,
            ..Part::default()
        };
        let read = ShardRead::Part { part, known: None };
        Request::ReadShard(self.backend.group_of(key), Arc::new(read))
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
