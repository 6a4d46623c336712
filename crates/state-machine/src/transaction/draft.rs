//! Runs the checks and operations of a transaction without writing. Reads, votes and commits all
//! use this, so they agree.

use crate::apply::changes::Link;
use crate::apply::effort::Effort;
use crate::apply::entry_applier::EntryApplier;
use crate::apply::overlay::Overlay;
use crate::apply::removals::RemovalIndex;
use crate::apply::write::{Write, has_expired, kind_of};
use crate::apply::{EntryError, LoadedReplica};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::BytesMut;
use flotilla_protocol::transaction::{Part, ShardReply, Vote};
use flotilla_protocol::watch::ChangeKind;
use flotilla_storage::store::{StateStore, StoreError};
use flotilla_types::{
    Change, Check, Edit, Expected, Head, Key, KeyHead, KeyUpdate, LogIndex, Mutation,
    MutationResult, Operation, OperationResult, Stored, Timestamp, Version, WriteRefusal, evaluate,
    float, planted_bug,
};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

/// Bytes of old values that one branch may copy. A small request could otherwise need any amount of
/// memory.
pub const REWRITTEN_BYTES_MAX: u64 = 256 << 20;
/// A sum of numbers with many digits takes as long as copying this many bytes.
const LONG_FLOAT_BYTES: u64 = 8 << 20;
const CREATION_BUCKETS: usize = 2048;

/// The shard's clock and last version before a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Start {
    pub(crate) clock: Timestamp,
    pub(crate) version: Version,
}

/// The results and the writes of one branch.
pub(crate) struct Draft {
    clock: Timestamp,
    /// The version of its last mutation.
    version: Version,
    overlay: Overlay,
    /// The bytes of old values that its mutations have copied.
    rewritten: u64,
    pub(crate) results: Vec<OperationResult>,
    /// The length of all values that its gets have found.
    returned: u64,
    /// Includes replaced writes, because watches must see each one. Those in the middle of a chain
    /// have no value.
    writes: Vec<(Write, Link)>,
    touched: Vec<Key>,
}

impl Draft {
    fn new(Start { clock, version }: Start) -> Draft {
        Draft {
            clock,
            version,
            overlay: Overlay::default(),
            rewritten: 0,
            results: Vec::new(),
            returned: 0,
            writes: Vec::new(),
            touched: Vec::new(),
        }
    }

    /// Applies an amendment in the buffer of the string's last write. `None` if there is no such
    /// write or amendment: the mutation then takes the general way, with the same result.
    fn amend(&mut self, mutation: &Mutation, effort: &mut Effort) -> Option<MutationResult> {
        let key = &mutation.key;
        let patch = mutation.amendment()?;
        if !mutation.condition.is_always() || key.space().is_internal() {
            return None;
        }
        let (last, link) = self.writes.iter_mut().rfind(|(write, _)| write.key == *key)?;
        let old = last.after.as_mut()?;
        if !old.head.tag.is_string() || !patch.fits(old.head.value_bytes as usize) {
            return None;
        }
        old.join_chunks();
        link.is_amended = true;
        let before = old.head;
        // The history needs the first state whole.
        let shared =
            if link.patch.is_some() { std::mem::take(&mut old.value) } else { old.value.clone() };
        self.overlay.set(key.clone(), None);
        let copied_bytes = if shared.is_unique() { 0 } else { shared.len() };
        effort.add(key, (copied_bytes + patch.written_bytes()) as u64);
        let mut buffer = BytesMut::from(shared);
        patch.apply_in_place(&mut buffer);
        let value = buffer.freeze();

        self.version.0 += 1;
        let version = self.version;
        let head = KeyHead::of_value(version, before.tag, &value, before.deadline);
        let after = Some(Stored::new(head, value));
        self.overlay.set(key.clone(), after.clone());
        let write = Write {
            key: key.clone(),
            before: Some(before),
            after,
            version,
            has_expired: false,
            kind: ChangeKind::Update,
            garbage: None,
        };
        self.writes.push((write, Link { patch: Some(patch.clone()), is_amended: false }));
        Some(MutationResult::Put { version, created: before.is_expired(self.clock) })
    }

    /// A write must not take effect if the values that it replaces cannot be returned.
    pub(crate) fn check_space(self, part: &Part) -> Result<Draft, ShardReply> {
        if self.returned <= part.value_bytes_max.into() {
            Ok(self)
        } else {
            Err(ShardReply::NeedsSpace(self.returned))
        }
    }
}

/// The work of a mutation beyond its own size, as copied bytes.
pub(crate) fn rewritten_bytes(mutation: &Mutation, present: Option<&Stored>) -> u64 {
    match &mutation.change {
        Change::Edit(edit) if let Edit::AddFloat(text) = &**edit => {
            // Replicas differ in whether they have loaded the chunks of a value.
            let is_long = |stored: &Stored| stored.head.chunks > 0 || float::is_long(&stored.value);
            if float::is_long(text) || present.is_some_and(is_long) { LONG_FLOAT_BYTES } else { 0 }
        }
        _ if mutation.rewrites_value() => {
            present.map_or(0, |stored| stored.head.value_bytes.into())
        }
        _ => 0,
    }
}

