//! Client requests and their replies. HTTP and Redis use the same types, and nodes forward them to
//! each other.

pub use super::failure::{Cause, Failure, FailureReason};
pub use super::profile::{Formats, JoinRequest, LinkSecurity, NodeProfile};

use super::admin::{AdminReply, AdminRequest};
use super::call::{Answers, Question, RoutedCall};
use super::get_batch::{self, GetResults};
use super::migration::{MigrationStep, PageEnd};
use super::put_batch::PutBatch;
use super::restore::RestoreStep;
use super::scan::{ScanPage, ScanRequest};
use super::search::SearchReply;
use super::transaction::{Prepare, ShardRead, ShardReply, ShardWrite};
use super::watch::{KeyChange, Watched};
use bytes::{Bytes, BytesMut};
use flotilla_types::wire::{DecodeError, Reader, Write};
use flotilla_types::{
    Change, Edit, GroupId, Key, Lifetime, Mutation, MutationResult, NodeId, OperationResult, Space,
    Tag, Timestamp, Transaction, TransactionResult, Version,
};
use std::sync::Arc;

/// Requests with more bytes than this are large.
pub const LARGE_REQUEST_BYTES: usize = 64 << 10;
/// The estimated size of a request without keys and values.
const FIXED_BYTES: usize = 256;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// A linearizable read.
    Get {
        key: Key,
    },
    /// Reads a key from any replica, even if that replica is behind.
    GetStale {
        key: Key,
    },
    Write(Mutation),
    /// Adds a node to the cluster, or updates the profile of a member.
    Join(JoinRequest),
    /// The state of the whole cluster, from the control leader.
    ClusterStatus,
    /// Reads a page of a key range. Each shard is read at one log index.
    Scan(ScanRequest),
    Admin(AdminRequest),
    /// The node that receives it is its coordinator.
    Transaction(Box<Transaction>),
    WriteShard(GroupId, Arc<ShardWrite>),
    ReadShard(GroupId, Arc<ShardRead>),
    /// Asks all nodes to hold back new writes for so many milliseconds. 0 ends the pause.
    Pause(u32),
    Call(Box<RoutedCall>),
    Ask(Question),
    /// Linearizable reads of at least one key, each at its own moment.
    GetBatch(GroupId, Arc<[Key]>),
    /// Its reply is a [`Reply::Transaction`] without results.
    PutBatch(GroupId, Arc<PutBatch>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Value {
        version: Version,
        tag: Tag,
        value: Bytes,
        expires_at: Option<Timestamp>,
    },
    /// The key does not exist.
    Absent,
    /// The reply to [`Request::GetStale`].
    Stale {
        /// The replica had applied all entries that were committed this long ago.
        lag_ms: u64,
        /// `Value` or `Absent`.
        reply: Box<Reply>,
    },
    Written(MutationResult),
    /// The node is a member of the cluster.
    Joined {
        /// An encoded `ControlState`.
        state: Bytes,
    },
    /// Another member has the name of the joining node.
    NameTaken {
        holder: NodeId,
        /// Whether that node responds.
        alive: bool,
    },
    /// [`crate::status::ClusterStatus`] as JSON.
    Status(Bytes),
    Page(ScanPage),
    Admin(AdminReply),
    Transaction(TransactionResult),
    Shard(ShardReply),
    /// The reply of an executor.
    Called(Bytes),
    Answers(Answers),
    /// The reply to a [`Request::GetBatch`].
    Batch(GetResults),
    Failed(Failure),
}

impl Request {
    /// Large requests may use only half of each byte limit, so that they do not block small ones.
    #[inline]
    pub fn is_large(&self) -> bool {
        self.bytes() > LARGE_REQUEST_BYTES
    }

    #[inline]
    pub fn is_write(&self) -> bool {
        match self {
            Request::Transaction(transaction) => !transaction.is_read_only(),
            Request::Call(call) => call.may_write,
            _ => {
                matches!(self, Request::Write(_) | Request::WriteShard(..) | Request::PutBatch(..))
            }
        }
    }

