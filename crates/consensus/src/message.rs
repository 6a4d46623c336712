//! A Raft message between replicas of a group, and its encoding (docs/internals/formats.md,
//! "Raft messages").
//!
//! The library's protobuf is not used: its old parser must not get bytes from a peer. Each kind of
//! message has only the fields that it uses. Large entries stay slices of the received frame. The
//! library's messages for forwarded proposals, reads and transfers are never sent.

use crate::membership;
use crate::snapshot::SnapshotMeta;
use bytes::{BufMut, Bytes, BytesMut};
use flotilla_types::wire::{DecodeError, Reader, Write};
use flotilla_types::{Entry, EntryKind, LogIndex, Membership, ReplicaId, Term};
use raft::CAMPAIGN_TRANSFER;
use raft::eraftpb::{self, EntryType, MessageType};

/// A message between replicas of a group. Only [`crate::Group`] uses its content.
#[derive(Clone, Debug, PartialEq)]
pub struct Message(pub(crate) eraftpb::Message);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum MessageKind {
    /// Entries from the leader, or a probe that finds where the logs match.
    Append = 1,
    /// The answer to an append or a snapshot.
    AppendAnswer = 2,
    PreVote = 3,
    PreVoteAnswer = 4,
    Vote = 5,
    VoteAnswer = 6,
    Heartbeat = 7,
    HeartbeatAnswer = 8,
    /// Metadata of a snapshot for a follower.
    Snapshot = 9,
    /// Transfers leadership: the follower must campaign immediately.
    CampaignNow = 10,
}

/// Entries stay in memory for minutes. As a slice, a small one would keep a whole socket buffer
/// alive.
const COPIED_BYTES_MAX: usize = 256 << 10;

impl MessageKind {
    fn of(kind: MessageType) -> Option<MessageKind> {
        Some(match kind {
            MessageType::MsgAppend => MessageKind::Append,
            MessageType::MsgAppendResponse => MessageKind::AppendAnswer,
            MessageType::MsgRequestPreVote => MessageKind::PreVote,
            MessageType::MsgRequestPreVoteResponse => MessageKind::PreVoteAnswer,
            MessageType::MsgRequestVote => MessageKind::Vote,
            MessageType::MsgRequestVoteResponse => MessageKind::VoteAnswer,
            MessageType::MsgHeartbeat => MessageKind::Heartbeat,
            MessageType::MsgHeartbeatResponse => MessageKind::HeartbeatAnswer,
            MessageType::MsgSnapshot => MessageKind::Snapshot,
            MessageType::MsgTimeoutNow => MessageKind::CampaignNow,
            _ => return None,
        })
    }

    fn from_byte(byte: u8) -> Option<(MessageKind, MessageType)> {
        Some(match byte {
            1 => (MessageKind::Append, MessageType::MsgAppend),
            2 => (MessageKind::AppendAnswer, MessageType::MsgAppendResponse),
            3 => (MessageKind::PreVote, MessageType::MsgRequestPreVote),
            4 => (MessageKind::PreVoteAnswer, MessageType::MsgRequestPreVoteResponse),
            5 => (MessageKind::Vote, MessageType::MsgRequestVote),
            6 => (MessageKind::VoteAnswer, MessageType::MsgRequestVoteResponse),
            7 => (MessageKind::Heartbeat, MessageType::MsgHeartbeat),
            8 => (MessageKind::HeartbeatAnswer, MessageType::MsgHeartbeatResponse),
            9 => (MessageKind::Snapshot, MessageType::MsgSnapshot),
            10 => (MessageKind::CampaignNow, MessageType::MsgTimeoutNow),
            _ => return None,
        })
    }
}

impl Message {
    pub(crate) fn from_raft(message: eraftpb::Message) -> Message {
        assert!(
            MessageKind::of(message.msg_type).is_some(),
            "{:?} is not a message between replicas",
            message.msg_type
        );
        Message(message)
    }

    pub fn from(&self) -> ReplicaId {
        ReplicaId(self.0.from)
    }

    pub fn to(&self) -> ReplicaId {
        ReplicaId(self.0.to)
    }

    /// The sender's term. A pre-vote and a positive answer have the candidate's next term.
    pub fn term(&self) -> Term {
        Term(self.0.term)
    }

    pub fn kind(&self) -> MessageKind {
        MessageKind::of(self.0.msg_type).expect("`from_raft` and `decode` accept no other kind")
    }

    /// The last entry of a replica that asks for a pre-vote.
    pub fn candidate_end(&self) -> Option<(Term, LogIndex)> {
        (self.0.msg_type == MessageType::MsgRequestPreVote)
            .then_some((Term(self.0.log_term), LogIndex(self.0.index)))
    }

    pub fn is_snapshot(&self) -> bool {
        self.0.msg_type == MessageType::MsgSnapshot
    }

