//! Admits calls within the limits of an executor, and answers them.

use super::call::RunEffect;
use super::gathering::Gathering;
use super::slowed::Share;
use super::{PendingCall, Scheduler};
use crate::pools::CallPools;
use crate::stats;
use flotilla_commands::{CallReply, CallRequest, Invocation};
use flotilla_protocol::call::CallJob;
use flotilla_protocol::report::KeyLoad;
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_types::{Key, Outcome, Permit, SMALL_BYTES_MAX};

const CALLS_MAX: usize = 10_000;

/// The calls without an answer.
pub(super) struct Arrivals {
    calls: usize,
    /// The commands since the last sample.
    unsampled: u64,
    pools: CallPools,
    pub(super) gathering: Gathering,
}

impl Arrivals {
    pub(super) fn new(pools: CallPools) -> Arrivals {
        Arrivals { calls: 0, unsampled: 0, pools, gathering: Gathering::default() }
    }

    pub(super) fn calls(&self) -> usize {
        self.calls
    }

    pub(super) fn bytes(&self) -> usize {
        self.pools.used()
    }
}

impl Scheduler {
    pub(super) fn admit(&mut self, job: CallJob) {
        let (request, admission, share) = match self.accept(&job) {
            Ok(accepted) => accepted,
            Err(failure) => {
                stats::add(&self.stats.refusals, 1);
                return self.host.answer(job.id, Err(failure));
            }
        };
        stats::add(&self.stats.calls, 1);
        if request.has_script() {
            stats::add(&self.stats.scripts, 1);
        }
        self.sample_commands(&request);
        let seed = self.rng.next_u64();
        let mut call =
            PendingCall::new(&job, request, seed, admission, self.gains.permit(), self.host.now());
        call.share = share;
        self.arrivals.calls += 1;
        self.queue.end_commit(&self.returns.note_call(call.request.caller.client, call.keys()));
        self.queue_or_gather(call);
    }

    fn sample_commands(&mut self, request: &CallRequest) {
        for Invocation { command, words } in &request.commands {
            self.arrivals.unsampled = (self.arrivals.unsampled + 1) % KeyLoad::PER_SAMPLE;
            if self.arrivals.unsampled == 0
                && let Some(name) = command.keys(words).next()
                && let Ok(key) = Key::in_space(request.space, name.clone())
            {
                self.host.note_sample(key);
            }
        }
    }

    fn accept(&self, job: &CallJob) -> Result<(CallRequest, Permit, Option<Share>), Failure> {
        let request = decode(job)?;
        let admission = self.find_room(PendingCall::bytes_of(job, &request))?;
        if job.ticket.is_some() {
            self.check_shards(request.keys().chain(request.route.clone()))?;
        }
        let share = self.share_for_call(&request, admission.bytes())?;
        Ok((request, admission, share))
    }

    /// The last call may exceed the limit on bytes, so that a large one is never starved.
    fn find_room(&self, bytes: usize) -> Result<Permit, Failure> {
        if self.arrivals.calls >= CALLS_MAX {
            let detail =
                format!("too many calls are waiting at the key's leader: the limit is {CALLS_MAX}");
            return Err(Failure::not_applied(FailureReason::Overloaded, detail));
        }
        let pool = self.arrivals.pools.for_size(bytes);
        // Pipelines must not keep single commands out.
        let overdraft = if bytes <= SMALL_BYTES_MAX { pool.bytes_max() / 2 } else { 0 };
        let used = pool.used().saturating_sub(self.flights.stalled().call_bytes);
        if used >= pool.bytes_max() + overdraft {
            return Err(Failure::executor_is_full());
        }
        Ok(pool.charge(bytes))
    }

    /// Calls that would wait for an unavailable shard get only half of each limit. Only for calls
    /// with tickets, because their nodes send them again.
    pub(super) fn check_shards(&self, mut keys: impl Iterator<Item = Key>) -> Result<(), Failure> {
        let bytes = self.arrivals.bytes().max(self.flights.total().bytes());
        if bytes <= self.options.waiting_bytes_max / 2 && self.arrivals.calls <= CALLS_MAX / 2 {
            return Ok(());
        }
        let slots = self.host.slots();
        let mut has_leader = self.leader_test();
        match keys.find(|key| !has_leader(key) || self.flights.is_stalled(slots.shard_of(key))) {
            Some(key) => Err(Failure::no_leader(slots.shard_of(&key).group())),
            None => Ok(()),
        }
    }

    pub(super) fn answer(&mut self, mut call: Box<PendingCall>, reply: Result<CallReply, Failure>) {
        let is_result_of_run =
            !matches!(reply, Ok(CallReply::NeedsScript(_) | CallReply::NeedsSpace(_)) | Err(_));
        if is_result_of_run {
            assert_eq!(call.effect, RunEffect::Confirmed, "a reply left before its checks held");
        }
        self.queue.forget(&mut call);
        self.arrivals.calls -= 1;

        if matches!(reply, Ok(CallReply::Refused(_)) | Err(_)) {
            stats::add(&self.stats.refusals, 1);
        }
        self.host.answer(call.id, reply.map(|reply| reply.encode()));
    }

    /// For a request of the call that has failed. If it got only the last moments of the call's
    /// time, it proves no lack of a quorum.
    pub(super) fn answer_failure(&mut self, call: Box<PendingCall>, failure: Failure) {
        let has_run_out_of_time = failure.reason == FailureReason::NoQuorum
            && failure.outcome == Outcome::NotApplied
            && call.is_late(self.host.now());
        if has_run_out_of_time && call.keys().iter().all(self.leader_test()) {
            return self.answer_late(call);
        }
        self.answer(call, Err(failure));
    }

    pub(super) fn answer_late(&mut self, call: Box<PendingCall>) {
        // A slow call reserves its keys only after its first conflict.
        let expected_conflicts = if call.is_slow() { 1 } else { 0 };
        let cause = if call.conflicts > expected_conflicts {
            "other clients kept changing the keys of the call".to_owned()
        } else if call.waits_max() > 0 {
            "the call needs too many rows from other nodes or the disk, one at a time".to_owned()
        } else if call.is_slow() {
            format!(
                "the call is slow, and the node had too little CPU time for it (it got {} ms)",
                call.cpu_time.as_millis()
            )
        } else {
            "the call has waited too long for its keys".to_owned()
        };
        let detail = format!("{cause}: nothing was applied");
        let reason = if call.is_slow() { FailureReason::Timeout } else { FailureReason::Locked };
        self.answer(call, Err(Failure::not_applied(reason, detail)));
    }
}

fn decode(job: &CallJob) -> Result<CallRequest, Failure> {
    CallRequest::decode(job.body.clone()).map_err(|error| {
        Failure::not_applied(FailureReason::Damaged, format!("the call is invalid: {error}"))
    })
}
