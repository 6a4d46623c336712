//! Sends snapshots to followers that lack purged entries.
//!
//! The sender opens a view of its rows, offers Raft the view's index, and sends the rows in chunks.
//! It reads the next chunk while the receiver stores the last one, and a long link has several in
//! flight. The chunks of all transfers must fit into the share of the links.
//!
//! Raft's own snapshot message travels with the last
//! chunk: the receiver's Raft must not get it before all rows are there. Each transfer is reported
//! to Raft exactly once.
//!
//! A snapshot is *urgent* if its group has no majority without the receiver. It ignores the rate
//! limit, and does not wait for transfers that obey it.

use crate::shards::rate_limit::RateLimit;
use crate::shards::replica::Replica;
use crate::shards::replica::table::Replicas;
use crate::turn::effect::StoreJob;
use crate::turn::{Context, Turn};
use bytes::Bytes;
use flotilla_consensus::{Message, SnapshotMeta};
use flotilla_protocol::message::PeerMessage;
use flotilla_protocol::report::Sending;
use flotilla_state_machine::SnapshotRead;
use flotilla_types::{GroupId, IdMap, Instant, LogIndex, NodeId, ReplicaId, ReplicaKey};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// A transfer without progress ends after this time, and Raft asks for another one.
pub(super) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);
/// After a failed read of a group's rows, other groups are sent first.
const UNREADABLE_PAUSE: Duration = Duration::from_secs(5);
/// A full or stuck receiver refuses each try, and tries use up the rate limit.
const REFUSED_PAUSE: Duration = Duration::from_secs(1);

/// A node serves clients if it did something for one within this time.
const SERVING_FOR: Duration = Duration::from_millis(200);

/// The snapshots that this node sends.
#[derive(Debug)]
pub(crate) struct Transfers {
    outgoing: BTreeMap<u64, Outgoing>,
    rate_limit: RateLimit,
    /// Until when a replica gets no snapshot, because the last one failed. Raft asks again with
    /// each heartbeat.
    paused: IdMap<(GroupId, ReplicaId), Instant>,
    /// The snapshots that arrived recently. Their receivers do not answer while they install them.
    delivered: Vec<Delivered>,
    /// Acknowledgements of received chunks, and when to send them.
    resting: Vec<(Instant, NodeId, PeerMessage)>,
    /// When this node last served a client.
    served_at: Instant,
}

/// The receiver's answer to a chunk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChunkAck {
    pub(crate) from: NodeId,
    pub(crate) transfer: u64,
    pub(crate) number: u32,
    pub(crate) accepted: bool,
}

#[derive(Debug)]
struct Delivered {
    group: GroupId,
    to: ReplicaId,
    index: LogIndex,
    at: Instant,
}

#[derive(Debug)]
struct Outgoing {
    source: ReplicaKey,
    to: ReplicaId,
    node: NodeId,
    is_urgent: bool,
    /// The view's index and state, once it is open.
    position: Option<(LogIndex, Bytes)>,
    /// Raft's message for the last chunk.
    message: Option<Message>,
    /// The next chunk, already read.
    ready: Option<SnapshotRead>,
    /// Since when the next chunk waits for its turn to be read.
    read_due_at: Option<Instant>,
    is_reading: bool,
    /// The sizes of the chunks that the receiver has not acknowledged yet.
    in_flight: VecDeque<usize>,
    /// The number of the next chunk to send.
    number: u32,
    last_sent: bool,
    progress_at: Instant,
    began: Instant,
    bytes_done: u64,
}

impl Outgoing {
    fn in_flight_bytes(&self) -> usize {
        self.in_flight.iter().sum()
    }

    /// The first chunk goes alone, because the receiver may refuse the snapshot.
    fn has_room_for(&self, chunk: &SnapshotRead, cx: &Context) -> bool {
        let window = cx.copy_window(cx.peers.latency_of(self.node));
        let fits = self.number > 1 && self.in_flight_bytes() + chunk.bytes.len() <= window;
        self.in_flight.is_empty() || fits
    }
}

