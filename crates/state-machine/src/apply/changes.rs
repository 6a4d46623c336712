//! Records the changes of keys for watches. They are copied into runs, so that they cost few
//! allocations and keep no entry alive.
//!
//! A write of a string and its amendments in the same transaction form a *chain*. Only its first
//! state is recorded whole. The others are patches, and become values only when a reader needs
//! them. A chain stays within one run, because histories drop their runs one by one.
//!
//! An edit of a large value is recorded as its chunks, which it shares with the other states of the
//! key. Each state counts with its whole length, because it may be the last one to have them.

use super::write::Write;
use crate::format::entry::ENTRY_BYTES_MAX;
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use flotilla_protocol::watch::{ChangeKind, KeyChange, Position};
use flotilla_types::{Chunks, Key, Patch, Space, Stored, Tag, Timestamp, ValueType, Version};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A longer run ends after its current change, or after its open chains.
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

const FORMS: [Form; 4] = [Form::Whole, Form::InterimPatch, Form::LastPatch, Form::Chunks];
/// The first byte of a change has its kind, and its form in the high half.
const FORM_SHIFT: u8 = 4;

/// How the value of a change is recorded. A patch is an encoded [`Chain`] and [`Patch`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Whole,
    InterimPatch,
    LastPatch,
    /// The field has a position among the values of the run.
    Chunks,
}

/// The place of a write in a chain. By default, it is in none.
#[derive(Default)]
pub(crate) struct Link {
    /// From the previous state. The first state has none.
    pub(crate) patch: Option<Patch>,
    /// Whether another state follows.
    pub(crate) is_amended: bool,
}

/// The states of a chain so far, as the offsets of their fields in the run.
#[derive(Clone, Copy, Debug, BorshSerialize, BorshDeserialize)]
struct Chain {
    whole: u32,
    last_patch: Option<u32>,
}

/// Consecutive changes of one shard.
#[derive(Clone, Debug)]
pub struct ChangeRun {
    pub last: Position,
    bytes: Bytes,
    values: Box<[Arc<Chunks>]>,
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
    form: Form,
    value: &'a [u8],
}

#[derive(Debug, Default)]
pub(crate) struct Recorder {
    runs: Vec<ChangeRun>,
    open: Vec<u8>,
    open_values: Vec<Arc<Chunks>>,
    last: Position,
    /// Those that have a further state.
    chains: BTreeMap<Key, Chain>,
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
            form: Form::Whole,
            value: &[],
        };
        let Some(Stored { head, value, chunks }) = &write.after else {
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
        let number = (self.open_values.len() as u32).to_le_bytes();
        if let Some(chunks) = chunks.as_ref()
            && self.space > 0
            && !self.has_gap
        {
            self.open_values.push(Arc::clone(chunks));
        }
        self.push(&RecordedChange {
            position,
            space,
            key,
            kind,
            version: head.version,
            tag: head.tag,
            deadline: head.deadline,
            form: if chunks.is_some() { Form::Chunks } else { Form::Whole },
            value: if chunks.is_some() { &number } else { value },
        });
    }

    pub(super) fn note_link(&mut self, write: &Write, link: &Link, position: Position) {
        let Stored { head, value, .. } = write.after.as_ref().expect("a chain has no removal");
        let Some(patch) = &link.patch else {
            self.chains.insert(write.key.clone(), Chain { whole: 0, last_patch: None });
            self.note_write(write, position);
            let whole = self.offset_of_last_field(value);
            self.chains.insert(write.key.clone(), Chain { whole, last_patch: None });
            return;
        };
        let chain = self.chains[&write.key];
        if !link.is_amended {
            self.chains.remove(&write.key);
        }
        let field = borsh::to_vec(&(chain, patch)).expect("lengths are below 4 GiB");
        self.push(&RecordedChange {
            position,
            space: write.key.space(),
            key: write.key.as_bytes(),
            kind: write.kind,
            version: head.version,
            tag: head.tag,
            deadline: head.deadline,
            form: if link.is_amended { Form::InterimPatch } else { Form::LastPatch },
            value: &field,
        });
        if link.is_amended {
            let last_patch = Some(self.offset_of_last_field(&field));
            self.chains.insert(write.key.clone(), Chain { last_patch, ..chain });
        }
    }

    /// After a gap, the result is wrong, but no run is used.
    fn offset_of_last_field(&self, field: &[u8]) -> u32 {
        self.open.len().saturating_sub(size_of::<u32>() + field.len()) as u32
    }

    fn push(&mut self, change: &RecordedChange) {
        self.has_gap |= self.space == 0;
        if self.has_gap {
            return;
        }
        let first = change.kind as u8 | (change.form as u8) << FORM_SHIFT;
        self.open.put_slice(&[first, change.space.number(), change.tag.encode()]);
        self.open.put_u64_le(change.position.0);
        self.open.put_u64_le(change.version.0);
        self.open.put_u64_le(change.deadline.map_or(0, |deadline| deadline.0));
        for bytes in [change.key, change.value] {
            self.open.put_u32_le(bytes.len() as u32);
            self.open.put_slice(bytes);
        }
        self.last = change.position;
        if (self.open.len() >= RUN_BYTES || !self.open_values.is_empty()) && self.chains.is_empty()
        {
            self.end_run();
        }
    }

    fn end_run(&mut self) {
        let bytes = if self.open.len() > 2 * RUN_BYTES {
            std::mem::take(&mut self.open).into_boxed_slice().into()
        } else {
            Bytes::copy_from_slice(&self.open)
        };
        let values = std::mem::take(&mut self.open_values).into();
        let run = ChangeRun { last: self.last, bytes, values };
        self.space = self.space.saturating_sub(run.bytes());
        self.runs.push(run);
        self.open.clear();
    }

    /// The changes since the last call. `None` if some are missing.
    pub(crate) fn take(&mut self) -> Option<Vec<ChangeRun>> {
        if !self.open.is_empty() {
            self.end_run();
        }
        // A replica can stop within a chain.
        self.chains.clear();
        let runs = std::mem::take(&mut self.runs);
        let has_gap = std::mem::take(&mut self.has_gap);
        if has_gap { None } else { Some(runs) }
    }
}

