//! Decides which chunks of snapshots this node takes.
//!
//! A first chunk with a size waits until the store has measured the disk. The rules of
//! [`disk_space`](super::disk_space) then decide whether the copy begins.

use super::disk_space::{Offer, Verdict};
use super::receiver::{self, Chunk};
use crate::shards::Shards;
use crate::shards::replica::Replica;
use crate::turn::effect::{Notice, StoreJob};
use crate::turn::{Context, Turn};
use flotilla_protocol::copies::{OldRows, WaitingCopy};
use flotilla_protocol::message::PeerMessage;
use flotilla_storage::store::CopySpace;
use flotilla_types::{ByteSize, GroupId, NodeId, ReplicaKey};

impl Shards {
    pub(crate) fn handle_snapshot_chunk(
        &mut self,
        node: NodeId,
        message: PeerMessage,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let PeerMessage::SnapshotChunk { group, from, to, transfer, number, bytes, finish, size } =
            message
        else {
            return;
        };
        let key = ReplicaKey { group, replica: to };
        let chunk = Chunk { from: node, transfer, number, bytes, finish };
        if !self.ensure_replica(key, node, cx, turn) || !self.may_receive(key, &chunk, cx) {
            return chunk.refuse(group, turn);
        }
        let old = self.superseded_replica(group);
        let Some(replica) = self.replicas.find_mut(key) else { return };
        replica.note_sender(from, node);
        match size {
            Some(size) if number == 0 => {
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
            && (chunk.number > 0 || receiver::has_room_for_snapshot(key.group, &self.replicas, cx))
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

    /// The replica whose rows a snapshot of the group would supersede.
    fn superseded_replica(&self, group: GroupId) -> Option<ReplicaKey> {
        let running = self.replicas.get(&group).filter(|replica| replica.is_initialized());
        running.map(Replica::key).or_else(|| self.repairs.largest_retired(group))
    }

    /// Forgets the copies that are complete or no longer needed.
    pub(in crate::shards) fn review_copies(&mut self, cx: &Context) {
        self.copies.retain(|group, applied| {
            let has_advanced = |replica: &Replica| {
                replica.applied().index() > applied && !replica.receiver.is_receiving()
            };
            cx.control.groups.contains_key(&group)
                && !self.replicas.get(&group).is_some_and(has_advanced)
        });
    }

    pub(in crate::shards) fn waiting_copies(&self, cx: &Context) -> Vec<WaitingCopy> {
        let is_current = |(copy, free_bytes): &(WaitingCopy, u64)| {
            if self.replicas.contains_key(&copy.group) {
                let old = self.superseded_replica(copy.group).map(|key| key.replica);
                return copy.old_rows.is_none_or(|rows| Some(rows.replica) == old);
            }
            // The planner has canceled the move, so no further offer measures the disk.
            let enough_bytes = free_bytes.saturating_add(copy.missing_bytes);
            copy.old_rows.is_none() && self.store.disk.free_bytes() < Some(enough_bytes)
        };
        self.copies.waiting(cx.now.instant).filter(is_current).map(|(copy, _)| copy).collect()
    }
}
