//! Flow control: how many bytes may be in flight to a follower, and when to resend them.
//!
//! The library limits only the number of messages in flight, and one entry can have 64 MiB. So
//! while a follower lacks more than `inflight_bytes_max`, its window in the library is closed, and
//! [`Group::send_entries`] opens it for one message at a time. Otherwise all missing entries may be
//! in flight, and the library sends them.

use crate::Group;
use crate::entry_cache::{ENTRY_OVERHEAD, entry_bytes};
use crate::message::Message;
use flotilla_types::{LimitFactor, LogIndex, NodeId, ReplicaId};
use raft::{ProgressState, StateRole};

/// Deferring more bytes for a follower would save nothing: the cost per message no longer matters.
const DEFERRED_BYTES_MAX: usize = 64 << 10;
/// A larger entry is not resent while it may be in flight.
const LARGE_ENTRY_BYTES: usize = 64 << 10;
const PROBE_BYTES: u64 = 1 << 10;
/// A replica that lacks this many entries or bytes has not caught up.
const CAUGHT_UP_ENTRIES: u64 = 1_000;
const CAUGHT_UP_BYTES: usize = 4 << 20;
/// A replica that lacks at most this many entries has caught up, whatever their size. Under
/// constant load, a few large entries are always in flight.
const IN_FLIGHT_ENTRIES: u64 = 2;

/// The longest time between two attempts to send the same entries, in election timeouts.
const STALLED_WAIT_MAX: u64 = 8;

/// A follower that answers but does not advance.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stalled {
    matched: u64,
    /// The tick when it last advanced, or when its entries were resent.
    since: u64,
    /// Ticks until they are resent.
    wait: u64,
}

impl Group {
    /// Bytes of the entries after `index`, including unsynced ones.
    fn bytes_after(&self, index: u64) -> usize {
        let log = &self.raw.raft.raft_log;
        let unwritten = log.unstable_entries().iter().filter(|entry| entry.index > index);
        log.store.bytes_after(index) + unwritten.map(entry_bytes).sum::<usize>()
    }

    /// The progress of a replica, if this one leads.
    pub(crate) fn tracked(&self, replica: u64) -> Option<&raft::Progress> {
        let raft = &self.raw.raft;
        if raft.state == StateRole::Leader { raft.prs().get(replica) } else { None }
    }

    /// Raises the number of messages in flight. Each rewrite needs an entry of its own.
    pub fn set_limit_factor(&mut self, factor: LimitFactor) {
        self.limit_factor = factor;
    }

    fn inflight_messages_max(&self) -> usize {
        self.limit_factor.times(self.config.inflight_messages_max)
    }

    /// Closes a follower's window if the library could send more than `inflight_bytes_max`.
    fn limit_window(&mut self, follower: u64) {
        let Some(matched) = self.raw.raft.prs().get(follower).map(|progress| progress.matched)
        else {
            return;
        };
        let fits = self.bytes_after(matched) <= self.config.inflight_bytes_max;
        let window = if fits { self.inflight_messages_max() } else { 0 };
        self.raw.raft.adjust_max_inflight_msgs(follower, window);
    }

    /// Sends an entry that was just appended. Defers it for the followers that the quorum does not
    /// need.
    pub(crate) fn send_new_entry(&mut self, preferred: &[NodeId]) {
        let quorum = (1..=preferred.len())
            .map(|count| &preferred[..count])
            .find(|nodes| self.can_commit_with(nodes));
        let mut followers = std::mem::take(&mut self.deferred);
        let raft = &self.raw.raft;
        followers.clear();
        followers.extend(
            raft.prs().iter().map(|(replica, _)| *replica).filter(|replica| *replica != raft.id),
        );
        followers.retain(|&follower| {
            let Some(next) = self.replicating(follower).map(|progress| progress.next_idx) else {
                self.raw.raft.send_append(follower);
                return false;
            };
            let is_spare = quorum
                .zip(self.membership.node_of(ReplicaId(follower)))
                .is_some_and(|(nodes, node)| !nodes.contains(&node));
            let may_wait = is_spare && self.bytes_after(next - 1) <= DEFERRED_BYTES_MAX;
            if !may_wait {
                self.send_entries(follower);
            }
            may_wait
        });
        self.deferred = followers;
    }

    /// Whether this leader and the followers on `nodes` are a quorum that accepts entries now.
    fn can_commit_with(&self, nodes: &[NodeId]) -> bool {
        let accepts = |replica: ReplicaId| {
            self.replicating(replica.0).is_some_and(|progress| !progress.is_paused())
        };
        self.membership.is_quorum(|replica, node| {
            replica == self.replica() || (nodes.contains(&node) && accepts(replica))
        })
    }