    pub fn snapshot_meta(&self) -> Option<SnapshotMeta> {
        self.0.snapshot.as_ref().map(SnapshotMeta::from_raft)
    }

    pub fn last_entry(&self) -> Option<(LogIndex, Term)> {
        self.0.entries.last().map(|entry| (LogIndex(entry.index), Term(entry.term)))
    }

    /// Whether all its entries are committed already.
    pub fn is_committed(&self) -> bool {
        self.last_entry().is_some_and(|(index, _)| index.0 <= self.0.commit)
    }

    pub fn entry_count(&self) -> usize {
        self.0.entries.len()
    }

    /// Bytes of the entries' data.
    pub fn entries_bytes(&self) -> usize {
        self.0.entries.iter().map(|e| e.data.len() + e.context.len()).sum()
    }

    /// Two empty appends, at the start and at the end of this one. A follower that had to drop it
    /// steps them when it has room again, and its answers make the leader resend at once: the first
    /// answers a probe, the second reports the gap. The leader could have sent both.
    pub fn into_reminders(mut self) -> [Message; 2] {
        let entries = self.0.take_entries();
        let mut end = self.clone();
        if let Some(last) = entries.last() {
            end.0.index = last.index;
            end.0.log_term = last.term;
        }
        [self, end]
    }

    /// An upper bound for the length of the encoding.
    pub fn encoded_bytes_max(&self) -> usize {
        const FIXED: usize = 80;
        let snapshot = self.0.snapshot.as_ref().map_or(0, |s| s.data.len());
        FIXED + snapshot + self.entries_bytes() + self.0.entries.len() * 13
    }

    pub fn encode(&self, out: &mut BytesMut) {
        let m = &self.0;
        out.reserve(self.encoded_bytes_max());
        out.write_u8(self.kind() as u8);
        out.write_u64(m.to);
        out.write_u64(m.from);
        out.write_u64(m.term);
        match self.kind() {
            MessageKind::Append => {
                out.write_u64(m.log_term);
                out.write_u64(m.index);
                out.write_u64(m.commit);
                out.write_u32(m.entries.len() as u32);
                let continues = m
                    .entries
                    .iter()
                    .zip(m.index.saturating_add(1)..)
                    .all(|(entry, index)| entry.index == index);
                assert!(continues, "the entries do not follow index {}", m.index);
                for entry in &m.entries {
                    let (kind, data) = kind_and_data(entry);
                    out.write_u64(entry.term);
                    out.write_u8(kind as u8);
                    out.write_bytes(data);
                }
            }
            MessageKind::AppendAnswer => {
                out.write_bool(m.reject);
                out.write_u64(m.index);
                out.write_u64(m.commit);
                if m.reject {
                    out.write_u64(m.reject_hint);
                    out.write_u64(m.log_term);
                    out.write_u64(m.request_snapshot);
                }
            }
            MessageKind::PreVote | MessageKind::Vote => {
                out.write_bool(m.context == CAMPAIGN_TRANSFER);
                out.write_u64(m.index);
                out.write_u64(m.log_term);
                out.write_u64(m.commit);
                out.write_u64(m.commit_term);
                out.put_i64_le(m.priority);
            }
            MessageKind::PreVoteAnswer | MessageKind::VoteAnswer => {
                out.write_bool(m.reject);
                out.write_u64(m.commit);
                out.write_u64(m.commit_term);
            }
            MessageKind::Heartbeat | MessageKind::HeartbeatAnswer => out.write_u64(m.commit),
            MessageKind::Snapshot => {
                let metadata = m.get_snapshot().get_metadata();
                out.write_u64(metadata.index);
                out.write_u64(metadata.term);
                // The membership (see `SnapshotMeta::to_raft`).
                out.write_raw(&m.get_snapshot().data);
            }
            MessageKind::CampaignNow => {}
        }
    }

