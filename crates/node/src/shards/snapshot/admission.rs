//! Decides which chunks of snapshots this node takes.
//!
//! A first chunk with a size waits until the store has measured the disk. The rules of
//! [`disk_space`](super::disk_space) then decide whether the copy begins.

use super::disk_space::{Copies, Offer, Verdict};
use super::receiver::{self, Chunk};
use crate::shards::repair::damage::Repairs;
use crate::shards::replica::Replica;
use crate::shards::replica::table::Replicas;
use crate::shards::replication::disk::Disk;
use crate::shards::replication::store_state::StoreState;
use crate::turn::effect::{Notice, StoreJob};
use crate::turn::{Context, Turn};
use flotilla_protocol::copies::{CopySize, OldRows, WaitingCopy};
use flotilla_protocol::message::PeerMessage;
use flotilla_storage::store::CopySpace;
use flotilla_types::{ByteSize, GroupId, ReplicaId, ReplicaKey};

/// The parts that an arriving chunk concerns.
pub(in crate::shards) struct Admission<'a> {
    pub(in crate::shards) copies: &'a mut Copies,
    pub(in crate::shards) replicas: &'a mut Replicas,
    pub(in crate::shards) repairs: &'a Repairs,
    pub(in crate::shards) store: &'a mut StoreState,
}

impl Admission<'_> {
    /// `size` is set in the first chunk of a shard.
    pub(in crate::shards) fn handle_chunk(
        &mut self,
        key: ReplicaKey,
        sender: ReplicaId,
        chunk: Chunk,
        size: Option<CopySize>,
        cx: &Context,
        turn: &mut Turn,
    ) {
        if !self.may_receive(key, &chunk, cx) {
            return chunk.refuse(key.group, turn);
        }
        let old = superseded_replica(key.group, self.replicas, self.repairs);
        let Some(replica) = self.replicas.find_mut(key) else { return };
        replica.note_sender(sender, chunk.from);
        match size {
            Some(size) if chunk.number == 0 => {
                replica.receiver.hold_offer(chunk, size, turn);
                turn.effects.store.push(StoreJob::MeasureSpace { replica: key, old });
            }
            _ => self.store_chunk(key, chunk, cx, turn),
        }
    }

    pub(in crate::shards) fn handle_space_measured(
        &mut self,
        key: ReplicaKey,
        space: CopySpace,
        old_rows: Option<OldRows>,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let group = key.group;
        let Some(replica) = self.replicas.find_mut(key) else { return };
        let Some((chunk, size)) = replica.receiver.take_offer() else { return };
        if !self.may_receive(key, &chunk, cx) {
            return chunk.refuse(group, turn);
        }
        let replica = &self.replicas[&group];
        // A snapshot that a majority needs does not wait for those that obey the rate limit.
        let is_urgent = receiver::is_needed(replica, cx);
        let may_stay = |other: &Replica| !is_urgent || receiver::is_needed(other, cx);
        let is_rival = |other: &&Replica| other.key() != key && other.receiver.is_receiving();
        let rivals = self.replicas.values().filter(is_rival);
        let rivals: Vec<_> = rivals.map(|other| (other.key().group, may_stay(other))).collect();
        let rival_bytes = rivals.iter().map(|(other, _)| self.copies.expected_bytes(*other));
        let rival_bytes = rival_bytes.reduce(u64::saturating_add);
        let spent_bytes = rivals.iter().map(|(other, _)| self.copies.spent_bytes(*other, space));
        let offer = Offer {
            size,
            space,
            old_rows,
            rival_bytes,
            taken_bytes: spent_bytes.max().unwrap_or(0).min(rival_bytes.unwrap_or(0)),
            may_end_puts: self.may_end_puts(replica, cx),
            applied: replica.applied().index(),
        };
        match self.copies.judge(group, offer, cx.now.instant) {
            Verdict::Begin { takes_reserve } => {
                if takes_reserve {
                    turn.effects.store.push(StoreJob::ReleaseReserve);
                }
                return self.store_chunk(key, chunk, cx, turn);
            }
            Verdict::WaitForRivals => {
                for (other, _) in rivals.iter().filter(|(_, may_stay)| !may_stay) {
                    if let Some(other) = self.replicas.get_mut(other) {
                        other.receiver.abort(turn);
                    }
                }
            }
            Verdict::WaitForSpace { missing_bytes, is_news: true } => {
                let line = format!(
                    "{key} waits for a copy of its shard, which needs {} more disk space: see \
                     `flotilla cluster status`",
                    ByteSize(missing_bytes)
                );
                turn.notify(Notice::warning(line).of_replica(key));
            }
            Verdict::WaitForSpace { .. } => {}
        }
        self.store.checkpoints.note_space_awaited();
        chunk.refuse(group, turn);
    }

    fn may_receive(&self, key: ReplicaKey, chunk: &Chunk, cx: &Context) -> bool {
        let is_ready =
            |replica: &Replica| !replica.group.is_asking() && !replica.receiver.is_installing();
        self.replicas.find(key).is_some_and(is_ready)
            && (chunk.number > 0 || receiver::has_room_for_snapshot(key.group, self.replicas, cx))
    }

    fn store_chunk(&mut self, key: ReplicaKey, chunk: Chunk, cx: &Context, turn: &mut Turn) {
        let group = key.group;
        let is_stuck = self.store.is_stuck(cx);
        let is_disk_reserved =
            self.store.disk.is_low() && !self.may_end_puts(&self.replicas[&group], cx);
        let Some(replica) = self.replicas.find_mut(key) else { return };
        if group != GroupId::CONTROL && (is_stuck || is_disk_reserved) {
            if is_disk_reserved {
                self.copies.note_failure(group, cx.now.instant);
            }
            replica.receiver.abort(turn);
            return chunk.refuse(group, turn);
        }
        let Chunk { from, transfer, number, .. } = chunk;
        let chunk_bytes = chunk.bytes.len();
        if !replica.receiver.accept(chunk, cx.now.instant, turn) {
            let refusal = PeerMessage::SnapshotTaken { group, transfer, number, accepted: false };
            return turn.send(from, refusal);
        }
        self.store.checkpoints.note_applied(chunk_bytes);
    }

    /// The end of the disk is for the log and for deletes. A replica that lags may need a snapshot
    /// to learn of them, and so may take that space. So may its successor, but not a move.
    fn may_end_puts(&self, replica: &Replica, cx: &Context) -> bool {
        let group = replica.key().group;
        let is_successor = || {
            cx.control.groups.get(&group).is_some_and(|record| record.leaving.is_empty())
                && self.repairs.has_tombstone_in(group)
        };
        replica.is_initialized() || is_successor()
    }
}

