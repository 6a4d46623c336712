//! `POST /v1/batch`: each write becomes one request to the node. Gets may share one.
//!
//! Operations on the same key run in order, those on different keys in parallel. The operations
//! that arrive in one turn of a shard's leader share one Raft entry. After a write with an unknown
//! outcome, the batch does not write that key again, because the first write may still be applied.
//! With an `Idempotency-Key`, a refused write stops them too: a retry would apply it after them.

mod collections;
mod gets;

use super::collection::write_summary;
use super::{condition_problem, refusal_problem};
use crate::access::{Caller, forbidden};
use crate::request::HttpRequest;
use crate::request_body::{RequestBody, parse_operations};
use crate::response::{Response, problem_of};
use bytes::Bytes;
use flotilla_api::http::{BatchOp, BatchResult, batch_response, parse_batch};
use flotilla_api::{ErrorCode, Problem};
use flotilla_gateway::{Gateway, RequestPermit, TypedRequest, poll_on_behalf_of, requests};
use flotilla_protocol::access::KeyAccess;
use flotilla_protocol::recipient::Recipient;
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_protocol::terms::Relief;
use flotilla_types::{Change, Key, Mutation, MutationResult, Outcome, Permit, RequestId};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Instant;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

/// Keys that a batch works on in parallel.
const CHAINS_MAX: usize = 1_024;

struct Batch {
    node: Rc<dyn Gateway>,
    caller: Rc<Caller>,
    recipient: Recipient,
    /// Each operation takes over its bytes.
    permit: RefCell<RequestPermit>,
    deadline: Instant,
    /// The `Idempotency-Key`. The id of each write is derived from it.
    id: Option<Bytes>,
    gets: Semaphore,
    /// For the values in the response.
    space: RefCell<Permit>,
}

/// The operations on one key, with their places in the batch.
type Chain = Vec<(usize, BatchOp)>;

enum Job {
    Chain(Chain),
    /// Gets in one shard whose keys have no other operation, with their places.
    Gets(Vec<(usize, Key)>),
}

enum JobEnd {
    Results(Vec<(usize, BatchResult)>),
    /// These jobs replace it.
    Divided(Vec<Job>),
}

pub(super) async fn batch(
    request: &HttpRequest<'_>,
    body: &mut RequestBody,
) -> Result<Response, Problem> {
    let id = request.idempotency_key()?.map(Bytes::from);
    if !request.condition()?.is_always() {
        return Err(Problem::new(
            ErrorCode::BadCondition,
            "a batch does not support If-Match or If-None-Match: use if_version in its operations",
        ));
    }
    let value_bytes_max = request.server.options.value_bytes_max;
    // Large enough for a value of the maximum size in base64.
    let json = request.read_body(body, 2 * value_bytes_max).await?;
    let mut permit = request.permit()?;
    let parse = || {
        let ops = parse_batch(&json, request.space, value_bytes_max)?;
        let count = ops.len();
        Ok((ops, count))
    };
    let ops = parse_operations(&mut permit, request.memory_deadline(), parse).await?;
    drop(json);
    collections::check(request, &ops)?;
    let deadline = Instant::now() + request.time_left()?;
    let budget = &request.server.unread.responses;
    let permit = RefCell::new(permit);
    let caller = request.caller.clone().expect("the route is not public");
    let batch = Batch {
        node: request.gateway(),
        caller,
        recipient: request.recipient(),
        permit,
        deadline,
        id,
        gets: Semaphore::new(gets::PARALLEL_MAX),
        space: RefCell::new(budget.charge(0)),
    };
    let results = run(batch, ops).await;
    if results.iter().any(is_forbidden) {
        request.audit("some operations were refused".to_owned());
    }
    let pieces = batch_response(&results, write_summary);
    let space = budget.charge(pieces.memory_bytes());
    Ok(Response::json_pieces(pieces, space))
}

fn is_forbidden(result: &BatchResult) -> bool {
    matches!(result, BatchResult::Failed { problem, .. } if problem.code == ErrorCode::Forbidden)
}

async fn run(batch: Batch, ops: Vec<BatchOp>) -> Vec<BatchResult> {
    let batch = Rc::new(batch);
    let mut results: Vec<BatchResult> = ops.iter().map(|op| lost(op.is_write())).collect();
    let mut jobs = batch.combine_gets(chains_of(ops));
    let mut running = JoinSet::new();
    loop {
        while running.len() < CHAINS_MAX
            && let Some(job) = jobs.pop_front()
        {
            running.spawn_local(batch.clone().run_job(job));
        }
        match running.join_next().await {
            Some(Ok(JobEnd::Results(done))) => {
                for (place, result) in done {
                    results[place] = result;
                }
            }
            Some(Ok(JobEnd::Divided(parts))) => jobs.extend(parts),
            // Its results stay unknown.
            Some(Err(error)) => {
                tracing::error!(%error, "a part of a batch panicked")
            }
            None => return results,
        }
    }
}

