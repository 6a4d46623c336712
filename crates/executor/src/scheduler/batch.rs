//! Calls that share a commit, and its request to the node.

use super::PendingCall;
use super::call::{QUEUED_KEYS_MAX, RunEffect};
use super::flights::Load;
use super::reserving::Findings;
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_commands::{CallLimits, CallReply, Commit, Written, reply_not_kept};
use flotilla_gateway::{Gateway, Pending, on_behalf_of, requests};
use flotilla_protocol::request::Failure;
use flotilla_protocol::session::{KEPT_BYTES_MAX, kept_length_max};
use flotilla_protocol::terms::{Relief, Terms};
use flotilla_types::{
    Check, Edit, Instant, KeptReply, Key, Mutation, Operation, OperationResult, Permit, Purpose,
    Transaction, TransactionResult, Version, planted_bug,
};
use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::rc::Rc;

/// The memory of a key's queue and check, which a commit does not count.
const KEY_BYTES: usize = 512;
/// A commit with its replies must fit into one message between nodes.
const COMMIT_BYTES_MAX: usize = 72 << 20;

/// A commit of one call with more memory is large.
pub(super) const SMALL_COMMIT_BYTES_MAX: usize = 1 << 20;

pub(super) struct CommitBatch {
    pub(super) members: Vec<Member>,
    pub(super) commit: Commit,
    /// Its memory, with the replies.
    pub(super) bytes: usize,
    /// The same in the share of slowed writers.
    pub(super) share: Option<Permit>,
    /// Its number in `Flights`.
    pub(super) flight: u64,
    pub(super) began: Instant,
    /// The calls up to this number had arrived by then.
    pub(super) last_arrival: u64,
    /// The latest one of its calls. The node answers for a call whose own has passed.
    pub(super) deadline: Instant,
    /// Whether it has one shard, which this node leads.
    pub(super) is_local: bool,
    /// The premises that a read verifies after its other checks have held.
    pub(super) late_premises: Vec<Check>,
    /// Set if it was sent with a reservation.
    pub(super) findings: Option<Findings>,
}

/// A call that has completed its run.
pub(super) struct Member {
    pub(super) call: Box<PendingCall>,
    pub(super) reply: CallReply,
    /// Among the completed calls of its pass.
    pub(super) position: usize,
}

impl Member {
    pub(super) fn has_written(&self) -> bool {
        matches!(&self.reply, CallReply::Done(answer) if answer.has_written)
    }

    /// The row whose version its reply must have.
    fn versioned_row<'a>(&self, commit: &'a Commit) -> Option<&'a Written> {
        if !self.call.request.is_all_or_nothing {
            return None;
        }
        let key = self.call.request.keys().next()?;
        let written = commit.written.iter().rfind(|one| one.key == key)?;
        (written.writer == self.position && written.row.is_some()).then_some(written)
    }

    fn set_version(&mut self, version: Option<Version>) {
        if let CallReply::Done(answer) = &mut self.reply {
            answer.version = version;
        }
    }

    /// `None` if the call has no ticket, or is safe to repeat.
    fn kept_reply(&self, commit: &Commit, bytes_max: usize) -> Option<KeptReply> {
        let ticket = self.call.ticket.filter(|_| self.has_written())?;
        let key = self.call.request.ticket_key().expect("only a routed call has a ticket");
        let needs_version = self.versioned_row(commit).is_some();
        let body = self.kept_body(commit, bytes_max);
        Some(KeptReply { key, ticket, body, needs_version, covers_commit: false })
    }

    /// The commands may be those of a pipeline, so a short reply must not depend on the others.
    fn kept_body(&self, commit: &Commit, bytes_max: usize) -> Option<Bytes> {
        let bytes_max = bytes_max + self.call.request.commands.len() * size_of::<Value>();
        let body = self.reply.encode();
        // Alone, the reads of a joined call would be repeated after a failover.
        let keeps_all = commit.takes_data || !self.call.request.units.is_empty();
        if body.len() <= KEPT_BYTES_MAX || (keeps_all && body.len() <= bytes_max) {
            return Some(body);
        }
        let mut reply = self.reply.clone();
        let CallReply::Done(answer) = &mut reply else { return None };
        let is_divisible = answer.values.len() > 1 && !self.call.request.is_all_or_nothing;
        let mut encoded = Vec::new();
        let length_of = |value: &Value| {
            encoded.clear();
            value.write(self.call.request.protocol, &mut encoded);
            encoded.len().saturating_sub(size_of::<Value>())
        };
        let lengths: Vec<usize> = answer.values.iter().map(length_of).collect();
        let length_max = kept_length_max(lengths.iter().copied());
        for (value, length) in answer.values.iter_mut().zip(lengths) {
            if length > length_max {
                if !is_divisible {
                    return None;
                }
                *value = reply_not_kept();
            }
        }
        Some(reply.encode()).filter(|body| body.len() <= bytes_max)
    }
}

