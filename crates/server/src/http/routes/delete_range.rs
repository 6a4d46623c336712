//! `DELETE /v1/kv`: deletes the keys of a range.
//!
//! Each key is deleted by an ordinary write, so the whole is not atomic. If it fails, the response
//! has the number of deleted keys.

use super::scan::{PAGE_BYTES_MAX, STREAM_ITEMS_MAX, fetch_page};
use crate::http::HttpServer;
use crate::http::request::HttpRequest;
use crate::http::response::Response;
use crate::listener::node::Backend;
use bytes::Bytes;
use flotilla_api::http::parse_range;
use flotilla_api::{ErrorCode, Problem};
use flotilla_protocol::request::{Failure, FailureReason, Reply, Request};
use flotilla_protocol::scan::{PageFill, ScanRequest};
use flotilla_types::{Change, Key, KeyRange, Mutation, MutationResult, Outcome};
use hyper::StatusCode;
use std::rc::Rc;
use std::time::Instant;
use tokio::task::JoinSet;

/// Parallel deletes of one request.
const DELETES_MAX: usize = 64;

pub(super) async fn delete_range<B: Backend>(
    request: &HttpRequest<'_, B>,
) -> Result<Response, Problem> {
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
    let deadline = Instant::now() + request.timeout;
    let mut deletion = Deletion { deleted: 0, failure: None };
    deletion.run(request.server, range, deadline).await;
    Ok(deletion.response())
}

struct Deletion {
    deleted: u64,
    /// The first failure, or the first one with an unknown outcome.
    failure: Option<Failure>,
}

impl Deletion {
    async fn run<B: Backend>(
        &mut self,
        server: &Rc<HttpServer<B>>,
        range: KeyRange,
        deadline: Instant,
    ) {
        let mut rest = Some(range);
        while let Some(range) = rest.take()
            && self.failure.is_none()
        {
            let request = ScanRequest {
                range,
                reverse: false,
                keys_only: true,
                items_max: STREAM_ITEMS_MAX,
                bytes_max: PAGE_BYTES_MAX,
                fill: PageFill::Shares,
            };
            let time_left = deadline.saturating_duration_since(Instant::now());
            match fetch_page(server, request, time_left).await {
                Ok(page) => {
                    self.delete(server, page.items.into_iter().map(|item| item.key), deadline)
                        .await;
                    rest = page.rest;
                }
                Err(failure) => self.failure = Some(failure),
            }
        }
    }

    async fn delete<B: Backend>(
        &mut self,
        server: &Rc<HttpServer<B>>,
        keys: impl Iterator<Item = Key>,
        deadline: Instant,
    ) {
        let mut keys = keys.fuse();
        let mut running = JoinSet::new();
        loop {
            while running.len() < DELETES_MAX
                && self.failure.is_none()
                && let Some(key) = keys.next()
            {
                let server = server.clone();
                let left = deadline.saturating_duration_since(Instant::now());
                if left.is_zero() {
                    self.failure = Some(Failure::not_applied(
                        FailureReason::Timeout,
                        "the request ran out of time",
                    ));
                    break;
                }
                let delete = Request::Write(Mutation::new(key, Change::Delete));
                running.spawn_local(async move { server.request(delete, left).await });
            }
            // After a failure, wait for the deletes in flight, so that the count is right.
            match running.join_next().await {
                Some(Ok(reply)) => self.note(reply),
                Some(Err(error)) => self.note(Reply::Failed(Failure::unknown(
                    FailureReason::Timeout,
                    error.to_string(),
                ))),
                None => return,
            }
        }
    }

    fn note(&mut self, reply: Reply) {
        match reply {
            Reply::Written(MutationResult::Deleted { deleted }) => {
                self.deleted += u64::from(deleted)
            }
            Reply::Failed(failure) => {
                let outcome = self.failure.as_ref().map(|earlier| earlier.outcome);
                if outcome != Some(Outcome::Unknown) {
                    self.failure = Some(failure);
                }
            }
            _ => {}
        }
    }

    fn response(self) -> Response {
        let Some(mut failure) = self.failure else {
            return Response::json(StatusCode::OK, format!("{{\"deleted\":{}}}\n", self.deleted));
        };
        // A part of the range is deleted, so `not-applied` would be wrong.
        if self.deleted > 0 {
            failure.outcome = Outcome::Unknown;
        }
        failure.detail = format!("{} keys were deleted, then: {}", self.deleted, failure.detail);
        let mut response = Response::failure(failure);
        let mut json = response.body.trim_ascii_end().to_vec();
        json.pop();
        json.extend_from_slice(format!(",\"deleted\":{}}}\n", self.deleted).as_bytes());
        response.body = Bytes::from(json);
        response
    }
}
