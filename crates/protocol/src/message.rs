//! Messages between nodes and their encoding (docs/internals/formats.md, "Messages between nodes").
//!
//! Keys, values and large Raft entries are decoded as slices of the received frame, without a copy.

use super::call::Question;
use super::request::{Failure, Reply, Request};
use super::scan::{ScanItem, ScanPart, ScanRequest};
use super::transaction::TransactionId;
use crate::copies::CopySize;
use crate::databases::{Allowances, Total, WaitCause};
use crate::heartbeat::Heartbeat;
use crate::terms::Privileges;
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::{Bytes, BytesMut};
use flotilla_consensus::{Message, MessageKind, ReadConfirm, ReadConfirmed, Standing};
use flotilla_types::wire::{DecodeError, Reader, Write};
use flotilla_types::{
    GroupId, Instant, LogIndex, NodeId, ReplicaId, Slots, Space, Term, Timestamp, WriteTicket,
};

/// Precedes the [`Privileges`] of a forwarded request. No request has this kind.
const PRIVILEGES: u8 = 14;
/// Precedes the ticket of a forwarded request. No request has this kind.
const TICKET: u8 = 15;
/// Precedes the [`Stamp`] of a forwarded request. No request has this kind.
const STAMP: u8 = 17;

#[derive(Clone, Debug)]
pub enum PeerMessage {
    Raft {
        group: GroupId,
        message: Message,
    },
    Forward(Forward),
    /// The response to [`PeerMessage::Forward`].
    Reply {
        id: u64,
        reply: Reply,
        /// With `NotLeader`: the leader, if the sender knows it. From a relay: who has answered.
        leader: Option<NodeId>,
    },
    /// Asks whether the sender still leads the groups for which reads are waiting.
    ReadConfirm(ReadConfirm),
    ReadConfirmed(ReadConfirmed),
    SnapshotChunk {
        group: GroupId,
        from: ReplicaId,
        to: ReplicaId,
        /// The sender's number for the transfer.
        transfer: u64,
        /// The position of the chunk, from 0.
        number: u32,
        bytes: Bytes,
        /// With the last chunk: the Raft message that offers the snapshot, and the encoded state of
        /// the replica.
        finish: Option<(Box<Message>, Bytes)>,
        /// With the first chunk of a shard.
        size: Option<CopySize>,
    },
    /// The response to a chunk.
    SnapshotTaken {
        group: GroupId,
        transfer: u64,
        number: u32,
        /// False: the receiver aborts the transfer.
        accepted: bool,
    },
    /// Reads a range of the shards that the receiver leads. The receiver does not forward it.
    Scan(ScanForward),
    ScanPart {
        number: u64,
        answer: Result<ScanPart, Failure>,
    },
    LeaderCommits(LeaderCommits),
    /// The response to [`PeerMessage::LeaderCommits`].
    LeaderCommitsSeen {
        /// [`LeaderCommits::sent_at`] of the request.
        asked: Instant,
        /// The responding node's clock.
        clock: Instant,
    },
    /// The addressed replica was removed permanently.
    Gone {
        group: GroupId,
        replica: ReplicaId,
    },
    /// The digest of a follower at one log index. The leader compares it with its own.
    Digest {
        group: GroupId,
        replica: ReplicaId,
        index: LogIndex,
        hash: u64,
    },
    /// The result of a scrub at one replica, for the leader.
    Scrubbed {
        group: GroupId,
        replica: ReplicaId,
        /// Index and term of the scrub mark.
        index: LogIndex,
        term: Term,
        /// The hash of all rows; `None`: the replica did not take part.
        hash: Option<u64>,
    },
    /// The receiver's replica differs from the majority and must be replaced.
    Diverged {
        group: GroupId,
        replica: ReplicaId,
        index: LogIndex,
    },
    /// An encoded [`crate::report::Report`].
    Report(Bytes),
    /// Asks for a report immediately.
    ReportAsk,
    /// The encoded state of the control group, for nodes without a voter of that group.
    ControlCopy(Bytes),
    /// Asks for a [`PeerMessage::ControlCopy`] with a later epoch.
    ControlAsk {
        epoch: u64,
        /// A replica without a leader. Its node asks whether the replica should still exist.
        orphan: Option<(GroupId, ReplicaId)>,
    },
    /// The control leader's response to a report.
    ControlEpoch {
        epoch: u64,
        /// The time of the report on the reporting node's clock.
        report_at: Instant,
    },
    /// Advertised addresses of nodes. The sender got them from the nodes themselves.
    Addresses(Vec<(NodeId, String)>),
    /// The sender should not lead now.
    Degraded {
        reason: DegradedReason,
    },
    /// Asks for the replicas of a node, before a recovery.
    InventoryRequest {
        number: u64,
    },
    Inventory {
        number: u64,
        /// An encoded `Inventory`.
        inventory: Bytes,
    },
    /// An encoded recovery order, for the node that can carry it out.
    RecoveryOrder(Bytes),
    /// Asks a coordinator to finish a transaction with these participants, unless it is doing so.
    Finish(TransactionId, Vec<GroupId>),
    /// See [`Request::Pause`].
    Pause(u32),
    /// The epoch of the sender and the last changes that led to it, encoded.
    ControlChanges(Bytes),
    /// Asks for the changes after this epoch, or for a full copy if the receiver no longer has
    /// them.
    ControlFetch {
        epoch: u64,
    },
    /// Follows [`PeerMessage::ControlEpoch`].
    ClusterTime {
        /// The time of the report on the reporting node's clock.
        report_at: Instant,
        clocks: ClockSummary,
    },
    /// The members that the control leader does not reach.
    Unreachable(Vec<NodeId>),
    /// See [`Request::Ask`].
    Ask {
        number: u64,
        question: Question,
    },
    Answer {
        number: u64,
        body: Bytes,
    },
    LogEnds(LogEnds),
    /// An unsure replica asks another one for its term and the end of its log.
    StandingAsk(StandingQuestion),
    Standing(StandingQuestion, Box<Standing>),
    Heartbeat(Heartbeat),
    /// A scan of one shard, which the receiver may pass on to the leader.
    RelayedScan(ScanForward),
    /// For groups that the sender leads: a member lacks the entries after this index.
    NeededEntries(Vec<(GroupId, LogIndex)>),
    /// From the control leader.
    Allowances(Allowances),
    /// The clients of the forwarded calls with these ids have given up. The ids are sorted.
    GaveUp(Vec<u64>),
    /// The same for clients that have left, so that their calls must not commit. Needs
    /// `Feature::WaitedDepartures`.
    Left(Vec<u64>),
    /// Writers of this cache wait at the sender.
    WritersWait(Space, WaitCause),
}

