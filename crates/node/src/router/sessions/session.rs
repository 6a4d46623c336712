//! The attempts of this node to write in one shard, and the steps that they need.

use super::Write;
use crate::turn::Context;
use crate::turn::effect::Waiter;
use flotilla_protocol::request::Failure;
use flotilla_protocol::session::SessionStep;
use flotilla_types::{GroupId, Instant, WriteTicket, planted_bug};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A step is sent again after this time.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(2);
/// Each ticket releases earlier results. After this time without one, a step does.
const RELEASE_DELAY: Duration = Duration::from_secs(1);
/// A slow write keeps `done` from rising. A step releases the results behind it at this size.
const HELD_BYTES_MAX: usize = 256 << 10;
/// The size of a result without its values.
const RESULT_BYTES: usize = 32;

#[derive(Debug)]
pub(super) struct Session {
    group: GroupId,
    run: u32,
    next_number: u64,
    /// The attempts for which a client waits. Boxed, because the map moves its values around.
    open: BTreeMap<u64, Box<Write>>,
    /// The attempts to settle, with their answers if that fails. One whose client has got that
    /// answer stays, so that it cannot take effect much later.
    doubtful: BTreeMap<u64, Failure>,
    /// The doubtful attempts that are unwanted, and that no step has named yet.
    unsent_cancellations: BTreeSet<u64>,
    /// Only new cancellations are sent before this time, because a step is in flight.
    next_step_at: Instant,
    release_at: Option<Instant>,
    held_bytes: usize,
    /// The two kinds of steps take turns while both are needed.
    was_settling: bool,
}

impl Session {
    pub(super) fn new(group: GroupId, run: u32, first_number: u64) -> Session {
        Session {
            group,
            run,
            next_number: first_number,
            open: BTreeMap::new(),
            doubtful: BTreeMap::new(),
            unsent_cancellations: BTreeSet::new(),
            next_step_at: Instant::ZERO,
            release_at: None,
            held_bytes: 0,
            was_settling: false,
        }
    }

    pub(super) fn open(&mut self, write: Box<Write>, cx: &Context) -> WriteTicket {
        let mut ticket = self.next_ticket(cx);
        planted_bug!(cx, DoneTooHigh, ticket.done = ticket.number);
        self.next_number += 1;
        let replaced = self.open.insert(ticket.number, write);
        assert!(replaced.is_none(), "each attempt has its own number");
        ticket
    }

    /// The outcome of the attempt is known. `None` if its client has an answer already.
    pub(super) fn close(&mut self, number: u64, bytes: usize, now: Instant) -> Option<Box<Write>> {
        let write = self.close_without_effect(number);
        // A large result must not wait for the next ticket either.
        if self.done() < number || bytes > HELD_BYTES_MAX {
            self.held_bytes += RESULT_BYTES + bytes;
        }
        self.release_at = Some(now + RELEASE_DELAY);
        write
    }

    /// Like [`Session::close`]. If the shard has kept this small result at all, the next ticket or
    /// a sweep drops it, so that a write without an effect causes no entry.
    pub(super) fn close_without_effect(&mut self, number: u64) -> Option<Box<Write>> {
        self.doubtful.remove(&number);
        self.unsent_cancellations.remove(&number);
        self.open.remove(&number)
    }

    pub(super) fn note_doubt(&mut self, number: u64, failure: Failure) {
        if self.open.contains_key(&number) {
            self.doubtful.insert(number, failure);
        }
    }

    /// The next step cancels these attempts, unless they have taken effect.
    pub(super) fn cancel_if(&mut self, is_unwanted: impl Fn(&Write) -> bool) {
        for (number, _) in self.open.iter().filter(|(_, write)| is_unwanted(write)) {
            if let Entry::Vacant(entry) = self.doubtful.entry(*number) {
                entry.insert(Failure::leader_changed());
                self.unsent_cancellations.insert(*number);
            }
        }
    }

    /// An earlier run of this node has used higher numbers.
    pub(super) fn skip_to(&mut self, number: u64) {
        self.next_number = self.next_number.max(number);
    }

    /// Takes the doubtful writes that match, with their answers.
    pub(super) fn give_up(&mut self, is_over: impl Fn(&Write) -> bool) -> Vec<(Write, Failure)> {
        let mut writes = Vec::new();
        for (number, failure) in &self.doubtful {
            if self.open.get(number).is_some_and(|write| is_over(write)) {
                writes.extend(self.open.remove(number).map(|write| (*write, failure.clone())));
            }
        }
        writes
    }

    pub(super) fn clients(&self) -> impl Iterator<Item = &Waiter> {
        self.open.values().map(|write| &write.client)
    }

    pub(super) fn has_clients(&self) -> bool {
        !self.open.is_empty()
    }

    /// The caller must send the step, and report its end.
    pub(super) fn begin_step(&mut self, cx: &Context) -> Option<SessionStep> {
        let now = cx.now.instant;
        let needs_release =
            self.held_bytes > HELD_BYTES_MAX || self.release_at.is_some_and(|at| at <= now);
        if now < self.next_step_at {
            return self.take_cancellations(cx);
        }
        if self.doubtful.is_empty() && !needs_release {
            return None;
        }
        self.next_step_at = now + STEP_TIMEOUT;
        let next = self.next_ticket(cx);
        // Either step cancels all attempts below `done`.
        self.doubtful.retain(|number, _| *number >= next.done);
        let must_release = self.was_settling && self.held_bytes > HELD_BYTES_MAX;
        self.was_settling = !must_release && !self.doubtful.is_empty();
        if self.was_settling {
            self.unsent_cancellations.clear();
            let numbers = self.doubtful.keys().copied().collect();
            return Some(SessionStep::Settle { next, numbers });
        }
        self.release_at = None;
        self.held_bytes = 0;
        Some(SessionStep::Release { next, open: self.open.keys().copied().collect() })
    }

    /// The step in flight may wait at the leader for as long as these attempts do.
    fn take_cancellations(&mut self, cx: &Context) -> Option<SessionStep> {
        if self.unsent_cancellations.is_empty() {
            return None;
        }
        let next = self.next_ticket(cx);
        let unsent = std::mem::take(&mut self.unsent_cancellations);
        let numbers = unsent.range(next.done..).copied().collect();
        Some(SessionStep::Settle { next, numbers })
    }

    pub(super) fn end_step(&mut self, has_failed: bool, now: Instant) {
        self.next_step_at = now;
        if has_failed {
            self.release_at = Some(now + RELEASE_DELAY);
        }
    }

    fn done(&self) -> u64 {
        self.open.first_key_value().map_or(self.next_number, |(number, _)| *number)
    }

    fn next_ticket(&self, cx: &Context) -> WriteTicket {
        let Session { group, run, next_number: number, .. } = *self;
        WriteTicket { node: cx.me, run, group, number, done: self.done() }
    }
}
