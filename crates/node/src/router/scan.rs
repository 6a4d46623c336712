//! Scans of a key range over all shards, in the order of the keys.
//!
//! A scan returns one page. This node asks each node that leads shards of the range for its part,
//! and merges the parts. If a shard has another leader by then, it is asked for again: a scan is a
//! read, so that is safe. Each slot is in exactly one place: not asked for yet, in a part in
//! progress, answered, or moved to a shard that the next tick looks up.
//!
//! A page shows each shard at one moment after the request began. The next page is a new scan:
//! cursors have no view of the store, so slow clients cost nothing here.
//!
//! Memory: a node reads [`SCANS_MAX`] pages at once, and keeps up to [`SCANS_KEPT_MAX`]. Each part
//! has at most the requested bytes, or one item. The memory budget for replies lowers both limits.

use super::{Hop, Local, Router, merge};
use crate::turn::effect::Waiter;
use crate::turn::{Context, FollowUp, PartId, ScanPartRequest, Turn};
use flotilla_protocol::message::{PeerMessage, ScanForward};
use flotilla_protocol::request::{Failure, FailureReason, Reply};
use flotilla_protocol::scan::{PageFill, ScanChunk, ScanItem, ScanPart, ScanRequest};
use flotilla_types::{GroupId, IdMap, IdSet, Instant, NodeId, Slots};
use std::collections::{BTreeMap, VecDeque};

/// Pages that the clients of one node can read at once. Further requests wait.
const SCANS_MAX: usize = 8;
/// The same with the smallest memory budget.
const SCANS_MIN: usize = 2;
/// The memory that is planned for a page: a part may contain one value of this size.
const PART_BYTES: usize = 8 << 20;
/// Pages that wait for a shard's leader do not count as read, but keep their items. So they have a
/// limit too.
const SCANS_KEPT_MAX: usize = 64;
/// A node is asked for more than its expected share of a page by one part in this many. Otherwise,
/// an uneven range would often end the page early.
const SHARE_SLACK: u64 = 8;
const SHARE_ITEMS_MIN: u64 = 16;
const SHARE_BYTES_MIN: u64 = 16 << 10;

/// The scans of this node's clients.
#[derive(Debug, Default)]
pub(super) struct Scans {
    running: BTreeMap<u64, Scan>,
    /// Scans that wait until fewer run, in the order of their arrival.
    queue: VecDeque<(Waiter, ScanRequest)>,
    /// Parts in progress.
    asked: BTreeMap<u64, Asked>,
}

#[derive(Debug)]
struct Scan {
    waiter: Waiter,
    request: ScanRequest,
    /// What each shard was last asked for, or will be.
    slots: IdMap<GroupId, Slots>,
    /// Slots whose shard has lost some of them.
    moved: Vec<Slots>,
    /// After a move, each shard gets its own part. A move fails a whole part, and in a series of
    /// splits, some shard of a node may have moved in each round trip.
    has_met_move: bool,
    /// Shards that must be asked for, and the earliest time for that.
    open: IdMap<GroupId, Instant>,
    /// The number of parts in progress.
    parts: usize,
    chunks: Vec<ScanChunk>,
    /// Of the items in `chunks`.
    bytes: usize,
}

#[derive(Debug)]
struct Asked {
    scan: u64,
    node: NodeId,
    /// Sorted.
    groups: Vec<GroupId>,
}

impl Scans {
    fn may_start(&self, cx: &Context) -> bool {
        if self.running.len() < SCANS_MIN {
            return true;
        }
        let bytes_max = cx.config.memory.reply_bytes;
        let reading_max = (bytes_max / PART_BYTES).clamp(SCANS_MIN, SCANS_MAX);
        let reading = self.running.values().filter(|scan| scan.parts > 0).count();
        reading < reading_max && self.running.len() < SCANS_KEPT_MAX && self.bytes() <= bytes_max
    }

    fn bytes(&self) -> usize {
        self.running.values().map(|scan| scan.bytes).sum()
    }