/// The first message on a link. Partners also get it with a heartbeat if the log has grown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct LogEnds {
    /// The synced end of the sender's log. `None`: the receiver must keep the one that it has.
    pub own: Option<LogPosition>,
    /// The last end that any process of the receiver has sent, or zero.
    pub remembered: LogPosition,
    /// Asks for such a message in return.
    pub is_question: bool,
    /// The sender does not know that the receiver has ever had a log that shows whether it is a
    /// copy. Only around a skip of format levels, so that the previous release never gets it.
    #[borsh(skip)]
    pub expects_early_log: bool,
}

/// A position in the files of a node's Raft log.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize,
)]
pub struct LogPosition {
    pub segment: u64,
    pub offset: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct StandingQuestion {
    /// Differs between the processes of the asking node.
    pub number: u64,
    pub group: GroupId,
    /// The unsure replica.
    pub from: ReplicaId,
    pub to: ReplicaId,
}

/// The wall clocks of at least a majority of all nodes, at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ClockSummary {
    /// The number of clocks.
    pub count: u32,
    /// The number of nodes that are a majority.
    pub majority: u32,
    /// The latest time that a majority has reached.
    pub reached: Timestamp,
    /// The earliest time that a majority has not passed.
    pub not_passed: Timestamp,
    pub median: Timestamp,
}

/// A client's request, forwarded to the leader of its shard. If the receiver does not lead the
/// shard, it refuses the request or relays it once.
#[derive(Clone, Debug)]
pub struct Forward {
    /// Unique within the sending process.
    pub id: u64,
    /// After this time the sender ignores the reply.
    pub expires_in_ms: u32,
    /// During a migration, the receiver may expect the key in another group.
    pub group: GroupId,
    /// The term of the sender's voter in the group, if it has one. It confirms the leader of that
    /// term for this read.
    pub term: Option<Term>,
    /// The sender cannot reach the leader, so the receiver may relay the request.
    pub may_relay: bool,
    pub ticket: Option<WriteTicket>,
    /// Only for the changes of clients.
    pub stamp: Option<Stamp>,
    /// Only for a write, a transaction or a step.
    pub privileges: Privileges,
    pub request: Request,
}

