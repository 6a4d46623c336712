//! `GET` and `HEAD /v1/kv/{key}`.

use super::{collection, condition_problem, unexpected};
use crate::http::request::HttpRequest;
use crate::http::response::Response;
use crate::listener::node::Backend;
use crate::runtime::unread_replies::lacks_space;
use flotilla_api::http::Consistency;
use flotilla_api::{ErrorCode, Problem};
use flotilla_protocol::request::{Reply, Request};
use flotilla_types::{Condition, Outcome};
use hyper::StatusCode;

pub(super) async fn get<B: Backend>(
    request: &HttpRequest<'_, B>,
    key: &str,
) -> Result<Response, Problem> {
    let read = parse(request, key)?;
    let condition = request.condition()?;
    let mut reply = request.submit(read)?.await;
    if matches!(&reply, Reply::Failed(failure) if lacks_space(failure)) {
        reply = Box::pin(retry(request, parse(request, key)?)).await;
    }
    let is_paged =
        ["cursor", "limit", "rows"].iter().any(|name| request.query.value(name).is_some());
    if is_paged || collection::head_of(&reply).is_some() {
        return Box::pin(collection::response(request, request.key(key)?, reply, &condition)).await;
    }
    Ok(response(reply, &condition))
}

fn parse<B: Backend>(request: &HttpRequest<'_, B>, key: &str) -> Result<Request, Problem> {
    let key = request.key(key)?;
    Ok(match request.query.consistency()? {
        Consistency::Linearizable => Request::Get { key },
        Consistency::Stale => Request::GetStale { key },
    })
}

/// Repeats a read until there is memory for its value.
async fn retry<B: Backend>(request: &HttpRequest<'_, B>, read: Request) -> Reply {
    let server = request.server;
    let attempt = async || match server.request(read.clone(), request.timeout / 2).await {
        Reply::Failed(failure) => Err(failure),
        reply => Ok(reply),
    };
    server.unread.retry(request.memory_deadline(), attempt).await.unwrap_or_else(Reply::Failed)
}

/// The response to a read, if `condition` allows it.
pub(super) fn response(reply: Reply, condition: &Condition) -> Response {
    match reply {
        Reply::Stale { lag_ms, reply } => {
            Response { lag_ms: Some(lag_ms), ..response(*reply, condition) }
        }
        Reply::Value { version, value, expires_at, .. } => {
            // RFC 9110, section 13.2.2: `If-Match` comes first.
            let if_match = Condition { if_match: condition.if_match.clone(), if_none_match: None };
            let response = if condition.is_always() || condition.holds(Some(version)) {
                // Otherwise a website could run the value as a script.
                let headers = &[("x-content-type-options", "nosniff")];
                Response {
                    headers,
                    ..Response::new(StatusCode::OK, "application/octet-stream", value)
                }
            } else if if_match.holds(Some(version)) {
                Response::empty(StatusCode::NOT_MODIFIED)
            } else {
                Response::problem(&condition_problem())
            };
            Response { expires_at, ..response.with_etag(Some(version)) }
        }
        Reply::Absent if condition.if_match.is_some() => Response::problem(&condition_problem()),
        Reply::Absent => {
            Response::problem(&Problem::new(ErrorCode::KeyAbsent, "there is no such key"))
        }
        other => unexpected(other, Outcome::NotApplied),
    }
}
