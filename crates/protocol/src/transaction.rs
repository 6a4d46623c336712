//! Requests to one shard as a whole, and their replies: steps of transactions, and reads of several
//! keys (decision 25).

use super::counts::DatabaseCounts;
use super::deadlines::{DeadlinePage, DeadlineRequest};
use super::migration::{MigrationStep, Page, PageRequest};
use super::restore::{RestoreState, RestoreStep, ShardState};
use super::search::{SearchRead, SearchReply};
use super::session::{SessionStep, Settled};
use super::terms::ReservationId;
use super::watch::{KeyChange, ListPage, ListRequest, WatchRequest, Watched};
use crate::age::Age;
use crate::databases::{Candidate, DatabaseStep};
use crate::home::HomeOfKeys;
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::{Bytes, BytesMut};
use flotilla_types::index::{IndexStep, IndexUpdate};
use flotilla_types::wire::{DecodeError, Reader, Write};
use flotilla_types::{GroupId, Key, NodeId, OperationResult, Slots, Transaction};
use std::time::Duration;

/// The longest wait of a transaction with locks in lower shards. Their leaders abort it after 5 s,
/// and with it the older attempts of its node in the same shard.
pub const WAIT_WITH_LOCKS_MAX: Duration = Duration::from_secs(3);

/// The number of [`ShardWrite::Run`] in the derived encoding.
const RUN: u8 = 0;

/// One attempt to commit a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub struct TransactionId {
    pub coordinator: NodeId,
    /// Random for each start of the coordinator's process.
    pub run: u64,
    /// Rises within a run. A shard refuses numbers up to its floor for the coordinator.
    pub number: u64,
}

/// The checks and operations of a transaction in one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Part {
    pub transaction: Transaction,
    /// A hash of the whole transaction, if it has a request id.
    pub fingerprint: u128,
    /// Space for values in the results of each branch.
    pub value_bytes_max: u32,
}

/// A change of a shard through its log.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum ShardWrite {
    /// A transaction that has no other participant.
    Run(Part),
    /// Locks the keys, and promises to run either branch.
    Prepare(Prepare),
    /// Ends a prepared transaction. Without a decision, it only asks. If the shard has not prepared
    /// it, it never will.
    Resolve(TransactionId, Option<Decision>),
    /// Deletes the rows of committed transactions.
    Forget(Vec<TransactionId>),
    Restore(RestoreStep),
    Migrate(MigrationStep),
    /// Like [`ShardWrite::Forget`], for transactions of removed nodes, which may still run. The
    /// shard then answers them with [`ShardReply::Fenced`].
    Fence(Vec<TransactionId>),
    Session(SessionStep),
    Database(DatabaseStep),
    Index(IndexStep),
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Prepare {
    pub id: TransactionId,
    pub participants: Vec<GroupId>,
    pub part: Part,
    /// Has no effect. Old log entries can have it set.
    pub unused: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub enum Decision {
    Commit { succeeded: bool },
    Abort,
}

/// A request to the leader of a shard that needs no log entry.
///
/// The numbers 1 and 9 are retired.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
#[borsh(use_discriminant = true)]
#[repr(u8)]
pub enum ShardRead {
    /// Reads a part at one moment. The reply has no vote if its stamp is `known`.
    Part {
        part: Part,
        known: Option<u128>,
    } = 0,
    /// Gives the position of a scan a number below 2^[`CURSOR_BITS`]. It lasts for a while, and
    /// only with this leader.
    SaveCursor(Slots, Key) = 2,
    LoadCursor(u64) = 3,
    /// Fails unless the shard has these slots.
    State(Slots) = 4,
    List(ListRequest) = 5,
    Watch(WatchRequest) = 6,
    Page(PageRequest) = 7,
    /// The sizes of some rows after this key.
    Sizes(Option<Key>) = 8,
    Release(ReservationId) = 10,
    /// The number of keys in each database, if the shard has exactly these slots.
    Counts(Slots) = 11,
    Deadlines(DeadlineRequest) = 12,
    /// Restarts the time of a reservation.
    Renew(ReservationId) = 13,
    Reserve(Reserve) = 14,
    /// The leader shortens the life of a new home.
    OfferHome(HomeOfKeys) = 15,
    /// Reads a part without a leadership check, for a run whose commit checks its rows.
    Peek(Part) = 16,
    Search(SearchRead) = 17,
}

/// Reserves the keys of a part. It passes younger work, and takes keys from younger reservations.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Reserve {
    pub id: ReservationId,
    pub age: Age,
    /// Whether the leader then reads the part. Otherwise the reply is [`ShardReply::Granted`].
    pub needs_rows: bool,
    pub part: Part,
}