impl CommitBatch {
    pub(super) fn new(commit: Commit) -> CommitBatch {
        let members = Vec::with_capacity(1);
        let operation_bytes = commit.transaction.then.len() * CallLimits::OPERATION_BYTES;
        let bytes = commit.bytes + operation_bytes.max(commit.keys.len() * KEY_BYTES);
        CommitBatch {
            members,
            commit,
            flight: 0,
            began: Instant::ZERO,
            last_arrival: 0,
            bytes,
            share: None,
            deadline: Instant::ZERO,
            is_local: false,
            late_premises: Vec::new(),
            findings: None,
        }
    }

    pub(super) fn add(&mut self, member: Member) {
        self.deadline = self.deadline.max(member.call.deadline);
        self.members.push(member);
    }

    pub(super) fn is_large(&self) -> bool {
        self.members.len() == 1 && self.bytes > SMALL_COMMIT_BYTES_MAX
    }

    pub(super) fn load(&self) -> Load {
        let call_bytes = self.members.iter().map(|member| member.call.admission.bytes()).sum();
        let large_bytes = if self.is_large() { self.bytes } else { 0 };
        Load { commit_bytes: self.bytes - large_bytes, large_bytes, call_bytes }
    }

    pub(super) fn note_effect(&mut self, effect: RunEffect) {
        for member in &mut self.members {
            member.call.effect = effect;
        }
    }

    pub(super) fn checks(&self) -> &[Check] {
        &self.commit.transaction.checks
    }

    pub(super) fn is_read_only(&self) -> bool {
        self.commit.transaction.is_read_only() && !self.members.iter().any(Member::has_written)
    }

    /// For a batch of one call. A job that a worker returns is not new data.
    pub(super) fn adds_data(&self) -> bool {
        self.commit.adds_data && !self.members[0].call.request.returns_job
    }

    fn is_of_workers(&self) -> bool {
        self.members.iter().all(|member| member.call.request.caller.rights.is_beyond_quota)
    }

    pub(super) fn has_error(&self) -> bool {
        self.members.iter().any(|member| match &member.reply {
            CallReply::Done(answer) => matches!(answer.values.last(), Some(Value::Error(_))),
            reply => matches!(reply, CallReply::Refused(_)),
        })
    }

    /// A local replica has the rows before the reply. But it cannot show the next reservation
    /// whether others have changed them.
    pub(super) fn needs_cache(&self) -> bool {
        !self.is_local || self.findings.is_some()
    }

