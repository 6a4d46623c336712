//! Deletes expired keys. The leader of a shard deletes them through the log, in batches. These
//! entries also move the shard's clock past the deadlines, so that keys expire in shards without
//! writes.
//!
//! The apply thread finds the keys. The leader asks it at the next deadline that it knows, and
//! after its election.
//!
//! The shard's clock stands still without a leader. So after an election, a pause or a leap of the
//! wall clock, reads wait until it has passed the deadlines of that time (decision 67).

use crate::shards::replica::Replica;
use crate::shards::replica::leader::Leader;
use crate::shards::replica::table::Replicas;
use crate::shards::replica::waiting::Wake;
use crate::shards::requests::scan::ScanParts;
use crate::turn::effect::StoreJob;
use crate::turn::{Context, Turn};
use flotilla_state_machine::{ENTRY_KEYS_MAX, ExpiredKeys, GroupApplied, MutationBatch};
use flotilla_types::{Change, GroupId, Instant, Key, LogIndex, Mutation, ReplicaKey, Timestamp};
use std::time::Duration;

/// A shard that is read-only or has no room for entries deletes no keys. It only advances its
/// clock, in steps, so that they still expire.
const CLOCK_STEP_MS: u64 = 1_000;
/// A shard that is ahead and has deadlines stores its clock this often, because the next leader
/// continues from there.
const AHEAD_CLOCK_STEP_MS: u64 = 5_000;
/// While the store is stuck, all entries stay in memory.
const STUCK_CLOCK_STEP_MS: u64 = 60_000;
/// How long requests wait for a new leader to learn the time. It then serves with the old clock.
const LEARN_TIME_MAX: Duration = Duration::from_secs(2);
/// How long reads wait for the shard's clock. With full disks, its entry may never commit.
const CATCH_UP_TIME_MAX: Duration = Duration::from_secs(4);

/// A leader's search for expired keys.
#[derive(Debug)]
pub(crate) struct Expiry {
    /// No key expires earlier. `None`: no key expires.
    due: Option<Timestamp>,
    /// The apply thread is looking for keys.
    is_finding: bool,
    /// The last entry that deletes the last keys found.
    proposed: Option<LogIndex>,
    /// When the leader applied the first entry of its term. No request runs earlier.
    opened_at: Option<Instant>,
}

impl Expiry {
    /// The next deadline is not known after an election.
    pub(crate) fn new() -> Expiry {
        Expiry { due: Some(Timestamp(0)), is_finding: false, proposed: None, opened_at: None }
    }

    /// Whether a key may have expired at this time.
    pub(crate) fn is_due(&self, time: Timestamp) -> bool {
        self.due.is_some_and(|due| due <= time)
    }

    /// Also true until the first search has ended.
    pub(crate) fn has_deadlines(&self) -> bool {
        self.due.is_some()
    }

    fn is_busy(&self) -> bool {
        self.is_finding || self.proposed.is_some()
    }

    /// Whether requests should wait if the node does not know the time.
    pub(crate) fn expects_time(&self, cx: &Context) -> bool {
        self.opened_at.is_none_or(|at| cx.now.instant < at + LEARN_TIME_MAX)
    }

    /// For how long the leader has been serving, if its election, a pause or a leap is recent.
    pub(crate) fn resumed_for(&self, cx: &Context) -> Option<Duration> {
        let resumed_at = self.opened_at?.max(cx.awake_since).max(cx.peers.time.leapt_at());
        let elapsed = cx.now.instant.saturating_since(resumed_at);
        (elapsed < CATCH_UP_TIME_MAX).then_some(elapsed)
    }

    /// Whether the shard's `clock` may still show a key that expired before the leader resumed.
    pub(crate) fn is_overdue(&self, clock: Timestamp, time: Timestamp, cx: &Context) -> bool {
        let Some(elapsed) = self.resumed_for(cx) else { return false };
        // Rounded up, so that an entry of that very moment is late enough.
        let resumed = Timestamp(time.0.saturating_sub(elapsed.as_millis() as u64 + 1));
        clock < resumed && self.is_due(resumed)
    }

    pub(crate) fn take_applied(&mut self, applied: &GroupApplied) {
        if let Some(deadline) = applied.deadline {
            self.due = Some(self.due.map_or(deadline, |due| due.min(deadline)));
        }
        self.proposed = self.proposed.filter(|index| *index > applied.applied.0);
    }
}

/// Whether the node can take the entries that delete keys, or only those that advance clocks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Room {
    pub(crate) may_delete: bool,
    pub(crate) is_store_stuck: bool,
}

/// Asks the apply thread for the expired keys of the shards led here.
pub(in crate::shards) fn find_expired(
    replicas: &mut Replicas,
    room: Room,
    cx: &Context,
    turn: &mut Turn,
) {
    let node_time = cx.time();
    for replica in replicas.values_mut() {
        replica.read_clock(node_time, cx);
    }
    let step_ms = if room.is_store_stuck { STUCK_CLOCK_STEP_MS } else { CLOCK_STEP_MS };
    replicas.update_each(|replica| {
        if !replica.may_expire_keys(cx) {
            return false;
        }
        let time = replica.time_at(node_time, cx);
        let clock = replica.applied().clock();
        let is_read_only = replica.is_read_only();
        let Some(Leader { expiry, .. }) = &mut replica.leader else { return false };
        let elapsed_ms = time.0.saturating_sub(clock.0);
        let may_delete = room.may_delete && !is_read_only;
        let is_step_due = elapsed_ms >= step_ms || expiry.is_overdue(clock, time, cx);
        if expiry.is_busy() || !(may_delete || is_step_due) {
            return false;
        }
        let needs_steps = time > node_time && expiry.due.is_some();
        if expiry.is_due(time.max(clock)) {
            expiry.is_finding = true;
            turn.effects.store.push(replica.search_job(time));
        } else if needs_steps && elapsed_ms >= step_ms.max(AHEAD_CLOCK_STEP_MS) {
            replica.propose_expiry(&[], cx, turn);
            return true;
        }
        false
    });
}

