//! Deletes expired keys. The leader of a shard deletes them through the log, in batches. These entries also move the shard's clock
//! past the deadlines, so that keys expire in shards without writes.
//!
//! The apply thread finds the keys. The leader asks it at the next deadline that it knows, and after its election.

use super::Shards;
use crate::effect::StoreJob;
use crate::state_machine::{ExpiredKeys, GroupApplied, MutationBatch};
use crate::turn::{Context, Turn};
use flotilla_types::{Change, GroupId, LogIndex, Mutation, ReplicaKey, Timestamp};

/// A read-only shard deletes no keys. It only advances its clock, in steps, so that they still expire.
const CLOCK_STEP_MS: u64 = 1_000;
/// While the store is stuck, all entries stay in memory.
const STUCK_CLOCK_STEP_MS: u64 = 60_000;

/// The state of one replica. Only leaders use it.
#[derive(Debug, Default)]
pub(super) struct Expiry {
    /// No key expires earlier. `None`: no key expires.
    due: Option<Timestamp>,
    /// The apply thread is looking for keys.
    is_finding: bool,
    /// The entry that deletes the last keys found.
    proposed: Option<LogIndex>,
    /// The shard's clock, as last applied here.
    pub(super) clock: Timestamp,
}

impl Expiry {
    /// The next deadline is not known after an election.
    pub(super) fn start_leading(&mut self) {
        self.due = Some(Timestamp(0));
        self.proposed = None;
    }

    /// Whether a key may have expired at this time.
    pub(super) fn is_due(&self, time: Timestamp) -> bool {
        self.due.is_some_and(|due| due <= time.max(self.clock))
    }

    pub(super) fn take_applied(&mut self, applied: &GroupApplied) {
        self.clock = applied.clock;
        if let Some(deadline) = applied.deadline {
            self.due = Some(self.due.map_or(deadline, |due| due.min(deadline)));
        }
        self.proposed = self.proposed.filter(|index| *index > applied.applied.0);
    }
}

impl Shards {
    /// Asks the apply thread for the expired keys of the shards led here.
    pub(super) fn find_expired(&mut self, cx: &Context, turn: &mut Turn) {
        if self.unapplied_bytes > cx.config.unapplied_bytes_max
            || cx.is_shutting_down
            || cx.is_paused()
        {
            return;
        }
        let (wall, step_ms) =
            (cx.time(), if self.is_store_stuck(cx) { STUCK_CLOCK_STEP_MS } else { CLOCK_STEP_MS });
        // A later block of a restore may extend a deadline.
        for (group, replica) in
            self.replicas.iter_mut().filter(|(_, replica)| !replica.is_restoring())
        {
            let expiry = &mut replica.expiry;
            let is_idle = !expiry.is_finding
                && expiry.proposed.is_none()
                && (!replica.is_read_only || wall.0 >= expiry.clock.0 + step_ms);
            if is_idle
                && expiry.is_due(wall)
                && *group != GroupId::CONTROL
                && replica.group.serves_reads()
                && replica.install.is_none()
            {
                expiry.is_finding = true;
                turn.effects.store.push(StoreJob::FindExpired {
                    replica: replica.key,
                    clock: wall,
                    is_read_only: replica.is_read_only,
                });
            }
        }
    }

    pub(super) fn handle_expired_found(
        &mut self,
        key: ReplicaKey,
        found: Result<ExpiredKeys, String>,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let clock = cx.time();
        let found =
            found.inspect_err(|detail| self.handle_damaged_rows(key, detail, cx, turn)).ok();
        let Some(replica) = self.replicas.get_mut(&key.group).filter(|replica| replica.key == key)
        else {
            return;
        };
        replica.expiry.is_finding = false;
        let keys = match found {
            Some(found) if found.keys.is_empty() => return replica.expiry.due = found.next,
            _ if replica.is_read_only => Vec::new(),
            Some(found) => found.keys,
            // Another replica takes over.
            None => return replica.expiry.due = None,
        };
        // There may be more. The next tick asks again when these are deleted.
        replica.expiry.due = Some(Timestamp(0));
        if !replica.is_leader() || replica.diverged {
            return;
        }
        let mut batch = MutationBatch::default();
        for key in &keys {
            batch.push(&Mutation::new(key.clone(), Change::Expire));
        }
        if let Ok((_, index)) = replica.group.propose(batch.finish(clock)) {
            turn.stats.proposals += 1;
            turn.stats.mutations += keys.len() as u64;
            replica.expiry.proposed = Some(index);
            self.dirty.insert(key.group);
        }
    }
}