    /// For the cache, the results end with the head of each written row that has a
    /// deadline. Only its shard knows that exactly.
    pub(super) fn send(
        &mut self,
        gateway: Rc<dyn Gateway>,
        limits: &CallLimits,
    ) -> Pending<Result<TransactionResult, Failure>> {
        let node = &*gateway;
        for writer in self.members.iter_mut().filter(|member| member.has_written()) {
            writer.call.effect = RunEffect::MayHaveWritten;
        }
        let timeout = self.deadline - node.now();
        let mut then = std::mem::take(&mut self.commit.transaction.then);
        planted_bug!(node, MessageBeforeCommit, {
            let messages =
                then.iter().filter(|one| one.key().internal_name(Purpose::Message).is_some());
            let early = Transaction::of(messages.cloned().collect());
            drop(requests::transact(early).send(node, timeout));
        });
        let held = self.members[0].call.held.take();
        let (reservation, findings) = held.map(|held| (held.reservation, held.findings)).unzip();
        self.findings = findings;
        if self.needs_cache() {
            let written = self.commit.written.iter();
            let expiring =
                written.filter(|one| one.row.as_ref().is_some_and(|row| row.ttl.is_some()));
            then.extend(expiring.map(|written| Operation::Head(written.key.clone())));
        }
        planted_bug!(node, TransientKeyIgnored, self.commit.transient.clear());
        let touch = |key| Operation::Write(Mutation::edit(key, Edit::Touch));
        then.extend(self.commit.transient.drain(..).map(touch));
        self.add_replies(&mut then, limits);
        let mut checks = self.checks().to_vec();
        checks.extend(self.members.iter().flat_map(Member::watch_checks));
        checks.append(&mut self.commit.premises);
        // Only a call that was refused asks to pass as a removal or a drain.
        let relief = match &self.members[0].call {
            call if call.is_alone && !self.adds_data() => Relief::Removal,
            call if call.has_met_quota && self.commit.drains() => Relief::Drain,
            _ if self.is_of_workers() => Relief::Worker,
            _ => Relief::None,
        };
        if self.members[0].call.has_met_quota
            && self.commit.has_unread_keys()
            && matches!(relief, Relief::None | Relief::Worker)
        {
            // The first refusal would end the reservation anyway.
            drop(reservation);
            let commit = requests::transact(Transaction { checks, ..Transaction::of(then) })
                .with_relief(relief);
            let send = || commit.send_by_effect(gateway.clone(), None, timeout);
            return Box::pin(on_behalf_of(node, self.recipient(), send));
        }
        // The coordinator takes over if the next reservation would lack keys.
        let needs_coordinator =
            self.members.iter().any(|one| one.call.keys().len() >= QUEUED_KEYS_MAX);
        let is_try = !self.is_local && (then.is_empty() || !needs_coordinator);
        let terms = Terms { relief, is_try, ..Terms::default() };
        let transaction = Transaction { checks, ..Transaction::of(then) };
        on_behalf_of(node, self.recipient(), || match reservation {
            Some(reservation) => reservation.commit(transaction, terms, timeout),
            None => Box::pin(requests::transact(transaction).with_terms(terms).send(node, timeout)),
        })
    }

    /// Adds the tickets and replies of the calls to their writes.
    fn add_replies(&self, then: &mut Vec<Operation>, limits: &CallLimits) {
        let written_bytes: usize = then.iter().map(Operation::data_bytes).sum();
        let room = COMMIT_BYTES_MAX.saturating_sub(written_bytes);
        let bytes_max = room.min(limits.new_bytes_max).max(KEPT_BYTES_MAX);
        let mut writers = self.members.iter().filter(|member| member.has_written());
        let covers_commit = self.is_local && writers.all(|member| member.call.ticket.is_some());
        let keys = &self.commit.keys;
        let all = LazyCell::new(|| BTreeSet::from_iter(keys));
        for member in &self.members {
            if let Some(mut kept) = member.kept_reply(&self.commit, bytes_max) {
                // The commit locks this key. Instead of one that it does not use, it takes its own.
                if !kept.needs_version
                    && keys.first() != Some(&kept.key)
                    && !all.contains(&kept.key)
                {
                    let name = self.members[0].call.seed.to_le_bytes();
                    kept.key = Key::internal(Purpose::Receipt, kept.key.slot(), &name);
                }
                then.push(Operation::Keep(Box::new(KeptReply { covers_commit, ..kept })));
            }
        }
    }

    /// Fills in [`flotilla_commands::Answer::version`].
    pub(super) fn set_versions(&mut self, results: &[OperationResult]) {
        for member in &mut self.members {
            let row = member.versioned_row(&self.commit);
            member.set_version(row.and_then(|row| row.version(results)));
        }
    }
}