impl RecordedChange<'_> {
    /// Whether it is an update that its own transaction has replaced with another one.
    pub fn is_interim(&self) -> bool {
        self.form == Form::InterimPatch
    }
}

impl ChangeRun {
    pub fn bytes(&self) -> usize {
        self.bytes.len() + self.values.iter().map(|value| value.value_bytes()).sum::<usize>()
    }

    pub fn changes(&self) -> impl Iterator<Item = RecordedChange<'_>> {
        let mut rest = &self.bytes[..];
        std::iter::from_fn(move || {
            let first = usize::from(*rest.split_off_first()?);
            let kind = KINDS[first % (1 << FORM_SHIFT)];
            let form = FORMS[first >> FORM_SHIFT];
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
            Some(RecordedChange { position, space, key, kind, version, tag, deadline, form, value })
        })
    }

    /// Large whole values are shared among all watchers. Small ones must not keep their run alive.
    pub fn expand(&self, change: &RecordedChange, keys_only: bool) -> KeyChange {
        let key = Key::in_space(change.space, change.key.to_vec()).expect("it was a key before");
        let value = match change.value {
            _ if keys_only => Bytes::new(),
            mut field if change.form == Form::Chunks => {
                self.values[field.get_u32_le() as usize].join()
            }
            field if change.form != Form::Whole => self.rebuild(field),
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

    /// The value after the patch in this field.
    fn rebuild<'a>(&'a self, mut field: &'a [u8]) -> Bytes {
        let field_at = |offset: u32| {
            split_field(&mut &self.bytes[offset as usize..]).expect("a chain is within its run")
        };
        let mut patches = Vec::new();
        let whole = loop {
            let (chain, patch): (Chain, Patch) = borsh::from_slice(field).expect("it was encoded");
            patches.push(patch);
            let Some(offset) = chain.last_patch else { break field_at(chain.whole) };
            field = field_at(offset);
        };
        let mut value = BytesMut::with_capacity(whole.len().max(patches[0].length as usize));
        value.extend_from_slice(whole);
        for patch in patches.iter().rev() {
            patch.apply_in_place(&mut value);
        }
        value.freeze()
    }
}

/// Takes a length and that many bytes.
fn split_field<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = rest.get_u32_le() as usize;
    rest.split_off(..length)
}
