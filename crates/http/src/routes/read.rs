//! `GET` and `HEAD /v1/kv/{key}`.

use super::{collection, condition_problem};
use crate::request::HttpRequest;
use crate::response::{Response, problem_of};
use flotilla_api::http::Consistency;
use flotilla_api::{ErrorCode, Problem};
use flotilla_gateway::requests::{Found, Row};
use flotilla_gateway::{TypedRequest, requests};
use flotilla_protocol::request::Failure;
use flotilla_types::{Condition, Head, Operation, OperationResult};
use hyper::StatusCode;

pub(super) async fn get(request: &HttpRequest<'_>, key: &str) -> Result<Response, Problem> {
    let read = parse(request, key)?;
    let condition = request.condition()?;
    let is_paged = ["cursor", "groups", "limit", "rows"]
        .iter()
        .any(|name| request.query.value(name).is_some());
    if request.method() == hyper::Method::HEAD
        && !is_paged
        && let Some(response) = Box::pin(head(request, key, &condition)).await?
    {
        return Ok(response);
    }
    let mut found = request.submit(read)?.await;
    if found.as_ref().is_err_and(Failure::lacks_space) {
        found = Box::pin(retry(request, parse(request, key)?)).await;
    }
    let found = found.map_err(problem_of)?;
    if is_paged || found.row.as_ref().is_some_and(|row| row.tag.is_collection()) {
        return Box::pin(collection::response(request, request.key(key)?, found, &condition)).await;
    }
    Ok(response(found, &condition))
}

/// Answers without reading the value. `None` for a collection, or a stale read.
async fn head(
    request: &HttpRequest<'_>,
    key: &str,
    condition: &Condition,
) -> Result<Option<Response>, Problem> {
    if !matches!(request.query.consistency()?, Consistency::Linearizable) {
        return Ok(None);
    }
    let read = requests::run(vec![Operation::Head(request.key(key)?)]);
    let (row, length) = match request.submit(read)?.await.map_err(problem_of)?.results[..] {
        [OperationResult::Head(head)] if head.tag.is_collection() => return Ok(None),
        [OperationResult::Head(Head { version, tag, expires_at, value_bytes, .. })] => {
            (Some(Row { version, tag, value: Default::default(), expires_at }), value_bytes)
        }
        _ => (None, 0),
    };
    let response = response(Found { row, lag_ms: None }, condition);
    let has_value = response.status == StatusCode::OK;
    Ok(Some(if has_value { response.with_unsent_body(length.into()) } else { response }))
}

fn parse(request: &HttpRequest<'_>, key: &str) -> Result<TypedRequest<Found>, Problem> {
    let key = request.key(key)?;
    Ok(match request.query.consistency()? {
        Consistency::Linearizable => requests::get(key),
        Consistency::Stale => requests::get_stale(key),
    })
}

/// Repeats a read until there is memory for its value.
async fn retry(request: &HttpRequest<'_>, read: TypedRequest<Found>) -> Result<Found, Failure> {
    let server = request.server;
    let attempt = async || server.request(read.clone(), request.timeout / 2).await;
    server.retry_for_space(request.memory_deadline(), attempt).await
}

/// The response to a read, if `condition` allows it.
pub(super) fn response(found: Found, condition: &Condition) -> Response {
    let mut response = match found.row {
        Some(Row { version, tag, value, expires_at, .. }) => {
            // RFC 9110, section 13.2.2: `If-Match` comes first.
            let if_match = Condition { if_match: condition.if_match.clone(), if_none_match: None };
            let response = if condition.is_always() || condition.holds(Some(version)) {
                // Otherwise a website could run the value as a script.
                let headers = &[("x-content-type-options", "nosniff")];
                let (value_type, content_type) = if tag.is_document() {
                    (Some(tag.value_type), "application/json")
                } else {
                    (None, "application/octet-stream")
                };
                Response {
                    headers,
                    value_type,
                    ..Response::new(StatusCode::OK, content_type, value)
                }
            } else if if_match.holds(Some(version)) {
                Response::empty(StatusCode::NOT_MODIFIED)
            } else {
                Response::problem(&condition_problem())
            };
            Response { expires_at, ..response.with_etag(Some(version)) }
        }
        None if condition.if_match.is_some() => Response::problem(&condition_problem()),
        None => Response::problem(&Problem::new(ErrorCode::KeyAbsent, "there is no such key")),
    };
    response.lag_ms = found.lag_ms;
    response
}
