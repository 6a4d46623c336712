//! `GET /v1/watch`: server-sent events. `GET /v1/kv/{key}?wait=`: a get that waits for a change.

use super::collection::{self, write_summary};
use super::feed_problem;
use crate::HttpServer;
use crate::access::{Caller, forbidden};
use crate::request::HttpRequest;
use crate::response::{EVENT_STREAM, Response, problem_of};
use crate::response_body::{Next, Step, StepFuture};
use crate::route::Route;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use flotilla_api::http::{Consistency, Pieces, Query, SharedItem};
use flotilla_api::{ErrorCode, Problem};
use flotilla_feed::{Watch, WatchEvent};
use flotilla_gateway::requests;
use flotilla_protocol::watch::{ChangeKind, Filter, KeyChange};
use flotilla_types::{KEY_BYTES_MAX, KeyRange, Permit, Tag};
use hyper::StatusCode;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::{Duration, Instant};

/// Events are written together up to this size. So small ones need no space among the unread
/// replies.
const PART_BYTES: usize = 4 << 10;
const CROWDED_PAUSE: Duration = Duration::from_millis(50);

pub(crate) fn parse_filter(query: &Query) -> Result<Filter, Problem> {
    let (prefix, is_exact) = match (query.value("key"), query.value("prefix")) {
        (Some(key), None) if !key.is_empty() => (key, true),
        (None, prefix) => (prefix.unwrap_or_default(), false),
        _ => {
            return Err(Problem::new(
                ErrorCode::BadParameter,
                "give either a key or a prefix, or neither for all keys",
            ));
        }
    };
    if prefix.len() > KEY_BYTES_MAX {
        return Err(Problem::new(
            ErrorCode::KeyTooLong,
            format!("a key or prefix has up to {KEY_BYTES_MAX} bytes"),
        ));
    }
    Ok(Filter {
        spaces: query.database()?.into(),
        prefix: Bytes::copy_from_slice(prefix),
        is_exact,
        keys_only: query.switch("keys_only")?.unwrap_or(false),
    })
}

pub(super) async fn watch(request: &HttpRequest<'_>) -> Result<Response, Problem> {
    let filter = parse_filter(&request.query)?;
    let id = request.resume_id();
    let caller = request.caller.clone().ok_or_else(forbidden)?;
    let range = filter.range();
    let keys_only = filter.keys_only;
    let watch = match request.query.switch("initial")? {
        Some(true) => Watch::with_list(request.gateway(), filter, id.as_deref()),
        _ => Watch::of_changes(request.gateway(), filter, id.as_deref(), request.time_left()?)
            .await
            .map_err(feed_problem)?,
    };
    request.connection.is_watch.set(true);
    let events = Events {
        server: Rc::clone(request.server),
        caller,
        range,
        keys_only,
        deadline: request.deadline(),
        watch,
        has_ended: false,
    };
    Ok(Response::stream(EVENT_STREAM, Box::new(events).step()))
}

/// The rest of a stream. After any failure it simply ends: the client resumes, and gets the error
/// as a status.
struct Events {
    server: Rc<HttpServer>,
    caller: Rc<Caller>,
    range: KeyRange,
    keys_only: bool,
    deadline: Option<Instant>,
    watch: Watch,
    has_ended: bool,
}

impl Events {
    fn step(mut self: Box<Self>) -> StepFuture {
        Box::pin(async move {
            let server = Rc::clone(&self.server);
            let Ok(Some((pieces, space))) = server.until(self.deadline, self.next_part()).await
            else {
                return Step { bytes: Bytes::new(), next: Next::End };
            };
            server.metrics.count_bytes_out(pieces.encoded_bytes());
            let next = if self.has_ended { Next::End } else { Next::Step(self.step()) };
            Step::of_pieces(pieces, space, next)
        })
    }

    async fn next_part(&mut self) -> Option<(Pieces, Permit)> {
        let budget = &self.server.unread.events;
        let mut next = Some(self.watch.next().await.ok()?);
        let mut pieces = Pieces::default();
        pieces.text().reserve(256);
        while let Some(event) = next.take() {
            // The sweep closes the watches of clients that do not read.
            while matches!(&event, WatchEvent::Change(change) if !budget.has_space(change.bytes()))
            {
                tokio::time::sleep(CROWDED_PAUSE).await;
            }
            self.write(&event, &mut pieces);
            if pieces.memory_bytes() < PART_BYTES {
                match self.watch.try_next() {
                    Ok(event) => next = event,
                    Err(_) => self.has_ended = true,
                }
            }
        }
        if !self.caller.may_still_read(&*self.server.backend, Route::Watch, &self.range) {
            return None;
        }
        let space = budget.charge(pieces.memory_bytes());
        Some((pieces, space))
    }

