//! Encodes messages into frames (docs/internals/formats.md, "Links and frames").
//!
//! A frame contains several small messages, or a part of a large one. Small messages are sent
//! between the parts, so that heartbeats do not wait. Messages with entries or rows keep their
//! order within a group: after a large one, the next ones wait. Raft accepts all other messages in
//! any order.
//!
//! A connection sends one large message at a time.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use flotilla_protocol::message::PeerMessage;
use flotilla_protocol::request::LARGE_REQUEST_BYTES;
use flotilla_types::wire::{DecodeError, Reader};
use flotilla_types::{GroupId, IdMap};
use std::collections::VecDeque;
use std::ops::Range;

/// Limit for the payload.
pub const FRAME_BYTES_MAX: usize = 256 << 10;
/// Enough for the largest configurable value and its metadata.
pub const MESSAGE_BYTES_MAX: usize = 80 << 20;
/// All parts except the last one fill a frame.
const PARTS_MAX: usize = MESSAGE_BYTES_MAX / PART_BYTES_MAX + 1;
const PART_BYTES_MAX: usize = FRAME_BYTES_MAX - 2;
/// Length and checksum before the payload.
const HEADER_BYTES: usize = 8;
/// The header, the kind and the flag before a part.
const PART_HEADER_BYTES: usize = HEADER_BYTES + 2;
/// A frame with this size takes no further message.
const FRAME_CLOSE_BYTES: usize = 64 << 10;
/// Longer messages are sent in parts: those of large requests, with their metadata. Together with
/// [`FRAME_CLOSE_BYTES`], this is less than a frame.
const WHOLE_BYTES_MAX: usize = LARGE_REQUEST_BYTES + (8 << 10);
/// A larger buffer is freed when it is empty.
const IDLE_BYTES_MAX: usize = 4 << 10;

/// First byte of a payload. Complete messages follow.
const KIND_WHOLE: u8 = 1;
/// First byte of a payload. The next byte is 1 for the last part; then follows the part.
const KIND_PART: u8 = 2;

/// The connection is closed after such an error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    #[error("frame of {0} bytes, the limit is {FRAME_BYTES_MAX}")]
    TooLong(usize),
    #[error("frame with a wrong checksum")]
    Checksum,
    #[error("frame of unknown kind {0}")]
    Kind(u8),
    #[error("message of more than {MESSAGE_BYTES_MAX} bytes")]
    MessageTooLong,
    #[error("invalid message: {0}")]
    Message(#[from] DecodeError),
}

/// A queue of messages that are read as bytes of frames.
#[derive(Debug, Default)]
pub struct FrameWriter {
    /// Frames of small messages. The last one may be open.
    buffer: BytesMut,
    /// The capacity for the next buffer, after the last one was freed.
    next_capacity: usize,
    /// Start of the open frame.
    open: Option<usize>,
    parts: VecDeque<Large>,
    parts_bytes: usize,
    /// The number of messages in `parts` per group.
    in_parts: IdMap<GroupId, usize>,
    /// Frames closed since the last [`FrameWriter::take_closed`].
    closed: u64,
}

/// A message that is sent in parts. The header of each part overwrites the end of the previous
/// part, which is written by then. So the parts need no copy.
#[derive(Debug)]
struct Large {
    group: Option<GroupId>,
    /// Space for the first header, and the message.
    bytes: BytesMut,
    /// The unwritten bytes of the current frame. The next part begins at its end.
    frame: Range<usize>,
}

impl Large {
    fn memory_bytes(&self) -> usize {
        self.bytes.capacity() + size_of::<Large>()
    }

    fn frame_next_part(&mut self) {
        let start = self.frame.end - PART_HEADER_BYTES;
        let end = self.bytes.len().min(self.frame.end + PART_BYTES_MAX);
        let is_last = end == self.bytes.len();
        let frame = &mut self.bytes[start..end];
        frame[HEADER_BYTES] = KIND_PART;
        frame[HEADER_BYTES + 1] = u8::from(is_last);
        write_header(frame);
        self.frame = start..end;
    }
}

