//! A request with checked headers and query.

use crate::HttpServer;
use crate::access::{Caller, authenticate, check_access};
use crate::connections::{ConnectionState, Phase};
use crate::host::{check_host, find_host, parse_host};
use crate::request_body::{RequestBody, body_stalled};
use crate::response::problem_of;
use crate::route::{Route, RouteKind};
use crate::routes::not_built;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use flotilla_api::http::{Query, decode_key_in, parse_if_match, parse_if_none_match};
use flotilla_api::{ErrorCode, Problem};
use flotilla_gateway::{Gateway, PendingResult, RequestPermit, TypedRequest};
use flotilla_protocol::access::TokenHash;
use flotilla_protocol::recipient::Recipient;
use flotilla_protocol::terms::Relief;
use flotilla_types::{Condition, Key, Permit, RequestId, Space};
use hyper::Method;
use hyper::header::{
    ACCEPT, CONTENT_RANGE, EXPECT, HeaderMap, HeaderName, HeaderValue, IF_MATCH, IF_NONE_MATCH,
    ORIGIN, TRANSFER_ENCODING,
};
use hyper::http::request::Parts;
use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;

pub(super) struct HttpRequest<'a> {
    pub(super) server: &'a Rc<HttpServer>,
    pub(super) query: Query,
    /// `?timeout=`, from the start of the request.
    pub(super) timeout: Duration,
    /// `?db=`.
    pub(super) space: Space,
    /// `None`: only public routes are allowed.
    pub(super) caller: Option<Rc<Caller>>,
    pub(super) connection: &'a ConnectionState,
    parts: &'a Parts,
    began: Instant,
    /// The permit from the body, until the request is submitted.
    permit: Cell<Option<RequestPermit>>,
    lane: Cell<Option<Permit>>,
}

/// Whether the method may change data. Errors of such requests need an outcome.
pub(super) fn is_write(method: &Method) -> bool {
    !matches!(
        *method,
        Method::GET | Method::HEAD | Method::OPTIONS | Method::TRACE | Method::CONNECT
    )
}

/// Whether a watch misses nothing if it begins with its next request.
pub(super) fn may_start_later(parts: &Parts) -> bool {
    let query = Query::parse(parts.uri.query(), Route::Watch.parameters().unwrap_or_default())
        .unwrap_or_default();
    let mut ids = parts
        .headers
        .get(LAST_EVENT_ID)
        .map(HeaderValue::as_bytes)
        .into_iter()
        .chain(query.value("from"));
    matches!(query.switch("initial"), Ok(Some(true))) || ids.any(|id| !id.is_empty())
}

