//! Leadership checks for linearizable reads (docs/decisions/0003-linearizable-reads.md). They are
//! like ReadIndex in the Raft dissertation, section 6.4, but one check covers all groups of a node.
//!
//! A check is called a round. It starts with all groups that have waiting reads, and records the
//! term and the commit index of each. Each other node with a voter of these groups gets one
//! [`ReadConfirm`], and answers which of the terms it shares. When a quorum of a group has
//! confirmed its term, no later leader had committed an entry when the round began. So reads that
//! arrived before the round can be answered at the recorded index. Later reads need a later round.
//!
//! The quorum is that of the membership when the round begins, with both majorities if it is joint.
//! The next leader's membership differs from it by at most one change, so their quorums overlap.
//! Nodes confirm, not replicas: a new replica on the same node shares the term only if it has heard
//! from this leader.
//!
//! The node handles the deadlines of reads. If a group is not confirmed in time, its reads need a
//! new round.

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

/// The result of a round for one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResolvedRead {
    /// Covers reads that arrived before the round began.
    pub round: u64,
    pub group: GroupId,
    pub term: Term,
    /// When this index is applied, the reads can be answered. `None`: leadership was not confirmed.
    pub read_index: Option<LogIndex>,
}

/// Asks a node which of these terms it shares.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadConfirm {
    pub round: u64,
    /// The groups of which the node has a voter.
    pub groups: Vec<(GroupId, Term)>,
}

/// The answer to a [`ReadConfirm`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadConfirmed {
    pub round: u64,
    /// Bit `i % 8` of byte `i / 8` is for group `i` of the request.
    pub confirmed: Bytes,
}

/// The open rounds of one node. Answers may arrive in any order or get lost.
pub struct LeadershipChecks {
    node: NodeId,
    /// The round at position `i` has the id `first_round + i`.
    rounds: VecDeque<Round>,
    first_round: u64,
    /// Ended rounds whose memory is reused.
    spare: Vec<Round>,
}

#[derive(Default)]
struct Round {
    began: Instant,
    /// Requests list the groups in this order.
    items: Vec<Item>,
    /// The nodes of all voters. Each item has a range of them.
    nodes: Vec<NodeId>,
    /// Number of open items.
    open: usize,
}

/// One group of a round.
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
/// Most rounds are answered within this time.
const RECENT: Duration = Duration::from_millis(20);

impl LeadershipChecks {
    pub fn new(node: NodeId) -> LeadershipChecks {
        LeadershipChecks { node, rounds: VecDeque::new(), first_round: 1, spare: Vec::new() }
    }

    /// Sets the id of the first round. A restarted process must not reuse ids, because answers to
    /// the earlier process may still be in flight.
    #[must_use]
    pub fn starting_at(mut self, first_round: u64) -> LeadershipChecks {
        assert!(self.rounds.is_empty(), "a round has already begun");
        self.first_round = first_round;
        self
    }