fn write_header(frame: &mut [u8]) {
    let (header, payload) = frame.split_at_mut(HEADER_BYTES);
    assert!(payload.len() <= FRAME_BYTES_MAX, "a frame is closed before it grows too long");
    header[..4].copy_from_slice(&(payload.len() as u32).to_le_bytes());
    header[4..].copy_from_slice(&crc32c::crc32c(payload).to_le_bytes());
}

impl FrameWriter {
    pub(super) fn pending_bytes(&self) -> usize {
        self.whole_bytes() + self.parts_bytes
    }

    /// The unwritten bytes of small messages.
    pub(super) fn whole_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// The memory of large messages. Each keeps all of it until its last part is written.
    pub(super) fn parts_bytes(&self) -> usize {
        self.parts_bytes
    }

    /// The same without the message that is being written, unless neither that nor `message` is an
    /// append. So one large value never makes replication and clients lock each other out.
    pub(super) fn parts_bytes_competing_with(&self, message: &PeerMessage) -> usize {
        match self.parts.front() {
            Some(first) if first.group.is_some() || message.ordered_by().is_some() => {
                self.parts_bytes - first.memory_bytes()
            }
            _ => self.parts_bytes,
        }
    }

    /// Whether the message must wait for a large one of its group.
    pub(super) fn must_wait(&self, message: &PeerMessage) -> bool {
        message.ordered_by().is_some_and(|group| self.in_parts.contains_key(&group))
    }

    /// Whether the message is sent in parts: it is large, or must wait for a large one.
    pub(super) fn goes_in_parts(&self, message: &PeerMessage) -> bool {
        message.encoded_bytes_about() > WHOLE_BYTES_MAX || self.must_wait(message)
    }

    pub fn push(&mut self, message: &PeerMessage) {
        if self.goes_in_parts(message) {
            return self.push_parts(message, message.encoded_bytes_about());
        }
        let length_before = self.buffer.len();
        let frame = self.open.unwrap_or_else(|| self.begin_frame());
        let start = self.buffer.len();
        message.encode(&mut self.buffer);
        let length = self.buffer.len() - start;
        if length > WHOLE_BYTES_MAX {
            // The estimate was too low.
            self.buffer.truncate(length_before);
            self.free_if_empty();
            return self.push_parts(message, length);
        }
        self.open = Some(frame);
        if self.buffer.len() - frame >= FRAME_CLOSE_BYTES {
            self.close_frame();
        }
    }

    /// The next bytes to write. [`FrameWriter::advance`] removes them.
    pub fn chunk(&mut self) -> &[u8] {
        self.close_frame();
        let Some(large) = self.parts.front_mut() else { return &self.buffer };
        if large.frame.is_empty() {
            if !self.buffer.is_empty() {
                return &self.buffer;
            }
            large.frame_next_part();
            self.closed += 1;
        }
        &large.bytes[large.frame.clone()]
    }

    /// Removes written bytes of the last chunk. No message may have been pushed since.
    pub fn advance(&mut self, count: usize) {
        assert!(self.open.is_none(), "a message was pushed during a write");
        match self.parts.front_mut() {
            Some(large) if !large.frame.is_empty() => {
                assert!(count <= large.frame.len(), "more was written than there was");
                large.frame.start += count;
                if large.frame.start == large.bytes.len() {
                    self.pop_large();
                }
            }
            _ if count == self.buffer.len() => {
                // Long appends alternate with short answers, so it shrinks slowly.
                let desired = (2 * count).max(self.next_capacity / 8 * 7);
                self.next_capacity = desired.min(FRAME_BYTES_MAX);
                self.buffer.clear();
                self.free_if_empty();
            }
            _ => self.buffer.advance(count),
        }
    }

    /// The number of frames closed since the last call.
    pub(super) fn take_closed(&mut self) -> u64 {
        std::mem::take(&mut self.closed)
    }