    /// Asks a node, which may be this one, for some shards of a scan.
    fn ask(
        &mut self,
        number: u64,
        Hop { node, is_relay }: Hop,
        groups: Vec<GroupId>,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let part = turn.next_number();
        let scan = self.running.get_mut(&number).expect("only a running scan asks for parts");
        scan.open.retain(|group, _| groups.binary_search(group).is_err());
        scan.parts += 1;
        let request = scan.share(groups.len());
        let expires = scan.waiter.expires;
        self.asked.insert(part, Asked { scan: number, node, groups: groups.clone() });
        let groups = groups.into_iter().map(|group| (group, scan.slots[&group])).collect();
        if node == cx.me {
            let part = ScanPartRequest { id: (node, part), groups, request, expires };
            turn.follow_ups.push(FollowUp::ServeScan(part));
        } else {
            let expires_in_ms = expires.saturating_since(cx.now.instant).as_millis() as u32;
            let forward = ScanForward { number: part, expires_in_ms, groups, request };
            turn.stats.forwarded += 1;
            let message = if is_relay { PeerMessage::RelayedScan } else { PeerMessage::Scan };
            turn.send(node, message(forward));
        }
    }

    pub(super) fn awaited(&self) -> impl Iterator<Item = NodeId> {
        self.asked.values().map(|asked| asked.node)
    }

    fn numbers_of(&self, matches: impl Fn(&Scan) -> bool) -> Vec<u64> {
        self.running.iter().filter(|(_, scan)| matches(scan)).map(|(number, _)| *number).collect()
    }

    /// Explains why a scan did not end in time.
    fn timeout_of(&self, number: u64, cx: &Context) -> Failure {
        if let Some(scan) = self.running.get(&number)
            && let Some(group) = scan.open.keys().next()
        {
            return Failure::no_leader(*group);
        }
        if self.running.get(&number).is_some_and(|scan| !scan.moved.is_empty()) {
            return Failure::moved(0);
        }
        let detail = match self.asked.values().find(|asked| asked.scan == number) {
            Some(asked) => {
                let name = cx.control.name_of(asked.node);
                format!("{name}, which leads some of the shards, did not answer in time")
            }
            None => "the scan did not end in time".to_owned(),
        };
        Failure::not_applied(FailureReason::Timeout, detail)
    }

    /// A connection broke: its parts are asked for again.
    pub(super) fn handle_link_down(&mut self, node: NodeId) {
        for (_, Asked { scan, groups, .. }) in
            self.asked.extract_if(.., |_, asked| asked.node == node)
        {
            let Some(scan) = self.running.get_mut(&scan) else { continue };
            scan.end_part();
            scan.open.extend(groups.into_iter().map(|group| (group, Instant::ZERO)));
        }
    }

    /// Opens the present shards of the slots that have moved. A shard has one request at a time.
    fn reopen_moved(&mut self, number: u64, cx: &Context) {
        let Some(scan) = self.running.get_mut(&number) else { return };
        let dropped = scan.open.keys().filter(|group| cx.control.is_dropped(**group));
        for group in Vec::from_iter(dropped.copied()) {
            scan.open.remove(&group);
            scan.moved.push(scan.slots[&group]);
        }
        let is_asked = |group| {
            self.asked.values().any(|asked| asked.scan == number && asked.groups.contains(&group))
        };
        for range in std::mem::take(&mut scan.moved) {
            for (shard, slots) in cx.slots.parts_of(range) {
                let group = shard.group();
                if scan.open.contains_key(&group) || is_asked(group) {
                    scan.moved.push(slots);
                } else {
                    scan.slots.insert(group, slots);
                    scan.open.insert(group, Instant::ZERO);
                }
            }
        }
    }

    fn remove(&mut self, number: u64) -> Option<Scan> {
        self.asked.retain(|_, asked| asked.scan != number);
        self.running.remove(&number)
    }

    /// Drops a scan, and answers it.
    fn finish(
        &mut self,
        number: u64,
        reply: impl FnOnce(Vec<ScanChunk>, &ScanRequest) -> Reply,
        turn: &mut Turn,
    ) {
        let Some(scan) = self.remove(number) else { return };
        turn.answer(scan.waiter.to, reply(scan.chunks, &scan.request));
    }
}

impl Router {
    /// Memory for the items of scans in progress.
    pub(crate) fn scan_bytes(&self) -> usize {
        self.scans.bytes()
    }

