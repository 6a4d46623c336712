//! Deletes expired keys. The leader of a shard deletes them through the log, in batches. These entries also move the shard's clock
//! past the deadlines, so that keys expire in shards without writes.
//!
//! The apply thread finds the keys. The leader asks it at the next deadline that it knows, and after its election.

use super::Shards;
use crate::effect::StoreJob;
use crate::state_machine::{ExpiredKeys, GroupApplied, MutationBatch, StopReason};
use crate::turn::{Context, Turn};
use flotilla_types::{Change, GroupId, LogIndex, Mutation, ReplicaKey, Timestamp};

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
        if self.unapplied_bytes > cx.config.unapplied_bytes_max || cx.is_shutting_down || cx.is_paused() {
            return;
        }
        let wall = cx.time();
        // A later block of a restore may extend a deadline.
        for (group, replica) in self.replicas.iter_mut().filter(|(_, replica)| !replica.is_restoring()) {
            let expiry = &mut replica.expiry;
            let is_idle = !expiry.is_finding && expiry.proposed.is_none();
            if is_idle && expiry.is_due(wall) && *group != GroupId::CONTROL && replica.group.serves_reads() && replica.install.is_none() {
                expiry.is_finding = true;
                turn.effects.store.push(StoreJob::FindExpired { replica: replica.key, clock: wall });
            }
        }
    }

    pub(super) fn handle_expired_found(&mut self, key: ReplicaKey, found: Result<ExpiredKeys, StopReason>, cx: &Context, turn: &mut Turn) {
        let clock = cx.time();
        let Some(replica) = self.replicas.get_mut(&key.group).filter(|replica| replica.key == key) else { return };
        replica.expiry.is_finding = false;
        let found = match found {
            Ok(found) => found,
            Err(reason) => return self.stop_replica(key, &reason, turn),
        };
        if found.keys.is_empty() {
            replica.expiry.due = found.next;
            return;
        }
        // There may be more. The next tick asks again when these are deleted.
        replica.expiry.due = Some(Timestamp(0));
        if !replica.is_leader() || !replica.accepts_writes() {
            return;
        }
        let mut batch = MutationBatch::default();
        for key in &found.keys {
            batch.push(&Mutation::new(key.clone(), Change::Expire));
        }
        if let Ok((_, index)) = replica.group.propose(batch.finish(clock)) {
            turn.stats.proposals += 1;
            turn.stats.mutations += found.keys.len() as u64;
            replica.expiry.proposed = Some(index);
            self.dirty.insert(key.group);
        }
    }
}