    /// Whether unrelated clients may share it. Where another request would wait, or be sent again,
    /// it is refused. Each client then sends its own requests (decision 108).
    #[inline]
    pub fn is_batch(&self) -> bool {
        matches!(self, Request::GetBatch(..) | Request::PutBatch(..))
    }

    /// Whether the outcome is unknown if no reply arrives.
    #[inline]
    pub fn may_change_something(&self) -> bool {
        self.is_write() || matches!(self, Request::Join(_) | Request::Admin(_))
    }

    /// The key of a read or a write.
    #[inline]
    pub fn key(&self) -> Option<&Key> {
        match self {
            Request::Get { key }
            | Request::GetStale { key }
            | Request::Write(Mutation { key, .. }) => Some(key),
            _ => None,
        }
    }

    /// The transaction, or the part of it that the request contains.
    #[inline]
    pub fn transaction(&self) -> Option<&Transaction> {
        match self {
            Request::Transaction(transaction) => Some(transaction),
            Request::WriteShard(_, step) => step.transaction(),
            Request::ReadShard(_, read) if let Some((_, part)) = read.reservation() => {
                Some(&part.transaction)
            }
            Request::ReadShard(_, read)
                if let ShardRead::Part { part, .. } | ShardRead::Peek(part) = &**read =>
            {
                Some(&part.transaction)
            }
            _ => None,
        }
    }

    #[inline]
    pub fn prepare(&self) -> Option<&Prepare> {
        match self {
            Request::WriteShard(_, step) if let ShardWrite::Prepare(prepare) = &**step => {
                Some(prepare)
            }
            _ => None,
        }
    }

    #[inline]
    pub fn shard_read(&self) -> Option<&ShardRead> {
        if let Request::ReadShard(_, read) = self { Some(read) } else { None }
    }

    #[inline]
    pub fn is_reservation(&self) -> bool {
        self.shard_read().and_then(ShardRead::reservation).is_some()
    }

    #[inline]
    pub fn migration_step(&self) -> Option<&MigrationStep> {
        match self {
            Request::WriteShard(_, step) if let ShardWrite::Migrate(step) = &**step => Some(step),
            _ => None,
        }
    }

    #[inline]
    pub fn call(&self) -> Option<&RoutedCall> {
        if let Request::Call(call) = self { Some(call) } else { None }
    }

    pub fn is_session_step(&self) -> bool {
        matches!(self, Request::WriteShard(_, step) if matches!(**step, ShardWrite::Session(_)))
    }

    /// Whether it belongs to a restore, a copy or an index, which can wait for space.
    pub fn copies_rows(&self) -> bool {
        let Request::WriteShard(_, step) = self else { return false };
        match &**step {
            ShardWrite::Restore(RestoreStep::Start { .. } | RestoreStep::Load { .. }) => true,
            ShardWrite::Migrate(MigrationStep::Load(page)) => {
                matches!(page.end, PageEnd::Copied(..))
            }
            ShardWrite::Index(step) => step.adds_rows(),
            _ => false,
        }
    }

    /// The number of client requests that it stands for.
    #[inline]
    pub fn count(&self) -> usize {
        match self {
            Request::GetBatch(_, keys) => keys.len(),
            Request::PutBatch(_, batch) => batch.clients(),
            _ => 1,
        }
    }

    /// The keys of a linearizable get or a batch of them. Other requests have none.
    #[inline]
    pub fn get_keys(&self) -> &[Key] {
        match self {
            Request::Get { key } => std::slice::from_ref(key),
            Request::GetBatch(_, keys) => keys,
            _ => &[],
        }
    }

    /// Those that are not part of a transaction.
    #[inline]
    fn own_mutations(&self) -> &[Mutation] {
        match self {
            Request::Write(mutation) => std::slice::from_ref(mutation),
            Request::PutBatch(_, batch) => batch.mutations(),
            _ => &[],
        }
    }