    /// The progress of a follower that needs neither a probe nor a snapshot.
    fn replicating(&self, follower: u64) -> Option<&raft::Progress> {
        self.raw
            .raft
            .prs()
            .get(follower)
            .filter(|progress| progress.state == ProgressState::Replicate)
    }

    /// Whether a follower is left out while an entry from before the last tick still waits for its
    /// quorum.
    pub fn needs_deferred(&self) -> bool {
        !self.deferred.is_empty() && self.commit().0 < self.last_index_at_tick
    }

    /// Sends the entries that [`Group::propose_to`] deferred.
    pub fn send_deferred(&mut self) {
        while let Some(follower) = self.deferred.pop() {
            self.send_entries(follower);
        }
    }

    /// The library follows each answer with all entries that the window allows, so the window is
    /// set first.
    pub(crate) fn step_append_answer(&mut self, mut answer: Message) -> raft::Result<()> {
        let follower = answer.from().0;
        if !self.correct_late_rejection(&mut answer) {
            return Ok(());
        }
        if self.deferred.contains(&follower) {
            self.raw.raft.adjust_max_inflight_msgs(follower, 0);
            let result = self.raw.step(answer.0);
            self.limit_window(follower);
            return result;
        }
        self.limit_window(follower);
        let before = self.tracked(follower).map_or(0, |progress| progress.matched);
        let accepts = !answer.0.reject && answer.term() == self.term();
        let index = answer.0.index;
        let result = self.raw.step(answer.0);
        self.send_entries(follower);
        if accepts && index == before {
            self.repeat_probe(follower);
        } else if accepts {
            self.announce_large_commit(follower, before);
        }
        result
    }

    /// The library repeats its probe after each such answer. Full messages would pile up on a thin
    /// link.
    pub(crate) fn step_heartbeat_answer(&mut self, answer: Message) -> raft::Result<()> {
        let bytes_max = self.raw.raft.max_msg_size;
        if self.replicating(answer.from().0).is_none() {
            self.raw.raft.max_msg_size = bytes_max.min(PROBE_BYTES);
        }
        let result = self.raw.step(answer.0);
        self.raw.raft.max_msg_size = bytes_max;
        result
    }

    /// A rejection may arrive after later acknowledgements. The library would then resend entries
    /// that the follower has, or a snapshot (decision 66). Returns false if it must be dropped.
    fn correct_late_rejection(&self, answer: &mut Message) -> bool {
        let answer = &mut answer.0;
        if !answer.reject || answer.term != self.term().0 {
            return true;
        }
        let Some(progress) = self.tracked(answer.from) else { return true };
        let matched = progress.matched;
        let matched_term = self.term_at(LogIndex(matched)).unwrap_or_default();
        if answer.reject_hint < matched || answer.log_term < matched_term.0 {
            answer.reject_hint = matched;
            answer.log_term = matched_term.0;
        }
        answer.index > matched
    }

    /// The follower has confirmed its position without taking the entries of the probe. The library
    /// ignores that, and would wait for a heartbeat (see [`Message::into_reminders`]).
    fn repeat_probe(&mut self, follower: u64) {
        let is_paused =
            |progress: &raft::Progress| progress.state == ProgressState::Probe && progress.paused;
        if self.tracked(follower).is_some_and(is_paused)
            && let Some(progress) = self.raw.raft.mut_prs().get_mut(follower)
        {
            progress.resume();
            self.raw.raft.send_append(follower);
        }
    }

    /// A follower can free entries only after their commit, so large ones do not wait for the next
    /// heartbeat. It has just acknowledged those after `before`.
    fn announce_large_commit(&mut self, follower: u64, before: u64) {
        let last = self.last_index();
        let has_all = |progress: &raft::Progress| progress.matched == last.0;
        if self.commit() == last
            && self.tracked(follower).is_some_and(has_all)
            && self.bytes_after(before) > LARGE_ENTRY_BYTES
        {
            self.raw.raft.send_append(follower);
        }
    }

