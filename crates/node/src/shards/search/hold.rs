//! Holds back the writers of a busy index between the two rounds of a search.
//!
//! It only saves retries: the second round finds each write that has passed. Any reader can cause
//! holds, so they get a fifth of the leader's time, for all indexes together.

use flotilla_protocol::request::Request;
use flotilla_protocol::search::{HoldId, Scope};
use flotilla_protocol::stats::NodeStats;
use flotilla_protocol::transaction::ShardWrite;
use flotilla_types::{Instant, Key, LogIndex};
use std::collections::BTreeMap;
use std::time::Duration;

/// A hold ends after this time and these round trips: for earlier commits, and for both rounds.
pub(super) const TIME: Duration = Duration::from_millis(100);
pub(super) const ROUND_TRIPS: u32 = 8;
/// A slow disk needs longer. So each hold that runs out doubles the time of the next one.
const DOUBLINGS_MAX: u32 = 3;
/// Holds take at most one part in so many of the time.
const SHARE_DIVISOR: u32 = 5;
const MEMBERS_MAX: usize = 64;

/// Invariant: holds take a fifth of any period, plus the time of one usual and one longest hold.
#[derive(Debug, Default)]
pub(crate) struct SearchHold {
    /// The searches that share the running hold.
    members: BTreeMap<HoldId, Member>,
    began: Instant,
    until: Instant,
    allowance_used_until: Instant,
    doublings: u32,
}

#[derive(Debug)]
struct Member {
    scope: Scope,
    /// The last entry that may have a write from before the hold.
    last_entry: Option<LogIndex>,
}

impl SearchHold {
    pub(crate) fn is_running(&self) -> bool {
        !self.members.is_empty()
    }

    /// Begins a hold of the usual `time`, or joins the running one.
    ///
    /// # Errors
    /// The time after which the search should ask again.
    pub(super) fn join(
        &mut self,
        id: HoldId,
        scope: &Scope,
        time: Duration,
        now: Instant,
    ) -> Result<(), Duration> {
        let credit = SHARE_DIVISOR * time;
        // A search needs all its shards at once. So it returns when this one has time to spare.
        let wait_for = |allowance_used_until: Instant| {
            allowance_used_until.saturating_since(now).saturating_sub(credit / 2)
        };
        if !self.is_running() {
            if self.allowance_used_until > now + credit {
                return Err(wait_for(self.allowance_used_until));
            }
            self.began = now;
            self.until = now + time * (1 << self.doublings);
        } else if now > self.began + time / 2 || self.members.len() == MEMBERS_MAX {
            return Err(wait_for(self.allowance_after(now)).max(time / 2));
        }
        self.members.entry(id).or_insert(Member { scope: scope.clone(), last_entry: None });
        Ok(())
    }

    /// Returns whether the search was a member.
    pub(super) fn leave(&mut self, id: HoldId, now: Instant, stats: &mut NodeStats) -> bool {
        if self.members.remove(&id).is_none() {
            return false;
        }
        if !self.is_running() {
            self.doublings = self.doublings.saturating_sub(1);
            self.end(now, stats);
        }
        true
    }

    pub(super) fn expire(&mut self, now: Instant, stats: &mut NodeStats) {
        if self.is_running() && now >= self.until {
            self.members.clear();
            self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
            self.end(now, stats);
        }
    }

    pub(crate) fn has_key(&self, key: &Key) -> bool {
        self.members.values().any(|member| member.scope.has_key(key))
    }

    /// Decisions have no keys, so they pass, and free their locks.
    pub(crate) fn delays(&self, request: &Request) -> bool {
        let is_held = |key: &Key| self.has_key(key);
        match request {
            Request::WriteShard(_, step) if let ShardWrite::Database(step) = &**step => {
                step.evicted_keys().any(is_held)
            }
            _ => (request.is_write() || request.is_reservation()) && request.keys().any(is_held),
        }
    }

