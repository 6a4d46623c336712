//! Leadership checks for linearizable reads (docs/decisions/0003-linearizable-reads.md). They are
//! like ReadIndex in the Raft dissertation, section 6.4, but one check covers all groups of a node.
//!
//! A check starts with all groups that have waiting reads, and records the term and the commit
//! index of each. A node with a voter of these groups gets at most one
//! [`ReadConfirm`], and answers which of the terms it shares. When a quorum of a group has
//! confirmed its term, no later leader had committed an entry when the check began. So reads that
//! arrived before the check can be answered at the recorded index. Later reads need a later check.
//!
//! The quorum is that of the membership when the check begins, with both majorities if it is joint.
//! The next leader's membership differs from it by at most one change, so their quorums overlap.
//! Nodes confirm, not replicas: a new replica on the same node shares the term only if it has heard
//! from this leader.
//!
//! A check first asks only as many [`QuickVoters`] as the quorums need, or all voters of a group
//! that has too few of them. If an answer is late or negative, it asks the remaining nodes.
//!
//! The node handles the deadlines of reads. If a group is not confirmed in time, its reads need a
//! new check.

use crate::quick_voters::QuickVoters;
use bytes::{BufMut, Bytes, BytesMut};
use flotilla_types::wire::{DecodeError, Reader, Write};
use flotilla_types::{GroupId, IdSet, Instant, LogIndex, Membership, NodeId, Term};
use std::collections::VecDeque;
use std::time::Duration;

/// A group with waiting reads.
#[derive(Clone, Copy, Debug)]
pub struct ReadToConfirm<'a> {
    /// This node has its leader.
    pub group: GroupId,
    pub term: Term,
    /// The commit index. An entry of `term` must be committed ([`crate::Group::serves_reads`]).
    pub read_index: LogIndex,
    pub membership: &'a Membership,
}

/// The result of a check for one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResolvedRead {
    /// Covers reads that arrived before the check began.
    pub check: u64,
    pub group: GroupId,
    pub term: Term,
    /// When this index is applied, the reads can be answered. `None`: leadership was not confirmed.
    pub read_index: Option<LogIndex>,
}

/// Asks a node which of these terms it shares.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadConfirm {
    pub check: u64,
    /// The groups of which the node has a voter.
    pub groups: Vec<(GroupId, Term)>,
}

/// The answer to a [`ReadConfirm`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadConfirmed {
    pub check: u64,
    /// Bit `i % 8` of byte `i / 8` is for group `i` of the request.
    pub confirmed: Bytes,
}

/// The open checks of one node. Answers may arrive in any order or get lost.
pub struct LeadershipChecks {
    node: NodeId,
    /// The check at position `i` has the id `first_check + i`.
    checks: VecDeque<Check>,
    first_check: u64,
    /// Ended checks whose memory is reused.
    spare: Vec<Check>,
    quick: QuickVoters,
    /// Earlier checks have ended, or have asked all nodes that can help.
    first_to_widen: u64,
    /// The latest check in which a node did not confirm an open group.
    last_refused: Option<u64>,
}

#[derive(Default)]
struct Check {
    began: Instant,
    /// Requests list the groups in this order.
    items: Vec<Item>,
    /// The nodes of all voters. Each item has a range of them.
    nodes: Vec<NodeId>,
    /// The nodes of the first requests, sorted.
    asked: Vec<NodeId>,
    /// Number of open items.
    open: usize,
}

/// One group of a check.
struct Item {
    group: GroupId,
    term: Term,
    read_index: LogIndex,
    /// Start of its range in `nodes`: the nodes of the voters, then those of the outgoing voters.
    nodes_start: u32,
    /// Number of voters.
    incoming: u8,
    /// Number of outgoing voters.
    outgoing: u8,
    open: bool,
    /// One bit for each node of its range.
    confirmed: u64,
}

/// Voters and outgoing voters of one group: [`Item::confirmed`] has one bit for each.
const VOTERS_MAX: usize = 64;
/// Most checks are answered within this time. The others then ask their remaining nodes.
const RECENT: Duration = Duration::from_millis(20);

