//! Records the changes of keys for watches. They are copied into runs, so that they cost few
//! allocations and keep no entry alive.

use super::evaluate::Stored;
use super::write::Write;
use crate::protocol::watch::{ChangeKind, KeyChange, Position};
use bytes::{Buf, BufMut, Bytes};
use flotilla_types::{Key, Timestamp, Version};

/// A longer run ends after its current change.
const RUN_BYTES: usize = 32 << 10;
/// Small entries can rewrite large values. Further changes of such a job are not recorded.
const JOB_BYTES_MAX: usize = 256 << 20;
const KINDS: [ChangeKind; 5] = [
    ChangeKind::Create,
    ChangeKind::Update,
    ChangeKind::Deadline,
    ChangeKind::Delete,
    ChangeKind::Expire,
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
    pub key: &'a [u8],
    kind: ChangeKind,
    version: Version,
    deadline: Option<Timestamp>,
    value: &'a [u8],
}

#[derive(Debug, Default)]
pub(crate) struct Recorder {
    runs: Vec<ChangeRun>,
    open: Vec<u8>,
    last: Position,
    pub(crate) has_gap: bool,
    pub(crate) job_bytes: usize,
}

impl Recorder {
    pub(crate) fn note_write(
        &mut self,
        Write { key, before, after, version, clock, keeps_value }: &Write,
        position: Position,
    ) {
        let expired = before.filter(|head| head.is_expired(*clock));
        let removal = |position, kind, version| RecordedChange {
            position,
            key: key.as_bytes(),
            kind,
            version,
            deadline: None,
            value: &[],
        };
        let Some(Stored { head, value }) = after else {
            return self.push(&removal(
                position,
                expired.map_or(ChangeKind::Delete, |_| ChangeKind::Expire),
                *version,
            ));
        };
        if let Some(old) = expired {
            self.push(&removal(Position(position.0 - 1), ChangeKind::Expire, old.version));
        }
        let kind = match before.xor(expired) {
            None => ChangeKind::Create,
            Some(_) if *keeps_value => ChangeKind::Deadline,
            Some(_) => ChangeKind::Update,
        };
        self.push(&RecordedChange {
            position,
            key: key.as_bytes(),
            kind,
            version: head.version,
            deadline: head.deadline,
            value,
        });
    }

    fn push(&mut self, change: &RecordedChange) {
        self.has_gap |= self.job_bytes > JOB_BYTES_MAX;
        if self.has_gap {
            return;
        }
        self.open.put_u8(change.kind as u8);
        for number in
            [change.position.0, change.version.0, change.deadline.map_or(0, |deadline| deadline.0)]
        {
            self.open.put_u64_le(number);
        }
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
        self.job_bytes += self.open.len();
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
        (!std::mem::take(&mut self.has_gap)).then_some(std::mem::take(&mut self.runs))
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
            let [position, version, deadline] = [(); 3].map(|()| rest.get_u64_le());
            let [key, value] = [(); 2].map(|()| {
                let length = rest.get_u32_le() as usize;
                rest.split_off(..length)
            });
            let deadline = (deadline > 0).then_some(Timestamp(deadline));
            Some(RecordedChange {
                position: Position(position),
                key: key?,
                kind,
                version: Version(version),
                deadline,
                value: value?,
            })
        })
    }

    /// Large values are shared among all watchers. Small ones must not keep their run alive.
    pub fn expand(&self, change: &RecordedChange, keys_only: bool) -> KeyChange {
        let key = Key::new(change.key.to_vec()).expect("it was a key before");
        let value = match change.value {
            _ if keys_only => Bytes::new(),
            value if 2 * value.len() > self.bytes.len() => self.bytes.slice_ref(value),
            value => Bytes::copy_from_slice(value),
        };
        KeyChange {
            kind: change.kind,
            key,
            version: change.version,
            deadline: change.deadline,
            value,
        }
    }
}