    /// Checks only the encoding. [`crate::Group::step`] validates the content.
    pub fn decode(reader: &mut Reader) -> Result<Message, DecodeError> {
        let byte = reader.u8("message kind")?;
        let (kind, msg_type) = MessageKind::from_byte(byte)
            .ok_or(DecodeError::Invalid("message kind", u64::from(byte)))?;
        let mut m = eraftpb::Message { msg_type, ..Default::default() };
        m.to = reader.u64("receiver")?;
        m.from = reader.u64("sender")?;
        m.term = reader.u64("term")?;
        match kind {
            MessageKind::Append => {
                m.log_term = reader.u64("term of the entry before")?;
                m.index = reader.u64("index of the entry before")?;
                m.commit = reader.u64("commit")?;
                let count = reader.count(13, "entries")?;
                let mut entries = Vec::with_capacity(count);
                for position in 0..count as u64 {
                    let index = m
                        .index
                        .checked_add(1 + position)
                        .ok_or(DecodeError::Invalid("index of the entry before", m.index))?;
                    let term = Term(reader.u64("entry term")?);
                    let byte = reader.u8("entry kind")?;
                    let kind = EntryKind::from_byte(byte)
                        .ok_or(DecodeError::Invalid("entry kind", u64::from(byte)))?;
                    let data = reader.bytes("entry data")?;
                    let data = if data.len() <= COPIED_BYTES_MAX {
                        Bytes::copy_from_slice(&data)
                    } else {
                        data
                    };
                    entries.push(entry_to_raft(Entry { index: LogIndex(index), term, kind, data }));
                }
                m.entries = entries.into();
            }
            MessageKind::AppendAnswer => {
                m.reject = reader.bool("flags")?;
                m.index = reader.u64("index")?;
                m.commit = reader.u64("commit")?;
                if m.reject {
                    m.reject_hint = reader.u64("hint")?;
                    m.log_term = reader.u64("term of the hint")?;
                    m.request_snapshot = reader.u64("requested snapshot")?;
                }
            }
            MessageKind::PreVote | MessageKind::Vote => {
                if reader.bool("transfer")? {
                    m.context = Bytes::from_static(CAMPAIGN_TRANSFER);
                }
                m.index = reader.u64("last index")?;
                m.log_term = reader.u64("last term")?;
                m.commit = reader.u64("commit")?;
                m.commit_term = reader.u64("term of the commit")?;
                m.priority = reader.u64("priority")? as i64;
            }
            MessageKind::PreVoteAnswer | MessageKind::VoteAnswer => {
                m.reject = reader.bool("flags")?;
                m.commit = reader.u64("commit")?;
                m.commit_term = reader.u64("term of the commit")?;
            }
            MessageKind::Heartbeat | MessageKind::HeartbeatAnswer => {
                m.commit = reader.u64("commit")?
            }
            MessageKind::Snapshot => {
                let index = LogIndex(reader.u64("snapshot index")?);
                let term = Term(reader.u64("snapshot term")?);
                let membership = Membership::decode(reader)?;
                if membership::invalid_reason(&membership).is_some() {
                    return Err(DecodeError::Invalid("snapshot membership", index.0));
                }
                m.set_snapshot(SnapshotMeta { index, term, membership }.to_raft());
            }
            MessageKind::CampaignNow => {}
        }
        Ok(Message(m))
    }
}

fn kind_and_data(entry: &eraftpb::Entry) -> (EntryKind, &Bytes) {
    match entry.entry_type {
        EntryType::EntryNormal => (EntryKind::Normal, &entry.data),
        // `context` has our encoding. `data` has the library's, and only on the replica that
        // proposed the change.
        _ => (EntryKind::Membership, &entry.context),
    }
}

/// Shares the bytes.
pub(crate) fn entry_from_raft(entry: &eraftpb::Entry) -> Entry {
    let (kind, data) = kind_and_data(entry);
    Entry { index: LogIndex(entry.index), term: Term(entry.term), kind, data: data.clone() }
}

pub(crate) fn entry_of_raft(entry: eraftpb::Entry) -> Entry {
    let kind = kind_and_data(&entry).0;
    let data = if kind == EntryKind::Normal { entry.data } else { entry.context };
    Entry { index: LogIndex(entry.index), term: Term(entry.term), kind, data }
}

/// Shares the bytes.
pub(crate) fn entry_to_raft(entry: Entry) -> eraftpb::Entry {
    let mut raft =
        eraftpb::Entry { term: entry.term.0, index: entry.index.0, ..Default::default() };
    match entry.kind {
        EntryKind::Normal => raft.data = entry.data,
        EntryKind::Membership => {
            raft.entry_type = EntryType::EntryConfChangeV2;
            raft.context = entry.data;
        }
    }
    raft
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Found by fuzzing: encoding this decoded message panicked.
    #[test]
    fn probe_at_highest_index_round_trips() {
        let probe = eraftpb::Message {
            msg_type: MessageType::MsgAppend,
            index: u64::MAX,
            ..Default::default()
        };
        let mut out = BytesMut::new();
        Message(probe).encode(&mut out);
        let decoded = Message::decode(&mut Reader::new(out.freeze())).expect("a valid message");
        assert_eq!((decoded.0.index, decoded.entry_count()), (u64::MAX, 0));
    }

    #[test]
    fn small_entry_does_not_keep_its_frame_alive() {
        let entries =
            vec![eraftpb::Entry { index: 1, data: "small".into(), ..Default::default() }].into();
        let sent = Message(eraftpb::Message {
            msg_type: MessageType::MsgAppend,
            entries,
            ..Default::default()
        });
        let mut frame = BytesMut::new();
        sent.encode(&mut frame);
        let frame = frame.freeze();
        let received = Message::decode(&mut Reader::new(frame.clone()));
        assert!(frame.is_unique());
        assert_eq!(received, Ok(sent));
    }
}
