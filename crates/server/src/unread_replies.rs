//! Limits the memory of large replies that clients have not read yet.
//!
//! A reply counts from when it is read from the store until its last byte is written to the socket. Small replies do not count,
//! because the number of connections is limited.

use bytes::Bytes;
use flotilla_node::protocol::request::{Failure, FailureReason, Reply};
use flotilla_node::protocol::transaction::ShardReply;
use flotilla_node::{Event, ReplyTo, StoreEvent};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

pub(crate) const SMALL_BYTES_MAX: usize = 8 << 10;

/// Clones share the count.
#[derive(Clone, Debug)]
pub(crate) struct UnreadReplies {
    bytes: Arc<AtomicUsize>,
    bytes_max: usize,
}

/// Bytes that count until they are dropped.
struct Counted {
    bytes: Bytes,
    count: Arc<AtomicUsize>,
}

impl UnreadReplies {
    pub(crate) fn new(bytes_max: usize) -> UnreadReplies {
        UnreadReplies { bytes: Arc::default(), bytes_max }
    }

    /// Counts the bytes; `None` if there is no space. A single reply may be larger than the limit.
    pub(crate) fn add(&self, bytes: Bytes) -> Option<Bytes> {
        if bytes.len() <= SMALL_BYTES_MAX {
            return Some(bytes);
        }
        let before = self.bytes.fetch_add(bytes.len(), Ordering::Relaxed);
        // If there is no space, dropping it corrects the count.
        let counted = Counted { bytes, count: Arc::clone(&self.bytes) };
        (before == 0 || before + counted.bytes.len() <= self.bytes_max)
            .then(|| Bytes::from_owner(counted))
    }

    /// For events, which leave half of the space to other replies.
    pub(crate) fn has_space(&self, bytes: usize) -> bool {
        self.fits(bytes, self.bytes_max / 2)
    }

    fn fits(&self, bytes: usize, limit: usize) -> bool {
        let used = self.bytes.load(Ordering::Relaxed);
        bytes <= SMALL_BYTES_MAX || used == 0 || used + bytes <= limit
    }

    /// Whether a quarter of the space is used. Transactions that write must then not read: their replies cannot be refused later.
    pub(crate) fn is_crowded(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) > self.bytes_max / 4
    }

    /// Counts a reply that another thread has read. The loop counts those to local clients.
    pub(crate) fn add_event(&self, event: Event) -> Event {
        match event {
            Event::Store(StoreEvent::PartRead { to, reply })
                if !matches!(to, ReplyTo::Local(_)) =>
            {
                Event::Store(StoreEvent::PartRead { to, reply: self.add_reply(reply) })
            }
            other => other,
        }
    }

    /// Counts the values of a read, or replaces the reply with a failure.
    pub(crate) fn add_reply(&self, reply: Reply) -> Reply {
        match reply {
            Reply::Value { version, value, expires_at } => match self.add(value) {
                Some(value) => Reply::Value { version, value, expires_at },
                None => Reply::Failed(too_many_unread()),
            },
            Reply::Stale { lag_ms, reply } => match self.add_reply(*reply) {
                failed @ Reply::Failed(_) => failed,
                reply => Reply::Stale { lag_ms, reply: Box::new(reply) },
            },
            Reply::Shard(mut reply) => {
                // Watches repeat their requests, so they leave half of the space to others.
                let share = if matches!(reply, ShardReply::Read { .. }) {
                    self.bytes_max
                } else {
                    self.bytes_max / 2
                };
                let mut values = reply.read_values();
                values.retain(|value| value.len() > SMALL_BYTES_MAX);
                if !self.fits(values.iter().map(|value| value.len()).sum(), share) {
                    return Reply::Failed(too_many_unread());
                }
                for value in values {
                    self.bytes.fetch_add(value.len(), Ordering::Relaxed);
                    *value = Bytes::from_owner(Counted {
                        bytes: std::mem::take(value),
                        count: Arc::clone(&self.bytes),
                    });
                }
                Reply::Shard(reply)
            }
            other => other,
        }
    }
}

pub(crate) fn too_many_unread() -> Failure {
    Failure::not_applied(
        FailureReason::Overloaded,
        "clients of this node have too many unread bytes of replies: try again shortly",
    )
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.count.fetch_sub(self.bytes.len(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_node::protocol::watch::{ChangeKind, KeyChange, ListPage, Position};
    use flotilla_types::{Key, Version};

    fn value(length: usize) -> Reply {
        Reply::Value { version: Version(1), value: vec![7; length].into(), expires_at: None }
    }

    #[test]
    fn page_counts_as_a_whole_and_leaves_space_for_gets() {
        let (key, bytes) = (Key::new("k").expect("a key"), vec![0; 30_000].into());
        let change = KeyChange {
            kind: ChangeKind::Create,
            key,
            version: Version(1),
            deadline: None,
            value: bytes,
        };
        let page = |count| {
            Reply::Shard(ShardReply::Listed(ListPage {
                clock: Default::default(),
                keys: vec![change.clone(); count],
                position: Position(0),
                listed: Default::default(),
            }))
        };
        let unread = UnreadReplies::new(100_000);
        assert_eq!(unread.add_reply(page(4)), page(4));
        let replies = [page(1), page(1), value(60_000)].map(|reply| unread.add_reply(reply));
        assert_eq!(replies, [page(1), Reply::Failed(too_many_unread()), value(60_000)]);
    }

    #[test]
    fn large_replies_count_until_they_are_dropped() {
        let unread = UnreadReplies::new(100_000);
        let first = unread.add_reply(value(60_000));
        let second = first.clone();
        assert_eq!(first, value(60_000));
        assert_eq!(unread.add_reply(value(60_000)), Reply::Failed(too_many_unread()));
        let stale = Reply::Stale { lag_ms: 1, reply: Box::new(value(60_000)) };
        assert_eq!(unread.add_reply(stale), Reply::Failed(too_many_unread()));
        assert_eq!(
            unread.add_reply(value(SMALL_BYTES_MAX)),
            value(SMALL_BYTES_MAX),
            "small replies do not count"
        );
        drop(first);
        assert_eq!(unread.add_reply(value(60_000)), Reply::Failed(too_many_unread()));
        drop(second);
        assert_eq!(unread.add_reply(value(60_000)), value(60_000));
        assert_eq!(
            unread.add_reply(value(200_000)),
            value(200_000),
            "a single reply may be larger than the limit"
        );
    }
}
