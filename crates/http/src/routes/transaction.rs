//! `POST /v1/txn`: conditions and operations on any keys, atomically.

use super::batch::{absent, lost};
use super::collection::write_summary;
use super::refusal_problem;
use crate::access::forbidden;
use crate::request::HttpRequest;
use crate::request_body::{RequestBody, parse_operations};
use crate::response::Response;
use flotilla_api::http::{BatchResult, parse_transaction, transaction_response};
use flotilla_api::{ErrorCode, Problem};
use flotilla_gateway::requests;
use flotilla_protocol::request::Failure;
use flotilla_types::{
    Change, MutationResult, Operation, OperationResult, Transaction, TransactionResult,
};

/// The node returns about this much for each get without reserving memory until it is sent.
const GET_BYTES: usize = 1 << 10;

pub(super) async fn transaction(
    request: &HttpRequest<'_>,
    body: &mut RequestBody,
) -> Result<Response, Problem> {
    let request_id = request.request_id()?;
    if !request.condition()?.is_always() {
        return Err(Problem::new(
            ErrorCode::BadCondition,
            "a transaction does not support If-Match or If-None-Match: use \"if\" in its body",
        ));
    }
    let value_bytes_max = request.server.options.value_bytes_max;
    let json = request.read_body(body, Transaction::data_bytes_max(value_bytes_max)).await?;
    let mut permit = request.permit()?;
    let parse = || {
        let transaction = parse_transaction(&json, request.space, value_bytes_max)?;
        let count = transaction.checks.len() + transaction.operations().count();
        Ok((transaction, count))
    };
    let mut transaction = parse_operations(&mut permit, request.memory_deadline(), parse).await?;
    drop(json);
    if !request.caller.as_ref().is_some_and(|caller| caller.rights.allows_transaction(&transaction))
    {
        return Err(forbidden());
    }
    // Reads are safe to repeat, and a reader must not fill the table of ids.
    transaction.request_id = request_id.filter(|_| !transaction.is_read_only());
    // Results cannot be refused after the commit. The node reserves memory for large values.
    let budget = &request.server.unread.responses;
    let gets = transaction.operations().filter(|operation| operation.is_get()).count();
    if !budget.has_space(gets * GET_BYTES) {
        return Err(Problem::new(ErrorCode::Overloaded, Failure::too_many_unread().detail));
    }
    let is_delete = |operation: &Operation| {
        operation.mutation().is_some_and(|mutation| mutation.change == Change::Delete)
    };
    let deletes = [false, true]
        .map(|succeeded| transaction.branch(succeeded).iter().map(is_delete).collect::<Vec<_>>());

    let transaction = requests::transact_idempotent(transaction).with_relief(request.relief());
    let reply =
        transaction.send_by_effect(request.gateway(), Some(permit), request.time_left()?).await;
    let TransactionResult { succeeded, results } = match reply {
        Ok(Ok(result)) if result.lacks_values() => {
            return Ok(Response::failure(Failure::reply_not_kept()));
        }
        Ok(result) => result.map_err(refusal_problem)?,
        Err(failure) => return Ok(Response::failure(failure)),
    };
    let results = results
        .into_iter()
        .zip(&deletes[usize::from(succeeded)])
        .map(|(result, is_delete)| result_of(result, *is_delete));
    let pieces = transaction_response(succeeded, &results.collect::<Vec<_>>(), write_summary);
    let space = budget.charge(pieces.memory_bytes());
    Ok(Response::json_pieces(pieces, space))
}

fn result_of(result: OperationResult, is_delete: bool) -> BatchResult {
    match result {
        OperationResult::Absent | OperationResult::AbsentAt(_) => absent(),
        OperationResult::Value { version, tag, value, expires_at } => {
            BatchResult::Value { version, tag, value, expires_at }
        }
        OperationResult::Written(MutationResult::Put { version, created }) => {
            BatchResult::Put { version, created }
        }
        OperationResult::Written(MutationResult::Deleted { deleted }) if is_delete => {
            BatchResult::Deleted { deleted }
        }
        OperationResult::Written(MutationResult::Deleted { .. }) => BatchResult::Expired,
        OperationResult::Written(_) | OperationResult::Head(_) | OperationResult::NotKept => {
            lost(true)
        }
    }
}