impl<'a> HttpRequest<'a> {
    /// Makes the checks that all routes share.
    pub(super) fn new(
        server: &'a Rc<HttpServer>,
        connection: &'a ConnectionState,
        parts: &'a Parts,
        route: Route<'_>,
        began: Instant,
    ) -> Result<HttpRequest<'a>, Problem> {
        check_site(server, parts, route)?;
        check_transfer_encoding(&parts.headers)?;
        let query = match (route.parameters(), parts.uri.query()) {
            (Some(allowed), query @ Some(_)) => Query::parse(query, allowed)?,
            _ => Query::default(),
        };
        check_idempotency_support(parts, route)?;
        let needs_node =
            !matches!(route.kind(), RouteKind::Probe | RouteKind::Other) || route == Route::Readyz;
        if needs_node && let Some(step) = server.backend.starting() {
            return Err(Problem::new(ErrorCode::NotReady, step));
        }
        let caller = if route.is_public() {
            None
        } else {
            authenticate(server, connection, &parts.headers, began)?
        };
        if let Some((name, token)) = caller.as_ref().and_then(|caller| caller.user.as_ref())
            && server.backend.is_old_token(*token)
        {
            server.options.old_tokens.note_use(name, 1);
        }
        let access = check_access(route, &query, caller.as_deref(), connection.trust);
        if access.is_err() && caller.is_none() && !connection.has_lacked_credentials.replace(true) {
            connection.trust.note_refused_connection();
        }
        access?;
        let timeout = query.timeout()?;
        let space = query.database()?;
        Ok(HttpRequest {
            server,
            query,
            timeout,
            space,
            caller,
            connection,
            parts,
            began,
            permit: Cell::new(None),
            lane: Cell::new(None),
        })
    }

    /// The key in a path, in the database of the request.
    pub(super) fn key(&self, path: &str) -> Result<Key, Problem> {
        decode_key_in(self.space, path)
    }

    /// Passes a request to the node, with the remaining time. Not `async`, because the future would
    /// keep a copy of the request.
    pub(super) fn submit<T>(&self, request: TypedRequest<T>) -> Result<PendingResult<T>, Problem> {
        let permit = self.permit()?;
        let time_left = self.time_left()?;
        Ok(request.with_relief(self.relief()).send_by_effect(
            self.gateway(),
            Some(permit),
            time_left,
        ))
    }

    pub(super) fn relief(&self) -> Relief {
        self.caller.as_ref().map_or(Relief::None, |caller| Relief::of_user(&caller.rights))
    }

    /// The permit of the request, from its body if it has one.
    pub(super) fn permit(&self) -> Result<RequestPermit, Problem> {
        self.permit.take().map_or_else(|| self.server.admission.admit().map_err(problem_of), Ok)
    }

    pub(super) async fn read_body(
        &self,
        body: &mut RequestBody,
        bytes_max: usize,
    ) -> Result<Bytes, Problem> {
        let length = body.length().unwrap_or(bytes_max);
        let node = self.gateway();
        let lane = self.server.admission.lanes.of(self.space, length, &*node);
        if let Some(lane) = lane {
            let time_max = self.memory_deadline().saturating_duration_since(Instant::now());
            Box::pin(lane.wait_for_room(time_max, &*node)).await;
        }
        let has_arrived = body.has_arrived();
        let read = pin!(body.read(
            bytes_max,
            self.memory_deadline(),
            &self.server.admission,
            self.connection
        ));
        let read = match has_arrived {
            true => read.await,
            false => tokio::time::timeout(self.time_left()?, read)
                .await
                .unwrap_or_else(|_| Err(body_stalled())),
        };
        self.connection.phase.set(Phase::Node);
        if !has_arrived {
            self.connection.presence.note_input(node.now());
        }
        let (bytes, permit) = read?;
        self.permit.set(permit);
        self.lane.set(lane.map(|lane| lane.charge(bytes.len())));
        self.server.metrics.count_bytes_in(bytes.len() as u64);
        Ok(bytes)
    }

    pub(super) fn gateway(&self) -> Rc<dyn Gateway> {
        self.server.backend.gateway()
    }

    pub(super) fn recipient(&self) -> Recipient {
        Recipient::Client(self.connection.presence.clone())
    }

    /// The end of a wait for memory. It leaves the node time to execute the request.
    pub(super) fn memory_deadline(&self) -> Instant {
        self.began + self.timeout / 2
    }

    /// The end of a request that has no default timeout.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.query.value("timeout").map(|_| self.began + self.timeout)
    }

    /// The id after which a stream continues. One that is not base64 becomes empty, which is
    /// invalid too.
    pub(super) fn resume_id(&self) -> Option<Vec<u8>> {
        let id =
            self.header(LAST_EVENT_ID).chain(self.query.value("from")).find(|id| !id.is_empty())?;
        Some(BASE64_URL_SAFE_NO_PAD.decode(id).unwrap_or_default())
    }

    /// The remaining part of the timeout.
    pub(super) fn time_left(&self) -> Result<Duration, Problem> {
        let left = self.timeout.checked_sub(self.began.elapsed()).filter(|left| !left.is_zero());
        left.ok_or_else(|| {
            Problem::new(
                ErrorCode::Timeout,
                "the request ran out of time before the node received it",
            )
        })
    }

    /// The caller's token. The control leader checks it again.
    pub(super) fn token(&self) -> Option<TokenHash> {
        self.caller.as_ref()?.user.as_ref().map(|(_, token)| *token)
    }

    /// Puts the request into the audit log, with a detail that its path does not show.
    pub(super) fn audit(&self, detail: String) {
        self.connection.audit_detail.set(Some(detail));
    }

    pub(super) fn method(&self) -> &Method {
        &self.parts.method
    }

    pub(super) fn accept(&self) -> impl Iterator<Item = &[u8]> {
        self.header(ACCEPT)
    }

    /// Whether the client waits for `100 Continue` before it sends the body.
    pub(super) fn expects_continue(&self) -> bool {
        self.parts.headers.contains_key(EXPECT)
    }

    /// Whether the body is only a part of a value (RFC 9110, section 14.5).
    pub(super) fn has_partial_body(&self) -> bool {
        self.parts.headers.contains_key(CONTENT_RANGE)
    }

    pub(super) fn condition(&self) -> Result<Condition, Problem> {
        Ok(Condition {
            if_match: parse_if_match(self.header(IF_MATCH))?,
            if_none_match: parse_if_none_match(self.header(IF_NONE_MATCH))?,
        })
    }

    pub(super) fn request_id(&self) -> Result<Option<RequestId>, Problem> {
        Ok(self.idempotency_key()?.map(|key| RequestId::of(&key)))
    }

    /// The key belongs to its user: others neither see whether it was used, nor can use it up.
    pub(super) fn idempotency_key(&self) -> Result<Option<Vec<u8>>, Problem> {
        let mut fields = self.header(IDEMPOTENCY_KEY);
        let Some(key) = fields.next() else { return Ok(None) };
        if fields.next().is_some() || !(1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.len()) {
            let detail = format!(
                "invalid Idempotency-Key: expected one header with 1 to \
                 {IDEMPOTENCY_KEY_BYTES_MAX} bytes"
            );
            return Err(Problem::new(ErrorCode::BadIdempotencyKey, detail));
        }
        let user = self.caller.as_ref().and_then(|caller| caller.user.as_ref());
        Ok(Some(
            user.map_or_else(|| key.to_vec(), |(name, _)| [name.as_bytes(), b"\0", key].concat()),
        ))
    }

    pub(super) fn header(&self, name: HeaderName) -> impl Iterator<Item = &[u8]> {
        self.parts.headers.get_all(name).into_iter().map(HeaderValue::as_bytes)
    }
}