impl Forward {
    #[inline]
    fn decode(r: &mut Reader) -> Result<Forward, DecodeError> {
        let id = r.u64("forward id")?;
        let expires_in_ms = r.u32("forward expiry")?;
        let group = GroupId(r.u32("forward group")?);
        let term = Some(Term(r.u64("forward term")?)).filter(|term| term.0 != 0);
        let may_relay = r.bool("relay")?;
        let ticket = if r.skip_if(TICKET) { Some(r.value("ticket")?) } else { None };
        let stamp = if r.skip_if(STAMP) { Some(r.value("stamp")?) } else { None };
        let has_privileges = r.skip_if(PRIVILEGES);
        let privileges =
            if has_privileges { r.value("privileges")? } else { Privileges::default() };
        let request = Request::decode(r)?;
        let is_commit = matches!(
            request,
            Request::Write(_) | Request::Transaction(_) | Request::WriteShard(..)
        );
        if has_privileges && !is_commit {
            return Err(DecodeError::Invalid("request kind", u64::from(PRIVILEGES)));
        }
        Ok(Forward {
            id,
            expires_in_ms,
            group,
            term,
            may_relay,
            ticket,
            stamp,
            privileges,
            request,
        })
    }
}

/// Lets the receiver of a request find out whether it has waited in the link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Stamp {
    /// On the sender's monotonic clock.
    pub sent_at: Instant,
    /// How often the request was refused for that. Each refusal allows a longer wait.
    pub refusals: u8,
}

/// A part of a scan.
#[derive(Clone, Debug, BorshSerialize, BorshDeserialize)]
pub struct ScanForward {
    /// Unique within the sending process.
    pub number: u64,
    /// After this time the sender ignores the response.
    pub expires_in_ms: u32,
    pub groups: Vec<(GroupId, Slots)>,
    pub request: ScanRequest,
}

/// The commit indexes of the groups that the sender leads, for a node with other replicas of these
/// groups.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct LeaderCommits {
    /// The sender's clock.
    pub sent_at: Instant,
    /// A lower bound of the receiver's clock when the sender read the indexes; zero if unknown.
    pub receiver_clock: Instant,
    pub groups: Vec<LeaderCommit>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct LeaderCommit {
    pub group: GroupId,
    pub term: Term,
    pub commit: LogIndex,
    /// Milliseconds since a quorum that includes the receiver last responded to the leader.
    pub unconfirmed_ms: u32,
}

/// Why a node should not lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum DegradedReason {
    /// Syncing the log or applying entries takes too long.
    SlowDisk,
    /// The process paused repeatedly.
    StandsStill,
    DiskFull,
    ShuttingDown,
    /// The clock differs from the median of all nodes by more than a second.
    WrongClock,
    /// It cannot merge a table.
    DamagedStore,
    /// So many tables wait for that merge that it takes no writes.
    StuckStore,
    /// Its checkpoints wait for merges.
    MergeBacklog,
}

impl DegradedReason {
    /// The name in the status document.
    pub fn as_str(self) -> &'static str {
        match self {
            DegradedReason::SlowDisk => "slow-disk",
            DegradedReason::StandsStill => "stands-still",
            DegradedReason::DiskFull => "disk-full",
            DegradedReason::ShuttingDown => "shutting-down",
            DegradedReason::WrongClock => "wrong-clock",
            DegradedReason::DamagedStore => "damaged-store",
            DegradedReason::StuckStore => "stuck-store",
            DegradedReason::MergeBacklog => "compaction-backlog",
        }
    }

    /// The end of a sentence that starts with the node's name.
    pub fn in_words(self) -> &'static str {
        match self {
            DegradedReason::SlowDisk => "has a slow disk",
            DegradedReason::StandsStill => "pauses repeatedly",
            DegradedReason::DiskFull => "has a full disk",
            DegradedReason::ShuttingDown => "is shutting down",
            DegradedReason::WrongClock => "has a wrong clock",
            DegradedReason::DamagedStore => "has a damaged store",
            DegradedReason::StuckStore => "has a damaged store that takes no writes",
            DegradedReason::MergeBacklog => "holds writes back until it has merged its tables",
        }
    }
}