    /// Sends entries to a follower until its window is full. An empty window has room for any
    /// entry.
    pub(crate) fn send_entries(&mut self, follower: u64) {
        let messages_max = self.inflight_messages_max();
        loop {
            let raft = &self.raw.raft;
            let Some(progress) = self.tracked(follower) else { return };
            let next = progress.next_idx;
            if progress.state != ProgressState::Replicate || next > raft.raft_log.last_index() {
                break;
            }
            let unsent = self.bytes_after(next - 1);
            let unanswered = self.bytes_after(progress.matched);
            let in_flight = unanswered.saturating_sub(unsent);
            let first = unsent - self.bytes_after(next);
            let message = first.max(self.config.message_bytes_max as usize).min(unsent);
            if in_flight > 0 && in_flight + message > self.window_bytes(next) {
                break;
            }
            self.raw.raft.adjust_max_inflight_msgs(follower, messages_max);
            self.raw.raft.send_append(follower);
            if self.raw.raft.prs().get(follower).is_none_or(|progress| progress.next_idx == next) {
                // The maximum number of messages is in flight, or the entries are not in memory.
                break;
            }
        }
        self.limit_window(follower);
    }

    /// A follower that is far behind gets entries faster than it applies them, and must keep or
    /// drop all that are in flight. So it gets only as many as the link needs.
    fn window_bytes(&self, next: u64) -> usize {
        let bytes_max = self.config.inflight_bytes_max;
        let is_far_behind = next <= self.last_evicted().0;
        if is_far_behind {
            bytes_max / 4 * (1 + self.distance.round_trip_ticks).min(4)
        } else {
            bytes_max
        }
    }

    /// Whether to hide an answer to a heartbeat from the library. The library would conclude that
    /// earlier appends are lost, and resend them. But heartbeats can overtake large appends. So
    /// entries are resent only if the follower has not advanced for one election timeout, then for
    /// two, four and at most eight. Hidden answers only mark the follower as active.
    pub(crate) fn may_have_appends_in_flight(&mut self, answer: &Message) -> bool {
        let from = answer.from();
        let ticks = self.ticks;
        let raft = &self.raw.raft;
        let progress = if answer.term().0 == raft.term { self.tracked(from.0) } else { None };
        let is_large = |next| {
            self.bytes_between(LogIndex(next - 1), LogIndex(next))
                > LARGE_ENTRY_BYTES + ENTRY_OVERHEAD
        };
        let waits = |progress: &&raft::Progress| match progress.state {
            ProgressState::Probe => {
                progress.paused
                    && progress.next_idx <= raft.raft_log.last_index()
                    && is_large(progress.next_idx)
            }
            ProgressState::Replicate => progress.ins.full(),
            ProgressState::Snapshot => false,
        };
        let Some(progress) = progress.filter(waits) else {
            self.stalled.remove(&from);
            return false;
        };
        let matched = progress.matched;
        let is_replicating = progress.state == ProgressState::Replicate;
        let wait = (self.config.election_ticks_min + self.distance.round_trip_ticks) as u64;
        let fresh = Stalled { matched, since: ticks, wait };
        let stalled = self.stalled.entry(from).or_insert(fresh);
        if stalled.matched != matched {
            *stalled = fresh;
        }
        if ticks - stalled.since >= stalled.wait {
            // On a slow connection, the entries may still be in flight.
            stalled.since = ticks;
            stalled.wait = (2 * stalled.wait).min(STALLED_WAIT_MAX * fresh.wait);
            if is_replicating {
                self.raw.report_unreachable(from.0);
            }
            return false;
        }
        if let Some(progress) = self.raw.raft.mut_prs().get_mut(from.0) {
            progress.recent_active = true;
        }
        true
    }

    /// The size of the entries after `from`, up to and including `to`, that the log still has.
    pub fn bytes_between(&self, from: LogIndex, to: LogIndex) -> usize {
        self.bytes_after(from.0).saturating_sub(self.bytes_after(to.0))
    }

    /// Whether a replica could become a voter without delaying commits: it has installed its
    /// snapshot, receives new entries immediately, and lacks few committed ones.
    pub fn is_caught_up(&self, replica: ReplicaId) -> bool {
        let raft = &self.raw.raft;
        let Some(progress) = self.tracked(replica.0) else { return false };
        // The library keeps a follower that lacks nothing in `Probe` until there is another entry.
        let is_replicating = progress.state == ProgressState::Replicate
            || progress.matched == raft.raft_log.last_index();
        let committed = raft.raft_log.committed;
        let lacking_bytes = || {
            self.bytes_after(progress.matched) - self.bytes_after(committed.max(progress.matched))
        };
        let lacks_few = || {
            progress.matched + CAUGHT_UP_ENTRIES > committed && lacking_bytes() < CAUGHT_UP_BYTES
        };
        is_replicating
            && (progress.matched + IN_FLIGHT_ENTRIES >= committed
                || lacks_few()
                || self.distance.explains_lag(progress.matched))
    }
}
