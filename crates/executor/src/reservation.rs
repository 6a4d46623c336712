//! Keeps other writers away from busy keys until a commit (docs/internals/busy-keys.md).
//!
//! A reservation is only a hint. It may lack some keys or end early, and its rows are not
//! confirmed by a quorum. The commit needs all its checks.

use crate::fetch::{Fetched, by_shard};
use flotilla_gateway::requests::LimitedRows;
use flotilla_gateway::{Gateway, Pending, on_behalf_of, requests};
use flotilla_protocol::age::Age;
use flotilla_protocol::call::{RENEWAL_INTERVAL, RENEWED_TIME_MAX, RESERVATION_TIME};
use flotilla_protocol::home::{Home, HomeOfKeys, KeyHash};
use flotilla_protocol::request::{Cause, Failure, FailureReason, LARGE_REQUEST_BYTES};
use flotilla_protocol::terms::{ReservationId, Terms};
use flotilla_types::{
    IdMap, IdSet, Instant, Key, ShardId, Transaction, TransactionResult, planted_bug,
};
use futures_util::TryStreamExt;
use futures_util::stream::FuturesUnordered;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

/// A shard with more bytes of values reserves its keys, but returns no rows.
const VALUE_BYTES_MAX: u32 = 256 << 10;
/// Before the try that follows, if a shard has too many reservations.
const OVERLOAD_PAUSE: Duration = Duration::from_millis(30);
/// Further keys of a shard get no home.
const OFFERED_KEYS_MAX: usize = 512;

/// Dropping it releases the keys.
pub(crate) struct Reservation {
    node: Rc<dyn Gateway>,
    id: ReservationId,
    /// The shards that may have it.
    shards: IdMap<ShardId, Vec<Key>>,
    /// Its renewals end then, or with it.
    renewed_until: Rc<Cell<Instant>>,
}

/// The home that the leaders get for their keys.
pub(crate) enum Offer {
    /// The calls have one.
    Known(Home),
    /// Each leader is offered the one of its own keys that the most calls use. So a new home is at
    /// the leader that finds a key busy.
    New { uses: BTreeMap<Key, usize> },
}

impl Offer {
    fn home_for(&self, keys_of_shard: &[Key]) -> Home {
        match self {
            Offer::Known(home) => home.clone(),
            Offer::New { uses } => {
                let busiest = keys_of_shard.iter().max_by_key(|key| uses.get(*key));
                Home::proposed(busiest.expect("a shard is asked for its keys").clone())
            }
        }
    }
}

/// What the leaders have answered.
#[derive(Default)]
pub(crate) struct Grant {
    pub(crate) rows: Fetched,
    /// The keys of shards whose values were too large.
    pub(crate) unread: Vec<Key>,
    /// The latest of their clocks.
    pub(crate) clock: Age,
    pub(crate) homes: Vec<HomeOfKeys>,
}

impl Grant {
    fn add(&mut self, keys: &[Key], rows: LimitedRows) {
        let LimitedRows::Read(results) = rows else { return self.unread.extend_from_slice(keys) };
        self.rows.add_all(keys, results);
    }
}

impl Reservation {
    /// `id` is random.
    pub(crate) fn new(node: Rc<dyn Gateway>, id: u64, keys: &BTreeSet<Key>) -> Reservation {
        let shards = by_shard(&*node, keys);
        Reservation { node, id: ReservationId(id), shards, renewed_until: Rc::default() }
    }

    pub(crate) fn extend_renewals(&self) {
        self.renewed_until.set(self.node.now() + RENEWED_TIME_MAX);
    }

    /// If a shard refuses, it releases the others.
    pub(crate) async fn acquire(
        &mut self,
        age: Age,
        offer: Offer,
        deadline: Instant,
    ) -> Result<Grant, Failure> {
        let result = self.ask_all(age, &offer, deadline).await;
        match &result {
            Ok(_) => self.extend_renewals(),
            Err(failure) => {
                self.release_unless(|_| false);
                if failure.reason == FailureReason::Overloaded {
                    self.node.sleep(OVERLOAD_PAUSE).await;
                }
            }
        }
        result
    }

