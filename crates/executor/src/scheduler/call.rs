//! A call from its arrival to its answer.

use super::cache::CachePin;
use super::reserving::Held;
use super::slowed::Share;
use crate::pools::CallPermit;
use flotilla_commands::{CallRequest, KeyList};
use flotilla_protocol::age::Age;
use flotilla_protocol::call::CallJob;
use flotilla_protocol::home::Home;
use flotilla_protocol::recipient::Recipient;
use flotilla_protocol::request::Failure;
use flotilla_types::{Check, Instant, Key, Permit, WriteTicket};
use std::sync::Arc;
use std::time::Duration;

/// The memory of a key in its call and in a queue of its own, without its name.
const KEY_QUEUE_BYTES: usize = 256;
/// A call waits for this many of its declared, first and last keys. Only checks decide, so
/// the others need no queue.
pub(super) const QUEUED_KEYS_MAX: usize = 1024;
/// A call waits for this many premises of its batch. Its next run finds its own.
const QUEUED_PREMISES_MAX: usize = 8;
/// Even without a distance, a commit may need this long.
const COMMIT_TIME_MIN: Duration = Duration::from_millis(200);
/// A fetch is short if it does not add this many rows, and half of those so far.
const FETCH_ROWS_MIN: usize = 8;
/// After this many short fetches, a run waits for its rows. Otherwise the work would be quadratic.
const SHORT_FETCHES_MAX: u32 = 8;
/// Each further run waits for this many times more rows. It guesses the rest, which is faster if
/// they are absent.
const WAITS_GROWTH: usize = 16;

/// What is known about the effect of a call's last run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RunEffect {
    /// It has written nothing, so the call may run again.
    Nothing,
    /// Its writes were sent, and the node has not reported that they failed.
    MayHaveWritten,
    /// Its checks have held, so its reply is valid.
    Confirmed,
}

pub(super) struct PendingCall {
    /// The id of its [`CallJob`].
    pub(super) id: u64,
    pub(super) ticket: Option<WriteTicket>,
    pub(super) recipient: Option<Recipient>,
    pub(super) request: Arc<CallRequest>,
    pub(super) seed: u64,
    /// The memory that it was admitted with.
    pub(super) admission: Permit,
    /// The same in the share of slowed writers.
    pub(super) share: Option<Share>,
    /// The memory that it has gained since.
    pub(super) permit: CallPermit,
    pub(super) arrived_at: Instant,
    /// No run starts later, so that its commit has time.
    pub(super) last_start: Instant,
    /// A slow run must end by then. A later commit might leave its outcome unknown.
    pub(super) last_commit: Instant,
    /// Its requests end here, shortly before the node would answer for it.
    pub(super) deadline: Instant,
    /// Its position in the order of arrival.
    pub(super) number: u64,
    /// Whether later calls with its keys wait for it. Meanwhile, `keys` must not change.
    pub(super) is_queued: bool,
    /// The declared keys, sorted. Then the other keys of its last run.
    keys: Vec<Key>,
    declared: usize,
    checked_keys: Vec<Key>,
    pub(super) has_run: bool,
    pub(super) effect: RunEffect,
    pub(super) conflicts: u32,
    /// How often a run had too little time or memory. Such a call runs on the second thread.
    pub(super) overruns: u32,
    /// Of its runs on that thread.
    pub(super) cpu_time: Duration,
    fetched_rows: usize,
    short_fetches: u32,
    /// Whether it shares no commit, because one was refused, or other watchers kept it from
    /// committing.
    pub(super) is_alone: bool,
    /// Whether a database at its quota has refused it.
    pub(super) has_met_quota: bool,
    pub(super) has_awaited_leader: bool,
    /// Whether the rows of its functions are among its keys, because its commit must lock them.
    pub(super) locks_premises: bool,
    /// Whether it cannot run without the result of its last fetch.
    pub(super) needs_supply: bool,
    pub(super) held: Option<Box<Held>>,
    /// From its first reservation on.
    pub(super) age: Option<Age>,
    /// Keeps the rows that were fetched for it in the cache.
    pub(super) pins: Vec<CachePin>,
    pub(super) lists: Vec<Arc<KeyList>>,
    pub(super) list_bytes: usize,
    /// The memory of its fetched pages and lists.
    pub(super) fetched_bytes: usize,
}

impl PendingCall {
    pub(super) fn new(
        job: &CallJob,
        request: CallRequest,
        seed: u64,
        admission: Permit,
        permit: CallPermit,
        now: Instant,
    ) -> PendingCall {
        let mut keys: Vec<Key> = request.keys().take(QUEUED_KEYS_MAX).collect();
        keys.sort_unstable();
        keys.dedup();

        keys.shrink_to(keys.len().max(4));

        let time = job.expires - now;
        let link_time = job.link_time.min(time / 2);
        PendingCall {
            id: job.id,
            ticket: job.ticket,
            recipient: job.recipient.clone(),
            request: Arc::new(request),
            seed,
            admission,
            permit,
            share: None,
            arrived_at: now,
            last_start: now + (time - link_time.max(time / 5)),
            last_commit: now + (time * 19 / 20).saturating_sub(COMMIT_TIME_MIN.max(link_time / 2)),
            deadline: now + time * 19 / 20,
            number: 0,
            is_queued: false,
            declared: keys.len(),
            keys,
            checked_keys: Vec::new(),
            has_run: false,
            effect: RunEffect::Nothing,
            conflicts: 0,
            overruns: 0,
            cpu_time: Duration::ZERO,
            fetched_rows: 0,
            short_fetches: 0,
            is_alone: false,
            has_met_quota: false,
            has_awaited_leader: false,
            locks_premises: false,
            needs_supply: false,
            held: None,
            age: None,
            pins: Vec::new(),
            lists: Vec::new(),
            list_bytes: 0,
            fetched_bytes: 0,
        }
    }

