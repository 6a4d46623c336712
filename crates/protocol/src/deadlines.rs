//! Counts of the keys that have a deadline, page by page (decision 52).

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_types::{Slots, Space, Timestamp};

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct DeadlineRequest {
    /// The shard must own them.
    pub slots: Slots,
    /// Times to live count from this moment.
    pub now: Timestamp,
    /// Empty, or [`DeadlinePage::next`].
    pub from: Bytes,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct DeadlinePage {
    pub counts: DeadlineCounts,
    /// The relative key of the first unread row. It is valid on all replicas.
    pub next: Option<Bytes>,
}

/// By database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct DeadlineCounts(pub [DeadlineCount; Space::DATABASES as usize]);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct DeadlineCount {
    pub keys: u64,
    pub ttl_ms_sum: u128,
}

impl DeadlineCounts {
    /// Ignores internal keys.
    pub fn add_key(&mut self, space: Space, deadline: Timestamp, now: Timestamp) {
        if let Some(count) = self.0.get_mut(usize::from(space.number())) {
            let ttl_ms_sum = deadline.0.saturating_sub(now.0).into();
            count.merge(DeadlineCount { keys: 1, ttl_ms_sum });
        }
    }

    pub fn merge(&mut self, other: &DeadlineCounts) {
        for (count, more) in self.0.iter_mut().zip(other.0) {
            count.merge(more);
        }
    }

    pub fn keys(&self) -> u64 {
        self.0.iter().map(|count| count.keys).fold(0, u64::saturating_add)
    }
}

impl DeadlineCount {
    pub fn mean_ttl_ms(&self) -> u128 {
        self.ttl_ms_sum / u128::from(self.keys.max(1))
    }

    fn merge(&mut self, other: DeadlineCount) {
        self.keys = self.keys.saturating_add(other.keys);
        self.ttl_ms_sum = self.ttl_ms_sum.saturating_add(other.ttl_ms_sum);
    }
}
