//! The kinds of requests that a shard serves. [`Arrival::of`] sorts each request once, so a queue
//! gets only its own kinds.
//!
//! Those that can wait still contain their [`Request`]: they may have to go to another leader.

use flotilla_protocol::home::HomeOfKeys;
use flotilla_protocol::migration::PageRequest;
use flotilla_protocol::request::{Reply, Request};
use flotilla_protocol::search::SearchRead;
use flotilla_protocol::terms::ReservationId;
use flotilla_protocol::transaction::{Part, Prepare, ShardRead, ShardWrite};
use flotilla_protocol::watch::WatchRequest;
use flotilla_state_machine::{MutationBatch, PageJob};
use flotilla_types::{Key, Operation, Slots, Term, Timestamp};
use std::ops::Deref;
use std::sync::Arc;

/// A request that has reached a shard.
pub(crate) enum Arrival {
    Write(WriteRequest),
    /// It needs a leadership check.
    Read(ReadRequest),
    /// A read whose sender checks the rows itself.
    Peek(ReadRequest),
    Reserve(ReserveRequest),
    StaleGet(Key),
    Watch(WatchRequest),
    /// Its two rounds continue as reads.
    Search(ReadRequest),
    Hint(Hint),
    /// No node of this version sends it to a shard.
    Misdirected,
}

/// It concerns only the memory of the leader, and is answered at once.
pub(crate) enum Hint {
    SaveCursor(Slots, Key),
    LoadCursor(u64),
    OfferHome(HomeOfKeys),
    Renew(ReservationId),
    Release(ReservationId),
}

/// A request that passes the lock table, and can wait there.
#[derive(Clone, Debug)]
pub(crate) enum ShardRequest {
    Write(WriteRequest),
    Read(ReadRequest),
    Reserve(ReserveRequest),
    /// A write without an effect. It has passed the locks, and waits only for a leadership check.
    NoEffect(WriteRequest, Box<FoundReply>),
}

/// It holds if the replica is confirmed as the leader of this term.
#[derive(Clone, Debug)]
pub(crate) struct FoundReply {
    pub(super) reply: Reply,
    pub(super) term: Term,
}

/// It becomes a part of a log entry.
#[derive(Clone, Debug)]
pub(crate) struct WriteRequest(Request);

/// It changes nothing, and blocks no key.
#[derive(Clone, Debug)]
pub(crate) struct ReadRequest(Request);

/// It asks for a reservation.
#[derive(Clone, Debug)]
pub(crate) struct ReserveRequest(Request);

/// What a read asks for.
pub(super) enum Query {
    Get(Key),
    Batch(Arc<[Key]>),
    /// A [`ShardRead::Part`].
    Part(Arc<ShardRead>),
    /// The store answers it alone.
    Rows(Box<PageJob>),
    MigrationPage(PageRequest),
    SearchRound(ReadRequest),
    State,
    Counts,
}

impl Arrival {
    #[inline]
    pub(crate) fn of(request: Request) -> Arrival {
        match request {
            Request::Write(_) | Request::PutBatch(..) | Request::WriteShard(..) => {
                Arrival::Write(WriteRequest(request))
            }
            Request::Get { .. } | Request::GetBatch(..) => Arrival::Read(ReadRequest(request)),
            Request::GetStale { key } => Arrival::StaleGet(key),
            Request::ReadShard(group, ref read) => match &**read {
                ShardRead::Part { .. }
                | ShardRead::List(_)
                | ShardRead::Deadlines(_)
                | ShardRead::Sizes(_)
                | ShardRead::Page(_)
                | ShardRead::State(_)
                | ShardRead::Counts(_) => Arrival::Read(ReadRequest(request)),
                ShardRead::Peek(part) => {
                    let read = ShardRead::Part { part: part.clone(), known: None };
                    Arrival::Peek(ReadRequest(Request::ReadShard(group, read.into())))
                }
                ShardRead::Reserve(_) => Arrival::Reserve(ReserveRequest(request)),
                ShardRead::Search(_) => Arrival::Search(ReadRequest(request)),
                ShardRead::Watch(watch) => Arrival::Watch(watch.clone()),
                ShardRead::SaveCursor(slots, key) => {
                    Arrival::Hint(Hint::SaveCursor(*slots, key.clone()))
                }
                ShardRead::LoadCursor(cursor) => Arrival::Hint(Hint::LoadCursor(*cursor)),
                ShardRead::OfferHome(offer) => Arrival::Hint(Hint::OfferHome(offer.clone())),
                ShardRead::Renew(id) => Arrival::Hint(Hint::Renew(*id)),
                ShardRead::Release(id) => Arrival::Hint(Hint::Release(*id)),
            },
            Request::Transaction(_)
            | Request::Scan(_)
            | Request::Join(_)
            | Request::Admin(_)
            | Request::ClusterStatus
            | Request::Call(_)
            | Request::Ask(_)
            | Request::Pause(_) => Arrival::Misdirected,
        }
    }
}

