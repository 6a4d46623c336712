//! Receives and installs snapshots.
//!
//! The rows go into a new generation that no read uses yet. The log records `Installing`, the store
//! switches generations, and the log records `Installed`. Each step is durable before the next one
//! starts. Only then does the replica acknowledge the snapshot.
//!
//! Clients come first: while the node serves them, it asks for the next chunk only after a rest of
//! twice the time that the last one took to be stored. So moves get at most a third of the store's
//! time.

use super::sender::{TRANSFER_TIMEOUT, Transfers};
use crate::shards::replica::Replica;
use crate::shards::replica::table::Replicas;
use crate::shards::replication::log_queue::{Held, LogQueue};
use crate::turn::effect::StoreJob;
use crate::turn::{Context, Turn};
use bytes::Bytes;
use flotilla_consensus::{Message, Ready, SnapshotMeta};
use flotilla_protocol::copies::CopySize;
use flotilla_protocol::message::PeerMessage;
use flotilla_state_machine::ReplicaState;
use flotilla_storage::log::{InstallPhase, InstallRecord, LogRecord};
use flotilla_types::{GroupId, Instant, NodeId, ReplicaKey};
use std::time::Duration;

/// While the node serves clients, it rests after each chunk for this many times the time that the
/// chunk took.
const RESTS_PER_CHUNK: u32 = 2;
const REST_MAX: Duration = Duration::from_secs(1);
/// The rows of an incomplete snapshot are deleted if no chunk arrives for this long. Throttled
/// senders are faster.
const INCOMING_TIMEOUT: Duration = Duration::from_secs(60);

/// The snapshots that one replica receives.
#[derive(Debug)]
pub(crate) struct Receiver {
    replica: ReplicaKey,
    /// The next generation of rows that a snapshot may fill.
    next_generation: u32,
    /// A first chunk that waits until the store has measured its space.
    offered: Option<(Chunk, CopySize)>,
    incoming: Option<Incoming>,
    install: Option<Install>,
}

/// A snapshot whose rows are arriving.
#[derive(Debug)]
struct Incoming {
    from: NodeId,
    transfer: u64,
    next_number: u32,
    chunk_at: Instant,
    /// The number of chunks that the store has handled.
    stored: u32,
    /// Since when the store works on the next one.
    storing_since: Instant,
    /// The end of the last rest.
    rested_at: Instant,
    /// The size of the last chunk.
    chunk_bytes: usize,
    generation: u32,
    finish: Option<(Box<Message>, Bytes)>,
    /// The state of the snapshot, once all rows are here.
    complete: Option<ReplicaState>,
}

/// A complete snapshot that is being installed.
#[derive(Debug)]
pub(crate) struct Install {
    /// The state of the snapshot.
    pub(crate) state: ReplicaState,
    pub(crate) record: InstallRecord,
    /// The `Ready` that contained the snapshot. Its entries and messages wait until the snapshot is
    /// installed.
    pub(crate) ready: Ready,
}

/// Some rows of a snapshot.
#[derive(Debug)]
pub(crate) struct Chunk {
    pub(crate) from: NodeId,
    pub(crate) transfer: u64,
    pub(crate) number: u32,
    pub(crate) bytes: Bytes,
    /// In the last chunk: Raft's message, and the encoded state.
    pub(crate) finish: Option<(Box<Message>, Bytes)>,
}

impl Chunk {
    pub(crate) fn refuse(&self, group: GroupId, turn: &mut Turn) {
        let Chunk { from, transfer, number, .. } = *self;
        turn.send(from, PeerMessage::SnapshotTaken { group, transfer, number, accepted: false });
    }
}

/// The store has all rows of a snapshot.
pub(crate) struct Received {
    pub(crate) from: NodeId,
    /// For Raft. `None` if it does not match the rows.
    pub(crate) message: Option<Box<Message>>,
    /// The acknowledgement of the last chunk.
    pub(crate) taken: PeerMessage,
}

/// Each incoming snapshot has a window of chunks in memory, and any number of nodes may send one.
pub(crate) fn has_room_for_snapshot(group: GroupId, replicas: &Replicas, cx: &Context) -> bool {
    let others = replicas.values().filter(|replica| replica.key().group != group);
    // A snapshot that a majority needs does not wait for those that obey the rate limit.
    let is_urgent = replicas.get(&group).is_some_and(|replica| is_needed(replica, cx));
    let rivals = others.filter(|replica| !is_urgent || is_needed(replica, cx));
    let incoming = rivals.filter_map(|replica| replica.receiver.incoming.as_ref());
    let active = incoming.filter(|one| cx.now.instant - one.chunk_at < TRANSFER_TIMEOUT);
    // The first chunks are small, and later ones may contain large values.
    let reserved_bytes = 4 * cx.config.snapshot_chunk_bytes;
    let window = |one: &Incoming| cx.copy_window(cx.peers.latency_of(one.from));
    let bytes: usize = active.map(|one| one.chunk_bytes.max(reserved_bytes).max(window(one))).sum();
    group == GroupId::CONTROL || bytes < cx.config.memory.link_bytes
}

