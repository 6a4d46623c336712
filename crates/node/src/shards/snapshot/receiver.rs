//! Receives and installs snapshots.
//!
//! The rows go into a new generation that no read uses yet. The log records `Installing`, the store
//! switches generations, and the log records `Installed`. Each step is durable before the next one
//! starts. Only then does the replica acknowledge the snapshot.
//!
//! Clients come first: while the node serves them, it asks for the next chunk only after a rest of
//! twice the time that the last one took to be stored. So moves get at most a third of the store's
//! time.

use super::sender::TRANSFER_TIMEOUT;
use crate::protocol::message::PeerMessage;
use crate::shards::Shards;
use crate::shards::replication::log_queue::Held;
use crate::state_machine::ReplicaState;
use crate::turn::effect::StoreJob;
use crate::turn::{Context, ControlApplied, FollowUp, Turn};
use bytes::Bytes;
use flotilla_consensus::{Message, Ready, SnapshotMeta};
use flotilla_storage::log::{InstallPhase, InstallRecord, LogRecord};
use flotilla_storage::store::layout::RowPrefix;
use flotilla_types::{GroupId, Instant, LogIndex, NodeId, ReplicaKey};
use std::sync::Arc;
use std::time::Duration;

/// While the node serves clients, it rests after each chunk for this many times the time that the
/// chunk took.
const RESTS_PER_CHUNK: u32 = 2;
const REST_MAX: Duration = Duration::from_secs(1);

/// A snapshot being received by one replica.
#[derive(Debug)]
pub(crate) struct Incoming {
    from: NodeId,
    transfer: u64,
    next_number: u32,
    pub(crate) chunk_at: Instant,
    /// The size of the last chunk.
    chunk_bytes: usize,
    pub(crate) generation: u32,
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

impl Incoming {
    /// The state of the snapshot at `index`, if all its rows are here.
    pub(crate) fn complete_at(&self, index: LogIndex) -> Option<ReplicaState> {
        self.complete.clone().filter(|state| state.applied.0 == index)
    }

    /// The job that deletes the rows received so far.
    pub(crate) fn abort(self, replica: ReplicaKey) -> StoreJob {
        StoreJob::AbortInstall { replica, generation: self.generation }
    }

    pub(crate) fn install_record(&self, snapshot: &SnapshotMeta) -> InstallRecord {
        InstallRecord { index: snapshot.index, term: snapshot.term, generation: self.generation }
    }
}

impl Shards {
    /// Each incoming snapshot has one chunk in memory, and any number of nodes may send one.
    fn has_room_for_snapshot(&self, group: GroupId, cx: &Context) -> bool {
        let others = self.replicas.values().filter(|replica| replica.key.group != group);
        let incoming = others.filter_map(|replica| replica.incoming.as_ref());
        let active = incoming.filter(|one| cx.now.instant - one.chunk_at < TRANSFER_TIMEOUT);
        // The first chunks are small, and later ones may contain large values.
        let reserved_bytes = 4 * cx.config.snapshot_chunk_bytes;
        let bytes: usize = active.map(|one| one.chunk_bytes.max(reserved_bytes)).sum();
        group == GroupId::CONTROL || bytes < cx.config.memory.link_bytes
    }

    pub(crate) fn handle_snapshot_chunk(
        &mut self,
        node: NodeId,
        message: PeerMessage,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let PeerMessage::SnapshotChunk { group, from, to, transfer, number, bytes, finish } =
            message
        else {
            return;
        };
        let key = ReplicaKey { group, replica: to };
        let refusal = PeerMessage::SnapshotTaken { group, transfer, number, accepted: false };
        if !self.ensure_replica(key, node, cx, turn) {
            return turn.send(node, refusal);
        }
        if number == 0 && !self.has_room_for_snapshot(group, cx) {
            return turn.send(node, refusal);
        }
        let is_stuck = self.is_store_stuck(cx);
        let Some(replica) = self.replicas.get_mut(&group) else { return };
        replica.senders.insert(from, node);
        if replica.install.is_some() {
            return turn.send(node, refusal);
        }
        // The rest of the disk is for the log and for deletes. A replica that lags may need a
        // snapshot to learn of them.
        let is_disk_reserved = self.disk.is_low() && !replica.is_initialized();
        let lacks_space = group != GroupId::CONTROL && (is_stuck || is_disk_reserved);
        let first = number == 0;
        if (first || lacks_space)
            && let Some(abandoned) = replica.incoming.take()
        {
            turn.effects.store.push(abandoned.abort(key));
        }
        if first && !lacks_space {
            let generation = replica.next_generation;
            replica.next_generation += 1;
            replica.incoming = Some(Incoming {
                from: node,
                transfer,
                next_number: 0,
                chunk_at: cx.now.instant,
                chunk_bytes: 0,
                generation,
                finish: None,
                complete: None,
            });
        }
        let Some(incoming) = &mut replica.incoming else { return turn.send(node, refusal) };
        if incoming.from != node || incoming.transfer != transfer || incoming.next_number != number
        {
            return turn.send(node, refusal);
        }
        incoming.next_number += 1;
        incoming.chunk_at = cx.now.instant;
        incoming.chunk_bytes = bytes.len();
        incoming.finish = finish;
        let generation = incoming.generation;
        self.checkpoints.note_applied(bytes.len());
        turn.effects.store.push(StoreJob::InstallRows {
            replica: key,
            generation,
            first,
            chunk: bytes,
        });
    }

