//! `GET /v1/kv/{key}?rows=true`: the stored rows of a large collection, for exports.

use super::feed_problem;
use crate::HttpServer;
use crate::access::{Caller, forbidden};
use crate::request::HttpRequest;
use crate::response::{Response, problem_of};
use crate::response_body::{Next, Step, StepFuture};
use crate::route::Route;
use bytes::Bytes;
use flotilla_api::{ErrorCode, Problem};
use flotilla_feed::{CollectionCopy, error_block};
use flotilla_protocol::request::Failure;
use flotilla_protocol::watch::Filter;
use flotilla_types::{Key, KeyRange, Pages, Permit, Stored};
use std::rc::Rc;
use std::time::Instant;

/// `head` is `None` for a string or a document.
pub(super) fn response(
    request: &HttpRequest<'_>,
    key: Key,
    head: Option<Stored>,
) -> Result<Response, Problem> {
    let Some(pages) = head.and_then(|stored| Pages::of(stored.head.tag, &stored.value)) else {
        let detail = "the key is not a large collection: get it without rows=true";
        return Err(Problem::new(ErrorCode::WrongType, detail));
    };
    let space = request.server.unread.responses.reserve(2 * CollectionCopy::BLOCK_BYTES);
    let rows = Rows {
        server: Rc::clone(request.server),
        caller: request.caller.clone().ok_or_else(forbidden)?,
        range: Filter::of_key(&key).range(),
        deadline: request.deadline(),
        copy: CollectionCopy::new(request.gateway(), key, pages),
        _space: space.ok_or_else(|| problem_of(Failure::too_many_unread()))?,
    };
    Ok(Response::stream("application/octet-stream", Box::new(rows).step()))
}

struct Rows {
    server: Rc<HttpServer>,
    caller: Rc<Caller>,
    range: KeyRange,
    deadline: Option<Instant>,
    copy: CollectionCopy,
    /// For the next block, and the replies that it is made of.
    _space: Permit,
}

impl Rows {
    fn step(mut self: Box<Self>) -> StepFuture {
        Box::pin(async move {
            let server = Rc::clone(&self.server);
            match server.until(self.deadline, self.next_block()).await.flatten() {
                Ok(bytes) if self.copy.is_done() => Step { bytes, next: Next::End },
                Ok(bytes) => Step { bytes, next: Next::Step(self.step()) },
                Err(problem) => {
                    Step { bytes: error_block(&problem.detail).into(), next: Next::Abort }
                }
            }
        })
    }

    async fn next_block(&mut self) -> Result<Bytes, Problem> {
        let block = self.copy.next_block().await.map_err(feed_problem)?.encode();
        if !self.caller.may_still_read(&*self.server.backend, Route::KvGet(""), &self.range) {
            return Err(forbidden());
        }
        self.server.metrics.count_bytes_out(block.len() as u64);
        Ok(self.server.unread.responses.charge(block.len()).attach(block.into()))
    }
}