/// The connection that sends a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Channel {
    Main,
    /// For snapshot chunks.
    Bulk,
}

impl PeerMessage {
    /// Whether nodes also send it when nothing happens.
    pub fn is_periodic(&self) -> bool {
        match self {
            PeerMessage::Raft { message, .. } => {
                matches!(message.kind(), MessageKind::Heartbeat | MessageKind::HeartbeatAnswer)
            }
            PeerMessage::LeaderCommits(_)
            | PeerMessage::LeaderCommitsSeen { .. }
            | PeerMessage::Heartbeat(_)
            | PeerMessage::NeededEntries(_)
            | PeerMessage::Allowances(_)
            | PeerMessage::WritersWait(..)
            | PeerMessage::ClusterTime { .. }
            | PeerMessage::Unreachable(_)
            | PeerMessage::LogEnds(_)
            | PeerMessage::Report(_)
            | PeerMessage::ControlEpoch { .. } => true,
            _ => false,
        }
    }

    /// Whether the sender relies on the receiver's replicas to remember their votes and entries.
    pub fn relies_on_log(&self) -> bool {
        match self {
            PeerMessage::Raft { .. }
            | PeerMessage::ReadConfirm(_)
            | PeerMessage::SnapshotChunk { .. }
            | PeerMessage::StandingAsk(_) => true,
            PeerMessage::LeaderCommits(commits) => !commits.groups.is_empty(),
            _ => false,
        }
    }

    pub fn channel(&self) -> Channel {
        match self {
            PeerMessage::SnapshotChunk { .. } => Channel::Bulk,
            _ => Channel::Main,
        }
    }

    /// The approximate length of the encoding. Too low only for messages that are always small.
    pub fn encoded_bytes_about(&self) -> usize {
        /// Everything except keys, values and entries.
        const FIXED: usize = 128;
        let variable = match self {
            PeerMessage::Raft { message, .. } => message.encoded_bytes_max(),
            PeerMessage::Forward(forward) => forward.request.bytes(),
            PeerMessage::Reply { reply, .. } => reply.value_bytes(),
            PeerMessage::SnapshotChunk { bytes, .. }
            | PeerMessage::Report(bytes)
            | PeerMessage::Heartbeat(Heartbeat { padding: bytes, .. })
            | PeerMessage::Ask { question: Question { body: bytes, .. }, .. }
            | PeerMessage::Answer { body: bytes, .. }
            | PeerMessage::ControlCopy(bytes)
            | PeerMessage::ControlChanges(bytes)
            | PeerMessage::Inventory { inventory: bytes, .. }
            | PeerMessage::RecoveryOrder(bytes) => bytes.len(),
            PeerMessage::LeaderCommits(commits) => commits.groups.len() * size_of::<LeaderCommit>(),
            PeerMessage::ScanPart { answer: Ok(part), .. } => {
                part.chunk.items.iter().map(ScanItem::bytes).sum()
            }
            PeerMessage::NeededEntries(groups) => size_of_val(&groups[..]),
            PeerMessage::GaveUp(ids) | PeerMessage::Left(ids) => size_of_val(&ids[..]),
            PeerMessage::Allowances(all) => {
                (all.totals.len() + all.shards.len()) * size_of::<Total>()
            }
            PeerMessage::Unreachable(nodes) => nodes.len() * size_of::<NodeId>(),
            _ => 0,
        };
        FIXED + variable
    }

    /// The group whose messages must keep their order. Raft refuses an append that overtakes
    /// another one, so that the leader has to send it again. All other Raft messages may overtake.
    pub fn ordered_by(&self) -> Option<GroupId> {
        match self {
            PeerMessage::Raft { group, message } => {
                (message.kind() == MessageKind::Append).then_some(*group)
            }
            PeerMessage::SnapshotChunk { group, .. } => Some(*group),
            _ => None,
        }
    }

