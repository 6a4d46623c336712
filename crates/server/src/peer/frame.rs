//! Encodes messages into frames (docs/formats.md, "Links and frames").
//!
//! A frame contains several small messages, or a part of a large one. Small messages are sent
//! between the parts, so that heartbeats do not wait. Messages with entries or rows keep their
//! order within a group: after a large one, the next ones wait. Raft accepts all other messages in
//! any order.
//!
//! A connection sends one large message at a time.

use bytes::{BufMut, Bytes, BytesMut};
use flotilla_node::protocol::message::PeerMessage;
use flotilla_node::protocol::request::LARGE_REQUEST_BYTES;
use flotilla_types::GroupId;
use flotilla_types::wire::{DecodeError, Reader};
use std::collections::{BTreeMap, VecDeque};

/// Limit for the payload.
pub const FRAME_BYTES_MAX: usize = 256 << 10;
/// Enough for the largest configurable value and its metadata.
pub const MESSAGE_BYTES_MAX: usize = 80 << 20;
/// All parts except the last one fill a frame.
const PARTS_MAX: usize = MESSAGE_BYTES_MAX / (FRAME_BYTES_MAX - 2) + 1;
/// Length and checksum before the payload.
const HEADER_BYTES: usize = 8;
/// A frame with this size takes no further message.
const FRAME_CLOSE_BYTES: usize = 64 << 10;
/// Longer messages are sent in parts: those of large requests, with their metadata. Together with
/// [`FRAME_CLOSE_BYTES`], this is less than a frame.
const WHOLE_BYTES_MAX: usize = LARGE_REQUEST_BYTES + (8 << 10);
/// A larger buffer is freed when it is empty.
const IDLE_BYTES_MAX: usize = 1 << 20;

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
    /// Frames. The last one may be open.
    buffer: BytesMut,
    /// Bytes of `buffer` that are already written.
    sent: usize,
    /// Start of the open frame.
    open: Option<usize>,
    parts: VecDeque<Large>,
    parts_bytes: usize,
    /// End of a part in `buffer`.
    part_end: usize,
    /// The number of messages in `parts` per group.
    in_parts: BTreeMap<GroupId, usize>,
    /// Frames closed since the last [`FrameWriter::take_closed`].
    closed: u64,
}

#[derive(Debug)]
struct Large {
    group: Option<GroupId>,
    rest: Bytes,
}

impl FrameWriter {
    pub fn pending_bytes(&self) -> usize {
        self.buffer.len() - self.sent + self.parts_bytes
    }

    /// The pending bytes of large messages. All others are sent first.
    pub fn parts_bytes(&self) -> usize {
        self.parts_bytes + self.part_end.saturating_sub(self.sent)
    }

    /// Whether the message must wait for a large one of its group.
    pub fn must_wait(&self, message: &PeerMessage) -> bool {
        message.ordered_by().is_some_and(|group| self.in_parts.contains_key(&group))
    }

    /// Whether the message is sent in parts: it is large, or must wait for a large one.
    pub fn goes_in_parts(&self, message: &PeerMessage) -> bool {
        message.encoded_bytes_about() > WHOLE_BYTES_MAX || self.must_wait(message)
    }

    pub fn push(&mut self, message: &PeerMessage) {
        let group = message.ordered_by();
        if self.goes_in_parts(message) {
            // Growing the common buffer would copy it and leave half of it empty.
            let mut encoded = BytesMut::with_capacity(message.encoded_bytes_about());
            message.encode(&mut encoded);
            return self.push_parts(group, encoded.freeze());
        }
        let frame = self.open.unwrap_or_else(|| {
            let frame = self.buffer.len();
            self.buffer.put_bytes(0, HEADER_BYTES);
            self.buffer.put_u8(KIND_WHOLE);
            frame
        });
        self.open = Some(frame);
        let start = self.buffer.len();
        message.encode(&mut self.buffer);
        if self.buffer.len() - start > WHOLE_BYTES_MAX {
            let encoded = self.buffer.split_off(start).freeze();
            if start == frame + HEADER_BYTES + 1 {
                self.buffer.truncate(frame);
                self.open = None;
            }
            self.push_parts(group, encoded);
        } else if self.buffer.len() - frame >= FRAME_CLOSE_BYTES {
            self.close_frame();
        }
    }