    #[inline]
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        let read = match self {
            Request::GetStale { key } => std::slice::from_ref(key),
            _ => self.get_keys(),
        };
        let written = self.own_mutations().iter().map(|mutation| &mutation.key);
        read.iter().chain(written).chain(self.transaction().into_iter().flat_map(Transaction::keys))
    }

    pub fn mutations(&self) -> impl Iterator<Item = &Mutation> {
        let of_transaction = self.transaction().into_iter().flat_map(Transaction::mutations);
        self.own_mutations().iter().chain(of_transaction)
    }

    pub fn has_mutation(&self, matches: impl Fn(&Mutation) -> bool) -> bool {
        match self.transaction() {
            Some(transaction) => transaction.mutations().any(matches),
            None => self.own_mutations().iter().any(matches),
        }
    }

    /// Whether it may need more disk space than it frees.
    pub fn needs_room(&self) -> bool {
        let may_grow = |write: &Mutation| {
            !matches!(write.change, Change::Delete | Change::Expire) && !write.is_touch()
        };
        self.copies_rows() || self.has_mutation(may_grow)
    }

    /// Whether it may add bytes to this database.
    pub fn adds_to(&self, database: Space) -> bool {
        self.has_mutation(|write| {
            let removes = matches!(write.change, Change::Delete | Change::Expire)
                || matches!(write.as_edit(), Some(Edit::Detach | Edit::Touch));
            write.key.space() == database && !removes && !write.keeps_value()
        })
    }

    /// Whether its effect depends on the time.
    pub fn needs_time(&self) -> bool {
        let has_ttl = |change: &Change| match change {
            Change::Edit(edit) => {
                matches!(**edit, Edit::SetDeadline { .. })
                    || matches!(edit.lifetime(), Some(Lifetime::Set(_)))
            }
            change => matches!(change, Change::Put { ttl: Some(_), .. }),
        };
        self.has_mutation(|mutation| mutation.request_id.is_some() || has_ttl(&mutation.change))
            || self.transaction().is_some_and(|transaction| transaction.request_id.is_some())
    }

    /// Memory that counts towards the limits.
    pub fn bytes(&self) -> usize {
        match self {
            Request::Write(mutation) => mutation.data_bytes(),
            Request::Get { key } | Request::GetStale { key } => key.as_bytes().len(),
            Request::Join(_) | Request::ClusterStatus | Request::Admin(_) | Request::Pause(_) => {
                FIXED_BYTES
            }
            Request::WriteShard(_, step) => step.bytes(),
            Request::PutBatch(_, batch) => batch.bytes(),
            Request::GetBatch(_, keys) => {
                keys.iter().map(|key| size_of::<Key>() + key.as_bytes().len()).sum()
            }
            Request::Call(call) => {
                call.body.len() + call.key.as_ref().map_or(0, |key| key.as_bytes().len())
            }
            Request::Ask(question) => question.body.len(),
            Request::ReadShard(_, read) if let ShardRead::Search(search) = &**read => {
                FIXED_BYTES + search.bytes()
            }
            Request::Transaction(_) | Request::ReadShard(..) => {
                self.transaction().map_or(FIXED_BYTES, Transaction::memory_bytes)
            }
            // The number of concurrent scans limits the memory for results.
            Request::Scan(scan) => {
                FIXED_BYTES + scan.range.start.len() + scan.range.end.as_ref().map_or(0, Bytes::len)
            }
        }
    }

    pub fn encode(&self, out: &mut BytesMut) {
        match self {
            Request::Get { key } => {
                out.write_u8(1);
                out.write_key(key);
            }
            Request::GetStale { key } => {
                out.write_u8(2);
                out.write_key(key);
            }
            Request::Write(mutation) => {
                out.write_u8(3);
                mutation.encode(out);
            }
            Request::Scan(scan) => out.write_value(&(4u8, scan)),
            Request::Join(join) => out.write_value(&(5u8, join)),
            Request::GetBatch(group, keys) => {
                out.write_value(&(16u8, group, keys.len() as u32));
                for key in keys.iter() {
                    out.write_key(key);
                }
            }
            Request::PutBatch(group, batch) => {
                out.write_value(&(18u8, group));
                batch.encode(out);
            }
            Request::ClusterStatus => out.write_u8(6),
            Request::Pause(ms) => out.write_value(&(11u8, ms)),
            Request::Admin(admin) => out.write_value(&(7u8, admin)),
            Request::Transaction(transaction) => out.write_value(&(8u8, transaction)),
            Request::WriteShard(group, step) => {
                out.write_value(&(9u8, group));
                step.encode(out);
            }
            Request::ReadShard(group, read) => out.write_value(&(10u8, group, &**read)),
            Request::Call(call) => out.write_value(&(12u8, call)),
            Request::Ask(question) => out.write_value(&(13u8, question)),
        }
    }

    pub fn decode(r: &mut Reader) -> Result<Request, DecodeError> {
        Ok(match r.u8("request kind")? {
            1 => Request::Get { key: r.key()? },
            2 => Request::GetStale { key: r.key()? },
            3 => Request::Write(Mutation::decode(r)?),
            4 => Request::Scan(r.value("scan")?),
            5 => Request::Join(r.value("join request")?),
            6 => Request::ClusterStatus,
            7 => Request::Admin(r.value("operator's request")?),
            8 => Request::Transaction(r.value("transaction")?),
            9 => Request::WriteShard(r.value("group")?, Arc::new(ShardWrite::decode(r)?)),
            10 => Request::ReadShard(r.value("group")?, Arc::new(r.value("read")?)),
            11 => Request::Pause(r.value("time")?),
            12 => Request::Call(r.value("call")?),
            13 => Request::Ask(r.value("question")?),
            16 => Request::GetBatch(r.value("group")?, get_batch::read_keys(r)?),
            18 => Request::PutBatch(r.value("group")?, Arc::new(PutBatch::decode(r)?)),
            other => return Err(DecodeError::Invalid("request kind", u64::from(other))),
        })
    }
}