impl LeadershipChecks {
    pub fn new(node: NodeId) -> LeadershipChecks {
        LeadershipChecks {
            node,
            checks: VecDeque::new(),
            first_check: 1,
            spare: Vec::new(),
            quick: QuickVoters::default(),
            first_to_widen: 0,
            last_refused: None,
        }
    }

    /// Sets the id of the first check. A restarted process must not reuse ids, because answers to
    /// the earlier process may still be in flight.
    #[must_use]
    pub fn starting_at(mut self, first_check: u64) -> LeadershipChecks {
        assert!(self.checks.is_empty(), "a check has already begun");
        self.first_check = first_check;
        self
    }

    /// Begins a check for `reads` and returns its id. Groups whose quorum is this node alone are
    /// resolved immediately. For the others, the caller sends the [`LeadershipChecks::questions`].
    pub fn begin<'a>(
        &mut self,
        now: Instant,
        reads: impl IntoIterator<Item = ReadToConfirm<'a>>,
        resolved: &mut Vec<ResolvedRead>,
    ) -> u64 {
        self.quick.begin_period_if_due(now);
        let id = self.first_check + self.checks.len() as u64;
        let mut check = self.spare.pop().unwrap_or_default();
        check.began = now;
        for read in reads {
            if let Some(item) = check.add(&read, self.node) {
                resolved.push(item.resolve(id, true));
            }
        }
        self.checks.push_back(check);
        self.drop_ended();
        id
    }

    /// The first requests of a new check, ordered by node. They rely only on linked nodes.
    pub fn questions(
        &mut self,
        id: u64,
        is_linked: impl Fn(NodeId) -> bool,
    ) -> Vec<(NodeId, ReadConfirm)> {
        let Some(position) = self.position(id) else { return Vec::new() };
        let check = &mut self.checks[position];
        assert!(check.asked.is_empty(), "check {id} has already sent requests");
        let quick = || self.quick.by_preference().filter(|node| is_linked(*node));
        for item in &check.items {
            let voters = item.choose_voters(&check.nodes, quick());
            check.asked.extend(item.nodes_of(&check.nodes, voters));
        }
        check.asked.sort_unstable();
        check.asked.dedup();
        check.asked.iter().map(|node| (*node, check.question(id, *node))).collect()
    }

    /// The requests for the remaining nodes of checks whose first answers are late or negative.
    /// Call this in each turn.
    pub fn further_questions(&mut self, now: Instant) -> Vec<(NodeId, ReadConfirm)> {
        let mut questions = Vec::new();
        self.first_to_widen = self.first_to_widen.max(self.first_check);
        while let Some(position) = self.position(self.first_to_widen) {
            let id = self.first_to_widen;
            let check = &self.checks[position];
            let is_late = now.saturating_since(check.began) >= RECENT;
            if !is_late && self.last_refused < Some(id) {
                break;
            }
            for node in check.missing_nodes() {
                if check.asked.binary_search(&node).is_err() {
                    questions.push((node, check.question(id, node)));
                } else if is_late {
                    self.quick.avoid(node);
                }
            }
            self.first_to_widen += 1;
        }
        questions
    }

    /// Handles a node's answer, and adds the groups that now have a quorum to `resolved`. Ignores
    /// answers to ended or unknown checks.
    pub fn confirm(
        &mut self,
        from: NodeId,
        answer: &ReadConfirmed,
        resolved: &mut Vec<ResolvedRead>,
    ) {
        let Some(position) = self.position(answer.check) else { return };
        let Check { items, nodes, open, .. } = &mut self.checks[position];
        let listed = items.iter_mut().filter_map(|item| {
            let bits = item.bits_of(nodes, from);
            (bits != 0).then_some((item, bits))
        });
        for (place, (item, bits)) in listed.enumerate() {
            if !item.open {
                continue;
            }
            if !answer.confirms(place) {
                self.quick.avoid(from);
                self.last_refused = self.last_refused.max(Some(answer.check));
                continue;
            }
            self.quick.note_needed_answer(from);
            item.confirmed |= bits;
            if item.has_quorum() {
                item.open = false;
                *open -= 1;
                resolved.push(item.resolve(answer.check, true));
            }
        }
        self.drop_ended();
    }

    /// Called when this node loses the leadership of the group or its term changes. All its checks
    /// end unconfirmed.
    pub fn drop_group(&mut self, group: GroupId, resolved: &mut Vec<ResolvedRead>) {
        self.end_where(|_, item| item.group == group, resolved);
    }

    /// Ends the checks that began more than `timeout` before `now`. Open groups stay unconfirmed.
    pub fn expire(&mut self, now: Instant, timeout: Duration, resolved: &mut Vec<ResolvedRead>) {
        self.end_where(|began, _| now.saturating_since(began) > timeout, resolved);
    }

    /// Number of recent checks without any result. The others may wait for a group without a
    /// quorum.
    pub fn in_flight(&self, now: Instant) -> usize {
        let is_unanswered = |check: &Check| check.open > 0 && check.open == check.items.len();
        self.checks
            .iter()
            .rev()
            .take_while(|check| is_unanswered(check) && now.saturating_since(check.began) < RECENT)
            .count()
    }

    fn end_where(
        &mut self,
        ends: impl Fn(Instant, &Item) -> bool,
        resolved: &mut Vec<ResolvedRead>,
    ) {
        for (id, check) in (self.first_check..).zip(&mut self.checks) {
            for item in &mut check.items {
                if item.open && ends(check.began, item) {
                    item.open = false;
                    check.open -= 1;
                    resolved.push(item.resolve(id, false));
                }
            }
        }
        self.drop_ended();
    }

    fn position(&self, id: u64) -> Option<usize> {
        let position = usize::try_from(id.checked_sub(self.first_check)?).ok()?;
        (position < self.checks.len()).then_some(position)
    }

    /// Drops ended checks in the order of their ids. So an ended check stays until all earlier ones
    /// have ended.
    fn drop_ended(&mut self) {
        while let Some(mut check) = self.checks.pop_front_if(|check| check.open == 0) {
            self.first_check += 1;
            check.items.clear();
            check.nodes.clear();
            check.asked.clear();
            if self.spare.len() < SPARE_CHECKS_MAX {
                self.spare.push(check);
            }
        }
    }
}

