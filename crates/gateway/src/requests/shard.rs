//! Operations on one shard. They fail with `FailureReason::Moved` if it lacks their slots: see
//! [`crate::follow_slots`].

use crate::TypedRequest;
use flotilla_protocol::age::Age;
use flotilla_protocol::counts::DatabaseCounts;
use flotilla_protocol::deadlines::{DeadlinePage, DeadlineRequest};
use flotilla_protocol::get_batch::GetResults;
use flotilla_protocol::home::HomeOfKeys;
use flotilla_protocol::put_batch::PutBatch;
use flotilla_protocol::request::{Reply, Request};
use flotilla_protocol::restore::{RestoreState, RestoreStep, ShardState};
use flotilla_protocol::search::{SearchRead, SearchReply};
use flotilla_protocol::terms::ReservationId;
use flotilla_protocol::transaction::{Part, Reserve, ShardRead, ShardReply, ShardWrite};
use flotilla_protocol::watch::{ListPage, ListRequest, WatchRequest, Watched};
use flotilla_types::{Key, Operation, OperationResult, ShardId, Slots, Transaction};
use std::sync::Arc;

/// The result of gets whose values have a limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LimitedRows {
    /// One for each key.
    Read(Vec<OperationResult>),
    /// The values have this many bytes.
    NeedSpace(u64),
}

fn read(shard: ShardId, read: ShardRead) -> Request {
    Request::ReadShard(shard.group(), Arc::new(read))
}

/// Reads the keys at one moment, unless their values exceed `bytes_max`.
pub fn get_limited(shard: ShardId, keys: Vec<Key>, bytes_max: u32) -> TypedRequest<LimitedRows> {
    let part = gets(keys, bytes_max);
    TypedRequest::new(read(shard, ShardRead::Part { part, known: None }), limited_rows)
}

/// Reserves the keys, and then reads them without a leadership check.
pub fn reserve(
    shard: ShardId,
    id: ReservationId,
    age: Age,
    keys: Vec<Key>,
    bytes_max: u32,
) -> TypedRequest<LimitedRows> {
    let part = gets(keys, bytes_max);
    let reserve = ShardRead::Reserve(Reserve { id, age, needs_rows: true, part });
    TypedRequest::new(read(shard, reserve), limited_rows)
}

/// Reads the keys without a leadership check.
pub fn peek(shard: ShardId, keys: Vec<Key>, bytes_max: u32) -> TypedRequest<LimitedRows> {
    TypedRequest::new(read(shard, ShardRead::Peek(gets(keys, bytes_max))), limited_rows)
}

/// Returns the fields of [`ShardReply::Home`].
pub fn offer_home(shard: ShardId, offer: HomeOfKeys) -> TypedRequest<(Age, HomeOfKeys)> {
    TypedRequest::new(read(shard, ShardRead::OfferHome(offer)), |reply| match reply {
        Reply::Shard(ShardReply::Home(clock, known)) => Some((clock, *known)),
        _ => None,
    })
}

fn gets(keys: Vec<Key>, value_bytes_max: u32) -> Part {
    let transaction = Transaction::of(keys.into_iter().map(Operation::Get).collect());
    Part { transaction, fingerprint: 0, value_bytes_max }
}

fn limited_rows(reply: Reply) -> Option<LimitedRows> {
    match reply {
        Reply::Shard(ShardReply::Read { vote, .. }) => Some(LimitedRows::Read(vote?.then)),
        Reply::Shard(ShardReply::NeedsSpace(bytes)) => Some(LimitedRows::NeedSpace(bytes)),
        _ => None,
    }
}

pub fn renew(shard: ShardId, id: ReservationId) -> TypedRequest<()> {
    TypedRequest::new(read(shard, ShardRead::Renew(id)), |_| Some(()))
}

pub fn release(shard: ShardId, id: ReservationId) -> TypedRequest<()> {
    TypedRequest::new(read(shard, ShardRead::Release(id)), |_| Some(()))
}