    pub fn encode(&self, out: &mut BytesMut) {
        match self {
            PeerMessage::Raft { group, message } => {
                out.write_u8(1);
                out.write_u32(group.0);
                message.encode(out);
            }
            PeerMessage::Forward(forward) => {
                out.write_u8(2);
                out.write_u64(forward.id);
                out.write_u32(forward.expires_in_ms);
                out.write_u32(forward.group.0);
                out.write_u64(forward.term.map_or(0, |term| term.0));
                out.write_bool(forward.may_relay);
                if let Some(ticket) = &forward.ticket {
                    out.write_value(&(TICKET, ticket));
                }
                if let Some(stamp) = &forward.stamp {
                    out.write_value(&(STAMP, stamp));
                }
                if forward.privileges != Privileges::default() {
                    out.write_value(&(PRIVILEGES, forward.privileges));
                }
                forward.request.encode(out);
            }
            PeerMessage::Reply { id, reply, leader } => {
                out.write_u8(3);
                out.write_u64(*id);
                out.write_u64(leader.map_or(0, |node| node.0));
                reply.encode(out);
            }
            PeerMessage::ReadConfirm(question) => {
                out.write_u8(4);
                question.encode(out);
            }
            PeerMessage::ReadConfirmed(answer) => {
                out.write_u8(5);
                answer.encode(out);
            }
            PeerMessage::SnapshotChunk {
                group,
                from,
                to,
                transfer,
                number,
                bytes,
                finish,
                size,
            } => {
                match size {
                    Some(size) => out.write_value(&(46u8, size)),
                    None => out.write_u8(6),
                }
                out.write_value(&(group, from, to, transfer, number));
                out.write_bytes(bytes);
                out.write_bool(finish.is_some());
                if let Some((message, state)) = finish {
                    out.write_bytes(state);
                    message.encode(out);
                }
            }
            PeerMessage::SnapshotTaken { group, transfer, number, accepted } => {
                out.write_value(&(7u8, group, transfer, number, accepted));
            }
            PeerMessage::Scan(scan) => out.write_value(&(8u8, scan)),
            PeerMessage::ScanPart { number, answer: Ok(part) } => {
                out.write_value(&(9u8, number));
                part.encode(out);
            }
            PeerMessage::ScanPart { number, answer: Err(failure) } => {
                out.write_value(&(10u8, number, failure))
            }
            PeerMessage::LeaderCommits(commits) => out.write_value(&(11u8, commits)),
            PeerMessage::LeaderCommitsSeen { asked, clock } => {
                out.write_value(&(12u8, asked, clock))
            }
            PeerMessage::Gone { group, replica } => out.write_value(&(13u8, group, replica)),
            PeerMessage::Digest { group, replica, index, hash } => {
                out.write_value(&(14u8, group, replica, index, hash))
            }
            PeerMessage::Scrubbed { group, replica, index, term, hash } => {
                out.write_value(&(15u8, group, replica, index, term, hash))
            }
            PeerMessage::Diverged { group, replica, index } => {
                out.write_value(&(16u8, group, replica, index))
            }
            PeerMessage::Report(report) => out.write_value(&(17u8, report)),
            PeerMessage::ReportAsk => out.write_u8(18),
            PeerMessage::ControlCopy(state) => out.write_value(&(19u8, state)),
            PeerMessage::ControlAsk { epoch, orphan } => out.write_value(&(20u8, epoch, orphan)),
            PeerMessage::ControlEpoch { epoch, report_at } => {
                out.write_value(&(21u8, epoch, report_at))
            }
            PeerMessage::Addresses(addresses) => out.write_value(&(22u8, addresses)),
            PeerMessage::Degraded { reason } => out.write_value(&(23u8, reason)),
            PeerMessage::InventoryRequest { number } => out.write_value(&(25u8, number)),
            PeerMessage::Inventory { number, inventory } => {
                out.write_value(&(26u8, number, inventory))
            }
            PeerMessage::RecoveryOrder(order) => out.write_value(&(27u8, order)),
            PeerMessage::Finish(id, participants) => out.write_value(&(28u8, id, participants)),
            PeerMessage::Pause(ms) => out.write_value(&(29u8, ms)),
            PeerMessage::ControlChanges(changes) => out.write_value(&(30u8, changes)),
            PeerMessage::ControlFetch { epoch } => out.write_value(&(31u8, epoch)),
            PeerMessage::ClusterTime { report_at, clocks } => {
                out.write_value(&(33u8, report_at, clocks))
            }
            PeerMessage::Unreachable(nodes) => out.write_value(&(34u8, nodes)),
            PeerMessage::Ask { number, question } => out.write_value(&(35u8, number, question)),
            PeerMessage::Answer { number, body } => out.write_value(&(36u8, number, body)),
            PeerMessage::LogEnds(ends) if ends.expects_early_log => out.write_value(&(48u8, ends)),
            PeerMessage::LogEnds(ends) => out.write_value(&(37u8, ends)),
            PeerMessage::StandingAsk(question) => out.write_value(&(38u8, question)),
            PeerMessage::Standing(question, standing) => {
                out.write_value(&(39u8, question, standing))
            }
            PeerMessage::Heartbeat(heartbeat) => out.write_value(&(40u8, heartbeat)),
            PeerMessage::RelayedScan(scan) => out.write_value(&(41u8, scan)),
            PeerMessage::NeededEntries(groups) => out.write_value(&(42u8, groups)),
            PeerMessage::Allowances(allowances) => out.write_value(&(43u8, allowances)),
            PeerMessage::GaveUp(ids) => out.write_value(&(44u8, ids)),
            PeerMessage::Left(ids) => out.write_value(&(47u8, ids)),
            PeerMessage::WritersWait(cache, cause) => out.write_value(&(45u8, cache, cause)),
        }
    }

