//! The transaction of a client: split into a part for each shard, with the results merged again.

use super::shared_part::SharedPart;
use super::space::Grant;
use crate::memory::MemoryBudget;
use crate::turn::effect::{ReplyTo, Waiter};
use crate::turn::{Context, FollowUp, Turn};
use flotilla_protocol::age::Age;
use flotilla_protocol::recipient::Recipient;
use flotilla_protocol::request::{Failure, FailureReason, Reply, Request};
use flotilla_protocol::terms::{PackedTerms, ReservationId, Terms};
use flotilla_protocol::transaction::{Part, ShardReply, WAIT_WITH_LOCKS_MAX};
use flotilla_types::{
    ByteSize, GroupId, Instant, Operation, OperationResult, Outcome, Transaction, TransactionResult,
};
use std::ops::Range;
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_128;

/// The space for the values of a branch in the first try: for each get, and at least.
const FIRST_GET_BYTES: usize = 1 << 10;
const FIRST_BYTES_MIN: usize = 16 << 10;
/// How long a transaction of several clients waits for its keys, with so many round trips more.
const SHARED_WAIT_MAX: Duration = Duration::from_millis(100);
const SHARED_WAIT_ROUND_TRIPS: u32 = 8;

#[derive(Debug)]
pub(super) struct Client {
    pub(super) waiter: Waiter,
    /// The participants in rising order, and their parts.
    pub(super) groups: Vec<GroupId>,
    pub(super) parts: Vec<SharedPart>,
    /// The participant of each operation of `otherwise` and of `then`.
    order: [Vec<usize>; 2],
    pub(super) is_read_only: bool,
    /// An attempt met other transactions. Later ones reserve their keys first.
    pub(super) is_contended: bool,
    /// From its first reservation on.
    pub(super) age: Option<Age>,
    /// From the next renewal of its own reservation to the last one.
    pub(super) renewals: Range<Instant>,
    /// An earlier request with the same id may have taken effect.
    pub(super) may_be_repeated: bool,
    /// How often a shard had no leader.
    pub(super) pauses: u32,
    /// The most bytes of values that all parts return.
    pub(super) space: usize,
    /// The most bytes of values that each part has reported for one branch.
    needs: Vec<Option<usize>>,
    pub(super) has_grown: bool,
    pub(super) permit: Option<Grant>,
    /// It waits for space until then.
    pub(super) start_by: Instant,
    /// When its last attempt began, with its reservation.
    pub(super) attempted_at: Instant,
}

/// The number of branches that return values.
fn readers(part: &Part) -> usize {
    [false, true]
        .into_iter()
        .filter(|succeeded| part.transaction.branch(*succeeded).iter().any(Operation::is_get))
        .count()
}

fn value_bytes(results: &[OperationResult]) -> usize {
    let length = |result: &OperationResult| match result {
        OperationResult::Value { value, .. } => value.len(),
        _ => 0,
    };
    results.iter().map(length).sum()
}

fn too_large(limit: usize) -> Failure {
    let size = ByteSize(limit as u64);
    let mut detail = format!("the values in the results exceed {size}: read fewer at once");
    if limit < Transaction::RESULT_BYTES_MAX {
        detail += ", or raise the node's --memory-bytes";
    }
    Failure::not_applied(FailureReason::TooLarge, detail)
}

/// Only a transaction with a request id needs one.
pub(super) fn fingerprint_of(transaction: &Transaction) -> u128 {
    let hash = |_| xxh3_128(&borsh::to_vec(transaction).expect("lengths are below 4 GiB"));
    transaction.request_id.map_or(0, hash)
}

/// Very many gets share the limit of all results.
fn first_get_bytes(transaction: &Transaction, memory: &MemoryBudget) -> usize {
    let gets = transaction.operations().filter(|operation| operation.is_get()).count();
    if gets <= Transaction::OPERATIONS_MAX {
        return FIRST_GET_BYTES;
    }
    FIRST_GET_BYTES.min(memory.result_bytes_max() / gets)
}

/// Takes the participant of each check and operation. Growing lists would waste up to half of their
/// memory.
fn reserve_exactly(parts: &mut [Transaction], checks: impl Iterator<Item = usize>, then: &[usize]) {
    let mut counts = vec![(0, 0); parts.len()];
    for at in checks {
        counts[at].0 += 1;
    }
    for at in then {
        counts[*at].1 += 1;
    }
    for (part, (checks, then)) in parts.iter_mut().zip(counts) {
        part.checks.reserve_exact(checks);
        part.then.reserve_exact(then);
    }
}

fn space_of(parts: &[SharedPart]) -> usize {
    parts.iter().map(|part| readers(part) * part.value_bytes_max as usize).sum()
}