/// Whether the leader can commit nothing until this voter, or another one, has caught up.
fn is_urgent(leader: &Replica, to: ReplicaId, cx: &Context) -> bool {
    let takes_entries = |id: ReplicaId, node: NodeId| {
        let progress = leader.group.progress(id);
        let has_log = progress.is_some_and(|one| !one.in_snapshot && !one.needs_snapshot);
        id != to && has_log && leader.is_heard(id, cx.now.instant) && cx.is_reachable(node)
    };
    let members = leader.group.membership();
    let is_voter = members.voters.contains_key(&to) || members.outgoing.contains_key(&to);
    is_voter && !members.is_quorum(|id, node| id == leader.key().replica || takes_entries(id, node))
}

impl Transfers {
    pub(crate) fn new(now: Instant) -> Transfers {
        Transfers {
            paused: IdMap::new(),
            outgoing: BTreeMap::new(),
            delivered: Vec::new(),
            rate_limit: RateLimit::new(now),
            resting: Vec::new(),
            served_at: Instant::ZERO,
        }
    }

    /// The transfer of a group that has sent the most.
    pub(crate) fn sending(&self, group: GroupId, now: Instant) -> Option<Sending> {
        let of_group = self.outgoing.values().filter(|o| o.source.group == group);
        let sending = |o: &Outgoing| Sending {
            to: o.node,
            bytes_done: o.bytes_done,
            elapsed: now.saturating_since(o.began),
        };
        of_group.max_by_key(|o| o.bytes_done).map(sending)
    }

    /// The bytes that the transfer to a replica has sent so far.
    pub(crate) fn bytes_sent(&self, group: GroupId, to: ReplicaId) -> u64 {
        let found = self.outgoing.values().find(|o| o.source.group == group && o.to == to);
        found.map_or(0, |outgoing| outgoing.bytes_done)
    }

    /// Memory of the chunks that wait to be sent or acknowledged.
    pub(crate) fn bytes(&self) -> usize {
        let ready_bytes = |o: &Outgoing| o.ready.as_ref().map_or(0, |chunk| chunk.bytes.len());
        self.outgoing.values().map(|o| ready_bytes(o) + o.in_flight_bytes()).sum()
    }

    /// Reads the chunk that has waited longest. Any chunk may contain a value of the largest size,
    /// so only one is read at a time.
    pub(crate) fn read_next_chunk(&mut self, cx: &Context, turn: &mut Turn) {
        if self.outgoing.is_empty() || self.outgoing.values().any(|o| o.is_reading) {
            return;
        }
        let has_room = self.bytes() < cx.config.memory.link_bytes;
        let may_read = |o: &Outgoing| {
            o.read_due_at.is_some() && (has_room || o.source.group == GroupId::CONTROL)
        };
        let due = self.outgoing.iter_mut().filter(|(_, o)| may_read(o));
        let Some((transfer, outgoing)) = due.min_by_key(|(_, o)| (!o.is_urgent, o.read_due_at))
        else {
            return;
        };
        outgoing.read_due_at = None;
        outgoing.is_reading = true;
        outgoing.progress_at = cx.now.instant;
        turn.effects.store.push(StoreJob::ReadSnapshot {
            transfer: *transfer,
            replica: outgoing.source,
            first: outgoing.position.is_none(),
            bytes_max: cx.config.snapshot_chunk_bytes,
        });
    }

    /// This node serves a client now.
    pub(crate) fn note_served(&mut self, now: Instant) {
        self.served_at = now;
    }

    /// Without clients, copies need no rests.
    pub(crate) fn has_clients(&self, now: Instant) -> bool {
        now.saturating_since(self.served_at) < SERVING_FOR
    }

    /// Migrations share the rate limit of snapshots.
    pub(crate) fn allowance(&self, cx: &Context) -> u64 {
        if cx.control.move_bytes_per_second == 0 { u64::MAX } else { self.rate_limit.allowance() }
    }

    /// Changes of copied rows cannot wait for the limit, and must not use it up forever.
    pub(crate) fn spend(&mut self, bytes: u64) {
        if self.rate_limit.allowance() > 0 {
            self.rate_limit.spend(bytes);
        }
    }

    /// The oldest index of a group's snapshots in flight. The receiver needs all later entries of
    /// the log.
    pub(crate) fn oldest_index(&self, group: GroupId) -> Option<LogIndex> {
        let sent =
            self.outgoing.values().filter_map(|o| Some((o.source.group, o.position.as_ref()?.0)));
        let delivered = self.delivered.iter().map(|delivered| (delivered.group, delivered.index));
        sent.chain(delivered).filter(|(of, _)| *of == group).map(|(_, index)| index).min()
    }

