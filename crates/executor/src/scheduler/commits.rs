//! Commits the batches of a pass, and answers or repeats their calls.
//!
//! | Result | Reaction |
//! |---|---|
//! | succeeded | answers the calls |
//! | a guess was wrong | fetches the keys, and runs the calls again |
//! | a read has run a replaced library | runs the calls again |
//! | a check was wrong, or a key in use | runs the calls again, with a reservation |
//! | not applied | runs each call alone, so that each gets its own result |
//! | a disk is full | likewise, and a call that adds no data may then use the reserve |
//! | a database is full | likewise, and a call that drains it then passes |
//! | a ticket was refused | returns the calls of that node to it, and runs the others again |
//! | a client has left | runs the calls of the other clients again |
//! | unknown | tells that to the calls that wrote, and runs only the others again |

use super::batch::{CommitBatch, Member};
use super::call::{QUEUED_KEYS_MAX, RunEffect};
use super::queue::COMMIT_KEYS_MAX;
use super::{Event, PendingCall, Scheduler};
use crate::fetch::{self, Fetched};
use crate::stats;
use flotilla_commands::{CallReply, Commits, Written};
use flotilla_protocol::request::{Cause, Failure, FailureReason};
use flotilla_types::{
    Expected, Key, KeyHead, NodeId, OperationResult, Outcome, Stored, TransactionResult,
    planted_bug,
};
use std::collections::{BTreeMap, BTreeSet};

type AfterFetch = fn(Box<CommitBatch>, Result<Fetched, Failure>) -> Event;

impl Scheduler {
    pub(super) fn start_batches(&mut self, members: Vec<Member>, result: Commits) {
        let mut batches: Vec<CommitBatch> =
            result.commits.into_iter().map(CommitBatch::new).collect();
        for (member, position) in members.into_iter().zip(result.positions) {
            batches[position].add(member);
        }
        let slots = self.host.slots();
        for mut batch in batches {
            self.queue.begin_commit(&batch.commit.keys);
            let mut shards = Vec::with_capacity(1);
            for shard in batch.commit.keys.iter().map(|key| slots.shard_of(key)) {
                if !shards.contains(&shard) {
                    shards.push(shard);
                }
            }

            let has_tickets = batch.members.iter().all(|member| member.call.ticket.is_some());
            let room = if has_tickets {
                self.check_shards(batch.commit.keys.iter().cloned())
            } else {
                Ok(())
            };
            let room = room.and_then(|()| self.add_to_share(&mut batch));
            batch.began = self.host.now();
            batch.last_arrival = self.queue.last_arrival();
            batch.flight = self.flights.begin(batch.load(), shards, batch.began);
            match room {
                Ok(()) => self.start_batch(Box::new(batch)),
                Err(failure) => self.handle_failure(Box::new(batch), &failure),
            }
        }
    }

    fn start_batch(&mut self, mut batch: Box<CommitBatch>) {
        planted_bug!(self.host, ErrorWithoutChecks, {
            if batch.commit.transaction.is_read_only() && batch.has_error() {
                batch.note_effect(RunEffect::Confirmed);
                return self.handle_success(batch, &[]);
            }
        });
        if let Some(key) = self.premise_without_leader(&batch) {
            return self.wait_for_leader(batch, &key, |call| call.request.calls_function());
        }
        if batch.commit.transaction.keys().next().is_none() {
            batch.late_premises = std::mem::take(&mut batch.commit.premises);
            return self.send(batch);
        }
        let slots = self.host.slots();
        let shard = slots.shard_of(&batch.commit.keys[0]);
        let mut tickets = batch.members.iter().filter_map(|member| member.call.ticket);
        batch.is_local = self.host.leads(shard)
            && batch.commit.transaction.keys().all(|key| slots.shard_of(key) == shard)
            && tickets.all(|ticket| ticket.group == shard.group());
        let Some(batch) = self.place_premises(batch) else { return };
        if !batch.is_local
            && let Some(key) = self.key_without_leader(&batch)
        {
            self.wait_for_leader(batch, &key, |call| call.keys().contains(&key));
        } else if batch.commit.guessed.is_empty() {
            self.send(batch);
        } else {
            self.fetch_guesses(batch);
        }
    }