const SPARE_CHECKS_MAX: usize = 16;

impl Check {
    /// Adds a group. If this node alone is its quorum, returns it instead.
    fn add(&mut self, read: &ReadToConfirm<'_>, this_node: NodeId) -> Option<Item> {
        let Membership { voters, outgoing, .. } = read.membership;
        assert!(
            !voters.is_empty() && voters.len() + outgoing.len() <= VOTERS_MAX,
            "a group has 1 to {VOTERS_MAX} voters"
        );
        let start = self.nodes.len();
        self.nodes.extend(voters.values().chain(outgoing.values()));
        let mut item = Item {
            group: read.group,
            term: read.term,
            read_index: read.read_index,
            nodes_start: start as u32,
            incoming: voters.len() as u8,
            outgoing: outgoing.len() as u8,
            open: true,
            confirmed: 0,
        };
        item.confirmed = item.bits_of(&self.nodes, this_node);
        if item.has_quorum() {
            self.nodes.truncate(start);
            return Some(item);
        }
        self.open += 1;
        self.items.push(item);
        None
    }

    /// Lists all groups with a voter on the node, because its answer refers to them by position.
    fn question(&self, id: u64, node: NodeId) -> ReadConfirm {
        let listed = self.items.iter().filter(|item| item.bits_of(&self.nodes, node) != 0);
        ReadConfirm { check: id, groups: listed.map(|item| (item.group, item.term)).collect() }
    }

    /// The nodes whose confirmation would help an open group.
    fn missing_nodes(&self) -> IdSet<NodeId> {
        let open = self.items.iter().filter(|item| item.open);
        open.flat_map(|item| item.nodes_of(&self.nodes, item.missing(item.confirmed))).collect()
    }
}