/// For each hash of a key, an index after which no such key was created. It shows that a key was
/// absent all the time between two reads, even if they use different replicas.
#[derive(Debug)]
pub(crate) struct Creations(Box<[LogIndex; CREATION_BUCKETS]>);

impl Creations {
    pub(crate) fn new(applied: LogIndex) -> Creations {
        Creations(Box::new([applied; CREATION_BUCKETS]))
    }

    pub(crate) fn note(&mut self, key: &Key, index: LogIndex) {
        self.0[xxh3_64(key.as_bytes()) as usize % CREATION_BUCKETS] = index;
    }

    fn last(&self, key: &Key) -> LogIndex {
        self.0[xxh3_64(key.as_bytes()) as usize % CREATION_BUCKETS]
    }
}

impl LoadedReplica {
    pub(crate) fn start(&self) -> Start {
        Start { clock: self.state.clock, version: self.state.version }
    }
}

impl<S: StateStore> EntryApplier<'_, S> {
    fn find_unexpired(&mut self, key: &Key) -> Result<Option<Stored>, StoreError> {
        Ok(self.find(key)?.filter(|stored| !stored.head.is_expired(self.loaded.state.clock)))
    }

    /// Whether a key that is absent now may have been written after this version of the shard.
    fn may_have_existed(
        &mut self,
        key: &Key,
        after: Version,
        index: &mut RemovalIndex,
    ) -> Result<bool, StoreError> {
        if self.loaded.state.version == after {
            return Ok(false);
        }
        let mut expired = self.find(key)?;
        planted_bug!(self.faults, ExpiredRowIgnored, expired = None);
        Ok(expired.is_some_and(|stored| stored.head.version > after)
            || self.loaded.removals.may_have(key, after, index, self.faults))
    }

    pub(crate) fn checks_hold(&mut self, part: &Part) -> Result<bool, StoreError> {
        let mut removals = RemovalIndex::default();
        for Check { key, expected } in &part.transaction.checks {
            let holds = match (expected, self.find_unexpired(key)?) {
                (Expected::Exists(exists), present) => present.is_some() == *exists,
                (Expected::Version(version), Some(stored)) => stored.head.version == *version,
                (Expected::AbsentSince(version), None) => {
                    !self.may_have_existed(key, *version, &mut removals)?
                }
                (Expected::Value(value), Some(mut stored))
                    if stored.head.tag.is_string()
                        && value.len() == stored.head.value_bytes as usize =>
                {
                    self.load(key, &mut stored)?;
                    stored.value == value
                }
                _ => false,
            };
            if !holds {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// If the values exceed `space`, the results are incomplete. The changes do not depend on it.
    pub(crate) fn draft(
        &mut self,
        operations: &[Operation],
        start: Start,
        space: u32,
    ) -> Result<Draft, StoreError> {
        let mut draft = Draft::new(start);
        draft.results.reserve_exact(operations.len());
        draft.writes.reserve_exact(operations.iter().filter_map(Operation::mutation).count());
        // The fields of a bitmap are ranges of one row, which is verified only once.
        let mut last_ranged: Option<(&Key, Option<Stored>)> = None;
        for operation in operations {
            if let Operation::Write(mutation) = operation
                && let Some(result) = draft.amend(mutation, &mut self.effort)
            {
                draft.results.push(OperationResult::Written(result));
                continue;
            }
            let key = operation.key();
            let mut current = match draft.overlay.get(key) {
                _ if matches!(operation, Operation::Keep(_)) => None,
                Some(written) => written.clone(),
                None if matches!(operation, Operation::Range(_)) => match &last_ranged {
                    Some((last, stored)) if *last == key => stored.clone(),
                    _ => last_ranged.insert((key, self.find(key)?)).1.clone(),
                },
                None => self.find(key)?,
            };
            let present = current.as_mut().filter(|stored| !stored.head.is_expired(start.clock));
            let result = match (operation, present) {
                (Operation::Get(_) | Operation::Head(_) | Operation::Range(_), None) => {
                    OperationResult::Absent
                }
                (Operation::Keep(_), _) => OperationResult::Absent,
                (Operation::Watch(_), None) => OperationResult::AbsentAt(start.version),
                (Operation::Head(_) | Operation::Watch(_), Some(Stored { head, .. })) => {
                    OperationResult::Head(Head {
                        version: head.version,
                        tag: head.tag,
                        value_bytes: head.value_bytes,
                        expires_at: head.deadline,
                        read_at: start.clock,
                    })
                }
                (Operation::Range(range), Some(stored)) => {
                    let KeyHead { version, tag, value_bytes, deadline, .. } = stored.head;
                    let bytes = range.within(value_bytes as usize).len() as u64;
                    draft.returned += bytes;
                    if draft.returned > space.into() {
                        continue;
                    }
                    self.effort.bytes += bytes;
                    let value = self.load_range(range, stored)?;
                    OperationResult::Value { version, tag, value, expires_at: deadline }
                }
                (Operation::Get(_), Some(stored)) => {
                    let KeyHead { version, tag, value_bytes, deadline, .. } = stored.head;
                    draft.returned += u64::from(value_bytes);
                    if draft.returned > space.into() {
                        continue;
                    }
                    self.effort.add(key, value_bytes.into());
                    self.load(key, stored)?;
                    let value = std::mem::take(&mut stored.value);
                    OperationResult::Value { version, tag, value, expires_at: deadline }
                }
                (Operation::Write(mutation), _) => {
                    OperationResult::Written(self.draft_mutation(&mut draft, mutation, current)?)
                }
            };
            draft.results.push(result);
        }
        Ok(draft)
    }

    fn draft_mutation(
        &mut self,
        draft: &mut Draft,
        mutation: &Mutation,
        mut current: Option<Stored>,
    ) -> Result<MutationResult, StoreError> {
        let key = &mutation.key;
        let present = current.as_ref().filter(|stored| !stored.head.is_expired(draft.clock));
        let bytes = rewritten_bytes(mutation, present);
        if bytes > 0 && draft.rewritten >= REWRITTEN_BYTES_MAX {
            return Ok(MutationResult::Refused(WriteRefusal::TooManyRewrites));
        }
        draft.rewritten += bytes;
        self.effort.add(key, bytes);
        self.load_for(mutation, current.as_mut(), draft.clock)?;
        draft.version.0 += 1;
        let (result, update) = evaluate(mutation, current.as_ref(), draft.clock, draft.version);
        if mutation.is_touch() {
            draft.touched.push(key.clone());
        }
        if let KeyUpdate::Set(after) = update {
            draft.overlay.set(key.clone(), after.clone());
            let first = draft.writes.first().map_or(draft.version, |(write, _)| write.version);
            let write = Write {
                key: key.clone(),
                garbage: self.garbage_of(mutation, current.as_ref(), after.as_ref()),
                kind: kind_of(mutation, after.as_ref()),
                has_expired: has_expired(current.as_ref(), first..draft.version, draft.clock),
                before: current.map(|stored| stored.head),
                after,
                version: draft.version,
            };
            draft.writes.push((write, Link::default()));
        }
        Ok(result)
    }

    /// Writes the changes of a draft, and returns its results.
    pub(crate) fn write_draft(&mut self, draft: Draft) -> Result<Vec<OperationResult>, EntryError> {
        for (write, link) in draft.writes {
            // A recovered shard may have a prepared transaction with keys that have left since.
            if !self.loaded.state.ownership.keeps(&write.key) {
                continue;
            }
            if link.is_amended || link.patch.is_some() {
                self.write_in_chain(write, link)?;
            } else {
                self.write(write)?;
            }
        }
        for key in &draft.touched {
            self.touch(key);
        }
        Ok(draft.results)
    }

    pub(crate) fn vote(
        &mut self,
        part: &Part,
        start: Start,
        holds: bool,
    ) -> Result<Result<Vote, ShardReply>, StoreError> {
        let then = if holds { &part.transaction.then[..] } else { &[] };
        let then = self.draft(then, start, part.value_bytes_max)?;
        let otherwise = self.draft(&part.transaction.otherwise, start, part.value_bytes_max)?;
        Ok(match (then.check_space(part), otherwise.check_space(part)) {
            (Ok(then), Ok(otherwise)) => {
                Ok(Vote { holds, then: then.results, otherwise: otherwise.results })
            }
            (Err(refusal), _) | (_, Err(refusal)) => Err(refusal),
        })
    }

    /// `now` is the leader's time. The clock of a shard without writes is older.
    pub(crate) fn read_part(
        &mut self,
        part: &Part,
        known: Option<u128>,
        now: Timestamp,
    ) -> Result<ShardReply, StoreError> {
        let mut states = Vec::new();
        for key in part.transaction.keys() {
            let state = match self.find_unexpired(key)? {
                Some(stored) => stored.head.version.0,
                // Inverted, so that it differs from every version.
                None => !self.loaded.creations.last(key).0,
            };
            states.extend(state.to_le_bytes());
        }
        let stamp = xxh3_128(&states);
        if known == Some(stamp) {
            return Ok(ShardReply::Read { stamp, vote: None });
        }
        let holds = self.checks_hold(part)?;
        let mut vote = match self.vote(part, self.loaded.start(), holds)? {
            Ok(vote) => vote,
            Err(refusal) => return Ok(refusal),
        };
        for result in vote.then.iter_mut().chain(&mut vote.otherwise) {
            if let OperationResult::Head(head) = result {
                head.read_at = head.read_at.max(now);
            }
        }
        Ok(ShardReply::Read { stamp, vote: Some(vote) })
    }
}
