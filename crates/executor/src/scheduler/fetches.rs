//! Fetches the rows that one call needs before it runs again.

use super::cache::CachePin;
use super::{Event, PendingCall, Scheduler};
use crate::fetch::{self, Fetched};
use crate::listing::Listing;
use crate::pools::CallPermit;
use crate::stats;
use flotilla_commands::{KeyList, Wanted, WantedHead, damage_text};
use flotilla_gateway::Gateway;
use flotilla_protocol::request::{Failure, FailureReason, LARGE_REQUEST_BYTES};
use flotilla_types::{Instant, Key};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Further pages are fetched after the next run.
const PAGES_MAX: usize = 1024;

pub(super) struct Supply {
    wanted: Wanted,
    rows: Fetched,
    /// With its memory.
    list: Option<(KeyList, usize)>,
}

impl Scheduler {
    /// Tells whether the shard of a key has a leader. It asks the node once for each shard.
    pub(super) fn leader_test(&self) -> impl FnMut(&Key) -> bool + use<> {
        let host = self.host.clone();
        let slots = host.slots();
        let mut known = BTreeMap::new();
        move |key| {
            let group = slots.shard_of(key).group();
            *known.entry(group).or_insert_with(|| host.route_of(group).is_some())
        }
    }

    /// The call can run without these rows, and does so if they need too much memory.
    pub(super) fn fetch_keys(&mut self, call: Box<PendingCall>, keys: Vec<Key>) {
        self.fetch_wanted(call, Wanted { guessed: keys, ..Wanted::default() });
    }

    /// Many pages are fetched on the second thread, which keeps them only while it needs them.
    pub(super) fn handle_missing(&mut self, mut call: Box<PendingCall>, mut wanted: Wanted) {
        if !wanted.pages.is_empty() {
            let is_large =
                wanted.pages.len() > PAGES_MAX || call.fetched_bytes > self.options.quick_bytes_max;
            if is_large && !call.is_slow() {
                call.set_slow();
                return self.run_again(call);
            }
            wanted.pages = wanted.pages.into_iter().take(PAGES_MAX).collect();
            call.note_fetch(wanted.pages.len());
        }
        self.fetch_wanted(call, wanted);
    }

    fn fetch_wanted(&mut self, mut call: Box<PendingCall>, wanted: Wanted) {
        if let Err(failure) = call.resize_permit(wanted.pages.len() * fetch::ROW_BYTES) {
            return self.answer(call, Err(failure));
        }
        call.needs_supply = !wanted.pages.is_empty() || wanted.query.is_some();
        let heads = wanted.heads.iter().map(|head| &head.key);
        let keys: BTreeSet<Key> =
            wanted.pages.keys().chain(heads).chain(&wanted.guessed).cloned().collect();
        // It waits alone for an election, so that its other keys stay usable.
        if !keys.iter().all(self.leader_test()) {
            self.queue.leave_key_queues(&mut call);
            call.held = None;
        }
        stats::add(&self.stats.fetches, 1);
        let host = self.host.clone();
        let bytes_max = self.options.fetch_bytes_max;
        self.spawn(async move {
            let supply =
                supply(&*host, wanted, keys, bytes_max, &mut call.permit, call.deadline).await;
            Event::Supplied(call, supply)
        });
    }

    pub(super) fn handle_supplied(
        &mut self,
        mut call: Box<PendingCall>,
        supply: Result<Supply, Failure>,
    ) {
        match supply.and_then(|supply| self.take_supply(&mut call, supply)) {
            Ok(()) => self.run_again(call),
            Err(Failure {
                reason: FailureReason::TooLarge | FailureReason::Overloaded, ..
            }) if !call.needs_supply => self.run_again(call),
            Err(Failure { reason: FailureReason::TooLarge, .. }) if !call.is_slow() => {
                call.set_slow();
                self.run_again(call);
            }
            Err(failure) => self.answer_failure(call, failure),
        }
    }

    fn take_supply(&mut self, call: &mut PendingCall, supply: Supply) -> Result<(), Failure> {
        if let Some(key) = supply.key_with_wrong_page().filter(|_| !supply.rows.is_split) {
            return Err(Failure::not_applied(FailureReason::Damaged, damage_text(key)));
        }
        if supply.wanted.heads.iter().any(|head| head.version.is_some() && !supply.is_current(head))
        {
            call.conflicts += 1;
        }
        for key in supply.wanted.pages.keys() {
            call.fetched_bytes += fetch::row_bytes(key, supply.rows.get(key));
        }
        if let Some((list, bytes)) = supply.list {
            call.lists.push(Arc::new(list));
            call.fetched_bytes += bytes;
            call.list_bytes += bytes;
        }
        if call.fetched_bytes > self.options.fetch_bytes_max {
            return Err(fetch::too_large(self.options.fetch_bytes_max));
        }
        call.pins.push(self.keep(supply.rows)?);
        Ok(())
    }

    /// Puts fetched rows into the cache. It can exceed its limit by the reads of one call.
    pub(super) fn keep(&mut self, rows: Fetched) -> Result<CachePin, Failure> {
        let excess = self.cache.make_room();
        let is_small = rows.bytes <= LARGE_REQUEST_BYTES;
        let overdraft = if is_small { self.options.waiting_bytes_max } else { 0 };
        if excess > 0
            && let growth @ 1.. = self.cache.growth_by(&rows)
            && excess + growth > self.options.fetch_bytes_max + overdraft
        {
            return Err(Failure::executor_is_full());
        }
        Ok(self.cache.add_fetched(rows, self.host.now()))
    }
}

async fn supply(
    node: &dyn Gateway,
    mut wanted: Wanted,
    keys: BTreeSet<Key>,
    bytes_max: usize,
    permit: &mut CallPermit,
    deadline: Instant,
) -> Result<Supply, Failure> {
    let list = match wanted.query.take() {
        Some(query) => {
            Some(Listing::new(node, query, deadline).fetch(wanted.scan, bytes_max, permit).await?)
        }
        None => None,
    };
    let mut supply = Supply { wanted, rows: Fetched::default(), list };
    // A fetch without pages must end a wait for a leader, or a loop over rows of different moments.
    if !supply.wanted.pages.is_empty()
        && let Some(rows) = fetch::peek(node, &keys, permit, deadline).await
    {
        supply.rows = rows;
        if supply.key_with_wrong_page().is_none() {
            return Ok(supply);
        }
    }
    Ok(Supply { rows: fetch::rows(node, keys, bytes_max, permit, deadline).await?, ..supply })
}

impl Supply {
    fn is_current(&self, head: &WantedHead) -> bool {
        self.rows.get(&head.key).is_some_and(|stored| Some(stored.head.version) == head.version)
    }

    /// A key whose head is current although a page is wrong. At one moment, that is damage.
    fn key_with_wrong_page(&self) -> Option<&Key> {
        if !self.wanted.heads.iter().all(|head| self.is_current(head)) {
            return None;
        }
        let (_, page) = self.wanted.pages.iter().find(|(key, page)| {
            self.rows.get(key).is_none_or(|stored| !page.accepts(&stored.value))
        })?;
        let head = self.wanted.heads.iter().find(|head| head.collection == page.collection)?;
        Some(&head.key)
    }
}