impl Copies {
    /// Forgets the copies that are complete or no longer needed.
    pub(in crate::shards) fn review(&mut self, replicas: &Replicas, cx: &Context) {
        self.retain(|group, applied| {
            let has_advanced = |replica: &Replica| {
                replica.applied().index() > applied && !replica.receiver.is_receiving()
            };
            cx.control.groups.contains_key(&group)
                && !replicas.get(&group).is_some_and(has_advanced)
        });
    }

    pub(in crate::shards) fn report(
        &self,
        replicas: &Replicas,
        repairs: &Repairs,
        disk: &Disk,
        cx: &Context,
    ) -> Vec<WaitingCopy> {
        let is_current = |(copy, free_bytes): &(WaitingCopy, u64)| {
            if replicas.contains_key(&copy.group) {
                let old = superseded_replica(copy.group, replicas, repairs).map(|key| key.replica);
                return copy.old_rows.is_none_or(|rows| Some(rows.replica) == old);
            }
            // The planner has canceled the move, so no further offer measures the disk.
            let enough_bytes = free_bytes.saturating_add(copy.missing_bytes);
            copy.old_rows.is_none() && disk.free_bytes() < Some(enough_bytes)
        };
        self.waiting(cx.now.instant).filter(is_current).map(|(copy, _)| copy).collect()
    }
}

/// The replica whose rows a snapshot of the group would supersede.
fn superseded_replica(
    group: GroupId,
    replicas: &Replicas,
    repairs: &Repairs,
) -> Option<ReplicaKey> {
    let running = replicas.get(&group).filter(|replica| replica.is_initialized());
    running.map(Replica::key).or_else(|| repairs.largest_retired(group))
}
