//! A call from its arrival to its answer.

use super::cache::CachePin;
use crate::allowance::Permit;
use crate::reservation::Reservation;
use flotilla_commands::{CallRequest, KeyList};
use flotilla_protocol::call::{CallJob, Recipient};
use flotilla_protocol::request::Failure;
use flotilla_types::{Instant, Key, WriteTicket};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The memory of a key in its call and in a queue of its own, without its name.
const KEY_QUEUE_BYTES: usize = 256;
/// Further declared keys are found by a run, like undeclared ones. Each would need a queue.
const DECLARED_KEYS_MAX: usize = 32_768;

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
    pub(super) bytes: usize,
    /// The memory that it has gained since.
    pub(super) permit: Permit,
    /// From then on, one conflict is enough to reserve all its keys.
    pub(super) urgent_at: Instant,
    /// No run starts later, so that its commit has time.
    pub(super) last_start: Instant,
    /// Its requests end here, shortly before the node would answer for it.
    pub(super) deadline: Instant,
    /// Its position in the order of arrival.
    pub(super) number: u64,
    /// Whether later calls with its keys wait for it. Meanwhile, `keys` must not change.
    pub(super) is_queued: bool,
    /// The declared keys, sorted. Then the other keys of its last run.
    keys: Vec<Key>,
    declared: usize,
    pub(super) has_run: bool,
    pub(super) effect: RunEffect,
    pub(super) conflicts: u32,
    /// How often its time was up. Such a call runs on the second thread.
    pub(super) overruns: u32,
    /// Whether it shares no commit, because one was refused, or other watchers kept it from
    /// committing.
    pub(super) is_alone: bool,
    pub(super) has_awaited_leader: bool,
    /// Whether it cannot run without the result of its last fetch.
    pub(super) needs_supply: bool,
    pub(super) reservation: Option<Reservation>,
    /// The keys that its last reservation was asked for.
    pub(super) reserved_keys: BTreeSet<Key>,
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
        permit: Permit,
        now: Instant,
    ) -> PendingCall {
        let mut keys: Vec<Key> = request.keys().collect();
        keys.sort_unstable();
        keys.dedup();
        keys.truncate(DECLARED_KEYS_MAX);
        keys.shrink_to(keys.len().max(4));
        let words = request.words().count();
        let time = job.expires - now;
        PendingCall {
            id: job.id,
            ticket: job.ticket,
            recipient: job.recipient.clone(),
            request: Arc::new(request),
            seed,
            bytes: 2 * size_of::<PendingCall>()
                + job.body.len()
                + (words + keys.len()) * size_of::<Key>(),
            permit,
            urgent_at: now + time * 2 / 10,
            last_start: now + time * 8 / 10,
            deadline: now + time * 19 / 20,
            number: 0,
            is_queued: false,
            declared: keys.len(),
            keys,
            has_run: false,
            effect: RunEffect::Nothing,
            conflicts: 0,
            overruns: 0,
            is_alone: false,
            has_awaited_leader: false,
            needs_supply: false,
            reservation: None,
            reserved_keys: BTreeSet::new(),
            pins: Vec::new(),
            lists: Vec::new(),
            list_bytes: 0,
            fetched_bytes: 0,
        }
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
        for key in used {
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
        self.permit.resize(key_bytes + self.list_bytes + other_bytes)
    }

    pub(super) fn is_late(&self, now: Instant) -> bool {
        now > self.last_start
    }
}
