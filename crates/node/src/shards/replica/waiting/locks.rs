//! The lock table of a replica: the keys of prepared transactions, and of those that its leader is
//! about to prepare.
//!
//! The rows of the state machine define the locks. This is a copy for the node's loop.
//!
//! A write may follow a decision into the log before that is applied (decision 91). Reads do not go
//! through the log, so for them a key keeps its holder until then.

use crate::turn::lock_check::LockEpoch;
use crate::turn::{Context, FollowUp, Turn};
use flotilla_protocol::message::PeerMessage;
use flotilla_protocol::transaction::{Prepare, TransactionId};
use flotilla_state_machine::transaction::open::{BULK_KEYS_MIN, OpenTransaction};
use flotilla_types::failure_detection::SILENCE_MAX;
use flotilla_types::{GroupId, IdSet, Instant, Key, KeyRange, LimitFactor, NodeId, Slots};
use std::collections::BTreeMap;
use std::time::Duration;

/// In one shard, times its limit factor.
const PREPARED_MAX: usize = 1_000;
/// One larger transaction can fill the share. So its memory does not count against smaller ones.
pub(super) const SMALL_BYTES_MAX: usize = 1 << 20;
/// How often a leader reminds the coordinator of a prepared transaction, and of a committed one.
const PREPARED_REMINDER: Duration = Duration::from_millis(300);
const COMMITTED_REMINDER: Duration = Duration::from_secs(10);
/// After this time, a leader finishes a transaction even if it reaches the coordinator.
const PREPARED_TIME_MAX: Duration = Duration::from_secs(5);
/// Requests do not wait for an older transaction if one of its participants has no leader.
const STUCK_AFTER: Duration = Duration::from_secs(2);
/// These two times grow by this many round trips: for a prepare and a decision, through a relay.
const TRANSACTION_ROUND_TRIPS: u32 = 8;

pub(crate) const LOCKS_FULL: &str = "the shard has too many open transactions: try again shortly, \
                                     or raise --memory-bytes if they are large";

#[derive(Debug, Default)]
pub(crate) struct Locks {
    keys: BTreeMap<Key, TransactionId>,
    /// The prepares that have passed the holder of a key. None of them is applied.
    successors: BTreeMap<Key, TransactionId>,
    holders: BTreeMap<TransactionId, Box<Holder>>,
    bytes: usize,
    /// Their participants, and the time of the next reminder.
    committed: BTreeMap<TransactionId, (Vec<GroupId>, Instant)>,
    epoch: LockEpoch,
}

/// A transaction with locks.
#[derive(Debug)]
pub(crate) struct Holder {
    pub(super) id: TransactionId,
    pub(crate) participants: Vec<GroupId>,
    /// Whether its prepare is applied. Before that, no client can have seen its effect.
    pub(crate) is_prepared: bool,
    /// Its decision has arrived, so it waits for no other transaction.
    pub(crate) is_decided: bool,
    /// This leader proposes that decision before all later writes.
    pub(super) is_ending: bool,
    /// A participant without a leader.
    pub(crate) stuck_on: Option<GroupId>,
    /// The last moment at which its keys are known to have had their latest values here.
    pub(crate) current_at: Option<Instant>,
    /// Otherwise its prepare came through the log, possibly long after it was sent.
    has_arrived_here: bool,
    keys: Vec<Key>,
    bytes: usize,
    since: Instant,
    remind_at: Instant,
}

impl Holder {
    /// How long the leader leaves the transaction to its coordinator.
    fn time_for(&self, coordinator: NodeId, cx: &Context) -> Duration {
        let time = match cx.peers.unreachable_since(coordinator, cx.now.instant) {
            None => PREPARED_TIME_MAX,
            // The prepare has come through a relay, and so will the decision.
            Some(lost) if self.has_arrived_here && self.since >= lost + SILENCE_MAX => STUCK_AFTER,
            Some(_) => return Duration::ZERO,
        };
        cx.plus_round_trips(time, TRANSACTION_ROUND_TRIPS)
    }
}

impl Locks {
    /// It advances with each applied prepare, and when the leadership is lost.
    pub(crate) fn epoch(&self) -> &LockEpoch {
        &self.epoch
    }

    pub(crate) fn holder(&self, key: &Key) -> Option<&Holder> {
        self.keys.get(key).map(|id| &*self.holders[id])
    }