    pub(in crate::shards) fn handle_snapshot_rows(
        &mut self,
        key: ReplicaKey,
        generation: u32,
        accepted: bool,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let Some(replica) = self.replicas.find_mut(key) else {
            return;
        };
        let Some(incoming) =
            replica.incoming.as_mut().filter(|incoming| incoming.generation == generation)
        else {
            return;
        };
        let taken = PeerMessage::SnapshotTaken {
            group: key.group,
            transfer: incoming.transfer,
            number: incoming.next_number - 1,
            accepted,
        };
        let from = incoming.from;
        let took = cx.now.instant.saturating_since(incoming.chunk_at);
        let finish = incoming.finish.take();
        if !accepted {
            replica.incoming = None;
            turn.effects.store.push(StoreJob::AbortInstall { replica: key, generation });
            return turn.send(from, taken);
        }
        if finish.is_none() && self.transfers.has_clients(cx.now.instant) {
            let rest = (took * RESTS_PER_CHUNK).min(REST_MAX);
            return self.transfers.resting.push((cx.now.instant + rest, from, taken));
        }
        if let Some((message, state)) = finish {
            // Raft must get only the snapshot whose rows are here, because it cannot go back.
            let offered =
                message.snapshot_meta().map(|meta| (meta.index, meta.term, meta.membership));
            let fits = |state: &ReplicaState| {
                offered == Some((state.applied.0, state.applied.1, state.membership.clone()))
            };
            incoming.complete = ReplicaState::decode(state).ok().filter(fits);
            if incoming.complete.is_some() {
                let stepped = replica.group.step(*message);
                replica.update_role(cx);
                match stepped {
                    Ok(()) => self.take_readies(key.group, cx, turn),
                    Err(error) => self.handle_step_error(key, from, &error, cx, turn),
                }
            }
            self.replicas.mark_dirty(key.group);
            // Raft does not need it if the replica has caught up meanwhile.
            if let Some(replica) = self.replicas.get_mut(&key.group)
                && let Some(unused) = replica.incoming.take()
            {
                turn.effects.store.push(unused.abort(key));
            }
        }
        turn.send(from, taken);
    }

    /// The log has synced the record of a phase: begins the next step.
    pub(in crate::shards) fn advance_install(
        &mut self,
        group: GroupId,
        synced: InstallPhase,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let Some(replica) = self.replicas.get_mut(&group) else { return };
        let key = replica.key;
        let Some(install) = replica.install.as_mut() else { return };
        match synced {
            InstallPhase::Installing => {
                let generation = install.record.generation;
                let job = StoreJob::FinishInstall {
                    replica: key,
                    generation,
                    state: Box::new(install.state.clone()),
                };
                turn.effects.store.push(job);
            }
            InstallPhase::Installed => {
                let Some(Install { record, state, ready }) = replica.install.take() else { return };
                let index = state.applied.0;
                replica.row_prefix = RowPrefix { under: key, generation: record.generation };
                replica.load(&state, cx.now.instant);
                replica.group.on_persisted(ready.number);
                replica.group.on_applied(index);
                turn.stats.snapshots_installed += 1;
                self.send_raft(group, ready.send_when_persisted, cx, turn);
                if group == GroupId::CONTROL
                    && let Some(control) = &state.control
                {
                    let applied = ControlApplied {
                        state: Some(Arc::clone(control)),
                        ..ControlApplied::default()
                    };
                    turn.follow_ups.push(FollowUp::ControlApplied(applied));
                }
                if let Some(replica) = self.replicas.get_mut(&group) {
                    replica.clients.settle_superseded((state.applied.1, index.next()), true, turn);
                    replica.run_reads(&mut self.scans, cx, turn);
                }
            }
        }
    }

    /// The store has switched to the snapshot's generation. The log must record that before the
    /// snapshot is acknowledged.
    pub(in crate::shards) fn handle_snapshot_installed(
        &mut self,
        key: ReplicaKey,
        generation: u32,
        state: Option<Box<ReplicaState>>,
        turn: &mut Turn,
    ) {
        let Some(replica) = self.replicas.find_mut(key) else {
            return;
        };
        let Some(install) =
            replica.install.as_mut().filter(|install| install.record.generation == generation)
        else {
            return;
        };
        let Some(state) = state else {
            // Raft has already accepted the snapshot, and only a restart can undo that.
            turn.effects.fatal = Some(format!(
                "{key}: generation {generation} of a snapshot could not be installed"
            ));
            return;
        };
        install.state = *state;
        let number = install.ready.number;
        let snapshot = install.record;
        self.log.push(LogRecord::Installed { replica: key, snapshot });
        if let Some(hard_state) = install.ready.hard_state {
            self.log.push(LogRecord::HardState { replica: key, hard_state });
        }
        let entries = std::mem::take(&mut install.ready.entries);
        if !entries.is_empty() {
            self.log.push(LogRecord::Entries { replica: key, entries });
        }
        let held = Held {
            replica: key,
            number,
            messages: Vec::new(),
            install: Some(InstallPhase::Installed),
        };
        self.log.hold(replica, true, held);
    }
}