    /// The entry that must be applied before the search gets its view, so that the writes from
    /// before its hold do not conflict. `unproposed` are the keys of those without an entry.
    pub(crate) fn entry_before_view<'a>(
        &mut self,
        id: HoldId,
        mut unproposed: impl Iterator<Item = &'a Key>,
        last_index: LogIndex,
    ) -> Option<LogIndex> {
        let member = self.members.get_mut(&id)?;
        if unproposed.any(|key| member.scope.has_key(key)) {
            return Some(last_index.next());
        }
        Some(*member.last_entry.get_or_insert(last_index))
    }

    fn allowance_after(&self, end: Instant) -> Instant {
        self.allowance_used_until.max(self.began) + SHARE_DIVISOR * end.saturating_since(self.began)
    }

    fn end(&mut self, now: Instant, stats: &mut NodeStats) {
        self.allowance_used_until = self.allowance_after(now);
        stats.search_holds += 1;
        stats.search_hold_micros += now.saturating_since(self.began).as_micros() as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_types::{Mutation, Slots, Space};

    fn scope() -> Scope {
        Scope { slots: Slots::ALL, database: Space::DEFAULT, prefixes: vec!["doc:".into()] }
    }

    fn at(ms: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(ms)
    }

    fn key(name: &'static str) -> Key {
        Key::new(name).unwrap()
    }

    #[test]
    fn holds_take_a_fifth_of_the_time_however_many_searches_ask() {
        const RUN_MS: u64 = 100_000;
        // The searches leave after so many milliseconds. The last ones never do.
        for stay_ms in [1, 7, 60, RUN_MS] {
            let mut hold = SearchHold::default();
            let mut stats = NodeStats::default();
            let mut held_ms = 0;
            for ms in 0..RUN_MS {
                hold.expire(at(ms), &mut stats);
                let _ = hold.join(HoldId(ms), &scope(), TIME, at(ms));
                if let Some(earlier) = ms.checked_sub(stay_ms) {
                    hold.leave(HoldId(earlier), at(ms), &mut stats);
                }
                held_ms += u64::from(hold.is_running());
            }
            assert!((RUN_MS / 6..=RUN_MS / 5 + 900).contains(&held_ms), "{stay_ms}: {held_ms}");
            assert!(held_ms.abs_diff(stats.search_hold_micros / 1_000) <= 800, "{stay_ms}");
        }
    }

    #[test]
    fn refusal_names_a_time_at_which_a_hold_is_allowed() {
        let mut hold = SearchHold::default();
        hold.join(HoldId(1), &scope(), TIME, at(0)).unwrap();
        hold.expire(at(300), &mut NodeStats::default());
        let wait = hold.join(HoldId(2), &scope(), TIME, at(300)).unwrap_err();
        assert_eq!(hold.join(HoldId(2), &scope(), TIME, at(300) + wait), Ok(()));
    }

    #[test]
    fn only_writes_under_the_prefixes_wait_until_the_last_search_leaves() {
        let put = |name| Request::Write(Mutation::put(key(name), "value"));
        let mut hold = SearchHold::default();
        let mut stats = NodeStats::default();
        for id in [1, 2] {
            hold.join(HoldId(id), &scope(), TIME, at(id)).unwrap();
        }
        assert!(!hold.delays(&put("other")) && !hold.delays(&Request::Get { key: key("doc:1") }));
        for id in [1, 2] {
            assert!(hold.delays(&put("doc:1")));
            hold.leave(HoldId(id), at(5), &mut stats);
        }
        assert!(!hold.delays(&put("doc:1")));
        assert_eq!((stats.search_holds, stats.search_hold_micros), (1, 4_000));
    }

    #[test]
    fn view_waits_for_earlier_writes_but_not_for_later_entries() {
        let mut hold = SearchHold::default();
        hold.join(HoldId(1), &scope(), TIME, at(0)).unwrap();
        let mut entry = |unproposed: &[Key], last| {
            hold.entry_before_view(HoldId(1), unproposed.iter(), LogIndex(last)).unwrap().0
        };
        assert_eq!(entry(&[key("doc:1")], 7), 8);
        assert_eq!(entry(&[key("other")], 8), 8);
        assert_eq!(entry(&[], 20), 8);
    }
}