    /// The transaction that would have the key when a new write is applied.
    pub(super) fn holder_for_write(&self, key: &Key) -> Option<&Holder> {
        match self.successors.get(key) {
            Some(id) => Some(&self.holders[id]),
            None => self.holder(key).filter(|holder| !(holder.is_prepared && holder.is_ending)),
        }
    }

    pub(crate) fn holder_in(&self, range: &KeyRange) -> Option<&Holder> {
        // A bound may be empty, or longer than any key.
        let start = Key::in_space(range.space, range.start.clone())
            .or_else(|_| Key::in_space(range.space, "\0"))
            .ok()?;
        let (key, id) = self
            .keys
            .range(start..)
            .find(|(key, _)| key.space() > range.space || key.as_bytes() >= &range.start[..])?;
        range.has_key(key).then(|| &*self.holders[id])
    }

    /// Prefers one that is stuck, since waiting for the others would be in vain.
    pub(crate) fn holder_in_slots(&self, slots: Slots) -> Option<&Holder> {
        let inside = self.keys.iter().filter(|(key, _)| slots.has_key(key));
        inside.map(|(_, id)| &*self.holders[id]).max_by_key(|holder| holder.stuck_on)
    }

    pub(super) fn keys_of(&self, id: TransactionId) -> &[Key] {
        self.holders.get(&id).map_or(&[], |holder| &holder.keys)
    }

    pub(crate) fn holder_count(&self) -> usize {
        self.holders.len()
    }

    pub(crate) fn committed_count(&self) -> usize {
        self.committed.len()
    }

    pub(crate) fn is_full_for(&self, prepare: &Prepare, factor: LimitFactor, cx: &Context) -> bool {
        let share = cx.config.memory.waiting_bytes;
        // A client has its reply before the decision is applied, and may send the next transaction.
        let competing_bytes = || {
            let undecided = self.competitors(prepare).filter(|holder| !holder.is_decided);
            undecided.map(|holder| holder.bytes).sum::<usize>()
        };
        self.holders.len() >= factor.times(PREPARED_MAX)
            || (self.bytes >= share && competing_bytes() >= share)
    }

    /// The transactions whose memory counts against this one.
    fn competitors(&self, prepare: &Prepare) -> impl Iterator<Item = &Holder> {
        let is_large = prepare.part.transaction.memory_bytes() > SMALL_BYTES_MAX;
        let holders = self.holders.values().map(Box::as_ref);
        holders.filter(move |holder| is_large || holder.bytes <= SMALL_BYTES_MAX)
    }

    /// Memory of the transactions with locks.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The same for those that should have ended by now.
    pub(crate) fn stuck_bytes(&self, now: Instant) -> usize {
        let stuck = self.holders.values().filter(|holder| now - holder.since >= STUCK_AFTER);
        stuck.map(|holder| holder.bytes).sum()
    }

    /// The part of [`Locks::stuck_bytes`] that counts against this transaction.
    pub(crate) fn stuck_bytes_for(&self, prepare: &Prepare, now: Instant) -> usize {
        let stuck = self.competitors(prepare).filter(|holder| now - holder.since >= STUCK_AFTER);
        stuck.map(|holder| holder.bytes).sum()
    }

    /// Takes the locks of a prepare that the leader will propose.
    pub(crate) fn lock(&mut self, prepare: &Prepare, now: Instant) {
        self.add(prepare, false, now);
    }

    fn add(&mut self, prepare: &Prepare, is_applied: bool, now: Instant) -> &mut Holder {
        let Prepare { id, participants, part, .. } = prepare;
        let locks = part.transaction.keys().map(|key| (key.clone(), *id));
        let is_bulk = self.keys.is_empty() && part.transaction.then.len() >= BULK_KEYS_MIN;
        if is_bulk {
            self.keys = locks.collect();
        } else {
            for (key, id) in locks {
                if !is_applied && self.keys.get(&key).is_some_and(|holder| *holder != id) {
                    self.successors.insert(key, id);
                    continue;
                }
                if self.successors.get(&key) == Some(&id) {
                    self.successors.remove(&key);
                }
                self.keys.insert(key, id);
            }
        }
        self.holders.entry(*id).or_insert_with(|| {
            let bytes = part.transaction.memory_bytes();
            self.bytes += bytes;
            let keys = if is_bulk {
                self.keys.keys().cloned().collect()
            } else {
                part.transaction.keys().cloned().collect()
            };
            Box::new(Holder {
                id: *id,
                participants: participants.clone(),
                is_prepared: false,
                is_decided: false,
                is_ending: false,
                has_arrived_here: !is_applied,
                stuck_on: None,
                current_at: None,
                keys,
                bytes,
                since: now,
                remind_at: now + PREPARED_REMINDER,
            })
        })
    }