/// With the 14 bits of a slot, a cursor still fits into a JavaScript number.
pub const CURSOR_BITS: u32 = 39;

/// The number 5 is retired.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
#[borsh(use_discriminant = true)]
#[repr(u8)]
pub enum ShardReply {
    Prepared(Vote) = 0,
    Committed {
        succeeded: bool,
    } = 1,
    /// The transaction is not prepared here, and will not be.
    Absent {
        floor: u64,
    } = 2,
    /// If two reads have the same stamp, no key of the part changed between them.
    Read {
        stamp: u128,
        vote: Option<Vote>,
    } = 3,
    /// Nothing was done, because the values in the results of a branch would have this many bytes.
    NeedsSpace(u64) = 4,
    Cursor(u64) = 6,
    Position(Option<(Slots, Key)>) = 7,
    State(Box<ShardState>) = 8,
    Listed(ListPage) = 9,
    /// In the order of the request.
    Watched(Vec<Watched>) = 10,
    /// The state after a step of a restore.
    Restored(Option<RestoreState>) = 11,
    Page(Box<Page>) = 12,
    /// The slot and the bytes of each row, and the last key if more follow.
    Sizes(Vec<(u16, u32)>, Option<Key>) = 13,
    /// After a recovery, the shard does not know how many of its rows belong to other shards.
    Uncounted = 14,
    /// Like [`ShardReply::Absent`], but the coordinator was removed. The shard may have committed
    /// the transaction and forgotten it.
    Fenced = 15,
    Counts(Box<DatabaseCounts>) = 16,
    Deadlines(Box<DeadlinePage>) = 17,
    Settled(Settled) = 18,
    /// Keys in their order, which may start over at the first key.
    Candidates(Vec<Candidate>) = 19,
    /// With the leader's clock of ages.
    Granted(Age) = 20,
    /// That clock, the home of the offered keys, and those that had one before.
    Home(Age, Box<HomeOfKeys>) = 21,
    Search(SearchReply) = 22,
    /// What the indexer has read. It does not leave its node.
    IndexUpdates(Vec<IndexUpdate>) = 23,
}

/// Whether the checks of a part hold, and the results of each branch that may still run.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Vote {
    pub holds: bool,
    pub then: Vec<OperationResult>,
    pub otherwise: Vec<OperationResult>,
}

impl ShardWrite {
    /// Writes its derived encoding, faster for the usual step.
    pub fn encode(&self, out: &mut BytesMut) {
        let ShardWrite::Run(part) = self else { return out.write_value(self) };
        out.write_u8(RUN);
        part.transaction.encode(out);
        out.write_value(&(part.fingerprint, part.value_bytes_max));
    }

    /// A run shares the memory of the reader. Other steps may stay for long, and are copied.
    pub fn decode(reader: &mut Reader) -> Result<ShardWrite, DecodeError> {
        if !reader.skip_if(RUN) {
            return reader.value("step");
        }
        let transaction = Transaction::decode(reader)?;
        let (fingerprint, value_bytes_max) = reader.value("step")?;
        Ok(ShardWrite::Run(Part { transaction, fingerprint, value_bytes_max }))
    }

    pub fn transaction(&self) -> Option<&Transaction> {
        match self {
            ShardWrite::Run(part) | ShardWrite::Prepare(Prepare { part, .. }) => {
                Some(&part.transaction)
            }
            ShardWrite::Resolve(..)
            | ShardWrite::Forget(_)
            | ShardWrite::Fence(_)
            | ShardWrite::Restore(_)
            | ShardWrite::Session(_)
            | ShardWrite::Database(_)
            | ShardWrite::Index(_)
            | ShardWrite::Migrate(_) => None,
        }
    }

