//! Sends entries that only the log on disk still has (decision 88). The caller reads them.

use crate::message::entry_to_raft;
use crate::{Group, RaftRole};
use flotilla_types::{Entry, LogIndex};
use raft::ProgressState;
use std::ops::Range;

/// Memory of an evicted entry: its term and its size here, and its position in the log.
pub const EVICTED_ENTRY_BYTES: usize = 64;
/// In one read. Each may be on a page of its own.
const READ_ENTRIES_MAX: u64 = 1_024;

impl Group {
    /// Drops the data of the entries up to `through` from memory.
    pub fn evict(&mut self, through: LogIndex) {
        assert!(through <= self.applied(), "only applied entries can be evicted");
        self.raw.raft.mut_store().evict(through.0);
    }

    /// The last entry that is evicted or purged.
    pub fn last_evicted(&self) -> LogIndex {
        LogIndex(self.raw.raft.store().last_evicted())
    }

    pub(crate) fn evicted_count(&self) -> usize {
        (self.last_evicted().0 + 1).saturating_sub(self.first_index().0) as usize
    }

    /// The evicted entries at which followers wait. Each is returned again when such a follower
    /// answers.
    pub fn take_wanted(&mut self) -> Vec<LogIndex> {
        self.raw.raft.store().wanted.take().into_iter().map(LogIndex).collect()
    }

    /// The entries of one message, if a follower still waits at `first`.
    pub fn range_to_read(&self, first: LogIndex) -> Option<Range<LogIndex>> {
        if first < self.first_index() || self.waiting_at(first).is_empty() {
            return None;
        }
        let last_max = self.last_evicted().0.min(first.0 + READ_ENTRIES_MAX - 1);
        let fits = |last: &LogIndex| {
            let bytes = self.bytes_between(LogIndex(first.0 - 1), *last);
            *last == first || bytes as u64 <= self.config.message_bytes_max
        };
        let last = (first.0..=last_max).map(LogIndex).take_while(fits).last()?;
        Some(first..last.next())
    }

    /// Sends the entries of such a range, unless the log or the leader has changed meanwhile.
    pub fn send_evicted(&mut self, entries: Vec<Entry>) {
        let Some(first) = entries.first().map(|entry| entry.index) else { return };
        let is_in_log = |(entry, index): (&Entry, u64)| {
            entry.index.0 == index && self.term_at(entry.index) == Some(entry.term)
        };
        if !entries.iter().zip(first.0..).all(is_in_log) {
            return;
        }
        self.raw.raft.mut_store().fetched = entries.into_iter().map(entry_to_raft).collect();
        for (follower, state) in self.waiting_at(first) {
            match state {
                ProgressState::Replicate => self.send_entries(follower),
                _ => self.raw.raft.send_append(follower),
            }
        }
        self.raw.raft.mut_store().fetched = Vec::new();
    }

    fn waiting_at(&self, index: LogIndex) -> Vec<(u64, ProgressState)> {
        let all = self.raw.raft.prs().iter().filter(|_| self.role() == RaftRole::Leader);
        let waiting = all.filter(|(_, progress)| progress.next_idx == index.0);
        waiting.map(|(follower, progress)| (*follower, progress.state)).collect()
    }
}
