//! `PUT` and `DELETE /v1/kv/{key}`, and `POST /v1/kv/{key}/incr`.

use super::{condition_problem, refusal_problem};
use crate::request::HttpRequest;
use crate::request_body::RequestBody;
use crate::response::Response;
use flotilla_api::http::{increment_response, put_document, put_response};
use flotilla_api::{ErrorCode, Problem};
use flotilla_gateway::requests;
use flotilla_types::{Change, Key, Mutation, MutationResult, Ttl};
use hyper::StatusCode;

pub(super) async fn put(
    request: &HttpRequest<'_>,
    key: &str,
    body: &mut RequestBody,
) -> Result<Response, Problem> {
    let key = request.key(key)?;
    let condition = request.condition()?;
    let request_id = request.request_id()?;
    let ttl = request.query.ttl()?.map(Ttl::For);
    let is_document = is_document(request)?;
    if request.has_partial_body() {
        return Err(Problem::new(
            ErrorCode::BadBody,
            "a PUT with Content-Range is not a whole value",
        ));
    }
    if request.expects_continue()
        && let Some(refusal) = request.server.backend.refusal_of_put(&key)
    {
        return Ok(Response::failure(refusal));
    }
    let bytes_max = request.server.options.value_bytes_max;
    let change = match request.read_body(body, bytes_max).await? {
        text if is_document => put_document(&text, ttl, bytes_max)?,
        value => Change::Put { value, ttl },
    };
    Ok(write(request, Mutation { key, change, condition, request_id })?.await)
}

/// The `Content-Type` does not count, because programs send it with JSON in strings.
fn is_document(request: &HttpRequest<'_>) -> Result<bool, Problem> {
    match request.query.value("type") {
        None | Some(b"string") => Ok(false),
        Some(b"json") => Ok(true),
        Some(_) => Err(Problem::new(
            ErrorCode::BadParameter,
            "invalid type: expected json or string; a batch writes collections",
        )),
    }
}

pub(super) async fn delete(request: &HttpRequest<'_>, key: &str) -> Result<Response, Problem> {
    let key = request.key(key)?;
    let condition = request.condition()?;
    let request_id = request.request_id()?;
    let mutation = Mutation { key, change: Change::Delete, condition, request_id };
    Ok(write(request, mutation)?.await)
}

pub(super) async fn increment(
    request: &HttpRequest<'_>,
    key: &str,
    body: &RequestBody,
) -> Result<Response, Problem> {
    let key = request.key(key)?;
    let condition = request.condition()?;
    let request_id = request.request_id()?;
    let by = request.query.by()?;
    if !body.is_read() {
        return Err(Problem::new(ErrorCode::BadBody, "an increment takes no body: use ?by=N"));
    }
    let mutation = Mutation { key, change: Change::Increment { by }, condition, request_id };
    Ok(write(request, mutation)?.await)
}

fn write(
    request: &HttpRequest<'_>,
    mutation: Mutation,
) -> Result<impl Future<Output = Response>, Problem> {
    let key = mutation.key.clone();
    let reply = request.submit(requests::write(mutation))?;
    Ok(async move { reply.await.map_or_else(Response::failure, |result| response(result, &key)) })
}

fn response(result: MutationResult, key: &Key) -> Response {
    match result {
        MutationResult::Put { version, created } => {
            let status = if created { StatusCode::CREATED } else { StatusCode::OK };
            Response::json(status, put_response(key, version)).with_etag(Some(version))
        }
        MutationResult::Deleted { deleted: true } => {
            Response::json(StatusCode::OK, "{\"deleted\":true}\n")
        }
        MutationResult::Deleted { deleted: false } => {
            Response::json(StatusCode::OK, "{\"deleted\":false}\n")
        }
        MutationResult::ConditionFailed { present } => {
            Response::problem(&condition_problem()).with_etag(present)
        }
        MutationResult::Incremented { value, version } => {
            Response::json(StatusCode::OK, increment_response(value, version))
                .with_etag(Some(version))
        }
        MutationResult::Refused(refusal) => Response::problem(&refusal_problem(refusal)),
    }
}