/// Refuses requests that a website may have sent through a visitor's browser.
fn check_site(server: &HttpServer, parts: &Parts, route: Route<'_>) -> Result<(), Problem> {
    let host = find_host(&parts.uri, parts.version, &parts.headers)?;
    if !host.is_empty() && *server.accepted_host.borrow() != host {
        check_new_host(server, host)?;
        host.clone_into(&mut server.accepted_host.borrow_mut());
    }
    if is_write(&parts.method) {
        check_origin(&parts.headers, host)?;
    }
    // Browsers send no `Origin` for scripts and images.
    let site = parts.headers.get(SEC_FETCH_SITE);
    let is_other_site = site.is_some_and(|site| site == "cross-site" || site == "same-site");
    if is_other_site && !route.is_public() {
        return Err(Problem::new(ErrorCode::CrossOrigin, "other websites may not use this node"));
    }
    Ok(())
}

fn check_new_host(server: &HttpServer, host: &[u8]) -> Result<(), Problem> {
    let names = &server.options.host_names;
    let parsed = parse_host(host)?;
    // A website has no credentials.
    if server.options.require_credentials { Ok(()) } else { check_host(&parsed, names) }
}

/// Ignoring the key could apply a write twice. Requests without a route get a better error later.
fn check_idempotency_support(parts: &Parts, route: Route<'_>) -> Result<(), Problem> {
    let supports_ids = matches!(
        route,
        Route::KvPut(_)
            | Route::KvDelete(_)
            | Route::KvIncrement(_)
            | Route::Batch
            | Route::Transaction
    );
    let has_route = !matches!(route, Route::WrongMethod(_) | Route::Unknown);
    if is_write(&parts.method)
        && has_route
        && !supports_ids
        && parts.headers.contains_key(IDEMPOTENCY_KEY)
    {
        return Err(not_built("the header Idempotency-Key on this route"));
    }
    Ok(())
}

/// hyper removes one layer of chunks. Any other coding would become part of the value.
fn check_transfer_encoding(headers: &HeaderMap) -> Result<(), Problem> {
    let mut codings = headers.get_all(TRANSFER_ENCODING).iter();
    match (codings.next(), codings.next()) {
        (None, _) => Ok(()),
        (Some(coding), None) if coding.as_bytes().eq_ignore_ascii_case(b"chunked") => Ok(()),
        _ => Err(not_built("a Transfer-Encoding other than a single chunked")),
    }
}

/// Refuses writes by websites. `host` is already checked: after DNS rebinding, it would equal the
/// website's origin.
fn check_origin(headers: &HeaderMap, host: &[u8]) -> Result<(), Problem> {
    let Some(origin) = headers.get(ORIGIN) else { return Ok(()) };
    let host = String::from_utf8_lossy(host);
    let authority = [&b"http://"[..], b"https://"]
        .into_iter()
        .find_map(|scheme| origin.as_bytes().strip_prefix(scheme));
    if authority.is_some_and(|authority| authority.eq_ignore_ascii_case(host.as_bytes())) {
        return Ok(());
    }
    let detail = format!(
        "the web page's origin \"{}\" is not the requested host {host:?}: a proxy must pass on \
         the Host header of its client",
        origin.as_bytes().escape_ascii()
    );
    Err(Problem::new(ErrorCode::CrossOrigin, detail))
}
