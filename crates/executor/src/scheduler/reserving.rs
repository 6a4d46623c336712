//! Reserves contended keys before a call runs, which guarantees its progress.

use super::{Event, PendingCall, Scheduler};
use crate::fetch::{Fetched, stored_of};
use crate::reservation::Reservation;
use crate::stats;
use flotilla_types::Key;
use std::collections::BTreeSet;
use std::time::Duration;

/// After this many conflicts, a call reserves all its keys.
const CONFLICTS_MAX: u32 = 3;
/// A reservation also has the keys of this many waiting calls, so that they can share its commit.
const FOLLOWERS_MAX: usize = 128;
/// The keys of further followers are left out.
const KEYS_MAX: usize = 1024;
/// After this time, one conflict is enough to reserve all keys.
const URGENT_AFTER: Duration = Duration::from_secs(2);

impl Scheduler {
    /// The keys that the call should reserve.
    pub(super) fn contended_keys<'a>(
        &self,
        call: &'a PendingCall,
    ) -> impl Iterator<Item = &'a Key> {
        // On slow links, further conflicts would use up the time of the call.
        let is_urgent = call.conflicts > 0
            && (call.is_slow() || self.host.now() >= call.arrived_at + URGENT_AFTER);
        let wants_all = call.conflicts >= CONFLICTS_MAX || is_urgent;
        call.keys_to_reserve().filter(move |key| wants_all || self.contention.is_contended(key))
    }

    /// The call is in the queues of its keys, so later ones wait for it.
    pub(super) fn reserve(&mut self, mut call: Box<PendingCall>) {
        let mut keys: BTreeSet<Key> = self.contended_keys(&call).cloned().collect();
        let slots = self.host.slots();
        let needed = keys.iter().map(|key| slots.shard_of(key)).collect();
        for follower in self.queue.followers(&call, FOLLOWERS_MAX) {
            if keys.len() < KEYS_MAX && !follower.is_slow() {
                keys.extend(self.contended_keys(follower).cloned());
            }
        }
        let mut has_leader = self.leader_test();
        let reachable = keys.iter().filter(|key| has_leader(key)).cloned().collect();
        self.contention.note_reserving(keys.iter(), true);
        call.reserved_keys = keys;
        stats::add(&self.stats.reservations, 1);
        // A commit without it would wait in the same queues, and then block them in vain.
        let timeout = call.last_start - self.host.now();
        let granted = Reservation::acquire(
            self.host.clone(),
            self.rng.next_u64(),
            reachable,
            needed,
            timeout,
        );
        self.spawn(async move {
            let (reservation, rows) = granted.await;
            let mut fetched = Fetched::default();
            for (key, result) in rows {
                fetched.add(&key, stored_of(result));
            }
            Event::Reserved(call, reservation, fetched)
        });
    }

    pub(super) fn handle_reserved(
        &mut self,
        mut call: Box<PendingCall>,
        held: Reservation,
        rows: Fetched,
    ) {
        let now = self.host.now();
        for (key, stored) in &rows.rows {
            let version = stored.as_ref().map(|stored| stored.head.version);
            self.contention.note_read(key, version, now - call.arrived_at, now);
        }
        self.contention.note_reserving(call.reserved_keys.iter(), false);
        call.pins.extend(self.keep(rows).ok());

        call.reservation = Some(held);
        if call.is_slow() { self.begin_slow_run(call) } else { self.queue.put_back(call) }
    }
}