    async fn ask_all(&self, age: Age, offer: &Offer, deadline: Instant) -> Result<Grant, Failure> {
        let ask = async |(shard, keys): (&ShardId, &Vec<Key>)| {
            let hashes = keys.iter().take(OFFERED_KEYS_MAX).map(KeyHash::of).collect();
            let home = HomeOfKeys { home: offer.home_for(keys), keys: hashes };
            let known =
                requests::offer_home(*shard, home).send(&*self.node, deadline - self.node.now());
            let rows = self.ask(*shard, age, deadline).await?;
            Ok::<_, Failure>((*shard, rows, known.await.ok()))
        };
        let mut answers = FuturesUnordered::from_iter(self.shards.iter().map(&ask));
        let mut grant = Grant::default();
        while let Some((shard, rows, answer)) = answers.try_next().await? {
            grant.add(&self.shards[&shard], rows);
            let Some((clock, known)) = answer else { continue };
            grant.clock = grant.clock.max(clock);
            grant.homes.push(known);
        }
        Ok(grant)
    }

    async fn ask(
        &self,
        shard: ShardId,
        age: Age,
        deadline: Instant,
    ) -> Result<LimitedRows, Failure> {
        loop {
            let reserve = requests::reserve(
                shard,
                self.id,
                age,
                self.shards[&shard].clone(),
                VALUE_BYTES_MAX,
            );
            match reserve.send(&*self.node, deadline - self.node.now()).await {
                Err(failure)
                    if failure.cause() == Some(Cause::Displaced) && self.node.now() < deadline => {}
                result => return result,
            }
        }
    }

    /// Keeps the keys for longer than [`RESERVATION_TIME`]. `None` if that has begun before.
    pub(crate) fn renewals(&self) -> Option<impl Future<Output = ()> + use<>> {
        let is_renewed = Rc::weak_count(&self.renewed_until) > 0;
        if is_renewed {
            return None;
        }
        let (node, id) = (self.node.clone(), self.id);
        let shards = Vec::from_iter(self.shards.keys().copied());
        let until = Rc::downgrade(&self.renewed_until);
        Some(async move {
            loop {
                node.sleep(RENEWAL_INTERVAL).await;
                let Some(until) = until.upgrade() else { return };
                if node.now() < until.get() {
                    for shard in &shards {
                        drop(requests::renew(*shard, id).send(&*node, RESERVATION_TIME));
                    }
                }
            }
        })
    }

    /// Sends the transaction at once, ahead of the writes that wait for the keys.
    pub(crate) fn commit(
        mut self,
        transaction: Transaction,
        terms: Terms,
        timeout: Duration,
    ) -> Pending<Result<TransactionResult, Failure>> {
        let slots = self.node.slots();
        let mut used = IdSet::from_iter(transaction.keys().map(|key| slots.shard_of(key)));
        let mut terms = Terms { reservation: Some(self.id), ..terms };
        let is_write = !transaction.is_read_only();
        let logged = if is_write { used.clone() } else { IdSet::new() };
        planted_bug!(self.node, CommitWaitsWithReservation, {
            terms.is_try = false;
            used.extend(self.shards.keys().copied());
        });
        self.release_unless(|shard| used.contains(shard));
        // A commit that waits for a leader must not keep other keys. A large one may travel long.
        if is_write && transaction.memory_bytes() <= LARGE_REQUEST_BYTES {
            self.renewed_until.set(Instant::ZERO);
        }
        let request = requests::transact(transaction).with_terms(terms);
        let reply = request.send(&*self.node, timeout);
        Box::pin(async move {
            let reply = reply.await;
            // A step that reaches the log ends the reservation in its shard.
            if reply.is_ok() {
                self.shards.retain(|shard, _| !logged.contains(shard));
            }
            drop(self);
            reply
        })
    }

    fn release_unless(&mut self, is_needed: impl Fn(&ShardId) -> bool) {
        let node = &*self.node;
        for shard in self.shards.keys().filter(|shard| !is_needed(shard)) {
            let release = requests::release(*shard, self.id);
            drop(on_behalf_of(node, None, || release.send(node, RESERVATION_TIME)));
        }
        self.shards.retain(|shard, _| is_needed(shard));
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.release_unless(|_| false);
    }
}
