//! `GET /v1/cluster` and `GET /v1/locate/{key}`.

use super::unexpected;
use crate::http::api_01;
use crate::http::request::HttpRequest;
use crate::http::response::Response;
use crate::listener::node::Backend;
use bytes::Bytes;
use flotilla_api::http::{Consistency, decode_key};
use flotilla_api::{ErrorCode, Problem};
use flotilla_protocol::request::{Reply, Request};
use flotilla_types::Outcome;
use hyper::StatusCode;
use std::time::Duration;

/// If the control group's leader does not answer a request for the status in this time, the node
/// shows its own view.
const STATUS_TIME_MAX: Duration = Duration::from_secs(2);

pub(super) async fn status<B: Backend>(request: &HttpRequest<'_, B>) -> Result<Response, Problem> {
    let backend = &request.server.backend;
    let respond = |json: Bytes| {
        let json = match request.server.shared.api_01 {
            Some(_) => api_01::cluster_status(&json)
                .map_err(|error| Problem::new(ErrorCode::Internal, error.to_string()))?,
            None => json,
        };
        Ok(Response::json(StatusCode::OK, json))
    };
    if request.query.consistency()? == Consistency::Stale {
        return respond(backend.cluster_view());
    }
    let reply = request
        .server
        .request(Request::ClusterStatus, request.time_left()?.min(STATUS_TIME_MAX))
        .await;
    match reply {
        Reply::Status(json) => respond(json),
        Reply::Failed(_) => respond(backend.cluster_view()),
        other => Ok(unexpected(other, Outcome::NotApplied)),
    }
}

pub(super) fn locate<B: Backend>(
    request: &HttpRequest<'_, B>,
    key: &str,
) -> Result<Response, Problem> {
    let location = request.server.backend.locate(&decode_key(key)?);
    let json = serde_json::to_vec(&location)
        .map_err(|error| Problem::new(ErrorCode::Internal, error.to_string()))?;
    Ok(Response::json(StatusCode::OK, json))
}
