//! Handles one request: from its head to the response.

use crate::access::check_password;
use crate::connections::{ConnectionState, Phase};
use crate::request::{HttpRequest, is_write, may_start_later};
use crate::request_body::RequestBody;
use crate::response::{EVENT_STREAM, Response};
use crate::response_body::ResponseBody;
use crate::route::{Route, RouteKind};
use crate::{HttpServer, routes};
use flotilla_api::{ErrorCode, Problem};
use flotilla_gateway::poll_on_behalf_of;
use flotilla_listener::access::REFUSALS_MAX;
use flotilla_listener::audit::AuditLine;
use flotilla_types::Outcome;
use http_body_util::Either;
use hyper::StatusCode;
use hyper::body::Incoming;
use hyper::http::request::Parts;
use std::pin::pin;
use std::rc::Rc;
use std::time::Instant;

/// Serves a request that hyper has parsed.
pub(super) async fn handle(
    server: Rc<HttpServer>,
    connection: Rc<ConnectionState>,
    request: hyper::Request<Incoming>,
) -> hyper::Response<ResponseBody> {
    let (parts, body) = request.into_parts();
    let mut body = RequestBody::new(Either::Left(body));
    let response = respond(&server, &connection, &parts, parts.uri.path(), &mut body).await;
    connection
        .response_lengths
        .borrow_mut()
        .push_back(response.sent_length(&parts.method).unwrap_or(u64::MAX));
    // The response reuses the memory of the request's headers.
    let mut headers = parts.headers;
    headers.clear();
    response.into_hyper(&server.date.borrow(), headers, &connection)
}

/// Executes a request and counts it.
pub(super) async fn respond(
    server: &Rc<HttpServer>,
    connection: &ConnectionState,
    parts: &Parts,
    path: &str,
    body: &mut RequestBody,
) -> Response {
    let began = Instant::now();
    connection.unused_since_ms.set(None);
    connection.head_began_ms.set(None);
    connection.phase.set(Phase::Node);
    let route = Route::of(&parts.method, path);
    let mut request = HttpRequest::new(server, connection, parts, route, began);
    if let Err(Problem { code: ErrorCode::Unauthorized | ErrorCode::NotReady, .. }) = &request
        && let Some(check) = check_password(server, connection, &parts.headers)
    {
        let checked = check.await;
        request = checked
            .and_then(|()| HttpRequest::new(server, connection, parts, route, Instant::now()));
    }
    // The time of a blocking get says nothing about the speed of reads.
    let waits = request.as_ref().is_ok_and(|request| request.query.value("wait").is_some());
    let is_allowed = request.is_ok();
    let result = match request {
        Ok(request) => execute(route, &request, body).await,
        // `EventSource` reconnects after an empty stream, but never after an error.
        Err(Problem { code: ErrorCode::NotReady, .. })
            if route == Route::Watch && may_start_later(parts) =>
        {
            // An empty line would end an event without an id, and erase the id of the client.
            Ok(Response::new(StatusCode::OK, EVENT_STREAM, ": the node is starting\n"))
        }
        Err(problem) => Err(problem),
    };
    let mut response = result.unwrap_or_else(|problem| Response::problem(&problem));
    // Only failed writes have an outcome.
    if response.status.as_u16() < 400 || !is_write(&parts.method) {
        response.outcome = None;
    }
    if !body.is_read() {
        // The rest of the body would be parsed as the next request.
        response.close = true;
        connection.unread.set(true);
    }
    response.close |= server.connections.draining.get();
    let status = response.status.as_u16();
    if status == 401 {
        connection.refusals.set(connection.refusals.get() + 1);
        response.close |= connection.refusals.get() >= REFUSALS_MAX;
    }
    let detail = connection.audit_detail.take();
    let is_audited = matches!(status, 401 | 403) || route.is_administrative() || detail.is_some();
    if is_audited
        && server.backend.starting().is_none()
        && let Some(audit) = &server.options.audit
    {
        let credentials = connection.credentials.borrow();
        let line = AuditLine {
            at_ms: server.clock.now().wall.0,
            user: credentials.as_ref().and_then(|known| known.user(&parts.headers)),
            address: Some(connection.address),
            method: parts.method.to_string(),
            path: path.to_owned(),
            detail,
            status,
            repeated: 0,
        };
        if is_allowed && route.is_administrative() {
            audit.add(line);
        } else {
            audit.add_refusal(line);
        }
    }
    server.metrics.record(
        if waits { RouteKind::Watch } else { route.kind() },
        response.status,
        response.outcome == Some(Outcome::Unknown),
        began.elapsed(),
    );
    // A stream counts its own bytes, and ends its connection.
    server.metrics.count_bytes_out(response.sent_length(&parts.method).unwrap_or(0));
    connection.progress_ms.set(server.connections.now_ms.get());
    connection.phase.set(Phase::Head);
    response
}

/// Runs the route on behalf of its client.
async fn execute(
    route: Route<'_>,
    request: &HttpRequest<'_>,
    body: &mut RequestBody,
) -> Result<Response, Problem> {
    let responding = pin!(routes::respond(route, request, body));
    if request.server.backend.starting().is_some() {
        return responding.await;
    }
    let node = request.gateway();
    request.connection.presence.note_input(node.now());
    poll_on_behalf_of(&*node, Some(request.recipient()), responding).await
}
