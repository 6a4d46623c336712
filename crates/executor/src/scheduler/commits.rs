//! Commits the groups of a pass, and answers or repeats their calls.
//!
//! | Result | Reaction |
//! |---|---|
//! | succeeded | answers the calls |
//! | a guess or a check was wrong | fetches the keys, and runs the calls again |
//! | not applied | runs each call alone, so that each gets its own result |
//! | a disk is full | likewise, and a call that adds no data may then use the reserve |
//! | unknown | tells that to the calls that wrote, and runs only the others again |

use super::group::{Group, Member};
use super::{Event, Scheduler};
use crate::client::failure_of;
use crate::fetch::{self, Fetched};
use crate::stats;
use flotilla_commands::{Commits, Written};
use flotilla_node::protocol::request::{Failure, FailureReason, Reply};
use flotilla_types::{
    Check, Expected, Key, KeyHead, MutationResult, OperationResult, Outcome, Stored, planted_bug,
};
use std::collections::BTreeSet;

type AfterFetch = fn(Box<Group>, Result<Fetched, Failure>) -> Event;

impl Scheduler {
    pub(super) fn start_groups(&mut self, members: Vec<Member>, result: Commits) {
        let mut groups: Vec<Group> = result.commits.into_iter().map(Group::new).collect();
        for (member, position) in members.into_iter().zip(result.positions) {
            groups[position].add(member);
        }
        for group in groups {
            self.queue.begin_commit(&group.commit.keys);
            self.group_bytes += group.bytes;
            self.start_group(Box::new(group));
        }
    }

    fn start_group(&mut self, mut group: Box<Group>) {
        planted_bug!(self.host, ErrorWithoutChecks, {
            if group.commit.transaction.is_read_only() && group.has_error() {
                return self.handle_success(group, &[]);
            }
        });
        if group.commit.transaction.keys().next().is_none() {
            return self.handle_success(group, &[]);
        }
        let slots = self.host.slots();
        let shard = slots.shard_of(&group.commit.keys[0]);
        group.is_local = self.host.leads(shard)
            && group.commit.transaction.keys().all(|key| slots.shard_of(key) == shard);
        if !group.is_local
            && let Some(key) = self.key_without_leader(&group)
        {
            self.wait_for_leader(group, &key);
        } else if group.commit.guessed.is_empty() {
            self.send(group);
        } else {
            self.fetch_guesses(group);
        }
    }

    /// A call waits only once. Afterwards, the router has the last word.
    fn key_without_leader(&self, group: &Group) -> Option<Key> {
        let mut has_leader = self.leader_test();
        let key = group.commit.keys.iter().find(|key| !has_leader(key))?;
        let mut calls = group.members.iter().map(|member| &member.call);
        calls.any(|call| !call.has_awaited_leader && call.keys().contains(key)).then(|| key.clone())
    }

    /// The calls with the key wait for a read of it. The others run again without them.
    fn wait_for_leader(&mut self, group: Box<Group>, key: &Key) {
        for Member { mut call, .. } in self.end_group(group) {
            if call.keys().contains(key) {
                call.has_awaited_leader = true;
                self.fetch_keys(call, vec![key.clone()]);
            } else {
                self.run_again(call);
            }
        }
    }

    /// Also fetches the declared keys that a wrong guess may have kept the calls from reading.
    fn fetch_guesses(&mut self, group: Box<Group>) {
        let calls = group.members.iter().map(|member| &member.call);
        let mut keys: BTreeSet<Key> = calls.flat_map(|call| call.keys()).cloned().collect();
        let machine = self.host.machine();
        let mut has_leader = self.leader_test();
        keys.retain(|key| machine.clock(key).is_none() && has_leader(key));
        drop(machine);
        for key in &group.commit.keys {
            keys.remove(key);
        }
        keys.extend(group.commit.guessed.iter().cloned());
        self.fetch_for(group, keys, Event::GuessesFetched);
    }

    pub(super) fn handle_guesses(&mut self, group: Box<Group>, rows: Result<Fetched, Failure>) {
        match rows {
            Ok(rows) if group.commit.guessed.iter().all(|key| rows.get(key).is_none()) => {
                drop(self.keep(rows));
                self.send(group);
            }
            rows => self.repeat_with(group, rows),
        }
    }

    fn send(&mut self, mut group: Box<Group>) {
        stats::add(&self.stats.commits, 1);
        let reply = group.send(&*self.host);
        self.spawn(async move { Event::Committed(group, reply.await) });
    }