    fn free_if_empty(&mut self) {
        // Unlike the capacity, this includes the space before the buffer's start.
        if self.buffer.is_empty() && self.buffer.try_reclaim(IDLE_BYTES_MAX + 1) {
            self.buffer = BytesMut::new();
        }
    }

    /// Returns its start.
    fn begin_frame(&mut self) -> usize {
        if self.buffer.capacity() == 0 {
            self.buffer.reserve(self.next_capacity);
        }
        let start = self.buffer.len();
        self.buffer.put_bytes(0, HEADER_BYTES);
        self.buffer.put_u8(KIND_WHOLE);
        start
    }

    fn close_frame(&mut self) {
        if let Some(start) = self.open.take() {
            write_header(&mut self.buffer[start..]);
            self.closed += 1;
        }
    }

    fn push_parts(&mut self, message: &PeerMessage, length_about: usize) {
        // Without a margin, a slightly low estimate would double the buffer.
        let mut bytes =
            BytesMut::with_capacity(PART_HEADER_BYTES + length_about + length_about / 64);
        bytes.put_bytes(0, PART_HEADER_BYTES);
        message.encode(&mut bytes);
        let group = message.ordered_by();
        if let Some(group) = group {
            *self.in_parts.entry(group).or_default() += 1;
        }
        let large = Large { group, bytes, frame: PART_HEADER_BYTES..PART_HEADER_BYTES };
        self.parts_bytes += large.memory_bytes();
        self.parts.push_back(large);
    }

    fn pop_large(&mut self) {
        let large = self.parts.pop_front().expect("its last part was just written");
        self.parts_bytes -= large.memory_bytes();
        let Some(group) = large.group else { return };
        let count = self.in_parts.get_mut(&group).expect("`push_parts` counts each message");
        *count -= 1;
        if *count == 0 {
            self.in_parts.remove(&group);
        }
    }
}

/// Decodes the frames of one connection.
#[derive(Debug, Default)]
pub struct FrameReader {
    /// The received parts of a large message.
    parts: Vec<Bytes>,
    parts_bytes: usize,
}

impl FrameReader {
    /// The received bytes of an incomplete large message.
    pub(super) fn parts_bytes(&self) -> usize {
        self.parts_bytes
    }

    /// The missing bytes of the first frame in `buffer`, as far as its length is known.
    pub fn missing_bytes(&self, buffer: &[u8]) -> usize {
        let length = buffer.first_chunk().map_or(0, |length| u32::from_le_bytes(*length) as usize);
        (HEADER_BYTES + length.min(FRAME_BYTES_MAX)).saturating_sub(buffer.len())
    }

    /// Removes the first frame from `buffer` and appends its messages to `into`. Returns false if
    /// the frame is incomplete.
    ///
    /// # Errors
    /// If the frame is invalid. Later bytes cannot be read.
    pub fn next(
        &mut self,
        buffer: &mut BytesMut,
        into: &mut Vec<PeerMessage>,
    ) -> Result<bool, FrameError> {
        let Some((length, rest)) = buffer.split_first_chunk::<4>() else { return Ok(false) };
        let length = u32::from_le_bytes(*length) as usize;
        if length > FRAME_BYTES_MAX {
            return Err(FrameError::TooLong(length));
        }
        let Some((checksum, rest)) = rest.split_first_chunk::<4>() else { return Ok(false) };
        if rest.len() < length {
            return Ok(false);
        }
        if crc32c::crc32c(&rest[..length]) != u32::from_le_bytes(*checksum) {
            return Err(FrameError::Checksum);
        }
        let payload = buffer.split_to(HEADER_BYTES + length).freeze().slice(HEADER_BYTES..);
        let mut reader = Reader::new(payload);
        match reader.u8("frame kind")? {
            KIND_WHOLE => {
                while reader.remaining() > 0 {
                    into.push(PeerMessage::decode(&mut reader)?);
                }
            }
            KIND_PART => {
                let last = reader.bool("last part")?;
                let part = reader.rest();
                self.parts_bytes += part.len();
                if self.parts_bytes > MESSAGE_BYTES_MAX || self.parts.len() >= PARTS_MAX {
                    return Err(FrameError::MessageTooLong);
                }
                self.parts.push(part);
                if last {
                    let mut reader = Reader::new(self.join_parts());
                    into.push(PeerMessage::decode(&mut reader)?);
                    reader.finish()?;
                }
            }
            kind => return Err(FrameError::Kind(kind)),
        }
        Ok(true)
    }