impl Reply {
    /// Whether it answers a write that has changed nothing, and has no values.
    #[inline]
    pub fn shows_no_effect(&self) -> bool {
        use flotilla_types::MutationResult::{ConditionFailed, Deleted};
        let is_none =
            |result| matches!(result, ConditionFailed { .. } | Deleted { deleted: false });
        match self {
            Reply::Written(result) => is_none(*result),
            Reply::Transaction(result) => result.results.iter().all(|result| match result {
                OperationResult::Written(result) => is_none(*result),
                other => matches!(other, OperationResult::Absent),
            }),
            _ => false,
        }
    }

    /// The length of the values in the reply.
    #[inline]
    pub fn value_bytes(&self) -> usize {
        match self {
            Reply::Value { value, .. } => value.len(),
            Reply::Stale { reply, .. } => reply.value_bytes(),
            Reply::Called(body) => body.len(),
            Reply::Batch(results) => results.bytes(),
            Reply::Transaction(result) => result.results.iter().map(OperationResult::bytes).sum(),
            Reply::Shard(
                ShardReply::Prepared(vote) | ShardReply::Read { vote: Some(vote), .. },
            ) => vote.then.iter().chain(&vote.otherwise).map(OperationResult::bytes).sum(),
            Reply::Shard(ShardReply::Search(SearchReply::Answer(answer))) => answer.len(),
            Reply::Shard(ShardReply::Page(page)) => page.bytes(),
            Reply::Shard(ShardReply::Settled(settled)) => settled.result_bytes(),
            Reply::Shard(ShardReply::Listed(page)) => page.keys.iter().map(KeyChange::bytes).sum(),
            Reply::Shard(ShardReply::Watched(shards)) => shards.iter().map(Watched::bytes).sum(),
            _ => 0,
        }
    }