    pub(crate) fn begin(
        &mut self,
        group: GroupId,
        to: ReplicaId,
        replicas: &Replicas,
        cx: &Context,
        turn: &mut Turn,
    ) {
        self.paused.retain(|_, until| cx.now.instant < *until);
        if self.paused.contains_key(&(group, to))
            || self.outgoing.values().any(|o| o.source.group == group && o.to == to)
        {
            return;
        }
        let Some(replica) = replicas.get(&group).filter(|replica| replica.is_initialized()) else {
            return;
        };
        let Some(node) = replica.node_of(to).filter(|node| cx.peers.is_linked(*node)) else {
            return;
        };
        let is_urgent = is_urgent(replica, to, cx);
        let rivals = self.outgoing.values().filter(|o| o.is_urgent || !is_urgent);
        if rivals.count() >= cx.config.transfers_max {
            return;
        }
        let source = replica.key();
        let transfer = turn.next_number();
        let outgoing = Outgoing {
            source,
            to,
            node,
            is_urgent,
            position: None,
            message: None,
            ready: None,
            read_due_at: Some(cx.now.instant),
            is_reading: false,
            number: 0,
            in_flight: VecDeque::new(),
            last_sent: false,
            progress_at: cx.now.instant,
            began: cx.now.instant,
            bytes_done: 0,
        };
        self.outgoing.insert(transfer, outgoing);
    }

    pub(crate) fn handle_read(
        &mut self,
        transfer: u64,
        chunk: Option<SnapshotRead>,
        replicas: &mut Replicas,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let Some(outgoing) = self.outgoing.get_mut(&transfer) else { return };
        outgoing.is_reading = false;
        let Some(chunk) = chunk else {
            let until = cx.now.instant + UNREADABLE_PAUSE;
            self.paused.insert((outgoing.source.group, outgoing.to), until);
            return self.end(transfer, false, replicas, turn);
        };
        outgoing.progress_at = cx.now.instant;
        if outgoing.position.is_none() {
            let (index, term) = chunk.state.applied;
            outgoing.position = Some((index, chunk.state.encode()));
            let meta = SnapshotMeta { index, term, membership: chunk.state.membership.clone() };
            let source = outgoing.source;
            let to = outgoing.to;
            let group = source.group;
            outgoing.ready = Some(chunk);
            let here = replicas.find_mut(source);
            let offered = here.is_some_and(|replica| replica.group.offer_snapshot(to, &meta));
            if !offered {
                return self.end(transfer, false, replicas, turn);
            }
            replicas.mark_dirty(group);
        } else {
            outgoing.ready = Some(chunk);
        }
        self.send_chunk(transfer, cx, turn);
    }

    /// Raft's message for an offered snapshot. It goes out with the last chunk.
    pub(crate) fn attach(
        &mut self,
        group: GroupId,
        message: Message,
        replicas: &mut Replicas,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let index = message.snapshot_meta().map(|meta| meta.index);
        let found = self.outgoing.iter_mut().find(|(_, o)| {
            o.source.group == group
                && o.to == message.to()
                && o.position.as_ref().map(|(at, _)| *at) == index
        });
        match found {
            Some((transfer, outgoing)) => {
                let transfer = *transfer;
                outgoing.message = Some(message);
                self.send_chunk(transfer, cx, turn);
            }
            None => {
                if let Some(replica) = replicas.get_mut(&group) {
                    replica.group.report_snapshot(message.to(), false);
                }
            }
        }
    }