    /// Begins a round for `reads` and returns its id. Groups whose quorum is this node alone are
    /// resolved immediately. For the others, the caller sends the [`LeadershipChecks::questions`].
    pub fn begin<'a>(
        &mut self,
        now: Instant,
        reads: impl IntoIterator<Item = ReadToConfirm<'a>>,
        resolved: &mut Vec<ResolvedRead>,
    ) -> u64 {
        let id = self.first_round + self.rounds.len() as u64;
        let mut round = self.spare.pop().unwrap_or_default();
        round.began = now;
        for read in reads {
            if let Some(item) = round.add(&read, self.node) {
                resolved.push(item.resolve(id, true));
            }
        }
        self.rounds.push_back(round);
        self.drop_ended();
        id
    }

    /// The requests of a new round: one for each other node with a voter, ordered by node.
    pub fn questions(&self, id: u64) -> Vec<(NodeId, ReadConfirm)> {
        let Some(round) = self.position(id).map(|position| &self.rounds[position]) else {
            return Vec::new();
        };
        let mut nodes = round.nodes.clone();
        nodes.sort_unstable();
        nodes.dedup();
        let request = |node: NodeId| {
            let listed = round.items.iter().filter(|item| item.bits_of(&round.nodes, node) != 0);
            (
                node,
                ReadConfirm {
                    round: id,
                    groups: listed.map(|item| (item.group, item.term)).collect(),
                },
            )
        };
        nodes.into_iter().filter(|node| *node != self.node).map(request).collect()
    }

    /// Handles a node's answer, and adds the groups that now have a quorum to `resolved`. Ignores
    /// answers to ended or unknown rounds.
    pub fn confirm(
        &mut self,
        from: NodeId,
        answer: &ReadConfirmed,
        resolved: &mut Vec<ResolvedRead>,
    ) {
        let Some(position) = self.position(answer.round) else { return };
        let Round { items, nodes, open, .. } = &mut self.rounds[position];
        let listed = items.iter_mut().filter_map(|item| {
            Some(item.bits_of(nodes, from)).filter(|bits| *bits != 0).map(|bits| (item, bits))
        });
        for (place, (item, bits)) in listed.enumerate() {
            if answer.confirms(place) && item.open {
                item.confirmed |= bits;
                if item.has_quorum() {
                    item.open = false;
                    *open -= 1;
                    resolved.push(item.resolve(answer.round, true));
                }
            }
        }
        self.drop_ended();
    }

    /// Called when this node loses the leadership of the group or its term changes. All its rounds
    /// end unconfirmed.
    pub fn drop_group(&mut self, group: GroupId, resolved: &mut Vec<ResolvedRead>) {
        self.end_where(|_, item| item.group == group, resolved);
    }

    /// Ends the rounds that began more than `timeout` before `now`. Open groups stay unconfirmed.
    pub fn expire(&mut self, now: Instant, timeout: Duration, resolved: &mut Vec<ResolvedRead>) {
        self.end_where(|began, _| now.saturating_since(began) > timeout, resolved);
    }

    /// Number of recent rounds without any result. The others may wait for a group without a
    /// quorum.
    pub fn in_flight(&self, now: Instant) -> usize {
        let is_unanswered = |round: &Round| round.open > 0 && round.open == round.items.len();
        self.rounds
            .iter()
            .rev()
            .take_while(|round| is_unanswered(round) && now.saturating_since(round.began) < RECENT)
            .count()
    }

    fn end_where(
        &mut self,
        ends: impl Fn(Instant, &Item) -> bool,
        resolved: &mut Vec<ResolvedRead>,
    ) {
        for (id, round) in (self.first_round..).zip(&mut self.rounds) {
            for item in &mut round.items {
                if item.open && ends(round.began, item) {
                    item.open = false;
                    round.open -= 1;
                    resolved.push(item.resolve(id, false));
                }
            }
        }
        self.drop_ended();
    }

    fn position(&self, id: u64) -> Option<usize> {
        let position = usize::try_from(id.checked_sub(self.first_round)?).ok()?;
        (position < self.rounds.len()).then_some(position)
    }

    /// Drops ended rounds in the order of their ids. So an ended round stays until all earlier ones
    /// have ended.
    fn drop_ended(&mut self) {
        while let Some(mut round) = self.rounds.pop_front_if(|round| round.open == 0) {
            self.first_round += 1;
            round.items.clear();
            round.nodes.clear();
            if self.spare.len() < SPARE_ROUNDS_MAX {
                self.spare.push(round);
            }
        }
    }
}

const SPARE_ROUNDS_MAX: usize = 16;

impl Round {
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

    fn resolve(&self, round: u64, confirmed: bool) -> ResolvedRead {
        ResolvedRead {
            round,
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
        ReadConfirmed { round: self.round, confirmed: confirmed.into() }
    }

    /// Appends the encoding (docs/formats.md, "Raft messages").
    pub fn encode(&self, out: &mut BytesMut) {
        out.put_u64_le(self.round);
        out.put_u32_le(self.groups.len() as u32);
        for (group, term) in &self.groups {
            out.put_u32_le(group.0);
            out.put_u64_le(term.0);
        }
    }

    pub fn decode(reader: &mut Reader) -> Result<ReadConfirm, DecodeError> {
        let round = reader.u64("round")?;
        let count = reader.count(12, "groups to confirm")?;
        let group = |_| Ok((GroupId(reader.u32("group")?), Term(reader.u64("term")?)));
        Ok(ReadConfirm {
            round,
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
        out.put_u64_le(self.round);
        out.write_bytes(&self.confirmed);
    }

    pub fn decode(reader: &mut Reader) -> Result<ReadConfirmed, DecodeError> {
        Ok(ReadConfirmed {
            round: reader.u64("round")?,
            confirmed: reader.bytes("confirmed groups")?,
        })
    }
}