    /// Starts a scan, or lets it wait if too many are in progress.
    pub(crate) fn scan(
        &mut self,
        waiter: Waiter,
        request: ScanRequest,
        local: Local,
        cx: &Context,
        turn: &mut Turn,
    ) {
        turn.stats.scans += 1;
        if request.range.is_empty() {
            turn.answer(waiter.to, Reply::Page(merge(Vec::new(), &request)));
        } else if self.scans.may_start(cx) {
            self.start_scan(waiter, request, local, cx, turn);
        } else {
            self.scans.queue.push_back((waiter, request));
        }
    }

    fn start_scan(
        &mut self,
        waiter: Waiter,
        request: ScanRequest,
        local: Local,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let desired = if let PageFill::Slots(slots) = request.fill { slots } else { Slots::ALL };
        let desired = desired
            .intersection(request.range.slot().map_or(Slots::ALL, Slots::only))
            .unwrap_or_default();
        let slots: IdMap<GroupId, Slots> =
            cx.slots.parts_of(desired).map(|(shard, slots)| (shard.group(), slots)).collect();
        let open = slots.keys().map(|group| (*group, Instant::ZERO)).collect();
        let number = turn.next_number();
        let scan = Scan {
            waiter,
            request,
            slots,
            moved: Vec::new(),
            has_met_move: false,
            open,
            parts: 0,
            chunks: Vec::new(),
            bytes: 0,
        };
        self.scans.running.insert(number, scan);
        self.ask_for_parts(number, local, cx, turn);
    }

    /// Asks for the open shards whose leaders are known. Answers the scan if none is left.
    fn ask_for_parts(&mut self, number: u64, local: Local, cx: &Context, turn: &mut Turn) {
        let Some(scan) = self.scans.running.get(&number) else { return };
        let due = scan.open.iter().filter(|(_, at)| **at <= cx.now.instant);
        let due: Vec<GroupId> = due.map(|(group, _)| *group).collect();
        let has_met_move = scan.has_met_move;
        let mut by_node: IdMap<NodeId, Vec<GroupId>> = IdMap::new();
        for group in due {
            let is_here = local.replica_of(group).is_some_and(|replica| replica.may_serve_scans);
            if is_here {
                by_node.entry(cx.me).or_default().push(group);
            } else if let Some(hop) = self.next_hop(group, None, local, cx)
                && hop.is_relay
            {
                self.scans.ask(number, hop, vec![group], cx, turn);
            } else if let Some(leader) = self.reachable_leader_of(group, local, cx) {
                by_node.entry(leader).or_default().push(group);
            } else {
                cx.note_held_up();
            }
        }
        for (node, groups) in by_node {
            for part in groups.chunks(if has_met_move { 1 } else { groups.len() }) {
                self.scans.ask(number, Hop::direct(node), part.to_vec(), cx, turn);
            }
        }
        if self.scans.running.get(&number).is_some_and(Scan::is_complete) {
            self.scans.finish(number, |chunks, request| Reply::Page(merge(chunks, request)), turn);
            self.start_waiting_scans(local, cx, turn);
        }
    }

    fn start_waiting_scans(&mut self, local: Local, cx: &Context, turn: &mut Turn) {
        while self.scans.may_start(cx)
            && let Some((waiter, request)) = self.scans.queue.pop_front()
        {
            self.start_scan(waiter, request, local, cx, turn);
        }
    }

    /// This node has read its shards of a scan, for itself or for another node.
    pub(crate) fn handle_scan_served(
        &mut self,
        id: PartId,
        mut answer: Result<ScanPart, Failure>,
        local: Local,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let (node, number) = id;
        if let Ok(part) = &mut answer {
            for (group, leader) in &mut part.refused {
                *leader = self.leader_of(*group, local, cx);
            }
        }
        if node == cx.me {
            self.handle_scan_part(id, answer, local, cx, turn);
        } else {
            turn.stats.served_for_peers += 1;
            turn.send(node, PeerMessage::ScanPart { number, answer });
        }
    }