impl Client {
    pub(super) fn new(waiter: Waiter, transaction: Transaction, cx: &Context) -> Client {
        let mut groups: Vec<GroupId> = transaction.keys().map(|key| cx.group_of(key)).collect();
        groups.sort_unstable();
        groups.dedup();
        let is_read_only = transaction.is_read_only();
        let fingerprint = fingerprint_of(&transaction);
        let get_bytes = first_get_bytes(&transaction, &cx.config.memory);
        let Transaction { checks, then, otherwise, request_id } = transaction;

        let mut parts = vec![Transaction { request_id, ..Transaction::default() }; groups.len()];
        let place =
            |key: &_| groups.binary_search(&cx.group_of(key)).expect("each key has a participant");
        let order = [&otherwise, &then].map(|branch| {
            branch.iter().map(|operation| place(operation.key())).collect::<Vec<_>>()
        });
        if checks.len() + then.len() > Transaction::OPERATIONS_MAX {
            reserve_exactly(&mut parts, checks.iter().map(|check| place(&check.key)), &order[1]);
        }
        for check in checks {
            parts[place(&check.key)].checks.push(check);
        }
        for (operation, at) in otherwise.into_iter().zip(&order[0]) {
            parts[*at].otherwise.push(operation);
        }
        for (operation, at) in then.into_iter().zip(&order[1]) {
            parts[*at].then.push(operation);
        }

        let limit = waiter.terms.value_bytes_max.unwrap_or(u32::MAX);
        let part = |transaction: Transaction| {
            let gets = transaction.operations().filter(|operation| operation.is_get()).count();
            Part {
                transaction,
                fingerprint,
                value_bytes_max: limit.min((gets * get_bytes).max(FIRST_BYTES_MIN) as u32),
            }
        };
        let parts: Vec<_> = parts.into_iter().map(part).map(SharedPart::new).collect();
        Client {
            needs: vec![None; parts.len()],
            space: space_of(&parts),
            groups,
            parts,
            order,
            is_read_only,
            is_contended: false,
            age: None,
            renewals: Range::default(),
            may_be_repeated: false,
            pauses: 0,
            has_grown: false,
            permit: None,
            start_by: cx.now.instant + (waiter.expires - cx.now.instant) * 3 / 4,
            attempted_at: cx.now.instant,
            waiter,
        }
    }

    pub(super) fn terms(&self) -> &Terms {
        &self.waiter.terms
    }

    pub(super) fn set_reservation(&mut self, id: Option<ReservationId>) {
        self.waiter.terms.change(|terms| terms.reservation = id);
    }

    /// Sends a step that the router drops if the client has left.
    pub(super) fn send(
        &self,
        task: u64,
        participant: usize,
        request: Request,
        expires: Instant,
        turn: &mut Turn,
    ) {
        let mut waiter = self.waiter.for_step(ReplyTo::Task { task, participant }, expires);
        if !request.is_write() {
            // Only a commit has privileges.
            waiter.terms = PackedTerms::NONE;
        }
        turn.follow_ups.push(FollowUp::Send { waiter, request });
    }

    /// Whether a shard has refused it only to free its other locks, and it has time for another
    /// wait. A key whose holder is stuck refuses at once.
    pub(super) fn may_wait_again(&self, now: Instant) -> bool {
        now >= self.attempted_at + WAIT_WITH_LOCKS_MAX / 2
            && now + 2 * WAIT_WITH_LOCKS_MAX < self.waiter.expires
    }

    /// Whether it joins the plain writes of several clients, and has waited long enough. They then
    /// send their own, so that none waits for the keys of another. A commit of calls has checks,
    /// and its executor would only send it again.
    pub(super) fn must_be_divided(&self, cx: &Context) -> bool {
        let wait_max = cx.plus_round_trips(SHARED_WAIT_MAX, SHARED_WAIT_ROUND_TRIPS);
        matches!(self.waiter.recipient, Some(Recipient::Several(_)))
            && self.waiter.began + wait_max <= cx.now.instant
            && self.parts.iter().all(|part| part.transaction.checks.is_empty())
    }

    pub(super) fn has_many_keys(&self) -> bool {
        let keys: usize = self.parts.iter().map(|part| part.transaction.keys().count()).sum();
        keys > Transaction::OPERATIONS_MAX
    }

    fn has_moved_keys(&self, cx: &Context) -> bool {
        let mut parts = self.groups.iter().zip(&self.parts);
        parts.any(|(group, part)| part.transaction.keys().any(|key| cx.group_of(key) != *group))
    }

    /// The operations of one branch in all parts, in the client's order.
    fn merged_branch(&self, succeeded: bool) -> Vec<Operation> {
        let mut branches: Vec<_> =
            self.parts.iter().map(|part| part.transaction.branch(succeeded).iter()).collect();
        let order = &self.order[usize::from(succeeded)];
        order.iter().filter_map(|at| branches[*at].next().cloned()).collect()
    }

