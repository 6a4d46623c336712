//! Limits the memory of large replies that clients have not read yet.
//!
//! A reply counts from when it is read from the store until its last byte is written to the socket.
//! Small replies do not count, because the number of connections is limited.

use crate::{Gateway, timeout_at};
use bytes::Bytes;
use flotilla_protocol::call::has_written;
use flotilla_protocol::request::{Failure, Reply};
use flotilla_protocol::transaction::ShardReply;
use flotilla_protocol::watch::{KeyChange, Watched};
use flotilla_types::{Permit, Pool, PoolId, Pools, SMALL_BYTES_MAX};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// A call needs no reservation for a reply of this size.
pub const LARGE_CALL_BYTES: usize = 64 << 10;
/// Reads that are repeated at the same time.
const RETRIES_MAX: usize = 2;
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// Clones share the counts.
#[derive(Clone, Debug)]
pub struct UnreadReplies {
    /// Values that were read for gets.
    pub reads: Pool,
    /// Watches repeat their requests, so slow ones use all the space that they can get.
    pub watches: Pool,
    /// Listed keys. A feed keeps them until the earlier changes arrive, so they must not take the
    /// space of these.
    pages: Pool,
    /// HTTP responses to scans, batches and transactions.
    pub responses: Pool,
    /// Encoded events of watches.
    pub events: Pool,
    pub backup_blocks: Pool,
    /// A restore must be possible beside a continuous backup, which never ends.
    pub restore_blocks: Pool,
    /// Encoded replies to Redis clients.
    pub redis_replies: Pool,
    /// Commands that wait behind these replies.
    pub redis_backlogs: Pool,
    /// The buffers of connections beyond their minimum.
    pub buffers: Pool,
    /// The space for the large replies of calls that are about to write. Replies of calls may
    /// also exceed `reads` by its limit. Then large ones are refused.
    promised: Pool,
    retries: Arc<Semaphore>,
}

impl UnreadReplies {
    pub fn new(pools: &Pools) -> UnreadReplies {
        UnreadReplies {
            reads: pools[PoolId::Reads].clone(),
            watches: pools[PoolId::Watches].clone(),
            pages: pools[PoolId::Pages].clone(),
            responses: pools[PoolId::Responses].clone(),
            events: pools[PoolId::Events].clone(),
            backup_blocks: pools[PoolId::BackupBlocks].clone(),
            restore_blocks: pools[PoolId::RestoreBlocks].clone(),
            redis_replies: pools[PoolId::RedisReplies].clone(),
            redis_backlogs: pools[PoolId::RedisBacklogs].clone(),
            buffers: pools[PoolId::Buffers].clone(),
            promised: pools[PoolId::CallReplies].clone(),
            retries: Arc::new(Semaphore::new(RETRIES_MAX)),
        }
    }

    /// Whether watches that are not read must be closed early.
    pub fn are_feeds_crowded(&self) -> bool {
        self.watches.is_crowded() || self.pages.is_crowded() || self.events.is_crowded()
    }

    /// Repeats a read that lacked space until its reply fits, or for `time_max`. Such reads take
    /// turns, because each attempt may read a large value only to drop it.
    pub async fn retry<T>(
        &self,
        node: &dyn Gateway,
        time_max: Duration,
        read: impl AsyncFn() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let deadline = node.now() + time_max;
        let turn = timeout_at(node, deadline, self.retries.acquire()).await;
        let _turn = turn.ok_or_else(Failure::too_many_unread)?;
        let mut pause = PAUSE_MIN;
        while node.now() < deadline {
            match read().await {
                Err(failure) if failure.lacks_space() => node.sleep(pause).await,
                result => return result,
            }
            pause = PAUSE_MAX.min(2 * pause);
        }
        Err(Failure::too_many_unread())
    }

    /// Reserves space for the reply to a call that writes, until that reply has arrived.
    pub fn promise(&self, bytes: usize) -> Result<Permit, Failure> {
        let unread_excess = self.reads.used().saturating_sub(self.reads.bytes_max());
        let has_space = unread_excess + self.promised.used() <= self.promised.bytes_max();
        let permit = if has_space { self.promised.reserve(bytes) } else { None };
        permit.ok_or_else(Failure::too_many_unread)
    }

    /// Counts the values of a read, or replaces the reply with a failure.
    pub fn add_reply(&self, reply: Reply) -> Reply {
        match reply {
            Reply::Value { version, tag, value, expires_at } if value.len() > SMALL_BYTES_MAX => {
                match self.reads.reserve(value.len()) {
                    Some(space) => {
                        Reply::Value { version, tag, value: space.attach(value), expires_at }
                    }
                    None => Reply::Failed(Failure::too_many_unread()),
                }
            }
            Reply::Stale { lag_ms, reply } => match self.add_reply(*reply) {
                failed @ Reply::Failed(_) => failed,
                reply => Reply::Stale { lag_ms, reply: Box::new(reply) },
            },
            // A call writes only with a promise of space, so that reply is never dropped.
            Reply::Called(body)
                if body.len() > LARGE_CALL_BYTES
                    && !has_written(&body)
                    && self.is_far_beyond_share() =>
            {
                Reply::Failed(Failure::too_many_unread())
            }
            Reply::Called(body) if body.len() > SMALL_BYTES_MAX => {
                Reply::Called(self.reads.charge(body.len()).attach(body))
            }
            Reply::Shard(mut reply) => {
                let fits = match &mut reply {
                    ShardReply::Listed(page) => {
                        let bytes: usize = page.keys.iter().map(KeyChange::bytes).sum();
                        let fits = bytes <= SMALL_BYTES_MAX || !self.pages.is_full();
                        charge_changes(&self.pages, &mut page.keys);
                        fits
                    }
                    ShardReply::Watched(shards) => self.add_watched(shards),
                    other => self.add_values(other.read_values()),
                };
                if fits { Reply::Shard(reply) } else { Reply::Failed(Failure::too_many_unread()) }
            }
            other => other,
        }
    }