    /// The next bytes to write. [`FrameWriter::advance`] removes them.
    pub fn chunk(&mut self) -> &[u8] {
        self.close_frame();
        if self.sent == self.buffer.len() {
            self.reset();
            self.frame_part();
        }
        &self.buffer[self.sent..]
    }

    /// Removes written bytes.
    pub fn advance(&mut self, count: usize) {
        self.sent += count;
        assert!(self.sent <= self.buffer.len(), "more was written than there was");
        if self.sent == self.buffer.len() && self.open.is_none() {
            self.reset();
        } else if self.sent > IDLE_BYTES_MAX && self.open.is_none() {
            // With a slow peer, the buffer would otherwise keep written bytes.
            bytes::Buf::advance(&mut self.buffer, self.sent);
            self.part_end = self.part_end.saturating_sub(self.sent);
            self.sent = 0;
        }
    }

    /// The number of frames closed since the last call.
    pub fn take_closed(&mut self) -> u64 {
        std::mem::take(&mut self.closed)
    }

    /// Discards all messages after the connection ended.
    pub fn clear(&mut self) {
        *self = FrameWriter::default();
    }

    fn reset(&mut self) {
        (self.sent, self.part_end) = (0, 0);
        if self.buffer.capacity() > IDLE_BYTES_MAX {
            self.buffer = BytesMut::new()
        } else {
            self.buffer.clear()
        }
    }

    fn push_parts(&mut self, group: Option<GroupId>, encoded: Bytes) {
        self.parts_bytes += encoded.len();
        if let Some(group) = group {
            *self.in_parts.entry(group).or_default() += 1;
        }
        self.parts.push_back(Large { group, rest: encoded });
    }

    /// Moves the next part into the buffer.
    fn frame_part(&mut self) {
        let Some(large) = self.parts.front_mut() else { return };
        let part = large.rest.split_to(large.rest.len().min(FRAME_BYTES_MAX - 2));
        let last = large.rest.is_empty();
        self.parts_bytes -= part.len();
        self.open = Some(self.buffer.len());
        self.buffer.reserve(HEADER_BYTES + 2 + part.len());
        self.buffer.put_bytes(0, HEADER_BYTES);
        self.buffer.put_u8(KIND_PART);
        self.buffer.put_u8(u8::from(last));
        self.buffer.put_slice(&part);
        self.close_frame();
        self.part_end = self.buffer.len();
        if last && let Some(group) = self.parts.pop_front().and_then(|large| large.group) {
            let count = self.in_parts.get_mut(&group).expect("`push_parts` counts each message");
            *count -= 1;
            if *count == 0 {
                self.in_parts.remove(&group);
            }
        }
    }

    fn close_frame(&mut self) {
        let Some(frame) = self.open.take() else { return };
        let length = self.buffer.len() - frame - HEADER_BYTES;
        assert!(length <= FRAME_BYTES_MAX, "a frame is closed before it grows too long");
        let checksum = crc32c::crc32c(&self.buffer[frame + HEADER_BYTES..]);
        self.buffer[frame..frame + 4].copy_from_slice(&(length as u32).to_le_bytes());
        self.buffer[frame + 4..frame + HEADER_BYTES].copy_from_slice(&checksum.to_le_bytes());
        self.closed += 1;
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
                    let mut whole = BytesMut::with_capacity(std::mem::take(&mut self.parts_bytes));
                    self.parts.drain(..).for_each(|part| whole.put_slice(&part));
                    let mut reader = Reader::new(whole.freeze());
                    into.push(PeerMessage::decode(&mut reader)?);
                    reader.finish()?;
                }
            }
            kind => return Err(FrameError::Kind(kind)),
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_node::protocol::request::Reply;
    use flotilla_types::{ReplicaId, Version};

    fn reply(id: u64, length: usize) -> PeerMessage {
        let value = Bytes::from(vec![id as u8; length]);
        PeerMessage::Reply {
            id,
            reply: Reply::Value { version: Version(id), value, expires_at: None },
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
        assert!(matches!(read(&framed(&[])), Err(FrameError::Message(_))));
        assert!(matches!(read(&framed(&[KIND_WHOLE, 255])), Err(FrameError::Message(_))));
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
