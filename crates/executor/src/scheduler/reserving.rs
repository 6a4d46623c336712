//! Reserves keys for the calls that have lost their try (docs/internals/busy-keys.md).
//!
//! The calls that could run and share keys form a group. If it has a loser, its first call reserves
//! the keys of all. The others wait behind that call, and join its pass.

use super::batch::CommitBatch;
use super::{Event, PendingCall, Scheduler};
use crate::reservation::{Grant, Offer, Reservation};
use crate::stats;
use flotilla_commands::{CallReply, LocalStore, Note};
use flotilla_protocol::age::Age;
use flotilla_protocol::home::{Home, HomeOfKeys, KeyHash};
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_types::Key;
use std::collections::{BTreeMap, BTreeSet};

/// Further calls are grouped before a later pass.
const CALLS_MAX: usize = 1000;
const KEYS_MAX: usize = 4096;

/// The reservation of a group.
pub(super) struct Held {
    pub(super) reservation: Reservation,
    pub(super) keys: BTreeSet<Key>,
    pub(super) age: Age,
    /// Whether it was made for several calls.
    pub(super) is_shared: bool,
    pub(super) findings: Findings,
}

/// What a grant has shown.
#[derive(Default)]
pub(super) struct Findings {
    /// Whether it has brought the row of each key.
    pub(super) has_all_rows: bool,
    /// Other writers have changed these keys since this node's last commit or fetch.
    changed: Vec<Key>,
    /// The keys that have been reserved before, sorted, and their oldest home.
    home: Option<HomeOfKeys>,
}

impl Scheduler {
    /// Call this before a pass. It leaves the calls that may run in the queue.
    pub(super) fn reserve_for_losers(&mut self, local_store: &dyn LocalStore) {
        let mut calls: Vec<Box<PendingCall>> = Vec::new();
        let mut keys = BTreeSet::new();
        let mut unreserved = Vec::new();
        while calls.len() < CALLS_MAX
            && keys.len() < KEYS_MAX
            && let Some(call) = self.queue.take_runnable()
        {
            if call.held.is_some() {
                // Its group has been formed, and gets the next pass.
                unreserved.push(call);
                break;
            }
            let Some(mut call) = self.keep_if_wanted(call, local_store) else { continue };
            if call.is_alone || call.is_slow() {
                self.queue.enter_key_queues(&mut call);
            } else {
                self.queue.leave_key_queues(&mut call);
            }
            if call.is_slow() || (call.is_alone && call.keys().iter().any(|key| keys.contains(key)))
            {
                unreserved.push(call);
            } else {
                keys.extend(call.keys().iter().cloned());
                calls.push(call);
            }
        }
        for mut group in groups_of(calls) {
            if group.iter().any(|call| self.queue.has_lost(call)) {
                let first = group.remove(0);
                self.reserve(first, &mut group);
            }
            unreserved.append(&mut group);
        }
        for call in unreserved {
            self.queue.put_back(call);
        }
    }

    /// Until the leaders have answered, later calls wait for the keys as for a commit.
    pub(super) fn reserve(&mut self, mut first: Box<PendingCall>, others: &mut [Box<PendingCall>]) {
        self.queue.enter_key_queues(&mut first);
        let calls = || std::iter::once(&first).chain(&*others);
        let mut keys =
            BTreeSet::from_iter(calls().flat_map(|call| call.keys_to_reserve()).cloned());
        keys.retain(self.leader_test());
        let time = self.host.time();
        let oldest = calls().filter_map(|call| call.home()).filter(|home| time < home.until).min();
        // Calls of an ended home must not begin a new one there: its keys would never part.
        let offer = oldest.map(Offer::Known).unwrap_or_else(|| {
            let mut uses = BTreeMap::new();
            for key in calls().flat_map(|call| call.keys().iter().take(Home::CALL_KEYS_MAX)) {
                *uses.entry(key.clone()).or_default() += 1;
            }
            Offer::New { uses }
        });
        let id = self.rng.next_u64();
        let reservation = Reservation::new(self.host.clone(), id, &keys);
        if first.age.is_some() {
            reservation.extend_renewals();
        }
        // Each call keeps its age, so the group keeps its place if the first call leaves it.
        let now = self.host.now();
        let own = first.age_or(self.ages.new_age(now, id));
        let ages = others.iter_mut().map(|call| call.age_or(self.ages.new_age(now, 0)));
        let age = ages.fold(own, Age::min);
        stats::add(&self.stats.reservations, 1);
        self.queue.begin_commit(&keys);
        self.renew(&reservation);
        let is_shared = !others.is_empty();
        let mut held =
            Box::new(Held { reservation, keys, age, is_shared, findings: Findings::default() });
        self.spawn(async move {
            let grant = held.reservation.acquire(age, offer, first.last_start).await;
            Event::Reserved(first, held, grant)
        });
    }