    /// A call waits only once. Afterwards, the router has the last word.
    fn key_without_leader(&self, batch: &CommitBatch) -> Option<Key> {
        let mut has_leader = self.leader_test();
        let key = batch.commit.keys.iter().find(|key| !has_leader(key))?;
        let mut calls = batch.members.iter().map(|member| &member.call);
        calls.any(|call| !call.has_awaited_leader && call.keys().contains(key)).then(|| key.clone())
    }

    /// The calls that need the key wait for a read of it. The others run again without them.
    fn wait_for_leader(
        &mut self,
        batch: Box<CommitBatch>,
        key: &Key,
        needs_key: impl Fn(&PendingCall) -> bool,
    ) {
        for Member { mut call, .. } in self.end_batch(batch) {
            if needs_key(&call) {
                call.has_awaited_leader = true;
                self.fetch_keys(call, vec![key.clone()]);
            } else {
                self.run_again(call);
            }
        }
    }

    /// Also fetches the declared keys that a wrong guess may have kept the calls from reading.
    fn fetch_guesses(&mut self, batch: Box<CommitBatch>) {
        let calls = batch.members.iter().map(|member| &member.call);
        let mut keys: BTreeSet<Key> = calls.flat_map(|call| call.keys()).cloned().collect();
        let local_store = self.host.local_store();
        let mut has_leader = self.leader_test();
        keys.retain(|key| local_store.clock(key).is_none() && has_leader(key));
        drop(local_store);
        for key in &batch.commit.keys {
            keys.remove(key);
        }
        keys.extend(batch.commit.guessed.iter().cloned());
        self.fetch_for(batch, keys, |_, _| true, Event::GuessesFetched);
    }

    pub(super) fn handle_guesses(
        &mut self,
        mut batch: Box<CommitBatch>,
        rows: Result<Fetched, Failure>,
    ) {
        match rows {
            Ok(rows) if batch.commit.guessed.iter().all(|key| rows.get(key).is_none()) => {
                if !batch.is_large() {
                    drop(self.keep(rows));
                }
                self.send(batch);
            }
            rows => {
                for Member { call, .. } in &mut batch.members {
                    call.note_fetch(batch.commit.guessed.len());
                }
                self.repeat_with(batch, rows);
            }
        }
    }

    fn send(&mut self, mut batch: Box<CommitBatch>) {
        if batch.commit.transaction.keys().next().is_none() {
            return self.confirm(batch, &[]);
        }
        if batch.may_lose_items() {
            return self.repeat_after_departure(batch);
        }
        stats::add(&self.stats.commits, 1);
        if batch.commit.written.len() > COMMIT_KEYS_MAX {
            self.shrink(&mut batch);
        }
        let reply = batch.send(self.host.clone(), &self.options.limits);
        self.spawn(async move { Event::Committed(batch, reply.await) });
    }

    /// Frees memory before the node copies a commit of many rows. Those would only flood the cache,
    /// so it keeps the rows that replace a known version, or whose version a reply may need.
    fn shrink(&self, batch: &mut CommitBatch) {
        let requests = batch.members.iter().map(|member| &member.call.request);
        let first_keys: BTreeSet<Key> = requests.filter_map(|call| call.keys().next()).collect();
        let commit = &mut batch.commit;
        commit
            .written
            .retain(|Written { key, .. }| first_keys.contains(key) || self.cache.contains(key));
        commit.written.shrink_to_fit();
        commit.keys.truncate(COMMIT_KEYS_MAX);
        commit.keys.shrink_to_fit();
        commit.guessed = Vec::new();
    }

