//! Builds HTTP responses.

use crate::connections::ConnectionState;
use crate::response_body::{Next, ResponseBody, Step, StepFuture};
use bytes::Bytes;
use flotilla_api::http::{Pieces, write_etag};
use flotilla_api::{
    EXPIRES_HEADER, ErrorCode, LAG_HEADER, OUTCOME_HEADER, PROBLEM_CONTENT_TYPE, Problem,
    TYPE_HEADER,
};
use flotilla_protocol::request::{Cause, Failure, FailureReason};
use flotilla_types::{Outcome, Permit, Timestamp, ValueType, Version};
use hyper::header::{HeaderMap, HeaderValue};
use hyper::{Method, StatusCode};
use std::fmt::NumBuffer;
use std::rc::Rc;

/// Without a charset, some clients decode `text/*` as Latin-1.
pub(super) const EVENT_STREAM: &str = "text/event-stream; charset=utf-8";

pub(super) struct Response {
    pub(super) status: StatusCode,
    pub(super) body: Bytes,
    /// Replaces `body`.
    pub(super) stream: Option<StepFuture>,
    /// Without a length, the connection must close after the stream.
    pub(super) stream_length: Option<u64>,
    pub(super) content_type: Option<&'static str>,
    pub(super) etag: Option<Version>,
    pub(super) expires_at: Option<Timestamp>,
    /// Only for collections.
    pub(super) value_type: Option<ValueType>,
    /// Whether a failed write was applied.
    pub(super) outcome: Option<Outcome>,
    pub(super) allow: Option<&'static str>,
    /// Upper bound for the age of a stale read.
    pub(super) lag_ms: Option<u64>,
    pub(super) retry_after_seconds: Option<u32>,
    /// Further headers, with lowercase names.
    pub(super) headers: &'static [(&'static str, &'static str)],
    pub(super) close: bool,
}

impl Response {
    pub(super) fn new(
        status: StatusCode,
        content_type: &'static str,
        body: impl Into<Bytes>,
    ) -> Response {
        Response { content_type: Some(content_type), body: body.into(), ..Response::empty(status) }
    }

    pub(super) fn empty(status: StatusCode) -> Response {
        Response {
            status,
            body: Bytes::new(),
            stream: None,
            stream_length: None,
            content_type: None,
            etag: None,
            expires_at: None,
            value_type: None,
            outcome: None,
            allow: None,
            lag_ms: None,
            retry_after_seconds: None,
            headers: &[],
            close: false,
        }
    }

    pub(super) fn stream(content_type: &'static str, first: StepFuture) -> Response {
        // Proxies must not buffer it.
        let headers = &[("cache-control", "no-store"), ("x-accel-buffering", "no")];
        Response {
            content_type: Some(content_type),
            stream: Some(first),
            headers,
            close: true,
            ..Response::empty(StatusCode::OK)
        }
    }

    pub(super) fn json(status: StatusCode, body: impl Into<Bytes>) -> Response {
        Response::new(status, "application/json", body)
    }

    /// A 200 response with values. `space` stays reserved until it is written.
    pub(super) fn json_pieces(pieces: Pieces, space: Permit) -> Response {
        let length = pieces.encoded_bytes();
        match Step::of_pieces(pieces, space, Next::End) {
            Step { bytes, next: Next::End } => Response::json(StatusCode::OK, bytes),
            first => Response {
                stream: Some(Box::pin(std::future::ready(first))),
                stream_length: Some(length),
                ..Response::json(StatusCode::OK, Bytes::new())
            },
        }
    }

    /// An error. If the request is a write, it was not applied.
    pub(super) fn problem(problem: &Problem) -> Response {
        let status =
            StatusCode::from_u16(problem.code.status()).expect("all codes have valid statuses");
        Response {
            outcome: Some(Outcome::NotApplied),
            retry_after_seconds: problem.retry_after_seconds,
            // Never `Basic`: browsers would then add the credentials to requests of other websites.
            headers: if status == StatusCode::UNAUTHORIZED {
                &[("www-authenticate", "Bearer")]
            } else {
                &[]
            },
            ..Response::new(status, PROBLEM_CONTENT_TYPE, problem.to_json())
        }
    }

    pub(super) fn failure(failure: Failure) -> Response {
        Response { outcome: Some(failure.outcome), ..Response::problem(&problem_of(failure)) }
    }

    /// For `HEAD`, which states only the length of the body.
    pub(super) fn with_unsent_body(self, length: u64) -> Response {
        let end = std::future::ready(Step { bytes: Default::default(), next: Next::End });
        Response { stream: Some(Box::pin(end)), stream_length: Some(length), ..self }
    }

    pub(super) fn with_etag(mut self, version: Option<Version>) -> Response {
        self.etag = version;
        self
    }

    /// The length of the body that is sent; `None` if it is not known.
    pub(super) fn sent_length(&self, method: &Method) -> Option<u64> {
        match self.stream {
            _ if *method == Method::HEAD || self.status == StatusCode::NOT_MODIFIED => Some(0),
            Some(_) => self.stream_length,
            None => Some(self.body.len() as u64),
        }
    }