    /// Divides the transaction again if keys have moved to other shards.
    pub(super) fn regroup(mut self, cx: &Context) -> Client {
        if !self.has_moved_keys(cx) {
            return self;
        }
        let mut checks = Vec::new();
        for part in &mut self.parts {
            checks.append(&mut part.transaction.checks);
        }
        let transaction = Transaction {
            checks,
            then: self.merged_branch(true),
            otherwise: self.merged_branch(false),
            request_id: self.parts[0].transaction.request_id,
        };
        let mut client = Client::new(self.waiter, transaction, cx);
        // The order of the checks has changed, but the fingerprint must not.
        for part in &mut client.parts {
            part.fingerprint = self.parts[0].fingerprint;
        }
        Client {
            is_contended: self.is_contended,
            age: self.age,
            may_be_repeated: self.may_be_repeated,
            pauses: self.pauses,
            ..client
        }
    }

    /// Records the size of a participant's values, if its reply shows it.
    pub(super) fn note_size(&mut self, participant: usize, reply: &Reply) {
        let bytes = match reply {
            Reply::Shard(ShardReply::NeedsSpace(bytes)) => *bytes as usize,
            Reply::Shard(
                ShardReply::Prepared(vote) | ShardReply::Read { vote: Some(vote), .. },
            ) => value_bytes(&vote.then).max(value_bytes(&vote.otherwise)),
            _ => return,
        };
        self.needs[participant] = self.needs[participant].max(Some(bytes));
    }

    /// The bytes of values that the participants have reported.
    pub(super) fn known_bytes(&self) -> usize {
        self.needs.iter().flatten().fold(0, |sum, need| sum.saturating_add(*need))
    }

    /// A small budget never makes a single value unreadable.
    fn result_limit(&self, memory: &MemoryBudget) -> usize {
        let operations = self.parts.iter().flat_map(|part| part.transaction.operations());
        let gets = operations.filter(|operation| operation.is_get()).count();
        let limit =
            if gets > 1 { memory.result_bytes_max() } else { Transaction::RESULT_BYTES_MAX };
        self.terms().value_bytes_max.map_or(limit, |own| limit.min(own as usize))
    }

    /// Divides the limit again after a part was refused because it has `refused_bytes` of values.
    /// Each part gets what it needs, and a margin from the rest, so that few tries are enough.
    pub(super) fn grow(
        &mut self,
        refused_bytes: usize,
        memory: &MemoryBudget,
    ) -> Result<(), Failure> {
        if let [only] = &mut self.needs[..] {
            *only = Some(refused_bytes);
        }
        let limit = self.result_limit(memory);
        let spare = limit.checked_sub(self.known_bytes()).ok_or_else(|| too_large(limit))?;
        let reading_parts = self.parts.iter().filter(|part| readers(part) > 0).count();
        let margin_max = spare / reading_parts.max(1);
        let mut has_more = false;
        for (part, need) in self.parts.iter_mut().zip(&self.needs) {
            // Both branches of a part must fit into one message.
            let Some(part_max) = Transaction::RESULT_BYTES_MAX.checked_div(readers(part)) else {
                continue;
            };
            let margin = need.unwrap_or(refused_bytes.saturating_mul(2)).max(FIRST_BYTES_MIN);
            let space = (need.unwrap_or(0) + margin.min(margin_max)).min(part_max);
            has_more |= space >= refused_bytes && space > part.value_bytes_max as usize;
            part.value_bytes_max = space as u32;
        }
        if !has_more {
            return Err(too_large(limit));
        }
        self.space = space_of(&self.parts);
        self.has_grown = true;
        self.permit = None;
        Ok(())
    }

    /// Answers with the results of each participant.
    pub(super) fn succeed(
        self,
        succeeded: bool,
        results: impl Iterator<Item = Vec<OperationResult>>,
        turn: &mut Turn,
    ) {
        let mut results: Vec<_> = results.map(Vec::into_iter).collect();
        let order = &self.order[usize::from(succeeded)];
        let mut merged = Vec::with_capacity(order.len());
        merged.extend(order.iter().map_while(|at| results[*at].next()));
        if merged.len() < order.len() {
            return self.fail(Failure::votes_lost(), turn);
        }
        let result = TransactionResult { succeeded, results: merged };
        if self.is_read_only && result.lacks_values() {
            return self.fail(Failure::votes_lost(), turn);
        }
        self.answer(Reply::Transaction(result), turn);
    }

    pub(super) fn answer(self, mut reply: Reply, turn: &mut Turn) {
        if self.has_grown
            && let Some(permit) = self.permit
            && let Reply::Transaction(result) = &mut reply
        {
            permit.pass_to(&mut result.results);
        }
        turn.answer(self.waiter.to, reply);
    }

    pub(super) fn fail(self, mut failure: Failure, turn: &mut Turn) {
        // The lock may belong to the first request with this id.
        let waits_for_itself = failure.reason == FailureReason::Locked
            && self.parts[0].transaction.request_id.is_some();
        if self.is_read_only {
            failure.outcome = Outcome::NotApplied;
        } else if self.may_be_repeated || waits_for_itself {
            failure = failure.into_timeout();
        }
        turn.answer(self.waiter.to, Reply::Failed(failure));
    }
}