    /// Sends the next chunk if the receiver is ready for it, and reads another one.
    fn send_chunk(&mut self, transfer: u64, cx: &Context, turn: &mut Turn) {
        let Some(outgoing) = self.outgoing.get_mut(&transfer) else { return };
        let last = match &outgoing.ready {
            Some(chunk)
                if outgoing.has_room_for(chunk, cx)
                    && (!chunk.last || outgoing.message.is_some()) =>
            {
                chunk.last
            }
            _ => return,
        };
        // The control group is small, and everything depends on its replicas.
        let is_limited =
            cx.control.move_bytes_per_second > 0 && outgoing.source.group != GroupId::CONTROL;
        if is_limited && !outgoing.is_urgent && self.rate_limit.allowance() == 0 {
            return;
        }
        let Some(chunk) = outgoing.ready.take() else { return };
        outgoing.in_flight.push_back(chunk.bytes.len());
        outgoing.bytes_done += chunk.bytes.len() as u64;
        // Such a debt could stop all moves for hours.
        if !outgoing.is_urgent {
            self.rate_limit.spend(chunk.bytes.len() as u64);
        }
        let state = outgoing.position.as_ref().map_or_default(|(_, state)| state.clone());
        let finish = if last {
            outgoing.message.take().map(|message| (Box::new(message), state))
        } else {
            None
        };
        let names_size = outgoing.number == 0 && outgoing.source.group != GroupId::CONTROL;
        let message = PeerMessage::SnapshotChunk {
            group: outgoing.source.group,
            from: outgoing.source.replica,
            to: outgoing.to,
            transfer,
            number: outgoing.number,
            bytes: chunk.bytes,
            finish,
            size: names_size.then_some(chunk.size),
        };
        outgoing.number += 1;

        outgoing.last_sent = last;
        if !last {
            outgoing.read_due_at = Some(cx.now.instant);
        }
        turn.send(outgoing.node, message);
    }

    /// Delays the acknowledgement of a received chunk.
    pub(super) fn rest(&mut self, until: Instant, to: NodeId, taken: PeerMessage) {
        self.resting.push((until, to, taken));
    }

    /// When [`Transfers::resume`] is due.
    pub(crate) fn next_step(&self) -> Option<Instant> {
        self.resting.iter().map(|(until, ..)| *until).min()
    }

    /// Sends the acknowledgements whose rest is over. Waiting for a tick would limit a transfer to
    /// one chunk per tick.
    pub(crate) fn resume(&mut self, cx: &Context, turn: &mut Turn) {
        let resting = &mut self.resting;
        for (_, to, taken) in resting.extract_if(.., |(until, ..)| *until <= cx.now.instant) {
            turn.send(to, taken);
        }
    }

    /// Sends the chunks that had to wait.
    pub(crate) fn pace(&mut self, cx: &Context, turn: &mut Turn) {
        self.rate_limit.refill(cx.control.move_bytes_per_second, cx.now.instant);
        let waits = |(_, outgoing): &(&u64, &Outgoing)| outgoing.ready.is_some();
        let waiting: Vec<u64> =
            self.outgoing.iter().filter(waits).map(|(transfer, _)| *transfer).collect();
        for transfer in waiting {
            if self.rate_limit.allowance() == 0
                && let Some(held) = self.outgoing.get_mut(&transfer)
                && held.in_flight.is_empty()
            {
                // The rate limit holds it back, not the receiver.
                held.progress_at = cx.now.instant;
            }
            self.send_chunk(transfer, cx, turn);
        }
    }

    pub(crate) fn handle_taken(
        &mut self,
        ack: ChunkAck,
        replicas: &mut Replicas,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let ChunkAck { from, transfer, number, accepted } = ack;
        let Some(outgoing) = self.outgoing.get_mut(&transfer) else { return };
        let oldest = outgoing.number - outgoing.in_flight.len() as u32;
        if outgoing.node != from || !(oldest..outgoing.number).contains(&number) {
            return;
        }
        outgoing.in_flight.drain(..=(number - oldest) as usize);
        outgoing.progress_at = cx.now.instant;
        if !accepted {
            let until = cx.now.instant + REFUSED_PAUSE;
            self.paused.insert((outgoing.source.group, outgoing.to), until);
            self.end(transfer, false, replicas, turn);
        } else if outgoing.last_sent && outgoing.in_flight.is_empty() {
            turn.stats.snapshots_sent += 1;
            self.end(transfer, true, replicas, turn);
        } else {
            self.send_chunk(transfer, cx, turn);
        }
    }

    /// Ends a transfer and reports it to Raft.
    fn end(&mut self, transfer: u64, delivered: bool, replicas: &mut Replicas, turn: &mut Turn) {
        let Some(outgoing) = self.outgoing.remove(&transfer) else { return };
        turn.effects.store.push(StoreJob::CloseSnapshot { transfer });
        let Outgoing { source, to, position, progress_at: at, .. } = outgoing;
        if delivered && let Some((index, _)) = position {
            self.delivered.push(Delivered { group: source.group, to, index, at });
        }
        if let Some(replica) = replicas.find_mut(source) {
            replica.group.report_snapshot(to, delivered);
            replicas.mark_dirty(source.group);
        }
    }

