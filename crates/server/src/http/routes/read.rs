//! `GET` and `HEAD /v1/kv/{key}`.

use super::{condition_problem, unexpected};
use crate::http::request::HttpRequest;
use crate::http::response::Response;
use crate::listener::node::Backend;
use flotilla_api::http::{Consistency, decode_key};
use flotilla_api::{ErrorCode, Problem};
use flotilla_node::protocol::request::{Reply, Request};
use flotilla_types::{Condition, Outcome};
use hyper::StatusCode;

pub(super) async fn get<B: Backend>(
    request: &HttpRequest<'_, B>,
    key: &str,
) -> Result<Response, Problem> {
    let key = decode_key(key)?;
    let condition = request.condition()?;
    let read = match request.query.consistency()? {
        Consistency::Linearizable => Request::Get { key },
        Consistency::Stale => Request::GetStale { key },
    };
    Ok(response(request.submit(read)?.await, &condition))
}

/// The response to a read, if `condition` allows it.
pub(super) fn response(reply: Reply, condition: &Condition) -> Response {
    match reply {
        Reply::Stale { lag_ms, reply } => {
            Response { lag_ms: Some(lag_ms), ..response(*reply, condition) }
        }
        Reply::Value { version, value, expires_at } => {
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