    fn is_far_beyond_share(&self) -> bool {
        self.reads.used().saturating_sub(self.reads.bytes_max()) > self.promised.bytes_max()
    }

    fn add_watched(&self, shards: &mut [Watched]) -> bool {
        let is_large = shards.iter().any(|shard| shard.bytes() > SMALL_BYTES_MAX);
        if is_large && self.watches.is_full() {
            return false;
        }
        for shard in shards {
            if let Watched::Changes { changes, .. } = shard {
                charge_changes(&self.watches, changes.iter_mut().map(|(_, change)| change));
            }
        }
        true
    }

    fn add_values(&self, mut values: Vec<&mut Bytes>) -> bool {
        values.retain(|value| value.len() > SMALL_BYTES_MAX);
        if !values.is_empty() && self.reads.is_full() {
            return false;
        }
        for value in values {
            *value = self.reads.charge(value.len()).attach(std::mem::take(value));
        }
        true
    }
}

/// Feeds drop changes in order. So one value can carry the count for the small changes before it.
fn charge_changes<'a>(budget: &Pool, changes: impl IntoIterator<Item = &'a mut KeyChange>) {
    let mut bytes = 0;
    for change in changes {
        bytes += change.bytes();
        if bytes > SMALL_BYTES_MAX {
            change.value = budget.charge(bytes).attach(std::mem::take(&mut change.value));
            bytes = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_protocol::watch::{ChangeKind, ListPage, Position};
    use flotilla_types::{Key, Tag, Version};
    use std::assert_matches;

    const CALL_EXCESS_BYTES_MAX: usize = 32 << 20;

    fn unread_replies() -> UnreadReplies {
        let pools = Pools::uniform(50_000)
            .with_limit(PoolId::Reads, 100_000)
            .with_limit(PoolId::CallReplies, CALL_EXCESS_BYTES_MAX);
        UnreadReplies::new(&pools)
    }

    fn value(length: usize) -> Reply {
        Reply::Value {
            version: Version(1),
            tag: Tag::STRING,
            value: vec![7; length].into(),
            expires_at: None,
        }
    }

    #[test]
    fn page_counts_as_a_whole_and_leaves_space_for_gets() {
        let (key, bytes) = (Key::new("k").expect("a key"), vec![0; 200].into());
        let change = KeyChange {
            kind: ChangeKind::Create,
            key,
            version: Version(1),
            tag: Tag::STRING,
            deadline: None,
            value: bytes,
        };
        let page = |count: usize| {
            Reply::Shard(ShardReply::Listed(ListPage {
                clock: Default::default(),
                keys: vec![change.clone(); 100 * count],
                position: Position(0),
                listed: Default::default(),
            }))
        };
        let unread = unread_replies();
        assert_eq!(unread.add_reply(page(4)), page(4));
        let replies = [page(2), page(1), value(100_000)].map(|reply| unread.add_reply(reply));
        assert_eq!(replies, [page(2), Reply::Failed(Failure::too_many_unread()), value(100_000)]);
    }

    fn reply_of_write(length: usize) -> Reply {
        let mut body = vec![1, 0, 1];
        body.resize(length, 0);
        Reply::Called(body.into())
    }

    #[test]
    fn promised_reply_is_never_dropped_but_stops_further_promises() {
        let unread = unread_replies();
        let held = [CALL_EXCESS_BYTES_MAX, 200_000, 200_000]
            .map(|length| unread.add_reply(reply_of_write(length)));
        assert!(held.iter().all(|reply| matches!(reply, Reply::Called(_))));
        assert!(unread.promise(200_000).is_err());
        let read = Reply::Called(vec![0; 200_000].into());
        assert_eq!(unread.add_reply(read), Reply::Failed(Failure::too_many_unread()));
        drop(held);
        assert!(unread.promise(200_000).is_ok());
    }

    #[test]
    fn only_large_replies_of_calls_are_dropped_far_beyond_the_share() {
        let unread = unread_replies();
        let add = |length: usize| unread.add_reply(Reply::Called(vec![0; length].into()));
        let held = [add(CALL_EXCESS_BYTES_MAX), add(200_000), add(LARGE_CALL_BYTES)];
        assert!(held.iter().all(|reply| matches!(reply, Reply::Called(_))));
        assert_eq!(add(200_000), Reply::Failed(Failure::too_many_unread()));
        drop(held);
        assert_matches!(add(200_000), Reply::Called(_));
    }

    #[test]
    fn large_replies_count_until_they_are_dropped() {
        let unread = unread_replies();
        let first = unread.add_reply(value(60_000));
        let second = first.clone();
        assert_eq!(first, value(60_000));
        assert_eq!(unread.add_reply(value(60_000)), Reply::Failed(Failure::too_many_unread()));
        let stale = Reply::Stale { lag_ms: 1, reply: Box::new(value(60_000)) };
        assert_eq!(unread.add_reply(stale), Reply::Failed(Failure::too_many_unread()));
        assert_eq!(
            unread.add_reply(value(SMALL_BYTES_MAX)),
            value(SMALL_BYTES_MAX),
            "small replies do not count"
        );
        drop(first);
        assert_eq!(unread.add_reply(value(60_000)), Reply::Failed(Failure::too_many_unread()));
        drop(second);
        assert_eq!(unread.add_reply(value(60_000)), value(60_000));
        assert_eq!(
            unread.add_reply(value(200_000)),
            value(200_000),
            "a single reply may be larger than the limit"
        );
    }
}