    pub(super) fn handle_committed(&mut self, group: Box<Group>, reply: Reply) {
        match reply {
            Reply::Transaction(result) if result.succeeded => {
                self.handle_success(group, &result.results);
            }
            Reply::Written(
                result @ (MutationResult::Put { .. } | MutationResult::Deleted { .. }),
            ) => {
                self.handle_success(group, &[OperationResult::Written(result)]);
            }
            Reply::Transaction(_) | Reply::Written(MutationResult::ConditionFailed { .. }) => {
                stats::add(&self.stats.conflicts, 1);
                let keys = group.checks().iter().map(|check| check.key.clone()).collect();
                self.fetch_for(group, keys, Event::ConflictFetched);
            }
            other => self.handle_failure(group, &failure_of(other)),
        }
    }

    fn handle_success(&mut self, mut group: Box<Group>, results: &[OperationResult]) {
        group.set_versions(results);
        let mut deadlines = results.iter().filter_map(|result| match result {
            OperationResult::Written(_) => None,
            OperationResult::Head(head) => Some(head.expires_at),
            _ => Some(None),
        });
        for written in std::mem::take(&mut group.commit.written) {
            let version = written.version(results);
            let Written { key, row, old_version, .. } = written;
            self.contention.note_write(&key, version);
            if group.is_local {
                self.cache.remove(&key);
                continue;
            }
            let stored = row.and_then(|row| {
                let deadline = if row.ttl.is_some() { Some(deadlines.next()??) } else { None };
                let head = KeyHead::of_value(version?, row.tag, &row.value, deadline);
                Some(Stored { head, value: row.value })
            });
            let version = version.or(old_version).unwrap_or_default();
            self.cache.add_committed(&key, stored, version, self.host.now());
        }
        for Member { call, reply, .. } in self.end_group(group) {
            self.answer(call, Ok(reply));
        }
    }

    pub(super) fn handle_conflict(
        &mut self,
        mut group: Box<Group>,
        rows: Result<Fetched, Failure>,
    ) {
        if let Ok(rows) = &rows {
            for Check { key, expected } in group.checks() {
                let version = rows.get(key).map(|stored| stored.head.version);
                if *expected != version.map_or(Expected::Exists(false), Expected::Version) {
                    self.contention.note_conflict(key, version, self.host.now());
                }
            }
        }
        for member in &mut group.members {
            member.call.conflicts += 1;
        }
        self.repeat_with(group, rows);
    }

    fn handle_failure(&mut self, group: Box<Group>, failure: &Failure) {
        let may_use_reserve = failure.reason == FailureReason::DiskFull
            && !group.commit.adds_data
            && !group.members[0].call.is_alone;
        let may_pass_alone = group.members.len() > 1 || may_use_reserve;
        // To avoid a deadlock, the holder of a reservation does not wait for every lock.
        let has_yielded = group.was_reserved && failure.reason == FailureReason::Locked;
        for member in self.end_group(group) {
            let has_written = member.has_written();
            let mut call = member.call;
            planted_bug!(self.host, UnknownCommitRunAgain, {
                if failure.outcome == Outcome::Unknown {
                    self.run_again(call);
                    continue;
                }
            });
            match failure.outcome {
                Outcome::Unknown if !has_written => {}
                Outcome::NotApplied if has_yielded => call.conflicts += 1,
                Outcome::NotApplied if may_pass_alone && !call.is_late(self.host.now()) => {
                    call.is_alone = true;
                }
                _ => {
                    self.answer(call, Err(failure.clone()));
                    continue;
                }
            }
            self.run_again(call);
        }
    }

    fn fetch_for(&mut self, group: Box<Group>, keys: BTreeSet<Key>, event: AfterFetch) {
        stats::add(&self.stats.fetches, 1);
        let host = self.host.clone();
        let bytes_max = self.options.limits.read_bytes_max;
        let mut claim = self.allowance.claim();
        self.spawn(async move {
            let rows = fetch::rows(&*host, keys, bytes_max, &mut claim, group.deadline).await;
            event(group, rows)
        });
    }

    fn repeat_with(&mut self, group: Box<Group>, rows: Result<Fetched, Failure>) {
        let lease = match rows.and_then(|rows| self.keep(rows)) {
            Ok(lease) => lease,
            Err(failure) => return self.handle_failure(group, &failure),
        };
        for Member { mut call, .. } in self.end_group(group) {
            call.leases.push(lease.clone());
            self.run_again(call);
        }
    }

    fn end_group(&mut self, group: Box<Group>) -> Vec<Member> {
        self.queue.end_commit(&group.commit.keys);
        self.group_bytes -= group.bytes;
        group.members
    }
}
