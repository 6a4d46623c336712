//! Records the changes of keys for watches. They are copied into runs, so that they cost few
//! allocations and keep no entry alive.

use super::write::Write;
use crate::format::entry::ENTRY_BYTES_MAX;
use bytes::{Buf, BufMut, Bytes};
use flotilla_protocol::watch::{ChangeKind, KeyChange, Position};
use flotilla_types::{Key, Space, Stored, Tag, Timestamp, ValueType, Version};

/// A longer run ends after its current change.
const RUN_BYTES: usize = 32 << 10;
/// The range of the limit for the changes of one job.
const JOB_BYTES_MIN: usize = 2 * ENTRY_BYTES_MAX;
const JOB_BYTES_MAX: usize = 256 << 20;
const KINDS: [ChangeKind; 6] = [
    ChangeKind::Create,
    ChangeKind::Update,
    ChangeKind::Deadline,
    ChangeKind::Delete,
    ChangeKind::Expire,
    ChangeKind::Evict,
];

/// Consecutive changes of one shard.
#[derive(Clone, Debug)]
pub struct ChangeRun {
    pub last: Position,
    bytes: Bytes,
}

/// A change inside a run.
pub struct RecordedChange<'a> {
    pub position: Position,
    pub space: Space,
    pub key: &'a [u8],
    kind: ChangeKind,
    version: Version,
    tag: Tag,
    deadline: Option<Timestamp>,
    value: &'a [u8],
}

#[derive(Debug, Default)]
pub(crate) struct Recorder {
    runs: Vec<ChangeRun>,
    open: Vec<u8>,
    last: Position,
    pub(crate) has_gap: bool,
    /// The bytes that the current job may still record.
    space: usize,
}

impl Recorder {
    /// One small entry can rewrite many large values. If a job exceeds its limit by far, its
    /// further changes are not recorded.
    pub(super) fn begin_job(&mut self, effort_bytes_max: u64) {
        self.space =
            (effort_bytes_max as usize).saturating_mul(8).clamp(JOB_BYTES_MIN, JOB_BYTES_MAX);
    }

    pub(super) fn note_write(&mut self, write: &Write, position: Position) {
        let space = write.key.space();
        let key = write.key.as_bytes();
        let expired = write.before.filter(|_| write.has_expired);
        let has_lost_fields = expired.is_some_and(|head| head.end() != head.deadline);
        let removal = |position, kind, version| RecordedChange {
            position,
            space,
            key,
            kind,
            version,
            tag: if has_lost_fields { Tag::of(ValueType::Hash) } else { Tag::STRING },
            deadline: None,
            value: &[],
        };
        let Some(Stored { head, value }) = &write.after else {
            let kind = if expired.is_some() { ChangeKind::Expire } else { write.kind };
            return self.push(&removal(position, kind, write.version));
        };
        if let Some(old) = expired {
            self.push(&removal(Position(position.0 - 1), ChangeKind::Expire, old.version));
        }
        let kind = if write.before.is_none() || expired.is_some() {
            ChangeKind::Create
        } else {
            write.kind
        };
        self.push(&RecordedChange {
            position,
            space,
            key,
            kind,
            version: head.version,
            tag: head.tag,
            deadline: head.deadline,
            value,
        });
    }

    fn push(&mut self, change: &RecordedChange) {
        self.has_gap |= self.space == 0;
        if self.has_gap {
            return;
        }
        self.open.put_slice(&[change.kind as u8, change.space.number(), change.tag.encode()]);
        self.open.put_u64_le(change.position.0);
        self.open.put_u64_le(change.version.0);
        self.open.put_u64_le(change.deadline.map_or(0, |deadline| deadline.0));
        for bytes in [change.key, change.value] {
            self.open.put_u32_le(bytes.len() as u32);
            self.open.put_slice(bytes);
        }
        self.last = change.position;
        if self.open.len() >= RUN_BYTES {
            self.end_run();
        }
    }

    fn end_run(&mut self) {
        self.space = self.space.saturating_sub(self.open.len());
        let bytes = if self.open.len() > 2 * RUN_BYTES {
            std::mem::take(&mut self.open).into_boxed_slice().into()
        } else {
            Bytes::copy_from_slice(&self.open)
        };
        self.runs.push(ChangeRun { last: self.last, bytes });
        self.open.clear();
    }

    /// The changes since the last call. `None` if some are missing.
    pub(crate) fn take(&mut self) -> Option<Vec<ChangeRun>> {
        if !self.open.is_empty() {
            self.end_run();
        }
        let runs = std::mem::take(&mut self.runs);
        let has_gap = std::mem::take(&mut self.has_gap);
        if has_gap { None } else { Some(runs) }
    }
}

impl ChangeRun {
    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }

    pub fn changes(&self) -> impl Iterator<Item = RecordedChange<'_>> {
        let mut rest = &self.bytes[..];
        std::iter::from_fn(move || {
            let kind = KINDS[usize::from(*rest.split_off_first()?)];
            let space = Space::decode(rest.get_u8()).ok()?;
            let tag = Tag::decode(rest.get_u8()).ok()?;
            let position = Position(rest.get_u64_le());
            let version = Version(rest.get_u64_le());
            let deadline = match rest.get_u64_le() {
                0 => None,
                deadline => Some(Timestamp(deadline)),
            };
            let key = split_field(&mut rest)?;
            let value = split_field(&mut rest)?;
            Some(RecordedChange { position, space, key, kind, version, tag, deadline, value })
        })
    }

    /// Large values are shared among all watchers. Small ones must not keep their run alive.
    pub fn expand(&self, change: &RecordedChange, keys_only: bool) -> KeyChange {
        let key = Key::in_space(change.space, change.key.to_vec()).expect("it was a key before");
        let value = match change.value {
            _ if keys_only => Bytes::new(),
            value if 2 * value.len() > self.bytes.len() => self.bytes.slice_ref(value),
            value => Bytes::copy_from_slice(value),
        };
        KeyChange {
            kind: change.kind,
            key,
            version: change.version,
            tag: change.tag,
            deadline: change.deadline,
            value,
        }
    }
}

/// Takes a length and that many bytes.
fn split_field<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = rest.get_u32_le() as usize;
    rest.split_off(..length)
}