    pub(super) fn handle_committed(
        &mut self,
        mut batch: Box<CommitBatch>,
        reply: Result<TransactionResult, Failure>,
    ) {
        match reply {
            Ok(result) if result.succeeded => self.confirm(batch, &result.results),
            Ok(_) => {
                batch.note_effect(RunEffect::Nothing);
                stats::add(&self.stats.conflicts, 1);
                self.check_watches(batch);
            }
            Err(failure @ Failure { reason: FailureReason::TicketRefused { node, .. }, .. }) => {
                batch.note_effect(RunEffect::Nothing);
                self.return_calls_of(node, batch, &failure);
            }
            Err(failure)
                if failure.cause() == Some(Cause::ClientLeft)
                    && failure.outcome == Outcome::NotApplied =>
            {
                batch.note_effect(RunEffect::Nothing);
                self.repeat_after_departure(batch);
            }
            Err(Failure {
                reason: FailureReason::Locked, outcome: Outcome::NotApplied, ..
            }) => {
                batch.note_effect(RunEffect::Nothing);
                self.handle_conflict(batch, Ok(Fetched::default()));
            }
            Err(failure) => {
                if failure.outcome == Outcome::NotApplied {
                    batch.note_effect(RunEffect::Nothing);
                }
                self.handle_failure(batch, &failure);
            }
        }
    }

    /// That node resends the calls that still have a client. Finding the refused one here would
    /// need a commit for each.
    fn return_calls_of(&mut self, node: NodeId, batch: Box<CommitBatch>, failure: &Failure) {
        assert_eq!(failure.outcome, Outcome::NotApplied, "a refused ticket has no effect");
        for Member { call, .. } in self.end_batch(batch) {
            if call.ticket.is_some_and(|ticket| ticket.node == node) {
                self.answer(call, Err(failure.clone()));
            } else {
                self.run_again(call);
            }
        }
    }

    /// Fetches the rows that the next reservation may not bring.
    pub(super) fn fetch_conflict(&mut self, batch: Box<CommitBatch>) {
        let is_small = !batch.is_large()
            && (batch.members.len() > 1 || batch.checks().len() < QUEUED_KEYS_MAX);
        if is_small && batch.findings.as_ref().is_none_or(|last| last.has_all_rows) {
            return self.handle_conflict(batch, Ok(Fetched::default()));
        }
        let keys = batch.checks().iter().map(|check| check.key.clone()).collect();
        // The unchanged rows of a large call may not fit into the cache.
        let known = if batch.is_large() { batch.checks() } else { &[] };
        let known: BTreeMap<Key, Expected> =
            known.iter().map(|check| (check.key.clone(), check.expected.clone())).collect();
        let is_news = move |key: &Key, row: Option<&Stored>| known.get(key) != Some(&state_of(row));
        self.fetch_for(batch, keys, is_news, Event::ConflictFetched);
    }

    /// The checks of its transaction have held.
    pub(super) fn confirm(&mut self, mut batch: Box<CommitBatch>, results: &[OperationResult]) {
        if !batch.late_premises.is_empty() {
            return self.fetch_premises(batch);
        }
        batch.note_effect(RunEffect::Confirmed);
        self.handle_success(batch, results);
    }

    fn handle_success(&mut self, mut batch: Box<CommitBatch>, results: &[OperationResult]) {
        batch.set_versions(results);
        self.pass_on_findings(&mut batch);
        let mut deadlines = results.iter().filter_map(|result| match result {
            OperationResult::Written(_) => None,
            OperationResult::Head(head) => Some(head.expires_at),
            _ => Some(None),
        });
        for written in std::mem::take(&mut batch.commit.written) {
            let version = written.version(results);
            let Written { key, row, old_version, .. } = written;
            if !batch.needs_cache() {
                self.cache.remove(&key);
                continue;
            }
            let stored = row.and_then(|row| {
                let deadline = if row.ttl.is_some() { Some(deadlines.next()??) } else { None };
                let head = KeyHead::of_value(version?, row.tag, &row.value, deadline);
                Some(Stored::new(head, row.value))
            });
            let version = version.or(old_version).unwrap_or_default();
            self.cache.add_committed(&key, stored, version, self.host.now());
        }
        self.await_clients(&batch);
        for Member { call, reply, .. } in self.end_batch(batch) {
            self.answer(call, Ok(reply));
        }
    }