/// Groups the operations by key, in the order of each key's first operation.
fn chains_of(ops: Vec<BatchOp>) -> Vec<Chain> {
    let mut chains: Vec<Chain> = Vec::with_capacity(ops.len());
    let mut chain_of_key: BTreeMap<Key, usize> = BTreeMap::new();
    for (place, op) in ops.into_iter().enumerate() {
        let chain = *chain_of_key.entry(op.key().clone()).or_insert(chains.len());
        match chains.get_mut(chain) {
            Some(chain) => chain.push((place, op)),
            None => chains.push(vec![(place, op)]),
        }
    }
    chains
}

impl Batch {
    /// A task does not inherit the recipient of its request.
    async fn run_job(self: Rc<Self>, job: Job) -> JobEnd {
        let work = pin!(async {
            match job {
                Job::Chain(chain) => self.clone().run_chain(chain).await,
                Job::Gets(gets) => self.clone().get_together(gets).await,
            }
        });
        poll_on_behalf_of(&*self.node, Some(self.recipient.clone()), work).await
    }

    async fn run_chain(self: Rc<Self>, chain: Chain) -> JobEnd {
        let mut done = Vec::with_capacity(chain.len());
        let mut stopped_by: Option<ErrorCode> = None;
        for (place, op) in chain {
            let result = match stopped_by {
                Some(code) if op.is_write() => {
                    let detail = "not tried, because an earlier write of this key in the batch \
                                  failed or has an unknown outcome";
                    failed(Problem::new(code, detail), Some(Outcome::NotApplied))
                }
                _ => self.run_one(place, op).await,
            };
            if let BatchResult::Failed { problem, outcome: Some(outcome), .. } = &result {
                // The shard remembers a false condition.
                let retry_applies = self.id.is_some() && problem.code != ErrorCode::ConditionFailed;
                if *outcome == Outcome::Unknown || retry_applies {
                    stopped_by = Some(problem.code);
                }
            }
            done.push((place, result));
        }
        JobEnd::Results(done)
    }

    async fn run_one(&self, place: usize, op: BatchOp) -> BatchResult {
        let is_write = op.is_write();
        let access = if is_write { KeyAccess::Write } else { KeyAccess::Read };
        if !self.caller.rights.allows_key(access, op.key()) {
            return failed(forbidden(), is_write.then_some(Outcome::NotApplied));
        }
        match op {
            BatchOp::Get { key } => Box::pin(self.get(key)).await,
            BatchOp::PutCollection(put) => Box::pin(self.put_collection(*put)).await,
            BatchOp::Write(mutation) => {
                let request_id = self.id.as_ref().map(|id| RequestId::of_part(id, place as u64));
                let is_put = matches!(mutation.change, Change::Put { .. });
                // Unlike a string, a document is written with a deadline that has passed.
                let has_expired = mutation.stores_document()
                    && mutation.deadline().is_some_and(|end| end <= self.node.agreed_time());
                match self.send(requests::write(Mutation { request_id, ..mutation })).await {
                    Ok(MutationResult::Deleted { .. }) if is_put => BatchResult::Expired,
                    Ok(MutationResult::Put { .. }) if has_expired => BatchResult::Expired,
                    Ok(result) => written(result),
                    Err(failure) => failed_write(failure),
                }
            }
        }
    }

    async fn send<T>(&self, request: TypedRequest<T>) -> Result<T, Failure> {
        self.send_until(request, self.deadline).await
    }

    async fn send_until<T>(
        &self,
        request: TypedRequest<T>,
        deadline: Instant,
    ) -> Result<T, Failure> {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            let detail = "the batch ran out of time before this operation started: give a longer \
                          ?timeout=, or send the rest again";
            return Err(Failure::not_applied(FailureReason::Timeout, detail));
        }
        let permit = self.permit.borrow_mut().split(request.request().bytes())?;
        let request = request.with_relief(Relief::of_user(&self.caller.rights));
        request.send_by_effect(self.node.clone(), Some(permit), left).await
    }
}

fn written(result: MutationResult) -> BatchResult {
    match result {
        MutationResult::Put { version, created } => BatchResult::Put { version, created },
        MutationResult::Deleted { deleted } => BatchResult::Deleted { deleted },
        MutationResult::ConditionFailed { present } => BatchResult::Failed {
            problem: condition_problem(),
            outcome: Some(Outcome::NotApplied),
            present,
        },
        MutationResult::Refused(refusal) => {
            failed(refusal_problem(refusal), Some(Outcome::NotApplied))
        }
        MutationResult::Incremented { .. } => lost(true),
    }
}

fn failed_write(failure: Failure) -> BatchResult {
    let outcome = Some(failure.outcome);
    failed(problem_of(failure), outcome)
}

pub(super) fn absent() -> BatchResult {
    failed(Problem::new(ErrorCode::KeyAbsent, "there is no such key"), None)
}

pub(super) fn failed(problem: Problem, outcome: Option<Outcome>) -> BatchResult {
    BatchResult::Failed { problem, outcome, present: None }
}

/// The result of an operation whose reply is missing or wrong, which is a bug.
pub(super) fn lost(is_write: bool) -> BatchResult {
    let problem = problem_of(Failure::wrong_reply(Outcome::Unknown));
    failed(problem, is_write.then_some(Outcome::Unknown))
}