    fn end_where(
        &mut self,
        ends: impl Fn(&Outgoing) -> bool,
        replicas: &mut Replicas,
        turn: &mut Turn,
    ) {
        let outgoing = self.outgoing.iter();
        let ending: Vec<u64> = outgoing
            .filter(|(_, outgoing)| ends(outgoing))
            .map(|(transfer, _)| *transfer)
            .collect();
        for transfer in ending {
            self.end(transfer, false, replicas, turn);
        }
    }

    pub(crate) fn drop_of(&mut self, group: GroupId, replicas: &mut Replicas, turn: &mut Turn) {
        self.end_where(|outgoing| outgoing.source.group == group, replicas, turn);
    }

    pub(crate) fn drop_to(&mut self, node: NodeId, replicas: &mut Replicas, turn: &mut Turn) {
        self.end_where(|outgoing| outgoing.node == node, replicas, turn);
    }

    /// Ends a transfer if urgent ones wait for the memory of chunks that the rate limit holds back.
    fn make_room_for_urgent(&mut self, replicas: &mut Replicas, cx: &Context, turn: &mut Turn) {
        for outgoing in self.outgoing.values_mut() {
            let leader = replicas.find(outgoing.source);
            outgoing.is_urgent = leader.is_some_and(|leader| is_urgent(leader, outgoing.to, cx));
        }
        if self.allowance(cx) > 0 || !self.outgoing.values().any(|o| o.is_urgent) {
            return;
        }
        let held = self.outgoing.iter().filter(|(_, o)| !o.is_urgent && o.ready.is_some());
        let chunks = held.clone().filter_map(|(_, o)| o.ready.as_ref());
        let held_bytes: usize = chunks.map(|chunk| chunk.bytes.len()).sum();
        if held_bytes >= cx.config.memory.link_bytes
            && let Some((&transfer, outgoing)) = held.min_by_key(|(_, o)| o.bytes_done)
        {
            let until = cx.now.instant + REFUSED_PAUSE;
            self.paused.insert((outgoing.source.group, outgoing.to), until);
            self.end(transfer, false, replicas, turn);
        }
    }