    /// Call this before the batch frees its keys.
    fn await_clients(&mut self, batch: &CommitBatch) {
        let keys = &batch.commit.keys;
        match self.queue.first_waiting_for(keys) {
            // A lone call has no others to share a commit with.
            None if batch.members.len() == 1 => return,
            // The last pass had no room for that call, or it needs other keys too.
            Some(number) if number <= batch.last_arrival => return,
            _ => {}
        }
        let calls = batch.members.iter().map(|member| &member.call);
        let clients = calls.map(|call| (call.request.caller.client, call.keys()));
        let commit_time = self.host.now().saturating_since(batch.began);
        if let Some(wait) = self.returns.begin(clients, keys, commit_time) {
            if wait.keeps_keys {
                self.queue.begin_commit(keys);
            }
            self.after(wait.time, Event::WaitEnded(wait.id));
        }
    }

    pub(super) fn handle_conflict(
        &mut self,
        mut batch: Box<CommitBatch>,
        rows: Result<Fetched, Failure>,
    ) {
        for member in &mut batch.members {
            member.call.note_conflict(&batch.commit.transaction.checks);
        }
        self.repeat_with(batch, rows);
    }

    fn handle_failure(&mut self, batch: Box<CommitBatch>, failure: &Failure) {
        let may_use_reserve = failure.reason == FailureReason::DiskFull
            && !batch.adds_data()
            && !batch.members[0].call.is_alone;
        let is_at_quota = failure.reason == FailureReason::DatabaseFull;
        let may_drain = is_at_quota
            && (batch.commit.drains()
                || batch.commit.has_unread_keys()
                || batch.members[0].call.request.returns_job)
            && !batch.members[0].call.has_met_quota;
        let may_pass_alone = batch.members.len() > 1 || may_use_reserve || may_drain;
        for member in self.end_batch(batch) {
            let has_written = member.has_written();
            let mut call = member.call;
            match failure.outcome {
                Outcome::Unknown if !has_written => {}
                Outcome::NotApplied if may_pass_alone && !call.is_late(self.host.now()) => {
                    call.is_alone = true;
                    call.has_met_quota |= is_at_quota;
                }
                _ => {
                    self.answer_failure(call, failure.clone());
                    continue;
                }
            }
            self.run_again(call);
        }
    }

    fn fetch_for(
        &mut self,
        batch: Box<CommitBatch>,
        keys: BTreeSet<Key>,
        is_needed: impl Fn(&Key, Option<&Stored>) -> bool + 'static,
        event: AfterFetch,
    ) {
        stats::add(&self.stats.fetches, 1);
        let host = self.host.clone();
        let bytes_max = self.options.fetch_bytes_max;
        let mut permit = self.gains.permit();
        self.spawn(async move {
            let deadline = batch.deadline;
            let peeked = if batch.is_large() {
                None
            } else {
                fetch::peek(&*host, &keys, &permit, deadline).await
            };
            let rows = match peeked {
                Some(rows) => Ok(rows),
                None => {
                    fetch::chosen_rows(&*host, keys, is_needed, bytes_max, &mut permit, deadline)
                        .await
                }
            };
            event(batch, rows)
        });
    }

    pub(super) fn repeat_with(&mut self, batch: Box<CommitBatch>, rows: Result<Fetched, Failure>) {
        let pin = match rows.and_then(|rows| self.keep(rows)) {
            Ok(pin) => pin,
            Err(failure) => return self.handle_failure(batch, &failure),
        };
        for Member { mut call, .. } in self.end_batch(batch) {
            call.pins.push(pin.clone());
            self.run_again(call);
        }
    }

    pub(super) fn end_batch(&mut self, batch: Box<CommitBatch>) -> Vec<Member> {
        self.queue.end_commit(&batch.commit.keys);
        self.flights.end(batch.flight);
        let mut members = batch.members;
        // Such a reply is valid even if the commit has failed.
        let is_final = |member: &mut Member| {
            member.call.effect == RunEffect::Confirmed
                && matches!(member.reply, CallReply::WatchFailed)
        };
        for Member { call, reply, .. } in members.extract_if(.., is_final) {
            self.answer(call, Ok(reply));
        }
        members
    }
}

pub(super) fn state_of(row: Option<&Stored>) -> Expected {
    row.map_or(Expected::Exists(false), |stored| Expected::Version(stored.head.version))
}