impl ShardRequest {
    pub(crate) fn into_request(self) -> Request {
        let (ShardRequest::Write(WriteRequest(request))
        | ShardRequest::Read(ReadRequest(request))
        | ShardRequest::NoEffect(WriteRequest(request), _)
        | ShardRequest::Reserve(ReserveRequest(request))) = self;
        request
    }
}

impl Deref for ShardRequest {
    type Target = Request;

    #[inline]
    fn deref(&self) -> &Request {
        let (ShardRequest::Write(WriteRequest(request))
        | ShardRequest::Read(ReadRequest(request))
        | ShardRequest::NoEffect(WriteRequest(request), _)
        | ShardRequest::Reserve(ReserveRequest(request))) = self;
        request
    }
}

impl WriteRequest {
    pub(crate) fn into_request(self) -> Request {
        self.0
    }

    /// Returns false if the entry is full.
    #[inline]
    pub(super) fn add_to(&self, entry: &mut MutationBatch) -> bool {
        match &self.0 {
            Request::Write(mutation) => entry.push(mutation),
            Request::PutBatch(_, batch) => entry.push_puts(batch.puts()),
            Request::WriteShard(_, step) => entry.push_step(step),
            _ => unreachable!("`Arrival::of` makes no other request a write"),
        }
    }

    pub(super) fn make_deadlines_relative(&mut self, time: Timestamp) {
        match &mut self.0 {
            // The retry of a mutation is recognized by its bytes.
            Request::Write(mutation) if mutation.request_id.is_none() => {
                mutation.make_deadline_relative(time)
            }
            Request::WriteShard(_, step) => {
                let (ShardWrite::Run(part) | ShardWrite::Prepare(Prepare { part, .. })) =
                    Arc::make_mut(step)
                else {
                    return;
                };
                let transaction = &mut part.transaction;
                for operation in transaction.then.iter_mut().chain(&mut transaction.otherwise) {
                    if let Operation::Write(mutation) = operation {
                        mutation.make_deadline_relative(time);
                    }
                }
            }
            _ => {}
        }
    }
}

impl Deref for WriteRequest {
    type Target = Request;

    #[inline]
    fn deref(&self) -> &Request {
        &self.0
    }
}

impl ReadRequest {
    pub(crate) fn search(&self) -> &SearchRead {
        let Some(ShardRead::Search(search)) = self.0.shard_read() else {
            unreachable!("`Arrival::of` makes no other request a search")
        };
        search
    }

    #[inline]
    pub(super) fn into_query(self) -> Query {
        let read = match self.0 {
            Request::Get { key } => return Query::Get(key),
            Request::GetBatch(_, keys) => return Query::Batch(keys),
            Request::ReadShard(_, ref read) if matches!(**read, ShardRead::Search(_)) => {
                return Query::SearchRound(self);
            }
            Request::ReadShard(_, read) => read,
            _ => unreachable!("`Arrival::of` makes no other request a read"),
        };
        let rows = |job| Query::Rows(Box::new(job));
        match &*read {
            ShardRead::Part { .. } => Query::Part(read),
            ShardRead::List(request) => rows(PageJob::List(request.clone())),
            ShardRead::Deadlines(request) => rows(PageJob::Deadlines(request.clone())),
            ShardRead::Sizes(after) => rows(PageJob::Sizes(after.clone())),
            ShardRead::Page(request) => Query::MigrationPage(request.clone()),
            ShardRead::State(_) => Query::State,
            ShardRead::Counts(_) => Query::Counts,
            ShardRead::Peek(_)
            | ShardRead::Search(_)
            | ShardRead::Reserve(_)
            | ShardRead::Watch(_)
            | ShardRead::SaveCursor(..)
            | ShardRead::LoadCursor(_)
            | ShardRead::OfferHome(_)
            | ShardRead::Renew(_)
            | ShardRead::Release(_) => unreachable!("`Arrival::of` makes none of these a read"),
        }
    }
}

impl ReserveRequest {
    pub(super) fn id_and_part(&self) -> (ReservationId, &Part) {
        let reservation = self.0.shard_read().and_then(ShardRead::reservation);
        reservation.expect("`Arrival::of` makes no other request a reservation")
    }

    /// Whether the leader reads the part once it has the keys.
    pub(super) fn needs_rows(&self) -> bool {
        !matches!(self.0.shard_read(), Some(ShardRead::Reserve(one)) if !one.needs_rows)
    }
}

#[cfg(test)]
impl From<Request> for ShardRequest {
    fn from(request: Request) -> ShardRequest {
        match Arrival::of(request) {
            Arrival::Write(write) => ShardRequest::Write(write),
            Arrival::Read(read) => ShardRequest::Read(read),
            Arrival::Reserve(reserve) => ShardRequest::Reserve(reserve),
            _ => panic!("it does not wait"),
        }
    }
}

#[cfg(test)]
impl From<Request> for WriteRequest {
    fn from(request: Request) -> WriteRequest {
        let Arrival::Write(write) = Arrival::of(request) else { panic!("it does not write") };
        write
    }
}