    /// The kinds 24 and 32 are retired.
    pub fn decode(r: &mut Reader) -> Result<PeerMessage, DecodeError> {
        Ok(match r.u8("message kind")? {
            1 => PeerMessage::Raft { group: r.value("group")?, message: Message::decode(r)? },
            2 => PeerMessage::Forward(Forward::decode(r)?),
            3 => PeerMessage::Reply {
                id: r.u64("reply id")?,
                leader: Some(NodeId(r.u64("leader")?)).filter(|node| node.0 != 0),
                reply: Reply::decode(r)?,
            },
            4 => PeerMessage::ReadConfirm(ReadConfirm::decode(r)?),
            5 => PeerMessage::ReadConfirmed(ReadConfirmed::decode(r)?),
            kind @ (6 | 46) => PeerMessage::SnapshotChunk {
                size: if kind == 46 { Some(r.value("size of the copy")?) } else { None },
                group: r.value("group")?,
                from: r.value("replica")?,
                to: r.value("replica")?,
                transfer: r.u64("transfer")?,
                number: r.u32("chunk number")?,
                bytes: r.bytes("chunk")?,
                finish: if r.bool("finish")? {
                    let state = r.bytes("snapshot state")?;
                    Some((Box::new(Message::decode(r)?), state))
                } else {
                    None
                },
            },
            7 => PeerMessage::SnapshotTaken {
                group: r.value("group")?,
                transfer: r.u64("transfer")?,
                number: r.u32("chunk number")?,
                accepted: r.bool("accepted")?,
            },
            8 => PeerMessage::Scan(r.value("scan")?),
            9 => PeerMessage::ScanPart {
                number: r.u64("scan number")?,
                answer: Ok(ScanPart::decode(r)?),
            },
            10 => PeerMessage::ScanPart {
                number: r.u64("scan number")?,
                answer: Err(r.value("failure")?),
            },
            11 => PeerMessage::LeaderCommits(r.value("commit indexes")?),
            12 => PeerMessage::LeaderCommitsSeen {
                asked: r.value("clock")?,
                clock: r.value("clock")?,
            },
            13 => PeerMessage::Gone { group: r.value("group")?, replica: r.value("replica")? },
            14 => PeerMessage::Digest {
                group: r.value("group")?,
                replica: r.value("replica")?,
                index: r.value("index")?,
                hash: r.u64("hash")?,
            },
            15 => PeerMessage::Scrubbed {
                group: r.value("group")?,
                replica: r.value("replica")?,
                index: r.value("index")?,
                term: r.value("term")?,
                hash: r.value("hash")?,
            },
            16 => PeerMessage::Diverged {
                group: r.value("group")?,
                replica: r.value("replica")?,
                index: r.value("index")?,
            },
            17 => PeerMessage::Report(r.bytes("report")?),
            18 => PeerMessage::ReportAsk,
            19 => PeerMessage::ControlCopy(r.bytes("control state")?),
            20 => PeerMessage::ControlAsk { epoch: r.u64("epoch")?, orphan: r.value("replica")? },
            21 => {
                PeerMessage::ControlEpoch { epoch: r.u64("epoch")?, report_at: r.value("clock")? }
            }
            22 => PeerMessage::Addresses(r.value("addresses")?),
            23 => PeerMessage::Degraded { reason: r.value("reason")? },
            25 => PeerMessage::InventoryRequest { number: r.u64("inventory number")? },
            26 => PeerMessage::Inventory {
                number: r.u64("inventory number")?,
                inventory: r.bytes("inventory")?,
            },
            27 => PeerMessage::RecoveryOrder(r.bytes("recovery order")?),
            28 => PeerMessage::Finish(r.value("transaction")?, r.value("participants")?),
            29 => PeerMessage::Pause(r.value("time")?),
            30 => PeerMessage::ControlChanges(r.bytes("control changes")?),
            31 => PeerMessage::ControlFetch { epoch: r.u64("epoch")? },
            33 => PeerMessage::ClusterTime {
                report_at: r.value("clock")?,
                clocks: r.value("wall clocks")?,
            },
            34 => PeerMessage::Unreachable(r.value("nodes")?),
            35 => PeerMessage::Ask { number: r.u64("number")?, question: r.value("question")? },
            36 => PeerMessage::Answer { number: r.u64("number")?, body: r.bytes("answer")? },
            kind @ (37 | 48) => PeerMessage::LogEnds(LogEnds {
                expects_early_log: kind == 48,
                ..r.value("log ends")?
            }),
            38 => PeerMessage::StandingAsk(r.value("question")?),
            39 => PeerMessage::Standing(r.value("question")?, r.value("standing")?),
            40 => PeerMessage::Heartbeat(r.value("heartbeat")?),
            41 => PeerMessage::RelayedScan(r.value("scan")?),
            42 => PeerMessage::NeededEntries(r.value("needed entries")?),
            43 => PeerMessage::Allowances(r.value("allowances")?),
            44 => PeerMessage::GaveUp(r.value("ids of calls")?),
            45 => PeerMessage::WritersWait(r.value("cache")?, r.value("cause")?),
            47 => PeerMessage::Left(r.value("ids of calls")?),
            other => return Err(DecodeError::Invalid("message kind", u64::from(other))),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_encoding(message: &PeerMessage, bytes: &[u8]) {
        let mut out = BytesMut::new();
        message.encode(&mut out);
        assert_eq!(out, bytes);
        let decoded = PeerMessage::decode(&mut Reader::new(out.freeze())).expect("valid");
        assert_eq!(format!("{decoded:?}"), format!("{message:?}"));
    }

    #[test]
    fn messages_about_lost_writes_keep_their_encoding() {
        let ends = LogEnds {
            own: Some(LogPosition { segment: 2, offset: 3 }),
            remembered: LogPosition { segment: 4, offset: 5 },
            is_question: false,
            expects_early_log: false,
        };
        let bytes = b"\x25\x01\x02\0\0\0\0\0\0\0\x03\0\0\0\x04\0\0\0\0\0\0\0\x05\0\0\0\0";
        assert_encoding(&PeerMessage::LogEnds(ends), bytes);
        let early = PeerMessage::LogEnds(LogEnds { expects_early_log: true, ..ends });
        assert_encoding(&early, &[b"\x30", &bytes[1..]].concat());

        let question =
            StandingQuestion { number: 1, group: GroupId(2), from: ReplicaId(3), to: ReplicaId(4) };
        let asked = &b"\x01\0\0\0\0\0\0\0\x02\0\0\0\x03\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0"[..];
        assert_encoding(&PeerMessage::StandingAsk(question), &[b"\x26", asked].concat());

        let added = flotilla_types::Member { replica: ReplicaId(8), node: NodeId(9) };
        let standing = Box::new(Standing {
            term: Term(1),
            end: (Term(2), LogIndex(3)),
            applied: LogIndex(4),
            voters: [(ReplicaId(5), NodeId(6))].into(),
            pending: vec![(LogIndex(7), added)],
        });
        let answer = b"\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\
                       \x01\0\0\0\x05\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0\
                       \x01\0\0\0\x07\0\0\0\0\0\0\0\x08\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0";
        assert_encoding(
            &PeerMessage::Standing(question, standing),
            &[b"\x27", asked, answer].concat(),
        );
    }

    #[test]
    fn messages_about_partners_keep_their_encoding() {
        let clocks = ClockSummary {
            count: 3,
            majority: 2,
            reached: Timestamp(4),
            not_passed: Timestamp(6),
            median: Timestamp(5),
        };
        let time = b"\x21\x01\0\0\0\0\0\0\0\x03\0\0\0\x02\0\0\0\
                     \x04\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0";
        for (message, bytes) in [
            (PeerMessage::ClusterTime { report_at: Instant::from_nanos(1), clocks }, &time[..]),
            (PeerMessage::Unreachable(vec![NodeId(9)]), b"\x22\x01\0\0\0\x09\0\0\0\0\0\0\0"),
        ] {
            assert_encoding(&message, bytes);
        }
    }

    #[test]
    fn heartbeats_and_relays_keep_their_encoding() {
        use crate::heartbeat::Echo;
        use crate::probes::Micros;
        let heartbeat = Heartbeat {
            wall: Timestamp(2),
            needs_reply: true,
            sent_at: Instant::from_nanos(3),
            echo: Some(Echo { sent_at: Instant::from_nanos(4), held: Micros(5) }),
            hears_receiver: false,
            round_trip_max: Micros(6),
            sync: Micros(7),
            padding: Bytes::from_static(b"p"),
        };
        let bytes = b"\x28\x02\0\0\0\0\0\0\0\x01\x03\0\0\0\0\0\0\0\x01\x04\0\0\0\0\0\0\0\
                      \x05\0\0\0\0\x06\0\0\0\x07\0\0\0\x01\0\0\0p";
        assert_encoding(&PeerMessage::Heartbeat(heartbeat), bytes);
        let needed = PeerMessage::NeededEntries(vec![(GroupId(2), LogIndex(3))]);
        assert_encoding(&needed, b"\x2a\x01\0\0\0\x02\0\0\0\x03\0\0\0\0\0\0\0");
    }

    #[test]
    fn size_precedes_the_fields_of_a_chunk() {
        let chunk = |size| PeerMessage::SnapshotChunk {
            group: GroupId(1),
            from: ReplicaId(2),
            to: ReplicaId(3),
            transfer: 4,
            number: 0,
            bytes: Bytes::from_static(b"r"),
            finish: None,
            size,
        };
        let fields = &b"\x01\0\0\0\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\
                        \0\0\0\0\x01\0\0\0r\0"[..];
        assert_encoding(&chunk(None), &[b"\x06", fields].concat());
        let size = CopySize { least_bytes: 5, likely_bytes: 6 };
        let start = b"\x2e\x05\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0";
        assert_encoding(&chunk(Some(size)), &[start, fields].concat());
    }

    #[test]
    fn messages_of_level_5_keep_their_encoding() {
        let forward = Forward {
            id: 1,
            expires_in_ms: 2,
            group: GroupId(3),
            term: None,
            may_relay: false,
            ticket: None,
            stamp: Some(Stamp { sent_at: Instant::from_nanos(4), refusals: 5 }),
            privileges: Privileges::default(),
            request: Request::ClusterStatus,
        };
        let bytes = b"\x02\x01\0\0\0\0\0\0\0\x02\0\0\0\x03\0\0\0\0\0\0\0\0\0\0\0\0\
                      \x11\x04\0\0\0\0\0\0\0\x05\x06";
        assert_encoding(&PeerMessage::Forward(forward), bytes);
        assert_encoding(
            &PeerMessage::WritersWait(Space::DEFAULT, WaitCause::Backup),
            b"\x2d\0\x02",
        );
        assert_encoding(&PeerMessage::Left(vec![7]), b"\x2f\x01\0\0\0\x07\0\0\0\0\0\0\0");
        assert_encoding(&PeerMessage::GaveUp(vec![7]), b"\x2c\x01\0\0\0\x07\0\0\0\0\0\0\0");
    }
}