    /// Ends transfers without progress, in both directions, and finds those that are urgent now.
    pub(crate) fn expire(&mut self, replicas: &mut Replicas, cx: &Context, turn: &mut Turn) {
        let age = |at: Instant| cx.now.instant.saturating_since(at);
        let is_stalled = |outgoing: &Outgoing| {
            let waits_for_turn = outgoing.read_due_at.is_some() && outgoing.in_flight.is_empty();
            !waits_for_turn && age(outgoing.progress_at) > TRANSFER_TIMEOUT
        };
        self.end_where(is_stalled, replicas, turn);
        if self.bytes() >= cx.config.memory.link_bytes {
            // The chunks for a frozen node must not keep the other transfers waiting.
            self.end_where(|outgoing| !cx.is_reachable(outgoing.node), replicas, turn);
        }
        self.make_room_for_urgent(replicas, cx, turn);
        self.delivered.retain(|Delivered { group, to, index, at }| {
            let progress = replicas.get(group).and_then(|replica| replica.group.progress(*to));
            progress.is_none_or(|progress| progress.matched < *index)
                && age(*at) <= TRANSFER_TIMEOUT
        });
        for replica in replicas.values_mut() {
            replica.receiver.expire(cx.now.instant, turn);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{SHARD, at, context};
    use crate::shards::tests::{TestShards, accepted};
    use flotilla_protocol::copies::CopySize;
    use flotilla_state_machine::ReplicaState;

    use flotilla_types::Membership;

    fn outgoing(group: GroupId) -> Outgoing {
        let state = ReplicaState::new(Membership::default());
        Outgoing {
            source: ReplicaKey { group, ..SHARD },
            to: ReplicaId(2),
            node: NodeId(2),
            is_urgent: false,
            position: Some((LogIndex(7), Bytes::new())),
            message: None,
            ready: Some(SnapshotRead {
                group,
                state,
                bytes: Bytes::from_static(b"rows"),
                last: false,
                size: CopySize { least_bytes: 4, likely_bytes: 4 },
            }),
            read_due_at: None,
            is_reading: false,
            number: 0,
            in_flight: VecDeque::new(),
            last_sent: false,
            progress_at: at(0).instant,
            began: at(0).instant,
            bytes_done: 0,
        }
    }

    /// A leader that waits for the answer to the last chunk of a snapshot at index 3.
    fn awaiting_answer() -> TestShards {
        let mut test = TestShards::leading(1, 1 << 20);
        test.propose(1);
        let position = Some((LogIndex(3), Bytes::new()));
        test.shards.transfers.outgoing.insert(
            1,
            Outgoing {
                position,
                number: 1,
                in_flight: [0].into(),
                last_sent: true,
                ..outgoing(SHARD.group)
            },
        );
        test
    }

    #[test]
    fn entries_are_kept_while_the_receiver_installs() {
        let oldest = |seconds, matched| {
            let mut test = awaiting_answer();
            test.shards.handle_snapshot_taken(NodeId(2), 1, 0, true, &test.cx, &mut test.turn);
            test.at(seconds).handle_raft(SHARD.group, accepted(2, matched));
            test.shards.transfers.expire(&mut test.shards.replicas, &test.cx, &mut test.turn);
            test.shards.transfers.oldest_index(SHARD.group)
        };
        assert_eq!([oldest(9, 2), oldest(9, 3), oldest(11, 2)], [Some(LogIndex(3)), None, None]);
    }

    #[test]
    fn transfer_to_an_unreachable_node_ends_if_it_uses_up_the_share() {
        let ends = |link_bytes| {
            let mut test = awaiting_answer();
            test.cx.config.memory.link_bytes = link_bytes;
            // This node has no link.
            test.shards.transfers.outgoing.get_mut(&1).expect("it runs").node = NodeId(9);
            test.shards.transfers.expire(&mut test.shards.replicas, &test.cx, &mut test.turn);
            test.shards.transfers.outgoing.is_empty()
        };
        assert_eq!([ends(1), ends(1 << 20)], [true, false]);
    }

    #[test]
    fn refusal_pauses_snapshots_to_that_replica() {
        let begins = |seconds, to| {
            let mut test = awaiting_answer();
            test.shards.handle_snapshot_taken(NodeId(2), 1, 0, false, &test.cx, &mut test.turn);
            test.at(seconds);
            test.shards.transfers.begin(
                SHARD.group,
                ReplicaId(to),
                &test.shards.replicas,
                &test.cx,
                &mut test.turn,
            );
            !test.shards.transfers.outgoing.is_empty()
        };
        assert_eq!([begins(0, 2), begins(0, 3), begins(1, 2)], [false, true, true]);
    }

    #[test]
    fn move_rate_does_not_apply_to_control_group() {
        let mut cx = context();
        let mut turn = Turn::default();
        cx.control.move_bytes_per_second = 1;
        let mut transfers = Transfers::new(cx.now.instant);
        for (transfer, group) in [(1, GroupId::CONTROL), (2, SHARD.group)] {
            transfers.outgoing.insert(transfer, outgoing(group));
            transfers.send_chunk(transfer, &cx, &mut turn);
        }
        let sent = |message: &PeerMessage| {
            if let PeerMessage::SnapshotChunk { group, .. } = message { Some(*group) } else { None }
        };
        assert_eq!(
            turn.effects
                .messages
                .iter()
                .filter_map(|(_, message)| sent(message))
                .collect::<Vec<_>>(),
            [GroupId::CONTROL]
        );
    }

    #[test]
    fn urgent_snapshot_does_not_wait_for_the_place_or_the_memory_of_a_move() {
        let mut test = TestShards::leading(1, 1 << 20);
        test.cx.config.transfers_max = 1;
        test.cx.config.memory.link_bytes = 1;
        test.shards.transfers.outgoing.insert(u64::MAX, outgoing(GroupId(7)));
        // By the second try, the third voter is silent.
        for (second, expected) in [(0, GroupId(7)), (4, SHARD.group)] {
            let TestShards { cx, turn, shards } = test.at(second);
            cx.peers.note_heard(NodeId(2), cx.now.instant);
            shards.transfers.begin(SHARD.group, ReplicaId(2), &shards.replicas, cx, turn);
            shards.transfers.expire(&mut shards.replicas, cx, turn);
            let groups = shards.transfers.outgoing.values().map(|o| o.source.group);
            assert_eq!(groups.collect::<Vec<_>>(), [expected]);
        }
    }
}
