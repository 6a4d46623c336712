//! Leadership checks for linearizable reads (docs/decisions/0003-linearizable-reads.md). They are
//! like ReadIndex in the Raft dissertation, section 6.4, but one check covers all groups of a node.
//!
//! A check starts with all groups that have waiting reads, and records the term and the commit
//! index of each. Each other node with a voter of these groups gets one
//! [`ReadConfirm`], and answers which of the terms it shares. When a quorum of a group has
//! confirmed its term, no later leader had committed an entry when the check began. So reads that
//! arrived before the check can be answered at the recorded index. Later reads need a later check.
//!
//! The quorum is that of the membership when the check begins, with both majorities if it is joint.
//! The next leader's membership differs from it by at most one change, so their quorums overlap.
//! Nodes confirm, not replicas: a new replica on the same node shares the term only if it has heard
//! from this leader.
//!
//! The node handles the deadlines of reads. If a group is not confirmed in time, its reads need a
//! new check.

use bytes::{BufMut, Bytes, BytesMut};
use flotilla_types::wire::{DecodeError, Reader, Write};
use flotilla_types::{GroupId, Instant, LogIndex, Membership, NodeId, Term};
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
}

#[derive(Default)]
struct Check {
    began: Instant,
    /// Requests list the groups in this order.
    items: Vec<Item>,
    /// The nodes of all voters. Each item has a range of them.
    nodes: Vec<NodeId>,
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
/// Most checks are answered within this time.
const RECENT: Duration = Duration::from_millis(20);

impl LeadershipChecks {
    pub fn new(node: NodeId) -> LeadershipChecks {
        LeadershipChecks { node, checks: VecDeque::new(), first_check: 1, spare: Vec::new() }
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

    /// The requests of a new check: one for each other node with a voter, ordered by node.
    pub fn questions(&self, id: u64) -> Vec<(NodeId, ReadConfirm)> {
        let Some(check) = self.position(id).map(|position| &self.checks[position]) else {
            return Vec::new();
        };
        let mut nodes = check.nodes.clone();
        nodes.sort_unstable();
        nodes.dedup();
        let request = |node: NodeId| {
            let listed = check.items.iter().filter(|item| item.bits_of(&check.nodes, node) != 0);
            let groups = listed.map(|item| (item.group, item.term)).collect();
            (node, ReadConfirm { check: id, groups })
        };
        nodes.into_iter().filter(|node| *node != self.node).map(request).collect()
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
            if answer.confirms(place) && item.open {
                item.confirmed |= bits;
                if item.has_quorum() {
                    item.open = false;
                    *open -= 1;
                    resolved.push(item.resolve(answer.check, true));
                }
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
}

impl Item {
    /// The bits of a node in `confirmed`.
    fn bits_of(&self, nodes: &[NodeId], node: NodeId) -> u64 {
        let start = self.nodes_start as usize;
        let own = &nodes[start..start + usize::from(self.incoming) + usize::from(self.outgoing)];
        own.iter().enumerate().fold(0, |bits, (place, of)| bits | (u64::from(*of == node) << place))
    }

    fn has_quorum(&self) -> bool {
        let incoming_mask = u64::MAX >> (VOTERS_MAX - usize::from(self.incoming));
        let incoming = (self.confirmed & incoming_mask).count_ones();
        let outgoing = (self.confirmed & !incoming_mask).count_ones();
        incoming > u32::from(self.incoming) / 2
            && (self.outgoing == 0 || outgoing > u32::from(self.outgoing) / 2)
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

    /// Appends the encoding (docs/formats.md, "Raft messages").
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

    /// Appends the encoding (docs/formats.md, "Raft messages").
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
