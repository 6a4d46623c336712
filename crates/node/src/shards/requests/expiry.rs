//! Deletes expired keys. The leader of a shard deletes them through the log, in batches. These
//! entries also move the shard's clock past the deadlines, so that keys expire in shards without
//! writes.
//!
//! The apply thread finds the keys. The leader asks it at the next deadline that it knows, and
//! after its election.

use crate::shards::Shards;
use crate::shards::replica::Replica;
use crate::shards::replica::leader::Leader;
use crate::state_machine::{ExpiredKeys, GroupApplied, MutationBatch};
use crate::turn::effect::StoreJob;
use crate::turn::{Context, Turn};
use flotilla_types::{Change, Feature, GroupId, Key, LogIndex, Mutation, ReplicaKey, Timestamp};

/// A shard that is read-only or has no room for entries deletes no keys. It only advances its
/// clock, in steps, so that they still expire.
const CLOCK_STEP_MS: u64 = 1_000;
/// A shard that is ahead and has deadlines stores its clock this often, because the next leader
/// continues from there.
const AHEAD_CLOCK_STEP_MS: u64 = 5_000;
/// While the store is stuck, all entries stay in memory.
const STUCK_CLOCK_STEP_MS: u64 = 60_000;

/// A leader's search for expired keys.
#[derive(Debug)]
pub(crate) struct Expiry {
    /// No key expires earlier. `None`: no key expires.
    due: Option<Timestamp>,
    /// The apply thread is looking for keys.
    is_finding: bool,
    /// The entry that deletes the last keys found.
    proposed: Option<LogIndex>,
}

impl Expiry {
    /// The next deadline is not known after an election.
    pub(crate) fn new() -> Expiry {
        Expiry { due: Some(Timestamp(0)), is_finding: false, proposed: None }
    }

    /// Whether a key may have expired at this time.
    pub(crate) fn is_due(&self, time: Timestamp) -> bool {
        self.due.is_some_and(|due| due <= time)
    }

    pub(crate) fn take_applied(&mut self, applied: &GroupApplied) {
        if let Some(deadline) = applied.deadline {
            self.due = Some(self.due.map_or(deadline, |due| due.min(deadline)));
        }
        self.proposed = self.proposed.filter(|index| *index > applied.applied.0);
    }
}

impl Shards {
    /// Asks the apply thread for the expired keys of the shards led here.
    pub(in crate::shards) fn find_expired(&mut self, cx: &Context, turn: &mut Turn) {
        let node_time = cx.time();
        for replica in self.replicas.values_mut() {
            replica.read_clock(node_time, cx);
        }
        if cx.is_shutting_down || cx.is_paused() {
            return;
        }
        let has_room = self.has_room(cx);
        let step_ms = if self.is_store_stuck(cx) { STUCK_CLOCK_STEP_MS } else { CLOCK_STEP_MS };
        self.replicas.update_each(|replica| {
            let is_ready = replica.group.serves_reads() && !replica.receiver.is_installing();
            // A later block of a restore may extend a deadline.
            if replica.key().group == GroupId::CONTROL || !is_ready || replica.is_restoring() {
                return false;
            }
            let time = replica.time_at(node_time, cx);
            let key = replica.key();
            let clock = replica.applied().clock();
            let is_read_only = replica.is_read_only();
            let Some(Leader { expiry, .. }) = &mut replica.leader else { return false };
            let elapsed_ms = time.0.saturating_sub(clock.0);
            let is_busy = expiry.is_finding || expiry.proposed.is_some();
            let may_delete = has_room && !is_read_only;
            if is_busy || (!may_delete && elapsed_ms < step_ms) {
                return false;
            }
            let needs_steps = time > node_time && expiry.due.is_some();
            if expiry.is_due(time.max(clock)) {
                expiry.is_finding = true;
                turn.effects.store.push(StoreJob::FindExpired {
                    replica: key,
                    clock: time,
                    is_read_only,
                });
            } else if needs_steps && elapsed_ms >= step_ms.max(AHEAD_CLOCK_STEP_MS) {
                replica.propose_expiry(&[], cx, turn);
                return true;
            }
            false
        });
    }

    pub(in crate::shards) fn handle_expired_found(
        &mut self,
        key: ReplicaKey,
        found: Result<ExpiredKeys, String>,
        cx: &Context,
        turn: &mut Turn,
    ) {
        if let Err(detail) = &found {
            self.repairs.handle_damaged_rows(key, detail, &mut self.replicas, cx, turn);
        }
        let has_room = self.has_room(cx);
        let Some(replica) = self.replicas.find_mut(key) else { return };
        let is_read_only = replica.is_read_only();
        let Some(Leader { expiry, .. }) = &mut replica.leader else { return };
        expiry.is_finding = false;
        let keys = match found {
            Ok(found) if found.keys.is_empty() => {
                expiry.due = found.next;
                return;
            }
            _ if is_read_only => Vec::new(),
            Ok(_) if !has_room => Vec::new(),
            Ok(found) => found.keys,
            // Another replica takes over.
            Err(_) => {
                expiry.due = None;
                return;
            }
        };
        // There may be more. The next tick asks again when these are deleted.
        expiry.due = Some(Timestamp(0));
        replica.propose_expiry(&keys, cx, turn);
        self.log.note_accepted(keys.iter().map(|key| key.as_bytes().len()).sum());
        self.replicas.mark_dirty(key.group);
    }
}

impl Replica {
    /// Advances the shard's clock, and deletes those of the keys that have expired by then.
    fn propose_expiry(&mut self, keys: &[Key], cx: &Context, turn: &mut Turn) {
        if self.is_diverged() {
            return;
        }
        let time = self.time(cx);
        let Some(leader) = &mut self.leader else { return };
        let mut batch = MutationBatch::default();
        batch.set_notes_removals(cx.control.allows(Feature::RecentRemovals));
        for key in keys {
            batch.push(&Mutation::new(key.clone(), Change::Expire));
        }
        if let Ok((_, index)) = self.group.propose(batch.finish(time)) {
            turn.stats.proposals += 1;
            turn.stats.mutations += keys.len() as u64;
            leader.expiry.proposed = Some(index);
        }
    }
}