    pub fn bytes(&self) -> usize {
        const ID_BYTES: usize = size_of::<TransactionId>();
        match self {
            ShardWrite::Restore(RestoreStep::Load { changes, .. }) => {
                changes.iter().map(KeyChange::bytes).sum()
            }
            ShardWrite::Migrate(MigrationStep::Load(page)) => page.bytes(),
            ShardWrite::Forget(ids) | ShardWrite::Fence(ids) => ids.len() * ID_BYTES,
            ShardWrite::Session(step) => step.bytes(),
            ShardWrite::Index(step) => step.bytes(),
            ShardWrite::Database(step) => {
                ID_BYTES
                    + step.evicted_keys().map(|key| ID_BYTES + key.as_bytes().len()).sum::<usize>()
            }
            _ => ID_BYTES + self.transaction().map_or(0, Transaction::memory_bytes),
        }
    }
}

impl ShardRead {
    /// The reservation that it asks for.
    pub fn reservation(&self) -> Option<(ReservationId, &Part)> {
        match self {
            ShardRead::Reserve(Reserve { id, part, .. }) => Some((*id, part)),
            _ => None,
        }
    }
}

impl ShardReply {
    /// The values in the reply to a read.
    pub fn read_values(&mut self) -> Vec<&mut Bytes> {
        let mut values = Vec::new();
        match self {
            ShardReply::Read { vote: Some(vote), .. } => {
                for result in vote.then.iter_mut().chain(&mut vote.otherwise) {
                    if let OperationResult::Value { value, .. } = result {
                        values.push(value);
                    }
                }
            }
            ShardReply::Listed(page) => {
                values.extend(page.keys.iter_mut().map(|key| &mut key.value))
            }
            ShardReply::Search(SearchReply::Answer(answer)) => values.push(answer),
            ShardReply::Watched(shards) => {
                for shard in shards {
                    if let Watched::Changes { changes, .. } = shard {
                        values.extend(changes.iter_mut().map(|(_, change)| &mut change.value));
                    }
                }
            }
            _ => {}
        }
        values
    }
}

impl Vote {
    pub fn into_branch(self, succeeded: bool) -> Vec<OperationResult> {
        if succeeded { self.then } else { self.otherwise }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_types::{
        Change, Check, Condition, Edit, Expected, Mutation, Operation, RequestId, Timestamp, Ttl,
    };

    #[test]
    fn variants_behind_the_retired_ones_keep_their_numbers() {
        let reads = [ShardRead::LoadCursor(1), ShardRead::Renew(ReservationId(1))];
        assert_eq!(reads.map(|read| borsh::to_vec(&read).unwrap()[0]), [3, 13]);
        let replies = [ShardReply::Cursor(1), ShardReply::Fenced];
        assert_eq!(replies.map(|reply| borsh::to_vec(&reply).unwrap()[0]), [6, 15]);
    }

    #[test]
    fn run_has_its_derived_encoding() {
        let key = || Key::new("key").unwrap();
        let mutations = [
            Mutation::put(key(), "value"),
            Mutation::put_with_ttl(key(), "", Ttl::Until(Timestamp(7))),
            Mutation::new(key(), Change::Increment { by: -1 }),
            Mutation::edit(key(), Edit::Replace("new".into())),
            Mutation {
                condition: Condition::IF_ABSENT,
                request_id: Some(RequestId(3)),
                ..Mutation::new(key(), Change::Delete)
            },
        ];
        let mut then = Vec::from(mutations.map(Operation::Write));
        then.push(Operation::Get(key()));
        let transaction = Transaction {
            checks: vec![Check { key: key(), expected: Expected::Exists(true) }],
            otherwise: then.clone(),
            then,
            request_id: Some(RequestId(9)),
        };
        let step = ShardWrite::Run(Part { transaction, fingerprint: 5, value_bytes_max: 6 });
        let mut bytes = BytesMut::new();
        step.encode(&mut bytes);
        assert_eq!(bytes, borsh::to_vec(&step).unwrap());
        let bytes = bytes.freeze();
        for length in 0..bytes.len() {
            assert!(ShardWrite::decode(&mut Reader::new(bytes.slice(..length))).is_err());
        }
        assert_eq!(ShardWrite::decode(&mut Reader::new(bytes)), Ok(step));
    }
}