/// Returns the bytes of the keys whose deletion it has proposed, if it has proposed an entry.
pub(in crate::shards) fn handle_found(
    key: ReplicaKey,
    mut found: Result<ExpiredKeys, String>,
    replicas: &mut Replicas,
    scans: &mut ScanParts,
    room: Room,
    cx: &Context,
    turn: &mut Turn,
) -> Option<usize> {
    let replica = replicas.find_mut(key)?;
    let is_read_only = replica.is_read_only();
    let clock = replica.applied().clock();
    let time = replica.time(cx);
    let Leader { expiry, searches, .. } = replica.leader.as_mut()?;
    expiry.is_finding = false;
    if let Ok(found) = &mut found {
        turn.effects.due_hashes.append(&mut found.hashes);
    }
    let keys = match found {
        Ok(found) if found.keys.is_empty() => {
            expiry.due = found.next;
            if !expiry.is_overdue(clock, time, cx) {
                if expiry.resumed_for(cx).is_some() {
                    let cause = Wake::Applied { may_free_keys: true };
                    replica.wake(cause, scans, cx, turn);
                    replicas.mark_dirty(key.group);
                }
                return None;
            }
            // Reads need not wait for the rest of the search, or for locked keys.
            Vec::new()
        }
        // Any entry advances the clock, so these keys can only wait if all of them do.
        Ok(found) if found.keys.iter().all(|key| searches.hold.has_key(key)) => {
            expiry.due = Some(Timestamp(0));
            return None;
        }
        _ if is_read_only => Vec::new(),
        Ok(_) if !room.may_delete => Vec::new(),
        Ok(found) => found.keys,
        // Another replica takes over.
        Err(_) => {
            expiry.due = None;
            return None;
        }
    };
    // There may be more. The next tick asks again when these are deleted.
    expiry.due = Some(Timestamp(0));
    if keys.is_empty() {
        replica.propose_expiry(&[], cx, turn);
    }
    for part in keys.chunks(ENTRY_KEYS_MAX) {
        replica.propose_expiry(part, cx, turn);
    }
    replicas.mark_dirty(key.group);
    Some(keys.iter().map(|key| key.as_bytes().len()).sum())
}

impl Replica {
    /// Call this when entries were applied. Reads wait for the first search of a term, so it does
    /// not wait for a tick.
    pub(super) fn open_expiry(&mut self, cx: &Context, turn: &mut Turn) {
        let is_new = self.leader.as_ref().is_some_and(|leader| leader.expiry.opened_at.is_none());
        if !is_new || self.applied().term() != self.group.term() {
            return;
        }
        let may_search = self.may_expire_keys(cx);
        let search = self.search_job(self.time(cx));
        let Some(Leader { expiry, .. }) = &mut self.leader else { return };
        expiry.opened_at = Some(cx.now.instant);
        if may_search && !expiry.is_busy() {
            expiry.is_finding = true;
            turn.effects.store.push(search);
        }
    }

    /// Whether reads may be waiting for the shard's clock.
    pub(super) fn is_clock_overdue(&self, cx: &Context) -> bool {
        let Some(Leader { expiry, .. }) = &self.leader else { return false };
        expiry.resumed_for(cx).is_some()
            && expiry.is_overdue(self.applied().clock(), self.time(cx), cx)
    }

    pub(in crate::shards) fn may_expire_keys(&self, cx: &Context) -> bool {
        let is_ready = self.group.serves_reads() && !self.receiver.is_installing();
        // A later block of a restore may extend a deadline.
        let is_suspended = cx.is_shutting_down || cx.is_paused() || self.is_restoring();
        self.key().group != GroupId::CONTROL && is_ready && !is_suspended
    }

    fn search_job(&self, clock: Timestamp) -> StoreJob {
        StoreJob::FindExpired { replica: self.key(), clock, is_read_only: self.is_read_only() }
    }

    /// Advances the shard's clock, and deletes those of the keys that have expired by then.
    fn propose_expiry(&mut self, keys: &[Key], cx: &Context, turn: &mut Turn) {
        if self.is_diverged() {
            return;
        }
        let time = self.time(cx);
        let mut batch = MutationBatch::default();
        batch.set_format_level(cx.control.format_level);
        batch.set_limit_factor(self.entry_limit_factor(cx));
        let Some(leader) = &mut self.leader else { return };
        for key in keys {
            batch.push(&Mutation::new(key.clone(), Change::Expire));
        }
        if let Ok((_, index)) = self.group.propose(batch.finish(time)) {
            turn.stats.proposals += 1;
            turn.stats.mutations += keys.len() as u64;
            turn.stats.expired_keys += keys.len() as u64;
            leader.expiry.proposed = Some(index);
        }
    }
}