    fn write(&self, event: &WatchEvent, out: &mut Pieces) {
        let name = match event {
            WatchEvent::Reset => "reset",
            WatchEvent::Synced => "synced",
            WatchEvent::Progress { .. } => "progress",
            WatchEvent::Change(change) => match change.kind {
                ChangeKind::Create | ChangeKind::Update => "put",
                ChangeKind::Deadline => "ttl",
                ChangeKind::Delete | ChangeKind::Evict => "delete",
                ChangeKind::Expire => "expire",
            },
        };
        for part in ["event: ", name, "\ndata: "] {
            out.text().extend_from_slice(part.as_bytes());
        }
        match event {
            WatchEvent::Change(KeyChange { key, version, deadline, tag, value, .. }) => {
                let value = (name == "put" && !self.keys_only).then_some(value);
                let tag = if name == "put" { *tag } else { Tag::STRING };
                let item = SharedItem { key, version: *version, tag, value, expires_at: *deadline };
                item.write(out, write_summary);
            }
            WatchEvent::Progress { unavailable } if !unavailable.is_empty() => {
                out.text().extend(
                    serde_json::json!({"unavailable_shards": unavailable}).to_string().bytes(),
                );
            }
            // Some clients ignore the id of an event without data.
            _ => out.text().extend_from_slice(b"{}"),
        }
        // The id comes last, so that a client never has it without the data.
        for part in ["\nid: ", &BASE64_URL_SAFE_NO_PAD.encode(self.watch.id()), "\n\n"] {
            out.text().extend_from_slice(part.as_bytes());
        }
    }
}

pub(super) async fn get_after_change(
    request: &HttpRequest<'_>,
    key: &str,
    time: Duration,
) -> Result<Response, Problem> {
    let server = request.server;
    let key = request.key(key)?;
    let condition = request.condition()?;
    let deadline = Instant::now() + time;
    if request.query.consistency()? == Consistency::Stale {
        return Err(Problem::new(
            ErrorCode::BadParameter,
            "wait does not work with consistency=stale",
        ));
    }
    let unchanged = if condition.if_none_match.is_some() {
        StatusCode::NOT_MODIFIED
    } else {
        StatusCode::NOT_FOUND
    };
    let filter = Filter::of_key(&key);
    loop {
        // The watch begins before the get, so no change falls between them.
        let mut watch = Watch::of_changes(request.gateway(), filter.clone(), None, request.timeout)
            .await
            .map_err(feed_problem)?;
        let get = server.request(requests::get(key.clone()), request.timeout);
        let found = get.await.map_err(problem_of)?;
        let response = collection::response(request, key.clone(), found, &condition).await?;
        let caller = request.caller.as_ref().ok_or_else(forbidden)?;
        if !caller.may_still_read(&*server.backend, Route::KvGet(""), &filter.range()) {
            return Err(forbidden());
        }
        if response.status != unchanged || Instant::now() >= deadline {
            return Ok(response);
        }
        if !wait_for_change(request, &mut watch, deadline).await? {
            return Ok(response);
        }
    }
}

/// Waits for a change or the deadline. Returns false if the client has closed its side meanwhile.
async fn wait_for_change(
    request: &HttpRequest<'_>,
    watch: &mut Watch,
    deadline: Instant,
) -> Result<bool, Problem> {
    let change = async { while let Ok(WatchEvent::Progress { .. }) = watch.next().await {} };
    let mut change = pin!(tokio::time::timeout_at(deadline.into(), change));
    let presence = &request.connection.presence;
    let change_or_close = poll_fn(|cx| {
        if presence.is_closed() {
            return Poll::Ready(());
        }
        change.as_mut().poll(cx).map(drop)
    });
    let waited = request.server.until(None, change_or_close).await;
    if presence.is_closed() {
        return Ok(false);
    }
    waited?;
    Ok(true)
}
