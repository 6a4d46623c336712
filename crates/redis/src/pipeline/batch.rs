//! Runs members in their order, at one moment: as a transaction if that can have the same results
//! as they have alone, and otherwise as a call.

use super::member::Member;
use crate::calls::{self, Origin};
use crate::error::BatchError;
use crate::multi::{Queued, is_small};
use crate::requests::Tried;
use crate::{Service, Session};
use flotilla_api::redis::Value;
use flotilla_commands::{CallRequest, Invocation, Parsed};
use flotilla_executor::fetch_limit;
use flotilla_gateway::requests;
use flotilla_protocol::request::{Cause, Failure, FailureReason};
use flotilla_protocol::session::KEPT_BYTES_MAX;
use flotilla_protocol::terms::Terms;
use flotilla_types::{Change, Feature, IdMap, Operation, Outcome, Transaction, TransactionResult};

/// A shard may refuse further edits of a transaction one by one, depending on their values.
const EDITS_MAX: usize = 32;
/// Reads of more keys are divided if those keep changing. Together, they would need locks.
const LOCKED_READS_MAX: usize = 256;
/// A call without units keeps only short replies for a failover, so few reads may join it.
const UNKEPT_READS_MAX: usize = 64;

pub(super) struct Batch<'a> {
    pub(super) members: &'a [&'a mut Member],
    /// For its replies. `None` for the only member of a step, which may wait for any space.
    pub(super) space: Option<usize>,
    /// A call of the connection, without commands.
    pub(super) empty_call: &'a CallRequest,
    pub(super) session: &'a Session<'a>,
}

/// A value for each command.
type Values = Result<Vec<Value>, BatchError>;

/// Why a batch runs as a call.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CallReason {
    /// It cannot be a transaction.
    Required,
    LargeValues,
    BusyKeys {
        has_lost: bool,
    },
}