impl Item {
    fn range<'a>(&self, nodes: &'a [NodeId]) -> &'a [NodeId] {
        let start = self.nodes_start as usize;
        &nodes[start..start + usize::from(self.incoming) + usize::from(self.outgoing)]
    }

    /// The bits of a node in `confirmed`.
    fn bits_of(&self, nodes: &[NodeId], node: NodeId) -> u64 {
        let own = self.range(nodes);
        own.iter().enumerate().fold(0, |bits, (place, of)| bits | (u64::from(*of == node) << place))
    }

    fn nodes_of(&self, nodes: &[NodeId], bits: u64) -> impl Iterator<Item = NodeId> {
        let places = self.range(nodes).iter().enumerate();
        places.filter(move |(place, _)| bits >> place & 1 == 1).map(|(_, node)| *node)
    }

    /// The bits of the other voters in each configuration in which `agreed` is not a majority.
    fn missing(&self, agreed: u64) -> u64 {
        let lowest = |count: u8| u64::MAX >> (VOTERS_MAX - usize::from(count));
        let incoming = lowest(self.incoming);
        let outgoing = lowest(self.incoming + self.outgoing) & !incoming;
        let missing_of = |voters: u64| {
            let has_majority = (agreed & voters).count_ones() > voters.count_ones() / 2;
            if has_majority { 0 } else { voters & !agreed }
        };
        missing_of(incoming) | missing_of(outgoing)
    }

    fn has_quorum(&self) -> bool {
        self.missing(self.confirmed) == 0
    }

    /// The bits of the first `quick` nodes that complete a quorum. If there are too few, also the
    /// bits of all other voters that can help.
    fn choose_voters(&self, nodes: &[NodeId], quick: impl Iterator<Item = NodeId>) -> u64 {
        let mut chosen = 0;
        let mut missing = self.missing(self.confirmed);
        for node in quick {
            let bits = self.bits_of(nodes, node);
            if bits & missing != 0 {
                chosen |= bits;
                missing = self.missing(self.confirmed | chosen);
            }
        }
        chosen | missing
    }

    fn resolve(&self, check: u64, confirmed: bool) -> ResolvedRead {
        ResolvedRead {
            check,
            group: self.group,
            term: self.term,
            read_index: confirmed.then_some(self.read_index),
        }
    }
}

impl ReadConfirm {
    /// The answer of this node. `shares_term`: whether it has a voter of the group in that term.
    pub fn answer(&self, mut shares_term: impl FnMut(GroupId, Term) -> bool) -> ReadConfirmed {
        let mut confirmed = vec![0; self.groups.len().div_ceil(8)];
        for (place, (group, term)) in self.groups.iter().enumerate() {
            confirmed[place / 8] |= u8::from(shares_term(*group, *term)) << (place % 8);
        }
        ReadConfirmed { check: self.check, confirmed: confirmed.into() }
    }

    /// Appends the encoding (docs/internals/formats.md, "Raft messages").
    pub fn encode(&self, out: &mut BytesMut) {
        out.put_u64_le(self.check);
        out.put_u32_le(self.groups.len() as u32);
        for (group, term) in &self.groups {
            out.put_u32_le(group.0);
            out.put_u64_le(term.0);
        }
    }

    pub fn decode(reader: &mut Reader) -> Result<ReadConfirm, DecodeError> {
        let check = reader.u64("check")?;
        let count = reader.count(12, "groups to confirm")?;
        let group = |_| Ok((GroupId(reader.u32("group")?), Term(reader.u64("term")?)));
        Ok(ReadConfirm {
            check,
            groups: (0..count).map(group).collect::<Result<_, DecodeError>>()?,
        })
    }
}

impl ReadConfirmed {
    fn confirms(&self, place: usize) -> bool {
        self.confirmed.get(place / 8).is_some_and(|byte| byte >> (place % 8) & 1 == 1)
    }

    /// Appends the encoding (docs/internals/formats.md, "Raft messages").
    pub fn encode(&self, out: &mut BytesMut) {
        out.put_u64_le(self.check);
        out.write_bytes(&self.confirmed);
    }

    pub fn decode(reader: &mut Reader) -> Result<ReadConfirmed, DecodeError> {
        Ok(ReadConfirmed {
            check: reader.u64("check")?,
            confirmed: reader.bytes("confirmed groups")?,
        })
    }
}