/// The keys in each database, if the shard has exactly these slots. After a recovery, the shard
/// may not know their number.
pub fn count(shard: ShardId, slots: Slots) -> TypedRequest<Option<DatabaseCounts>> {
    TypedRequest::new(read(shard, ShardRead::Counts(slots)), |reply| match reply {
        Reply::Shard(ShardReply::Counts(counts)) => Some(Some(*counts)),
        Reply::Shard(ShardReply::Uncounted) => Some(None),
        _ => None,
    })
}

pub fn count_deadlines(
    shard: ShardId,
    request: DeadlineRequest,
) -> TypedRequest<Box<DeadlinePage>> {
    TypedRequest::new(read(shard, ShardRead::Deadlines(request)), |reply| match reply {
        Reply::Shard(ShardReply::Deadlines(page)) => Some(page),
        _ => None,
    })
}

/// A linearizable read.
pub fn shard_state(shard: ShardId, slots: Slots) -> TypedRequest<ShardState> {
    TypedRequest::new(read(shard, ShardRead::State(slots)), |reply| match reply {
        Reply::Shard(ShardReply::State(state)) => Some(*state),
        _ => None,
    })
}

pub fn list(shard: ShardId, request: ListRequest) -> TypedRequest<ListPage> {
    TypedRequest::new(read(shard, ShardRead::List(request)), |reply| match reply {
        Reply::Shard(ShardReply::Listed(page)) => Some(page),
        _ => None,
    })
}

/// Asks the shard's leader, also for the other shards in the request.
pub fn changes(shard: ShardId, request: WatchRequest) -> TypedRequest<Vec<Watched>> {
    TypedRequest::new(read(shard, ShardRead::Watch(request)), |reply| match reply {
        Reply::Shard(ShardReply::Watched(shards)) => Some(shards),
        _ => None,
    })
}

pub fn search(shard: ShardId, request: SearchRead) -> TypedRequest<SearchReply> {
    TypedRequest::new(read(shard, ShardRead::Search(request)), |reply| match reply {
        Reply::Shard(ShardReply::Search(reply)) => Some(reply),
        _ => None,
    })
}

/// Gives the position of a scan a number.
pub fn save_cursor(shard: ShardId, slots: Slots, last: Key) -> TypedRequest<u64> {
    TypedRequest::new(read(shard, ShardRead::SaveCursor(slots, last)), |reply| match reply {
        Reply::Shard(ShardReply::Cursor(number)) => Some(number),
        _ => None,
    })
}

/// The position with this number, if the leader still knows it.
pub fn load_cursor(shard: ShardId, number: u64) -> TypedRequest<Option<(Slots, Key)>> {
    TypedRequest::new(read(shard, ShardRead::LoadCursor(number)), |reply| match reply {
        Reply::Shard(ShardReply::Position(position)) => Some(position),
        _ => None,
    })
}

/// Returns the state after the step.
pub fn restore(shard: ShardId, step: RestoreStep) -> TypedRequest<Option<RestoreState>> {
    let request = Request::WriteShard(shard.group(), Arc::new(ShardWrite::Restore(step)));
    TypedRequest::new(request, |reply| match reply {
        Reply::Shard(ShardReply::Restored(state)) => Some(state),
        _ => None,
    })
}

/// Reads each key at its own moment.
pub fn get_batch(shard: ShardId, keys: Arc<[Key]>) -> TypedRequest<GetResults> {
    TypedRequest::new(Request::GetBatch(shard.group(), keys), |reply| match reply {
        Reply::Batch(results) => Some(results),
        _ => None,
    })
}

pub fn put_batch(shard: ShardId, batch: PutBatch) -> TypedRequest<()> {
    TypedRequest::new(Request::PutBatch(shard.group(), Arc::new(batch)), |reply| match reply {
        Reply::Transaction(_) => Some(()),
        _ => None,
    })
}