/// Whether the other voters that this node reaches are too few for a majority.
pub(super) fn is_needed(replica: &Replica, cx: &Context) -> bool {
    let is_other = |_, node| node != cx.me && cx.is_reachable(node);
    replica.voter_term().is_some() && !replica.group.membership().is_quorum(is_other)
}

impl Receiver {
    /// No generation up to `used_generation` is filled again.
    pub(crate) fn new(replica: ReplicaKey, used_generation: u32) -> Receiver {
        Receiver {
            replica,
            next_generation: used_generation + 1,
            offered: None,
            incoming: None,
            install: None,
        }
    }

    pub(crate) fn is_receiving(&self) -> bool {
        self.incoming.is_some()
    }

    pub(crate) fn is_installing(&self) -> bool {
        self.install.is_some()
    }

    /// Keeps a first chunk. It replaces an incomplete snapshot, whose space it needs.
    pub(super) fn hold_offer(&mut self, chunk: Chunk, size: CopySize, turn: &mut Turn) {
        self.abort(turn);
        if let Some((earlier, _)) = self.offered.replace((chunk, size)) {
            earlier.refuse(self.replica.group, turn);
        }
    }

    pub(super) fn take_offer(&mut self) -> Option<(Chunk, CopySize)> {
        self.offered.take()
    }

    /// Passes a chunk to the store, and returns whether it did. A first chunk replaces an
    /// incomplete snapshot.
    pub(crate) fn accept(&mut self, chunk: Chunk, now: Instant, turn: &mut Turn) -> bool {
        let Chunk { from, transfer, number, bytes, finish } = chunk;
        if self.is_installing() {
            return false;
        }
        let first = number == 0;
        if first {
            self.abort(turn);
            self.incoming = Some(Incoming {
                from,
                transfer,
                next_number: 0,
                chunk_at: now,
                stored: 0,
                storing_since: now,
                rested_at: now,
                chunk_bytes: 0,
                generation: self.next_generation,
                finish: None,
                complete: None,
            });
            self.next_generation += 1;
        }
        let Some(incoming) = &mut self.incoming else { return false };
        if incoming.from != from || incoming.transfer != transfer || incoming.next_number != number
        {
            return false;
        }
        if incoming.stored == number {
            incoming.storing_since = now;
        }
        incoming.next_number += 1;
        incoming.chunk_at = now;
        incoming.chunk_bytes = bytes.len();
        incoming.finish = finish;
        turn.effects.store.push(StoreJob::InstallRows {
            replica: self.replica,
            generation: incoming.generation,
            first,
            chunk: bytes,
        });
        true
    }

    /// Deletes the rows received so far, unless their installation has begun.
    pub(crate) fn abort(&mut self, turn: &mut Turn) {
        if let Some(Incoming { generation, .. }) = self.incoming.take() {
            turn.effects.store.push(StoreJob::AbortInstall { replica: self.replica, generation });
        }
    }

    pub(super) fn expire(&mut self, now: Instant, turn: &mut Turn) {
        if self.incoming.as_ref().is_some_and(|one| now - one.chunk_at > INCOMING_TIMEOUT) {
            self.abort(turn);
        }
    }

    /// The store has handled a chunk. Acknowledges it, unless it completes the snapshot.
    pub(crate) fn handle_stored(
        &mut self,
        generation: u32,
        accepted: bool,
        transfers: &mut Transfers,
        now: Instant,
        turn: &mut Turn,
    ) -> Option<Received> {
        let incoming = self.incoming.as_mut().filter(|one| one.generation == generation)?;
        let taken = PeerMessage::SnapshotTaken {
            group: self.replica.group,
            transfer: incoming.transfer,
            number: incoming.stored,
            accepted,
        };
        incoming.stored += 1;
        let took = now - std::mem::replace(&mut incoming.storing_since, now);
        let from = incoming.from;
        if !accepted {
            self.abort(turn);
            turn.send(from, taken);
            return None;
        }
        let Some((message, state)) =
            incoming.finish.take_if(|_| incoming.stored == incoming.next_number)
        else {
            if transfers.has_clients(now) {
                let earliest = now.max(incoming.rested_at + took);
                incoming.rested_at = (earliest + took * RESTS_PER_CHUNK).min(now + REST_MAX);
                transfers.rest(incoming.rested_at, from, taken);
            } else {
                turn.send(from, taken);
            }
            return None;
        };
        // Raft must get only the snapshot whose rows are here, because it cannot go back.
        let offered = message.snapshot_meta().map(|meta| (meta.index, meta.term, meta.membership));
        let fits = |state: &ReplicaState| {
            offered == Some((state.applied.0, state.applied.1, state.membership.clone()))
        };
        incoming.complete = ReplicaState::decode(state).ok().filter(fits);
        let message = incoming.complete.is_some().then_some(message);
        Some(Received { from, message, taken })
    }

