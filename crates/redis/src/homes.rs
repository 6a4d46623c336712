//! Remembers the homes of busy keys, and sends their writes there (docs/internals/busy-keys.md).

use crate::Service;
use flotilla_commands::{CallRequest, Flags, Note};
use flotilla_protocol::home::{Home, HomeOfKeys, HomeTable, KeyHash};
use flotilla_protocol::request::{Cause, Failure};
use flotilla_types::{Key, Timestamp};
use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard};
use xxhash_rust::xxh3::xxh3_64;

const TIME_READERS_MAX: usize = 1024;
const AVOIDED_MS: u64 = 1_000;

#[derive(Default)]
pub(crate) struct Homes {
    known: Mutex<Known>,
    /// The latest end of a home, so that writes need no lock while there is none.
    until_ms: AtomicU64,
}

#[derive(Default)]
struct Known {
    homes: HomeTable,
    /// The keys of the homes that had no leader, and until when no call goes there.
    avoided: BTreeMap<KeyHash, Timestamp>,
    /// Hashes of the scripts that must run at their first key.
    time_readers: BTreeSet<u64>,
}

fn hashes_of(keys: impl Iterator<Item: Borrow<Key>>) -> impl Iterator<Item = KeyHash> {
    keys.take(Home::CALL_KEYS_MAX).map(|key| KeyHash::of(key.borrow()))
}

fn scripts_of(call: &CallRequest) -> impl Iterator<Item = u64> {
    let scripts = call.commands.iter().filter(|one| one.command.has(Flags::RUNS_SCRIPT));
    scripts.filter_map(|one| Some(xxh3_64(one.words.get(1)?)))
}

fn has_several(mut keys: impl Iterator<Item: PartialEq>) -> bool {
    keys.next().is_some_and(|first| keys.any(|key| key != first))
}

impl Service {
    fn known_homes(&self) -> MutexGuard<'_, Known> {
        self.shared.homes.known.lock().expect("no thread panics with this lock")
    }

    pub(crate) fn home_of(&self, keys: impl Iterator<Item: Borrow<Key>>) -> Option<Home> {
        let now = self.node.time();
        if now.0 >= self.shared.homes.until_ms.load(Relaxed) {
            return None;
        }
        let known = self.known_homes();
        let home = known.homes.find(hashes_of(keys), now)?.home;
        known.avoided.get(&KeyHash::of(&home.key)).is_none_or(|until| now >= *until).then_some(home)
    }

    pub(crate) fn spans_shards(&self, keys: impl Iterator<Item: Borrow<Key>>) -> bool {
        let mut keys = keys.take(Home::CALL_KEYS_MAX).peekable();
        let (Some(first), Some(_)) = (keys.next(), keys.peek()) else { return false };
        let slots = self.node.slots();
        has_several(std::iter::once(first).chain(keys).map(|key| slots.shard_of(key.borrow())))
    }

    /// Also a call with one shard goes there. At its own leader, it would fail the home's commits.
    pub(crate) fn choose_home(&self, call: &mut CallRequest) {
        if let Some(home) = self.home_of(call.keys()) {
            call.route = Some(home.key);
            call.hints.home_until = Some(home.until);
        }
        let reads_time = |script| self.known_homes().time_readers.contains(&script);
        if call.route.is_some() && scripts_of(call).any(reads_time) {
            call.route = None;
        }
    }

    /// The call has run. Its busy keys, old and new, get the oldest of their homes.
    pub(crate) fn learn_home(&self, call: &CallRequest, notes: &[Note]) {
        let news = notes.last().filter(|note| matches!(note, Note::Home { .. }));
        if news.is_none() && call.hints.home_until.is_none() {
            return;
        }
        let now = self.node.time();
        let hashes = Vec::from_iter(hashes_of(call.keys()));
        let homes = &mut self.known_homes().homes;
        if let Some(Note::Home { key, until, positions }) = news {
            self.shared.homes.until_ms.fetch_max(until.0, Relaxed);
            let keys =
                positions.iter().filter_map(|at| hashes.get(usize::from(*at))).copied().collect();
            homes.merge(&HomeOfKeys { home: Home { key: key.clone(), until: *until }, keys }, now);
        }
        if let Some(known) = homes.find(hashes.into_iter(), now) {
            homes.merge(&known, now);
        }
    }

    /// Keeps the next calls from taking the same way in vain.
    pub(crate) fn note_refusal_of_route(&self, call: &CallRequest, failure: &Failure) {
        let known = &mut *self.known_homes();
        if failure.cause() == Some(Cause::ReadsTime) && !has_several(scripts_of(call)) {
            if known.time_readers.len() >= TIME_READERS_MAX {
                known.time_readers.clear();
            }
            known.time_readers.extend(scripts_of(call));
        } else if let Some(key) = &call.route
            && failure.cause() == Some(Cause::Interrupted)
        {
            let now = self.node.time();
            known.avoided.retain(|_, until| now < *until);
            known.avoided.insert(KeyHash::of(key), Timestamp(now.0 + AVOIDED_MS));
        }
    }
}