    /// The memory of a new call.
    pub(super) fn bytes_of(job: &CallJob, request: &CallRequest) -> usize {
        let words = request.words().count() + request.watched.len() + request.absent_since.len();
        2 * size_of::<PendingCall>()
            + job.body.len()
            + (words + words.min(QUEUED_KEYS_MAX)) * size_of::<Key>()
    }

    /// A call without an age gets this one. The wait of an earlier attempt makes it older.
    pub(super) fn age_or(&mut self, new_age: Age) -> Age {
        let overdue = Duration::from_millis(self.request.hints.overdue_ms.into());
        *self.age.get_or_insert(new_age.older_by(overdue))
    }

    /// Takes over the reservation of its group, with its age.
    pub(super) fn hold(&mut self, held: Box<Held>) {
        self.age = Some(held.age);
        self.held = Some(held);
    }

    pub(super) fn home(&self) -> Option<Home> {
        Some(Home { until: self.request.hints.home_until?, key: self.request.route.clone()? })
    }

    pub(super) fn is_slow(&self) -> bool {
        self.overruns > 0
    }

    pub(super) fn set_slow(&mut self) {
        self.overruns = self.overruns.max(1);
    }

    /// Its last run has lacked this many rows.
    pub(super) fn note_fetch(&mut self, rows: usize) {
        if rows < FETCH_ROWS_MIN.max(self.fetched_rows / 2) {
            self.short_fetches += 1;
        }
        self.fetched_rows += rows;
        if self.waits_max() > 0 {
            self.set_slow();
        }
    }

    /// The number of keys that its next run may wait for, one at a time.
    pub(super) fn waits_max(&self) -> usize {
        let earlier_runs = self.short_fetches.checked_sub(SHORT_FETCHES_MAX);
        earlier_runs.map_or(0, |runs| WAITS_GROWTH.saturating_pow(runs + 2))
    }

    /// Its commit has failed with these checks. If that repeats, it must reserve all their keys.
    pub(super) fn note_conflict(&mut self, checks: &[Check]) {
        self.conflicts += 1;
        if self.conflicts > 1 && self.keys.len() >= QUEUED_KEYS_MAX {
            self.checked_keys = checks.iter().map(|check| check.key.clone()).collect();
        }
    }

    /// From now on, it waits for the rows of its functions and reserves them, like its other keys.
    pub(super) fn lock_premises(&mut self, premises: &[Check]) {
        assert!(!self.is_queued, "the queue finds a call by its keys");
        self.locks_premises = true;
        for Check { key, .. } in premises.iter().take(QUEUED_PREMISES_MAX) {
            if !self.keys.contains(key) {
                self.keys.push(key.clone());
            }
        }
    }

    /// Includes keys without a queue, and may repeat some.
    pub(super) fn keys_to_reserve(&self) -> impl Iterator<Item = &Key> {
        self.keys.iter().chain(&self.checked_keys)
    }

    /// The keys that its next run will probably use.
    pub(super) fn keys(&self) -> &[Key] {
        &self.keys
    }

    pub(super) fn note_run(&mut self, used: &[Key]) {
        assert!(!self.is_queued, "the queue finds a call by its keys");
        assert_eq!(self.effect, RunEffect::Nothing, "a call that may have written ran again");
        self.has_run = true;
        self.keys.truncate(self.declared);
        let (first, rest) = used.split_at(used.len().min(QUEUED_KEYS_MAX));
        let last = &rest[rest.len().saturating_sub(QUEUED_KEYS_MAX)..];
        for key in first.iter().chain(last) {
            if self.keys[..self.declared].binary_search(key).is_err() {
                self.keys.push(key.clone());
            }
        }
    }

    /// Counts what it holds until its next run, with `other_bytes` for the rows that it asks for.
    pub(super) fn resize_permit(&mut self, other_bytes: usize) -> Result<(), Failure> {
        self.keys.shrink_to(2 * self.keys.len());
        let undeclared = self.keys[self.declared..].iter();
        let key_bytes: usize = undeclared.map(|key| KEY_QUEUE_BYTES + key.as_bytes().len()).sum();
        let checked =
            self.checked_keys.iter().map(|key| 2 * size_of::<Key>() + key.as_bytes().len());
        self.permit.resize(key_bytes + checked.sum::<usize>() + self.list_bytes + other_bytes)
    }

    pub(super) fn is_late(&self, now: Instant) -> bool {
        now > self.last_start
    }
}