    /// Raft has accepted the snapshot in `ready`. Returns the record for the log, or `None` if its
    /// rows are not here.
    pub(crate) fn begin_install(&mut self, ready: Ready) -> Option<InstallRecord> {
        let Incoming { generation, complete, .. } = self.incoming.take()?;
        let SnapshotMeta { index, term, .. } = *ready.snapshot.as_ref()?;
        let state = complete.filter(|state| state.applied.0 == index)?;
        let record = InstallRecord { index, term, generation };
        self.install = Some(Install { state, record, ready });
        Some(record)
    }

    /// The log has synced `Installing`.
    pub(crate) fn switch_store(&self, turn: &mut Turn) {
        let Some(install) = &self.install else { return };
        turn.effects.store.push(StoreJob::FinishInstall {
            replica: self.replica,
            generation: install.record.generation,
            state: Box::new(install.state.clone()),
        });
    }

    /// The log has synced `Installed`.
    pub(crate) fn finish_install(&mut self) -> Option<Install> {
        self.install.take()
    }
}

/// The store has switched to the snapshot's generation. The log must record that before the
/// snapshot is acknowledged.
pub(crate) fn handle_switched(
    key: ReplicaKey,
    generation: u32,
    state: Option<Box<ReplicaState>>,
    replicas: &mut Replicas,
    log: &mut LogQueue,
    turn: &mut Turn,
) {
    let Some(replica) = replicas.find_mut(key) else {
        return;
    };
    let Some(install) =
        replica.receiver.install.as_mut().filter(|install| install.record.generation == generation)
    else {
        return;
    };
    let Some(state) = state else {
        // Raft has already accepted the snapshot, and only a restart can undo that.
        turn.effects.fatal =
            Some(format!("{key}: generation {generation} of a snapshot could not be installed"));
        return;
    };
    install.state = *state;
    let number = install.ready.number;
    let snapshot = install.record;
    log.push(LogRecord::Installed { replica: key, snapshot });
    if let Some(hard_state) = install.ready.hard_state {
        log.push(LogRecord::HardState { replica: key, hard_state });
    }
    let entries = std::mem::take(&mut install.ready.entries);
    if !entries.is_empty() {
        log.push(LogRecord::Entries { replica: key, entries });
    }
    let held =
        Held { replica: key, number, messages: Vec::new(), install: Some(InstallPhase::Installed) };
    log.hold(replica, true, held);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::SHARD;
    use std::assert_matches;

    fn chunk(transfer: u64, number: u32) -> Chunk {
        Chunk { from: NodeId(2), transfer, number, bytes: Bytes::new(), finish: None }
    }

    #[test]
    fn only_the_next_chunk_of_the_same_transfer_is_accepted() {
        let mut receiver = Receiver::new(SHARD, 1);
        let chunks = [chunk(7, 1), chunk(7, 0), chunk(7, 2), chunk(8, 1), chunk(7, 1), chunk(7, 1)];
        let accepted = chunks.map(|one| receiver.accept(one, Instant::ZERO, &mut Turn::default()));
        assert_eq!(accepted, [false, true, false, false, true, false]);
    }

    #[test]
    fn new_transfer_deletes_incomplete_rows_and_fills_an_unused_generation() {
        let mut receiver = Receiver::new(SHARD, 4);
        let mut turn = Turn::default();
        receiver.accept(chunk(7, 0), Instant::ZERO, &mut turn);
        receiver.accept(chunk(8, 0), Instant::ZERO, &mut turn);
        assert_matches!(
            turn.effects.store[..],
            [
                StoreJob::InstallRows { generation: 5, .. },
                StoreJob::AbortInstall { generation: 5, .. },
                StoreJob::InstallRows { generation: 6, .. }
            ]
        );
    }
}
