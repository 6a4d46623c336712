//! `DELETE /v1/kv`: deletes the keys of a range.
//!
//! It is not atomic. If it fails, the response has the number of deleted keys.

use crate::request::HttpRequest;
use crate::response::Response;
use bytes::Bytes;
use flotilla_api::http::parse_range;
use flotilla_api::{ErrorCode, Problem};
use flotilla_gateway::ranges::{self, PartialDelete, TimeLimit};
use hyper::StatusCode;

pub(super) async fn delete_range(request: &HttpRequest<'_>) -> Result<Response, Problem> {
    let unbounded = || {
        Problem::new(
            ErrorCode::BadParameter,
            "prefix, start or end is required: without them, every key would be deleted",
        )
    };
    let range = parse_range(&request.query)?.ok_or_else(unbounded)?;
    if !request.condition()?.is_always() {
        return Err(Problem::new(
            ErrorCode::BadCondition,
            "a range cannot be deleted on a condition",
        ));
    }

    let node = request.gateway();
    let limit = TimeLimit::Until(node.now() + request.timeout);
    Ok(match ranges::delete_range(&*node, &request.server.admission, range, limit).await {
        Ok(deleted) => Response::json(StatusCode::OK, format!("{{\"deleted\":{deleted}}}\n")),
        Err(partial) => failure_response(partial),
    })
}

fn failure_response(partial: PartialDelete) -> Response {
    let outcome = partial.outcome();
    let PartialDelete { deleted, mut failure } = partial;
    failure.outcome = outcome;
    failure.detail = format!("{deleted} keys were deleted, then: {}", failure.detail);
    let mut response = Response::failure(failure);
    let mut json = response.body.trim_ascii_end().to_vec();
    json.pop();
    json.extend_from_slice(format!(",\"deleted\":{deleted}}}\n").as_bytes());
    response.body = Bytes::from(json);
    response
}