    /// Writes the head of a response with a body, as hyper does.
    pub(super) fn write_head(&self, date: &HeaderValue, head: &mut Vec<u8>) {
        let reason = self.status.canonical_reason().unwrap_or_default();
        for part in ["HTTP/1.1 ", self.status.as_str(), " ", reason, "\r\n"] {
            head.extend_from_slice(part.as_bytes());
        }
        let mut add = |name: &str, value: &[u8]| {
            head.extend_from_slice(name.as_bytes());
            head.extend_from_slice(b": ");
            head.extend_from_slice(value);
            head.extend_from_slice(b"\r\n");
        };
        self.for_each_header(date, &mut add);
        add("content-length", self.body.len().format_into(&mut NumBuffer::new()).as_bytes());
        head.extend_from_slice(b"\r\n");
    }

    /// `headers` is empty: only its memory is reused.
    pub(super) fn into_hyper(
        self,
        date: &HeaderValue,
        mut headers: HeaderMap,
        connection: &Rc<ConnectionState>,
    ) -> hyper::Response<ResponseBody> {
        debug_assert!(headers.is_empty());
        self.for_each_header(date, |name, value| {
            headers.insert(
                name,
                HeaderValue::from_bytes(value).expect("our headers are visible ASCII"),
            );
        });
        let body = match self.stream {
            Some(first) => ResponseBody::stream(first, self.stream_length, connection.clone()),
            None => ResponseBody::new(self.body),
        };
        let mut response = hyper::Response::new(body);
        *response.status_mut() = self.status;
        *response.headers_mut() = headers;
        response
    }

    /// Calls `add` with each header, except for the framing of the body.
    fn for_each_header(&self, date: &HeaderValue, mut add: impl FnMut(&'static str, &[u8])) {
        add("date", date.as_bytes());
        if let Some(content_type) = self.content_type {
            add("content-type", content_type.as_bytes());
        }
        if let Some(version) = self.etag {
            let mut tag = Vec::with_capacity(22);
            write_etag(&mut tag, version);
            add("etag", &tag);
        }
        if let Some(deadline) = self.expires_at {
            add(EXPIRES_HEADER, deadline.0.format_into(&mut NumBuffer::new()).as_bytes());
        }
        if let Some(value_type) = self.value_type {
            add(TYPE_HEADER, value_type.name().as_bytes());
        }
        if let Some(outcome) = self.outcome {
            add(OUTCOME_HEADER, outcome.as_str().as_bytes());
        }
        if let Some(allow) = self.allow {
            add("allow", allow.as_bytes());
        }
        if let Some(lag_ms) = self.lag_ms {
            add(LAG_HEADER, lag_ms.format_into(&mut NumBuffer::new()).as_bytes());
        }
        if let Some(seconds) = self.retry_after_seconds {
            add("retry-after", seconds.format_into(&mut NumBuffer::new()).as_bytes());
        }
        for (name, value) in self.headers {
            add(name, value.as_bytes());
        }
        if self.close {
            add("connection", b"close");
        }
    }
}

/// Converts a failure of the node, without its outcome.
pub(super) fn problem_of(failure: Failure) -> Problem {
    let cause = failure.cause();
    let Failure { reason, detail, .. } = failure;
    let code = match reason {
        _ if cause == Some(Cause::WrongReply) => ErrorCode::Internal,
        _ if cause == Some(Cause::ClientLeft) => ErrorCode::NoQuorum,
        // Only nodes use `NotLeader`. A client should retry, as without a quorum.
        FailureReason::NoQuorum | FailureReason::NotLeader | FailureReason::Moved(_) => {
            ErrorCode::NoQuorum
        }
        FailureReason::Timeout | FailureReason::TicketRefused { .. } => ErrorCode::Timeout,
        FailureReason::Overloaded => ErrorCode::Overloaded,
        FailureReason::DiskFull => ErrorCode::DiskFull,
        FailureReason::DatabaseFull => ErrorCode::DatabaseFull,
        FailureReason::Damaged => ErrorCode::Damaged,
        FailureReason::ShuttingDown => ErrorCode::ShuttingDown,
        FailureReason::Forbidden => ErrorCode::Forbidden,
        FailureReason::Restoring => ErrorCode::Restoring,
        FailureReason::Restored(seconds) => {
            return Problem {
                retry_after_seconds: Some(seconds),
                ..Problem::new(ErrorCode::Restoring, detail)
            };
        }
        FailureReason::Locked => ErrorCode::Locked,
        FailureReason::TooLarge => ErrorCode::TooLarge,
    };
    Problem::new(code, detail)
}

/// An error response as bytes, for connections without a valid request. It has an outcome, because
/// the request may have been a write.
pub(super) fn raw_problem(problem: &Problem) -> Vec<u8> {
    let (json, status) = (problem.to_json(), problem.code.status());
    let reason = StatusCode::from_u16(status)
        .ok()
        .and_then(|status| status.canonical_reason())
        .unwrap_or_default();
    let retry_after = problem
        .retry_after_seconds
        .map_or_else(String::new, |seconds| format!("retry-after: {seconds}\r\n"));
    let head = format!(
        "HTTP/1.1 {status} {reason}\r\ncontent-type: {PROBLEM_CONTENT_TYPE}\r\ncontent-length: \
         {}\r\n{OUTCOME_HEADER}: {}\r\n{retry_after}connection: close\r\n\r\n",
        json.len(),
        Outcome::NotApplied,
    );
    [head.into_bytes(), json].concat()
}