    /// Also copies a single part: an entry may stay for minutes, and must not keep a larger read
    /// buffer alive.
    fn join_parts(&mut self) -> Bytes {
        let mut whole = BytesMut::with_capacity(std::mem::take(&mut self.parts_bytes));
        for part in self.parts.drain(..) {
            whole.put_slice(&part);
        }
        whole.freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_protocol::request::Reply;
    use flotilla_types::{ReplicaId, Tag, Version};
    use std::assert_matches;

    fn reply(id: u64, length: usize) -> PeerMessage {
        let value = Bytes::from(vec![id as u8; length]);
        PeerMessage::Reply {
            id,
            reply: Reply::Value { version: Version(id), tag: Tag::STRING, value, expires_at: None },
            leader: None,
        }
    }

    fn gone(group: u32) -> PeerMessage {
        PeerMessage::Gone { group: GroupId(group), replica: ReplicaId(1) }
    }

    fn chunk(group: u32, number: u32, length: usize) -> PeerMessage {
        let bytes = Bytes::from(vec![7; length]);
        PeerMessage::SnapshotChunk {
            group: GroupId(group),
            from: ReplicaId(1),
            to: ReplicaId(2),
            transfer: 1,
            number,
            bytes,
            finish: None,
            size: None,
        }
    }

    fn name(message: &PeerMessage) -> String {
        match message {
            PeerMessage::Reply { id, .. } => format!("reply {id}"),
            PeerMessage::Gone { group, .. } => format!("gone {}", group.0),
            PeerMessage::SnapshotChunk { group, number, .. } => {
                format!("chunk {} {number}", group.0)
            }
            other => panic!("unexpected {other:?}"),
        }
    }

    /// Reads all bytes of the writer in pieces. Returns the names of the messages.
    fn carry(writer: &mut FrameWriter, piece: usize) -> Vec<String> {
        let (mut reader, mut buffer, mut messages) =
            (FrameReader::default(), BytesMut::new(), Vec::new());
        loop {
            let count = writer.chunk().len().min(piece);
            if count == 0 {
                break;
            }
            buffer.put_slice(&writer.chunk()[..count]);
            writer.advance(count);
            while reader.next(&mut buffer, &mut messages).expect("what was written can be read") {}
        }
        assert_eq!((buffer.len(), writer.pending_bytes()), (0, 0));
        messages.iter().map(name).collect()
    }

    #[test]
    fn messages_are_decoded_from_any_read_size() {
        for piece in [1, 7, 4096, usize::MAX] {
            let mut writer = FrameWriter::default();
            (0..40).for_each(|id| writer.push(&reply(id, 100 * id as usize)));
            assert_eq!(
                carry(&mut writer, piece),
                (0..40).map(|id| format!("reply {id}")).collect::<Vec<_>>()
            );
        }
    }

    #[test]
    fn large_message_delays_only_its_group() {
        let mut writer = FrameWriter::default();
        writer.push(&chunk(5, 0, 3 << 20));
        writer.push(&chunk(5, 1, 1));
        writer.push(&chunk(6, 0, 1));
        writer.push(&gone(5));
        writer.push(&reply(1, 10));
        let (pending, parts) = (writer.pending_bytes(), writer.parts_bytes());
        assert!(parts > 3 << 20 && (1..1000).contains(&(pending - parts)), "{pending} {parts}");
        assert!(
            writer.must_wait(&chunk(5, 2, 1))
                && !writer.must_wait(&chunk(6, 1, 1))
                && !writer.must_wait(&gone(5))
        );
        assert_eq!(
            carry(&mut writer, 100_000),
            ["chunk 6 0", "gone 5", "reply 1", "chunk 5 0", "chunk 5 1"]
        );
        writer.push(&chunk(5, 2, 1));
        assert_eq!(carry(&mut writer, usize::MAX), ["chunk 5 2"]);
    }

    #[test]
    fn small_messages_are_sent_between_parts() {
        let mut writer = FrameWriter::default();
        writer.push(&reply(1, 1 << 20));
        let first = writer.chunk().len();
        writer.advance(first);
        writer.push(&reply(2, 1));
        assert!(writer.chunk().len() < 1000, "the small message is next");
    }

    #[test]
    fn headers_of_parts_overwrite_no_unsent_byte() {
        let mut overhead = BytesMut::new();
        PeerMessage::Report(Bytes::new()).encode(&mut overhead);
        for length in [PART_BYTES_MAX, PART_BYTES_MAX + 1, 3 * PART_BYTES_MAX - 1] {
            let bytes: Bytes = (overhead.len()..length).map(|at| (at % 251) as u8).collect();
            let mut writer = FrameWriter::default();
            writer.push(&PeerMessage::Report(bytes.clone()));
            let mut wire = BytesMut::new();
            while writer.pending_bytes() > 0 {
                let count = writer.chunk().len().min(FRAME_BYTES_MAX + 3);
                wire.put_slice(&writer.chunk()[..count]);
                writer.advance(count);
                if count > FRAME_BYTES_MAX {
                    writer.push(&gone(1));
                }
            }
            let mut reader = FrameReader::default();
            let mut messages = Vec::new();
            while reader.next(&mut wire, &mut messages).expect("valid frames") {}
            messages.retain(|message| !matches!(message, PeerMessage::Gone { .. }));
            assert_matches!(&messages[..], [PeerMessage::Report(read)] if *read == bytes);
        }
    }

    #[test]
    fn idle_writer_frees_its_buffer() {
        for piece in [1000, usize::MAX] {
            let mut writer = FrameWriter::default();
            writer.push(&reply(1, 60_000));
            carry(&mut writer, piece);
            assert!(!writer.buffer.try_reclaim(IDLE_BYTES_MAX + 1));
        }
    }

    #[test]
    fn invalid_frames_are_refused() {
        let mut writer = FrameWriter::default();
        writer.push(&reply(1, 10));
        let frame = writer.chunk().to_vec();
        let read =
            |bytes: &[u8]| FrameReader::default().next(&mut BytesMut::from(bytes), &mut Vec::new());
        for position in 4..frame.len() {
            let mut damaged = frame.clone();
            damaged[position] ^= 1;
            assert_eq!(read(&damaged), Err(FrameError::Checksum), "byte {position}");
        }
        assert_eq!(
            read(&(FRAME_BYTES_MAX as u32 + 1).to_le_bytes()),
            Err(FrameError::TooLong(FRAME_BYTES_MAX + 1))
        );
        let framed = |payload: &[u8]| {
            [
                &(payload.len() as u32).to_le_bytes()[..],
                &crc32c::crc32c(payload).to_le_bytes(),
                payload,
            ]
            .concat()
        };
        assert_eq!(read(&framed(&[9])), Err(FrameError::Kind(9)));
        assert_matches!(read(&framed(&[])), Err(FrameError::Message(_)));
        assert_matches!(read(&framed(&[KIND_WHOLE, 255])), Err(FrameError::Message(_)));
    }

    #[test]
    fn length_of_message_in_parts_is_limited() {
        let part = [&[KIND_PART, 0][..], &vec![0; FRAME_BYTES_MAX - 2]].concat();
        let frame =
            [&(part.len() as u32).to_le_bytes()[..], &crc32c::crc32c(&part).to_le_bytes(), &part]
                .concat();
        let mut reader = FrameReader::default();
        let outcome =
            (0..).find_map(|_| reader.next(&mut BytesMut::from(&frame[..]), &mut Vec::new()).err());
        assert_eq!(outcome, Some(FrameError::MessageTooLong));
    }
}