    fn unlock(&mut self, id: TransactionId) {
        let Some(holder) = self.holders.remove(&id) else { return };
        self.bytes -= holder.bytes;
        for key in &holder.keys {
            if self.keys.get(key) == Some(&id) {
                self.keys.remove(key);
                self.keys.extend(self.successors.remove_entry(key));
            } else if self.successors.get(key) == Some(&id) {
                self.successors.remove(key);
            }
        }
    }

    pub(super) fn note_prepared(
        &mut self,
        prepare: &Prepare,
        current_at: Option<Instant>,
        now: Instant,
    ) {
        self.epoch.advance();
        let holder = self.add(prepare, true, now);
        holder.is_prepared = true;
        holder.current_at = current_at;
    }

    pub(crate) fn note_decided(&mut self, id: TransactionId) {
        if let Some(holder) = self.holders.get_mut(&id) {
            holder.is_decided = true;
        }
    }

    /// Its decision is the next write. Returns whether later ones rely on that.
    pub(super) fn note_ending(&mut self, id: TransactionId) -> bool {
        self.holders
            .get_mut(&id)
            .is_some_and(|holder| !std::mem::replace(&mut holder.is_ending, true))
    }

    /// The state machine has changed a transaction. Before that, the replica was last current at
    /// `current_at`.
    pub(crate) fn update(
        &mut self,
        id: TransactionId,
        open: Option<&OpenTransaction>,
        current_at: Option<Instant>,
        now: Instant,
    ) {
        match open {
            Some(OpenTransaction::Prepared { prepare, .. }) => {
                return self.note_prepared(prepare, current_at, now);
            }
            Some(OpenTransaction::Committed { participants, .. }) => {
                self.committed.insert(id, (participants.clone(), now + COMMITTED_REMINDER));
            }
            None => {
                self.committed.remove(&id);
            }
        }
        self.unlock(id);
    }

    /// Undoes what this replica did in advance, as the leader.
    pub(crate) fn drop_proposed(&mut self) {
        self.holders.values_mut().for_each(|holder| holder.is_ending = false);
        let proposed: Vec<TransactionId> = self
            .holders
            .iter()
            .filter(|(_, holder)| !holder.is_prepared)
            .map(|(id, _)| *id)
            .collect();
        for id in proposed {
            self.unlock(id);
        }
    }

    /// The participants of the transactions that should have ended by now.
    pub(crate) fn late_participants(&self, now: Instant) -> impl Iterator<Item = GroupId> {
        let late = self.holders.values().filter(move |holder| now - holder.since >= STUCK_AFTER);
        late.flat_map(|holder| holder.participants.iter().copied())
    }

    pub(super) fn drive(&mut self, leaderless: &IdSet<GroupId>, cx: &Context, turn: &mut Turn) {
        let now = cx.now.instant;
        let mut ask = |node, id: TransactionId, participants: &[GroupId]| {
            if node == cx.me {
                turn.follow_ups.push(FollowUp::Finish(id, participants.to_vec()));
            } else {
                turn.send(node, PeerMessage::Finish(id, participants.to_vec()));
            }
        };

        for (id, holder) in self.holders.iter_mut().filter(|(_, holder)| holder.is_prepared) {
            if now - holder.since >= cx.plus_round_trips(STUCK_AFTER, TRANSACTION_ROUND_TRIPS) {
                let mut participants = holder.participants.iter().copied();
                holder.stuck_on = participants.find(|group| leaderless.contains(group));
            }
            if now - holder.since >= holder.time_for(id.coordinator, cx) {
                ask(cx.me, *id, &holder.participants);
            } else if holder.remind_at <= now {
                holder.remind_at = now + PREPARED_REMINDER;
                ask(id.coordinator, *id, &holder.participants);
            }
        }
        for (id, (participants, remind_at)) in &mut self.committed {
            if now < *remind_at {
                continue;
            }
            *remind_at = now + COMMITTED_REMINDER;
            if cx.is_removed(id.coordinator) {
                ask(cx.me, *id, participants);
            } else if cx.is_reachable(id.coordinator) {
                ask(id.coordinator, *id, participants);
            }
        }
    }
}
