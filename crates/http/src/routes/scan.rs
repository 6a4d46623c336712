//! `GET /v1/kv`: one page as JSON, or a stream of lines.
//!
//! A stream requests its next page when the client has read the last one. So a slow client costs
//! the memory of one page, and nothing on the nodes. If a page fails, the last line contains the
//! error and the body ends without its final chunk, so that the client cannot take it for complete.

use super::collection::write_summary;
use crate::HttpServer;
use crate::access::{Caller, forbidden};
use crate::request::HttpRequest;
use crate::response::{Response, problem_of};
use crate::response_body::{Next, Step, StepFuture};
use crate::route::Route;
use flotilla_api::Problem;
use flotilla_api::http::{
    LIMIT_DEFAULT, LIMIT_MAX, NDJSON_CONTENT_TYPE, Pieces, ScanParameters, SharedItem,
    accepts_ndjson, error_line, scan_response,
};
use flotilla_gateway::requests;
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_protocol::scan::{PageFill, ScanItem, ScanPage, ScanRequest};
use flotilla_types::{KeyRange, Permit};
use hyper::StatusCode;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Approximate size of a page. A larger item gets its own page.
const PAGE_BYTES_MAX: u32 = 1 << 20;
/// Items in one page of a stream.
const STREAM_ITEMS_MAX: u32 = 10_000;

pub(super) async fn scan(request: &HttpRequest<'_>) -> Result<Response, Problem> {
    let is_stream = accepts_ndjson(request.accept());
    let parameters =
        ScanParameters::parse(&request.query, if is_stream { u32::MAX } else { LIMIT_MAX })?;
    let response = if is_stream {
        stream(request, parameters).await
    } else {
        page(request.server, parameters, request.timeout).await
    };
    Ok(response.unwrap_or_else(Response::failure))
}

async fn page(
    server: &HttpServer,
    parameters: ScanParameters,
    timeout: Duration,
) -> Result<Response, Failure> {
    let request = ScanRequest {
        range: parameters.range.clone(),
        reverse: parameters.reverse,
        keys_only: parameters.keys_only,
        items_max: parameters.limit.unwrap_or(LIMIT_DEFAULT),
        bytes_max: PAGE_BYTES_MAX,
        fill: if parameters.skips_damaged { PageFill::Readable } else { PageFill::Whole },
    };
    let encode = |page: &ScanPage| {
        let cursor = page.rest.clone().map(|rest| parameters.cursor(rest));
        scan_response(page.items.iter().map(item_of), cursor.as_deref(), write_summary)
    };
    let page = fetch_encoded(server, request, timeout, encode).await?;
    Ok(Response::json_pieces(page.pieces, page.space))
}

/// A page whose memory is reserved.
struct EncodedPage {
    pieces: Pieces,
    space: Permit,
    items: usize,
    rest: Option<KeyRange>,
}

/// A page that does not fit is dropped and read again, so a scan that waits needs no memory.
async fn fetch_encoded(
    server: &HttpServer,
    request: ScanRequest,
    timeout: Duration,
    encode: impl Fn(&ScanPage) -> Pieces,
) -> Result<EncodedPage, Failure> {
    let began = Instant::now();
    let fetch = async || -> Result<EncodedPage, Failure> {
        let time_left = timeout.saturating_sub(began.elapsed());
        let page = fetch_page(server, request.clone(), time_left).await?;
        let pieces = encode(&page);
        let space = server.unread.responses.reserve(pieces.memory_bytes());
        let space = space.ok_or_else(Failure::too_many_unread)?;
        Ok(EncodedPage { pieces, space, items: page.items.len(), rest: page.rest })
    };
    match fetch().await {
        Err(failure) if failure.lacks_space() => {
            Box::pin(server.retry_for_space(began + timeout / 2, fetch)).await
        }
        result => result,
    }
}

/// Waits for the first page, so that an error before it has its own status.
async fn stream(
    request: &HttpRequest<'_>,
    parameters: ScanParameters,
) -> Result<Response, Failure> {
    let server = request.server.clone();
    let caller = request.caller.clone();
    let timeout = request.timeout;
    let request = ScanRequest {
        range: parameters.range,
        reverse: parameters.reverse,
        keys_only: parameters.keys_only,
        items_max: STREAM_ITEMS_MAX,
        bytes_max: PAGE_BYTES_MAX,
        fill: if parameters.skips_damaged { PageFill::Readable } else { PageFill::Shares },
    };
    let lines = Lines {
        server,
        caller,
        request,
        timeout,
        left: parameters.limit.map_or(u64::MAX, u64::from),
    };
    let page = lines.fetch().await?;
    let first: StepFuture = Box::pin(std::future::ready(lines.step(page)));
    Ok(Response {
        content_type: Some(NDJSON_CONTENT_TYPE),
        stream: Some(first),
        close: true,
        ..Response::empty(StatusCode::OK)
    })
}

fn item_of(ScanItem { key, version, tag, value, expires_at }: &ScanItem) -> SharedItem<'_> {
    SharedItem { key, version: *version, tag: *tag, value: value.as_ref(), expires_at: *expires_at }
}

fn encode_lines(page: &ScanPage) -> Pieces {
    let mut pieces = Pieces::default();
    let bytes: usize = page.items.iter().map(|item| item.bytes() + 32).sum();
    pieces.text().reserve(bytes.min(2 * PAGE_BYTES_MAX as usize));
    for item in &page.items {
        item_of(item).write(&mut pieces, write_summary);
        pieces.text().push(b'\n');
    }
    pieces
}

/// The rest of a stream.
struct Lines {
    server: Rc<HttpServer>,
    caller: Option<Rc<Caller>>,
    /// The request for the next page.
    request: ScanRequest,
    timeout: Duration,
    /// Remaining lines up to `?limit=`.
    left: u64,
}

impl Lines {
    async fn fetch(&self) -> Result<EncodedPage, Failure> {
        let items_max = self.left.min(u64::from(self.request.items_max)) as u32;
        let request = ScanRequest { items_max, ..self.request.clone() };
        fetch_encoded(&self.server, request, self.timeout, encode_lines).await
    }

    /// Sends a page and prepares the next step.
    fn step(mut self, page: EncodedPage) -> Step {
        self.server.metrics.count_bytes_out(page.pieces.encoded_bytes());
        self.left -= page.items as u64;
        let next = match page.rest {
            Some(rest) if self.left > 0 => {
                self.request.range = rest;
                Next::Step(Box::pin(self.next()))
            }
            _ => Next::End,
        };
        Step::of_pieces(page.pieces, page.space, next)
    }

    async fn next(self) -> Step {
        let backend = &*self.server.backend;
        let range = &self.request.range;
        if !self.caller.as_ref().is_some_and(|one| one.may_still_read(backend, Route::Scan, range))
        {
            return Step { bytes: error_line(&forbidden()).into(), next: Next::Abort };
        }
        match self.fetch().await {
            Ok(page) => self.step(page),
            Err(failure) => {
                Step { bytes: error_line(&problem_of(failure)).into(), next: Next::Abort }
            }
        }
    }
}

async fn fetch_page(
    server: &HttpServer,
    request: ScanRequest,
    timeout: Duration,
) -> Result<ScanPage, Failure> {
    if timeout.is_zero() {
        return Err(Failure::not_applied(FailureReason::Timeout, "the request ran out of time"));
    }
    server.request(requests::scan(request), timeout).await
}