    /// A node has read the shards that it was asked for, except for those that it refuses.
    pub(crate) fn handle_scan_part(
        &mut self,
        (from, number): PartId,
        answer: Result<ScanPart, Failure>,
        local: Local,
        cx: &Context,
        turn: &mut Turn,
    ) {
        if let Some((node, number)) = self.relayed_scans.take_origin(number) {
            return turn.send(node, PeerMessage::ScanPart { number, answer });
        }
        if self.scans.asked.get(&number).is_none_or(|asked| asked.node != from) {
            return; // The scan has ended, or asks another node.
        }
        let Some(Asked { scan, groups, .. }) = self.scans.asked.remove(&number) else { return };
        let part = match answer {
            Ok(part) => part,
            Err(Failure { reason: FailureReason::Moved(released), .. }) => {
                turn.follow_ups.push(FollowUp::SlotsReleased(released));
                if let Some(scan) = self.scans.running.get_mut(&scan) {
                    scan.end_part();
                    scan.moved.extend(groups.iter().map(|group| scan.slots[group]));
                    scan.has_met_move = true;
                }
                return;
            }
            Err(failure) => {
                self.scans.finish(scan, |_, _| Reply::Failed(failure), turn);
                return self.start_waiting_scans(local, cx, turn);
            }
        };
        let Some(running) = self.scans.running.get_mut(&scan) else { return };
        running.end_part();
        if !part.chunk.items.is_empty() {
            running.bytes += part.chunk.items.iter().map(ScanItem::bytes).sum::<usize>();
            running.chunks.push(part.chunk);
        }
        for (group, leader) in
            part.refused.into_iter().filter(|(group, _)| groups.binary_search(group).is_ok())
        {
            let not_before = self.note_not_leader(group, from, leader, cx);
            if let Some(running) = self.scans.running.get_mut(&scan) {
                running.open.insert(group, not_before);
            }
        }
        // Refused shards wait for the next tick: the other node may not have noticed its new leader
        // yet.
        if self.scans.running.get(&scan).is_some_and(|running| running.open.is_empty()) {
            self.ask_for_parts(scan, local, cx, turn);
        }
    }

    /// Asks for the shards that could not be asked for before.
    pub(super) fn retry_scans(&mut self, local: Local, cx: &Context, turn: &mut Turn) {
        // A paused node keeps its connections.
        let asked: IdSet<NodeId> = self.scans.awaited().collect();
        for node in asked.into_iter().filter(|node| !cx.is_reachable(*node)) {
            self.scans.handle_link_down(node);
        }
        for number in self.scans.numbers_of(|scan| !scan.open.is_empty() || !scan.moved.is_empty())
        {
            self.scans.reopen_moved(number, cx);
            self.ask_for_parts(number, local, cx, turn);
        }
        self.start_waiting_scans(local, cx, turn);
    }

    /// Answers scans whose time ran out, or whose client has left.
    pub(super) fn expire_scans(&mut self, local: Local, cx: &Context, turn: &mut Turn) {
        let is_over = |waiter: &Waiter| {
            waiter.expires <= cx.now.instant || waiter.end_if_abandoned(cx).is_some()
        };
        for number in self.scans.numbers_of(|scan| is_over(&scan.waiter)) {
            let failure = self.scans.timeout_of(number, cx);
            self.scans.finish(number, |_, _| Reply::Failed(failure), turn);
            self.start_waiting_scans(local, cx, turn);
        }
        self.scans.queue.retain(|(waiter, _)| {
            if !is_over(waiter) {
                return true;
            }
            let detail = "this node has too many scans in progress: try again shortly";
            turn.refuse(waiter.to, FailureReason::Overloaded, detail);
            false
        });
    }
}

impl Scan {
    fn is_complete(&self) -> bool {
        self.open.is_empty() && self.moved.is_empty() && self.parts == 0
    }

    fn end_part(&mut self) {
        assert!(self.parts > 0, "each part ends once");
        self.parts -= 1;
    }

    /// The request for a node that leads `count` of the shards.
    fn share(&self, count: usize) -> ScanRequest {
        if self.request.fill != PageFill::Shares {
            return self.request.clone();
        }
        let share = |whole: u32, least: u64| {
            let even = u64::from(whole) * count as u64 / self.slots.len().max(1) as u64;
            (even + even / SHARE_SLACK).max(least).min(u64::from(whole)) as u32
        };
        ScanRequest {
            items_max: share(self.request.items_max, SHARE_ITEMS_MIN),
            bytes_max: share(self.request.bytes_max, SHARE_BYTES_MIN),
            ..self.request.clone()
        }
    }
}