    pub(super) fn renew(&mut self, reservation: &Reservation) {
        if let Some(renewals) = reservation.renewals() {
            self.spawn(async {
                renewals.await;
                Event::RenewalsEnded
            });
        }
    }

    pub(super) fn handle_reserved(
        &mut self,
        mut call: Box<PendingCall>,
        mut held: Box<Held>,
        grant: Result<Grant, Failure>,
    ) {
        self.queue.end_commit(&held.keys);
        let unread = match grant {
            Ok(grant) => self.take_grant(grant, &mut call, &mut held.findings),
            // The holder of a key is stuck, or the time is over. That key may be another call's.
            Err(failure) if failure.reason == FailureReason::Locked => {
                if call.is_slow() {
                    self.slow.cancel_run();
                }
                call.is_alone = true;
                return if held.is_shared {
                    self.run_again(call)
                } else {
                    self.answer_failure(call, failure)
                };
            }
            // A leader or a slot has changed. The commit becomes an ordinary try.
            Err(_) => Vec::new(),
        };
        call.held = Some(held);
        if call.is_slow() {
            self.begin_slow_run(call)
        } else if unread.is_empty() {
            self.queue.put_back(call)
        } else {
            self.fetch_keys(call, unread)
        }
    }

    /// Returns the keys whose rows must be fetched.
    fn take_grant(
        &mut self,
        grant: Grant,
        call: &mut PendingCall,
        findings: &mut Findings,
    ) -> Vec<Key> {
        let Grant { rows, mut unread, clock, mut homes } = grant;
        self.ages.observe(clock, self.host.now());
        findings.changed = self.cache.outdated_by(&rows);
        homes.retain(|known| !known.keys.is_empty());
        let keys = BTreeSet::from_iter(homes.iter().flat_map(|known| &known.keys).copied());
        let oldest = homes.into_iter().map(|known| known.home).min();
        findings.home = oldest.map(|home| HomeOfKeys { home, keys: Vec::from_iter(keys) });
        let pin = self.keep(rows).ok();
        findings.has_all_rows = pin.is_some() && unread.is_empty();
        call.pins.extend(pin);
        let slots = self.host.slots();
        unread.retain(|key| !self.host.leads(slots.shard_of(key)));
        unread
    }

    /// A reserved batch has committed. The next calls on the keys that others write skip their
    /// try, and the nodes of the clients learn the home.
    pub(super) fn pass_on_findings(&mut self, batch: &mut CommitBatch) {
        let Some(Findings { changed, home, .. }) = &batch.findings else { return };
        for key in changed {
            self.queue.note_loss_of_first(key);
        }
        let Some(HomeOfKeys { home: Home { key, until }, keys }) = home else { return };
        for member in &mut batch.members {
            let CallReply::Done(answer) = &mut member.reply else { continue };
            let own = member.call.request.keys().take(Home::CALL_KEYS_MAX).zip(0..);
            let known = own.filter(|(key, _)| keys.binary_search(&KeyHash::of(key)).is_ok());
            let positions = Vec::from_iter(known.map(|(_, at)| at));
            if !positions.is_empty() {
                answer.notes.push(Note::Home { key: key.clone(), until: *until, positions });
            }
        }
    }
}

/// Joins the calls that share keys, also through others. They keep their order.
fn groups_of(calls: Vec<Box<PendingCall>>) -> impl Iterator<Item = Vec<Box<PendingCall>>> {
    // Each call points to an earlier one of its group, and the first to itself.
    let mut parents = Vec::from_iter(0..calls.len());
    let first_of = |parents: &[usize], mut at: usize| {
        while parents[at] != at {
            at = parents[at];
        }
        at
    };
    let mut users = BTreeMap::new();
    for (at, call) in calls.iter().enumerate() {
        for key in call.keys() {
            let other = first_of(&parents, *users.entry(key).or_insert(at));
            let own = first_of(&parents, at);
            parents[own.max(other)] = own.min(other);
        }
    }
    let mut groups: BTreeMap<usize, Vec<_>> = BTreeMap::new();
    for (at, call) in calls.into_iter().enumerate() {
        groups.entry(first_of(&parents, at)).or_default().push(call);
    }
    groups.into_values()
}