impl Batch<'_> {
    pub(super) async fn run(&self) -> Values {
        let has_plans = self.commands().all(|queued| matches!(queued.parsed, Parsed::Keys(_)));
        if !has_plans || (self.is_joined() && self.has_many_edits()) {
            return Box::pin(self.run_as_call(CallReason::Required)).await;
        }
        let service = self.session.service;
        let limit_before_call = self.limit_before_call();
        let space = self.space.filter(|_| self.has_gets()).map(|bytes| bytes as u32);
        let value_bytes_max = limit_before_call.into_iter().chain(space).min();
        if value_bytes_max.is_some() && !service.node.allows(Feature::Calls) {
            return Err(BatchError::Postponed);
        }
        // A call that only reads chooses by itself where it runs.
        if limit_before_call.is_some() && !self.writes() {
            return Box::pin(self.prefer_call(CallReason::LargeValues)).await;
        }
        let reason = match self.try_as_transaction(value_bytes_max).await {
            Ok(Tried::Done(result)) => return Ok(self.values_of(&result)),
            Ok(Tried::Busy { .. }) if !self.writes() => return Err(BatchError::Postponed),
            Ok(Tried::Busy { has_lost }) => CallReason::BusyKeys { has_lost },
            Err(failure) if is_too_large(&failure) && limit_before_call.is_some() => {
                CallReason::LargeValues
            }
            Err(failure) if is_too_large(&failure) && space.is_some() => {
                return Err(BatchError::Postponed);
            }
            Err(failure) => return Err(failure.into()),
        };
        Box::pin(self.prefer_call(reason)).await
    }

    /// Falls back to a transaction, which has other limits.
    async fn prefer_call(&self, reason: CallReason) -> Values {
        let service = self.session.service;
        match self.run_as_call(reason).await {
            Err(error) if !error.is_refusal_of_call() => Err(error),
            Err(_) if !self.is_whole_step() => Err(BatchError::Postponed),
            Err(_) => {
                let result =
                    Box::pin(service.run_alone(self.transaction().then, self.session.relief))
                        .await?;
                Ok(self.values_of(&result))
            }
            Ok(values) => Ok(values),
        }
    }

    fn commands(&self) -> impl Iterator<Item = &Queued> + Clone {
        self.members.iter().flat_map(|member| member.commands())
    }

    fn operations(&self) -> impl Iterator<Item = &Operation> + Clone {
        self.commands().flat_map(|queued| queued.parsed.operations())
    }

    fn transaction(&self) -> Transaction {
        let mut operations = Vec::with_capacity(self.members.len());
        self.commands().for_each(|queued| operations.extend_from_slice(queued.parsed.operations()));
        Transaction::of(operations)
    }

    /// Whether it has the only member of its step, so that no smaller step could help.
    fn is_whole_step(&self) -> bool {
        self.space.is_none()
    }

    fn is_joined(&self) -> bool {
        self.members.len() > 1
    }

    fn writes(&self) -> bool {
        self.members.iter().any(|member| member.writes)
    }

    fn has_gets(&self) -> bool {
        self.operations().any(Operation::is_get)
    }

    fn has_many_edits(&self) -> bool {
        let edits = || {
            self.operations().filter_map(Operation::mutation).filter(|one| one.as_edit().is_some())
        };
        if edits().count() <= EDITS_MAX {
            return false;
        }
        let slots = self.session.service.node.slots();
        let mut counts: IdMap<_, usize> = IdMap::new();
        for edit in edits() {
            *counts.entry(slots.shard_of(&edit.key)).or_default() += 1;
        }
        counts.values().any(|count| *count > EDITS_MAX)
    }

    /// With larger values, only a call keeps all replies through a failover, or leaves the values
    /// at their leader.
    fn limit_before_call(&self) -> Option<u32> {
        if !self.has_gets() {
            return None;
        }
        let commands = self.commands().map(|queued| queued.command);
        let fetched = fetch_limit(
            &*self.session.service.node,
            commands,
            self.operations().map(Operation::key),
        );
        let kept = (self.is_joined() && self.writes()).then_some(KEPT_BYTES_MAX as u32);
        fetched.into_iter().chain(kept).min()
    }

    async fn try_as_transaction(&self, value_bytes_max: Option<u32>) -> Result<Tried, Failure> {
        let service = self.session.service;
        let transaction = self.transaction();
        let mut terms = Terms { value_bytes_max, ..Terms::default() };
        let shard = self.members[0].shard;
        if shard.is_none() || self.members.iter().any(|member| member.shard != shard) {
            let count = transaction.then.len();
            if self.writes() && (self.is_joined() || is_small(count, transaction.data_bytes())) {
                terms.relief = self.session.relief;
                return Box::pin(service.try_transaction(transaction, terms)).await;
            }
            terms.is_try =
                self.is_joined() && count > LOCKED_READS_MAX && service.node.allows(Feature::Calls);
        }
        let is_try = terms.is_try;
        let request = if terms == Terms::default() {
            requests::run(transaction.then)
        } else {
            requests::transact(transaction).with_terms(terms)
        };
        match service.send(request.with_relief(self.session.relief)).await {
            Err(failure) if is_try && failure.cause() == Some(Cause::KeysInUse) => {
                Ok(Tried::Busy { has_lost: true })
            }
            Err(failure) if failure.lacks_space() && self.is_whole_step() && !self.writes() => {
                Box::pin(service.run_alone(self.transaction().then, self.session.relief))
                    .await
                    .map(Tried::Done)
            }
            result => result.map(Tried::Done),
        }
    }

    fn values_of(&self, result: &TransactionResult) -> Vec<Value> {
        let mut rest = &result.results[..];
        let mut values = Vec::with_capacity(self.members.len());
        for queued in self.commands() {
            let Parsed::Keys(plan) = &queued.parsed else {
                unreachable!("only plans form transactions")
            };
            let own = rest.split_off(..plan.operations.len()).expect("each operation has a result");
            values.push(self.session.service.reply(plan.shape.clone(), own));
        }
        values
    }

    async fn run_as_call(&self, reason: CallReason) -> Values {
        let copy =
            |queued: &Queued| Invocation { command: queued.command, words: queued.words.clone() };
        let mut call = CallRequest {
            commands: self.commands().map(copy).collect(),
            ..self.empty_call.clone()
        };
        call.hints.has_lost = reason == CallReason::BusyKeys { has_lost: true };
        let has_transaction = self.members.iter().any(|member| member.is_transaction());
        if self.writes() && self.session.service.node.allows(Feature::JoinedCalls) {
            call.units = self.units();
        } else if self.writes() && self.is_joined() {
            // Without units, changes are lost to watches. Only the promised order is worth that.
            let needs_executor =
                self.commands().any(|queued| queued.parsed == Parsed::NeedsExecutor);
            let reads = self.members.iter().filter(|member| !member.writes).count();
            if has_transaction || !needs_executor || reads > UNKEPT_READS_MAX {
                return Err(BatchError::Postponed);
            }
        }
        let origin = if has_transaction { Origin::Multi } else { Origin::Pipeline };
        match calls::run(&mut call, origin, self.space, self.session).await {
            // A `MULTI` cannot be divided. As one unit, it needs the least.
            Err(BatchError::Refused(_))
                if !self.is_joined()
                    && reason == CallReason::Required
                    && !call.units.is_empty() =>
            {
                call.units.clear();
                calls::run(&mut call, origin, self.space, self.session).await
            }
            result => result,
        }
    }

    /// A transaction shows each write to watches. So a `MULTI` that could be one has a unit for
    /// each command.
    fn units(&self) -> Vec<u32> {
        let mut units = Vec::new();
        for member in self.members {
            let is_one_unit = member.commands().any(|queued| queued.command.needs_executor());
            if is_one_unit && !self.is_joined() {
                break;
            }
            let first = units.len() as u32;
            let numbers = (first..).take(member.commands().count());
            units.extend(numbers.map(|own| if is_one_unit { first } else { own }));
        }
        units
    }
}

/// Gives the members of a batch their replies. Unless the result is final, those that may succeed
/// in a smaller batch stay open.
pub(super) fn answer(
    members: &mut [&mut Member],
    result: Values,
    is_final: bool,
    service: &Service,
) {
    let error = match result {
        Ok(values) => {
            let mut values = values.into_iter();
            return members.iter_mut().for_each(|one| one.set_reply(one.reply_from(&mut values)));
        }
        Err(error) => error,
    };
    let may_succeed = !is_final && (error.may_succeed_alone(members.len()) || error.lacks_space());
    // Other shards may have space.
    let is_full = error.is_disk_full()
        && members.iter().all(|member| member.shard.is_some() && member.shard == members[0].shard);
    for member in members {
        let mut writes = member.last.parsed.operations().iter().filter_map(Operation::mutation);
        if !may_succeed || (is_full && writes.any(|one| one.change != Change::Delete)) {
            member.set_reply(error.clone().reply(service));
        }
    }
}

fn is_too_large(failure: &Failure) -> bool {
    (failure.reason, failure.outcome) == (FailureReason::TooLarge, Outcome::NotApplied)
}
