//! Linearizable reads. The leader of a shard may have been replaced without notice, so it first
//! confirms with a quorum that it still leads. One round of messages does this for all groups of
//! this node with waiting reads. There are no leases.
//!
//! A round covers only reads that arrived before it began. `flotilla_consensus::LeadershipChecks`
//! counts the answers.

use super::scan::ScanParts;
use crate::protocol::message::PeerMessage;
use crate::protocol::request::FailureReason;
use crate::shards::Replicas;
use crate::shards::replica::clients::{NOT_CONFIRMED, Waiting};
use crate::turn::{Context, Turn};
use flotilla_consensus::{LeadershipChecks, ReadConfirmed, ReadToConfirm, ResolvedRead};
use flotilla_types::{GroupId, NodeId, PlantedFault};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// Rounds in progress at once. Later reads wait for the next one.
const ROUNDS_MAX: usize = 2;
/// After this time, the reads of a round join another one.
const ROUND_TIMEOUT: Duration = Duration::from_millis(200);

/// The reads of all groups led here that wait for a leadership check.
pub(crate) struct Reads {
    rounds: LeadershipChecks,
    /// Groups with reads that no round covers yet.
    waiting: BTreeSet<GroupId>,
    /// Reads with the number of their round, in order.
    asked: BTreeMap<GroupId, VecDeque<(u64, Waiting)>>,
    resolved: Vec<ResolvedRead>,
}

impl Reads {
    pub(crate) fn new(node: NodeId, first_round: u64) -> Reads {
        Reads {
            rounds: LeadershipChecks::new(node).starting_at(first_round),
            waiting: BTreeSet::new(),
            asked: BTreeMap::new(),
            resolved: Vec::new(),
        }
    }

    /// A replica got a read.
    pub(crate) fn note_waiting(&mut self, group: GroupId) {
        self.waiting.insert(group);
    }

    /// Begins one round for all groups with waiting reads.
    pub(crate) fn begin_round(
        &mut self,
        replicas: &mut Replicas,
        scans: &mut ScanParts,
        cx: &Context,
        turn: &mut Turn,
    ) {
        self.finish_rounds(replicas, scans, cx, turn);
        if self.waiting.is_empty() || self.rounds.in_flight(cx.now.instant) >= ROUNDS_MAX {
            return;
        }
        let mut groups: Vec<GroupId> = Vec::new();
        for group in std::mem::take(&mut self.waiting) {
            match replicas.get(&group) {
                Some(replica) if replica.may_serve_reads(cx) => groups.push(group),
                Some(replica) if replica.is_leader() => _ = self.waiting.insert(group), // Its first entry is not committed yet.
                _ => self.route_all(group, replicas, scans, turn),
            }
        }
        if groups.is_empty() {
            return;
        }
        turn.stats.leadership_checks += 1;
        let reads = groups.iter().map(|group| {
            let raft = &replicas[group].group;
            ReadToConfirm {
                group: *group,
                term: raft.term(),
                read_index: raft.commit(),
                membership: raft.membership(),
            }
        });
        let round = self.rounds.begin(cx.now.instant, reads, &mut self.resolved);
        for group in &groups {
            let Some(replica) = replicas.get_mut(group) else { continue };
            let reads = replica.clients.take_reads().into_iter().map(|read| (round, read));
            self.asked.entry(*group).or_default().extend(reads);
        }
        for (node, question) in self.rounds.questions(round) {
            if cx.peers.is_linked(node) {
                turn.send(node, PeerMessage::ReadConfirm(question));
            }
        }
        self.finish_rounds(replicas, scans, cx, turn);
    }

    pub(crate) fn handle_confirmed(&mut self, from: NodeId, answer: &ReadConfirmed) {
        self.rounds.confirm(from, answer, &mut self.resolved);
    }

    /// Serves the reads of confirmed groups. The others wait for another round.
    fn finish_rounds(
        &mut self,
        replicas: &mut Replicas,
        scans: &mut ScanParts,
        cx: &Context,
        turn: &mut Turn,
    ) {
        while let Some(ResolvedRead { round, group, term, read_index }) = self.resolved.pop() {
            let Some(asked) = self.asked.get_mut(&group) else { continue };
            let covers_all = cx.config.has_fault(PlantedFault::ReadAnsweredByEarlierRound)
                && read_index.is_some();
            let covered = if covers_all {
                asked.len()
            } else {
                asked.partition_point(|(asked_in, _)| *asked_in <= round)
            };
            let mut reads: Vec<Waiting> = asked.drain(..covered).map(|(_, read)| read).collect();
            if asked.is_empty() {
                self.asked.remove(&group);
            }
            let Some(replica) = replicas.get_mut(&group) else { continue };
            if covers_all {
                reads.extend(replica.clients.take_reads());
            }
            match read_index {
                Some(index) if replica.group.term() == term && replica.is_leader() => {
                    reads
                        .into_iter()
                        .for_each(|read| replica.read_at(index, read, scans, cx, turn));
                }
                _ => {
                    replica.clients.return_reads(reads);
                    self.waiting.insert(group);
                }
            }
        }
    }

    /// This node does not lead the group any more: its leader gets the reads.
    pub(crate) fn route_all(
        &mut self,
        group: GroupId,
        replicas: &mut Replicas,
        scans: &mut ScanParts,
        turn: &mut Turn,
    ) {
        scans.refuse(group);
        self.rounds.drop_group(group, &mut self.resolved);
        self.resolved.retain(|resolved| resolved.group != group);
        self.waiting.remove(&group);
        let mut reads: Vec<Waiting> = self
            .asked
            .remove(&group)
            .unwrap_or_default()
            .into_iter()
            .map(|(_, read)| read)
            .collect();
        if let Some(replica) = replicas.get_mut(&group) {
            reads.extend(replica.clients.take_reads());
        }
        reads.into_iter().for_each(|read| read.route(group, turn));
    }

    pub(crate) fn expire(&mut self, cx: &Context, turn: &mut Turn) {
        self.rounds.expire(cx.now.instant, ROUND_TIMEOUT, &mut self.resolved);
        for reads in self.asked.values_mut() {
            reads.retain(|(_, read)| {
                !read.expire(cx.now.instant, FailureReason::NoQuorum, NOT_CONFIRMED, turn)
            });
        }
    }
}