    pub fn encode(&self, out: &mut BytesMut) {
        match self {
            Reply::Value { version, tag, value, expires_at } => {
                out.write_u8(if expires_at.is_some() { 2 } else { 1 });
                out.write_tagged_version(*version, *tag);
                out.write_bytes(value);
                if let Some(deadline) = expires_at {
                    out.write_u64(deadline.0);
                }
            }
            Reply::Absent => out.write_u8(3),
            Reply::Stale { lag_ms, reply } => {
                out.write_u8(4);
                out.write_u64(*lag_ms);
                reply.encode(out);
            }
            Reply::Written(result) => {
                out.write_u8(5);
                result.encode(out);
            }
            Reply::Page(page) => {
                out.write_u8(6);
                page.encode(out);
            }
            Reply::Failed(failure) => out.write_value(&(7u8, failure)),
            Reply::Joined { state } => out.write_value(&(8u8, state)),
            Reply::NameTaken { holder, alive } => out.write_value(&(9u8, holder, alive)),
            Reply::Status(json) => out.write_value(&(10u8, json)),
            Reply::Admin(result) => out.write_value(&(11u8, result)),
            Reply::Transaction(result) => out.write_value(&(12u8, result)),
            Reply::Shard(reply) => out.write_value(&(13u8, reply)),
            Reply::Called(body) => {
                out.write_u8(20);
                out.write_bytes(body);
            }
            Reply::Batch(results) => {
                out.write_u8(22);
                results.encode(out);
            }
            Reply::Answers(answers) => out.write_value(&(21u8, answers)),
        }
    }

    pub fn decode(r: &mut Reader) -> Result<Reply, DecodeError> {
        match r.u8("reply kind")? {
            4 => {
                let lag_ms = r.u64("lag")?;
                // Replies of kind 4 must not nest: decoding would recurse without a limit.
                let reply = Box::new(Reply::decode_kind(r.u8("stale reply kind")?, r)?);
                Ok(Reply::Stale { lag_ms, reply })
            }
            kind => Reply::decode_kind(kind, r),
        }
    }

    fn decode_kind(kind: u8, r: &mut Reader) -> Result<Reply, DecodeError> {
        Ok(match kind {
            1 | 2 => {
                let (version, tag) = r.tagged_version()?;
                Reply::Value {
                    version,
                    tag,
                    value: r.bytes("value")?,
                    expires_at: if kind == 2 { Some(Timestamp(r.u64("deadline")?)) } else { None },
                }
            }
            3 => Reply::Absent,
            5 => Reply::Written(MutationResult::decode(r)?),
            6 => Reply::Page(ScanPage::decode(r)?),
            7 => Reply::Failed(r.value("failure")?),
            8 => Reply::Joined { state: r.bytes("control state")? },
            9 => Reply::NameTaken { holder: r.value("node")?, alive: r.bool("alive")? },
            10 => Reply::Status(r.bytes("status")?),
            11 => Reply::Admin(r.value("result")?),
            12 => Reply::Transaction(r.value("result")?),
            13 => Reply::Shard(r.value("reply")?),
            20 => Reply::Called(r.bytes("reply of a call")?),
            21 => Reply::Answers(r.value("answers")?),
            22 => Reply::Batch(GetResults::decode(r)?),
            other => return Err(DecodeError::Invalid("reply kind", u64::from(other))),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::AdminAction;

    #[test]
    fn admin_request_without_reply_has_unknown_outcome() {
        let action = AdminAction::Drain { node: "n1".to_owned() };
        let admin = Request::Admin(AdminRequest { action, dry_run: false, token: None });
        assert!(
            admin.may_change_something()
                && !admin.is_write()
                && !Request::ClusterStatus.may_change_something()
        );
    }
}
