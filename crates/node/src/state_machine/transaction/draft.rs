//! Runs the checks and operations of a transaction without writing. Reads, votes and commits all
//! use this, so they agree.

use crate::protocol::transaction::{Part, ShardReply, Vote};
use crate::state_machine::apply::entry_applier::EntryApplier;
use crate::state_machine::apply::evaluate::{Effect, Stored, evaluate};
use crate::state_machine::apply::float;
use crate::state_machine::apply::write::Write;
use crate::state_machine::apply::{EntryError, LoadedReplica};
use crate::state_machine::format::rows::KeyHead;
use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_storage::store::{StateStore, StoreError};
use flotilla_types::{
    Change, Check, Edit, Expected, Head, Key, LogIndex, Mutation, MutationResult, Operation,
    OperationResult, Timestamp, Version, WriteRefusal,
};
use std::collections::BTreeMap;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

/// Bytes of old values that one branch may copy. A small request could otherwise need any amount of
/// memory.
const REWRITTEN_BYTES_MAX: u64 = 256 << 20;
/// A sum of numbers with many digits takes as long as copying this many bytes.
const LONG_FLOAT_BYTES: u64 = 8 << 20;
const CREATION_BUCKETS: usize = 2048;

/// The shard's clock and last version before a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Start {
    pub(crate) clock: Timestamp,
    pub(crate) version: Version,
}

#[derive(Default)]
pub(crate) struct Draft {
    pub(crate) results: Vec<OperationResult>,
    /// The length of all values that its gets have found.
    returned: u64,
    /// All of them in order, because watches must see each one.
    writes: Vec<Write>,
}

impl Draft {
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
            LONG_FLOAT_BYTES * u64::from(float::is_long(text) || present.is_some_and(is_long))
        }
        _ => present
            .filter(|_| mutation.rewrites_value())
            .map_or(0, |stored| stored.head.value_bytes.into()),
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
    fn find_unexpired(
        &mut self,
        live: &LoadedReplica,
        key: &Key,
    ) -> Result<Option<Stored>, StoreError> {
        Ok(self.find(live, key)?.filter(|stored| !stored.head.is_expired(live.state.clock)))
    }

    pub(crate) fn checks_hold(
        &mut self,
        live: &LoadedReplica,
        part: &Part,
    ) -> Result<bool, StoreError> {
        for Check { key, expected } in &part.transaction.checks {
            let holds = match (expected, self.find_unexpired(live, key)?) {
                (Expected::Exists(exists), present) => present.is_some() == *exists,
                (Expected::Version(version), Some(stored)) => stored.head.version == *version,
                (Expected::Value(value), Some(mut stored))
                    if value.len() == stored.head.value_bytes as usize =>
                {
                    self.load(live, key, &mut stored)?;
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
        live: &LoadedReplica,
        operations: &[Operation],
        start: Start,
        space: u32,
    ) -> Result<Draft, StoreError> {
        let Start { clock, mut version } = start;
        let (mut draft, mut latest, mut rewritten) =
            (Draft::default(), BTreeMap::<&Key, usize>::new(), 0);
        for operation in operations {
            let key = operation.key();
            let mut current = match latest.get(key) {
                Some(at) => draft.writes[*at].after.clone(),
                None => self.find(live, key)?,
            };
            let present = current.as_mut().filter(|stored| !stored.head.is_expired(clock));
            let result = match (operation, present) {
                (Operation::Get(_) | Operation::Head(_), None) => OperationResult::Absent,
                (Operation::Head(_), Some(Stored { head, .. })) => OperationResult::Head(Head {
                    version: head.version,
                    value_bytes: head.value_bytes,
                    expires_at: head.deadline,
                    read_at: clock,
                }),
                (Operation::Get(_), Some(stored)) => {
                    let KeyHead { version, value_bytes, deadline, .. } = stored.head;
                    draft.returned += u64::from(value_bytes);
                    if draft.returned > space.into() {
                        continue;
                    }
                    self.effort.add(key, value_bytes.into());
                    self.load(live, key, stored)?;
                    OperationResult::Value {
                        version,
                        value: stored.value.clone(),
                        expires_at: deadline,
                    }
                }
                (Operation::Write(mutation), present)
                    if rewritten >= REWRITTEN_BYTES_MAX
                        && rewritten_bytes(mutation, present.as_deref()) > 0 =>
                {
                    OperationResult::Written(MutationResult::Refused(WriteRefusal::TooManyRewrites))
                }
                (Operation::Write(mutation), present) => {
                    let bytes = rewritten_bytes(mutation, present.as_deref());
                    rewritten += bytes;
                    self.effort.add(key, bytes);
                    if let Some(stored) = present.filter(|_| mutation.rewrites_value()) {
                        self.load(live, key, stored)?;
                    }
                    version.0 += 1;
                    let (result, effect) = evaluate(mutation, current.as_ref(), clock, version);
                    if let Effect::Set(after) = effect {
                        latest.insert(key, draft.writes.len());
                        let (before, keeps_value) =
                            (current.map(|stored| stored.head), mutation.keeps_value());
                        draft.writes.push(Write {
                            key: key.clone(),
                            before,
                            after,
                            version,
                            clock,
                            keeps_value,
                        });
                    }
                    OperationResult::Written(result)
                }
            };
            draft.results.push(result);
        }
        Ok(draft)
    }

    /// Writes the changes of a draft, and returns its results.
    pub(crate) fn write_draft(
        &mut self,
        live: &mut LoadedReplica,
        draft: Draft,
    ) -> Result<Vec<OperationResult>, EntryError> {
        for write in draft.writes {
            // A recovered shard may have a prepared transaction with keys that have left since.
            if live.state.ownership.keeps(&write.key) {
                self.write(live, write)?;
            }
        }
        Ok(draft.results)
    }

    pub(crate) fn vote(
        &mut self,
        live: &LoadedReplica,
        part: &Part,
        start: Start,
        holds: bool,
    ) -> Result<Result<Vote, ShardReply>, StoreError> {
        let mut draft = |operations| {
            self.draft(live, operations, start, part.value_bytes_max)
                .map(|draft| draft.check_space(part))
        };
        let (then, otherwise) = (
            draft(if holds { &part.transaction.then[..] } else { &[] })?,
            draft(&part.transaction.otherwise)?,
        );
        Ok(then
            .and_then(|then| Ok(Vote { holds, then: then.results, otherwise: otherwise?.results })))
    }

    /// `now` is the leader's time. The clock of a shard without writes is older.
    pub(crate) fn read_part(
        &mut self,
        live: &LoadedReplica,
        part: &Part,
        known: Option<u128>,
        now: Timestamp,
    ) -> Result<ShardReply, StoreError> {
        let mut states = Vec::new();
        for key in part.transaction.keys() {
            let state = self
                .find_unexpired(live, key)?
                .map_or_else(|| !live.creations.last(key).0, |stored| stored.head.version.0);
            states.extend(state.to_le_bytes());
        }
        let stamp = xxh3_128(&states);
        if known == Some(stamp) {
            return Ok(ShardReply::Read { stamp, vote: None });
        }
        let holds = self.checks_hold(live, part)?;
        let mut vote = match self.vote(live, part, live.start(), holds)? {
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
