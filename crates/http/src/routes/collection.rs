//! Collections in responses: the summary of a head, and the items of a get.
//!
//! A get reads the pages of the head that it has found. So all its items belong to the version in
//! its `ETag`.

use super::{read, rows};
use crate::request::HttpRequest;
use crate::response::{Response, problem_of};
use bytes::Bytes;
use flotilla_api::http::{ItemCursor, ItemParameters, write_json_string};
use flotilla_api::{ErrorCode, Problem};
use flotilla_commands::collections::summarize;
use flotilla_commands::transfer::{Cursor, Item, StreamCursor, write_items};
use flotilla_commands::{CallLimits, Context, NoReplicas};
use flotilla_executor::{purge, read_with};
use flotilla_gateway::requests;
use flotilla_gateway::requests::{Found, Row};
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_types::{
    Condition, FieldTimes, Key, KeyHead, Permit, Stored, Tag, Timestamp, ValueType,
};
use hyper::StatusCode;
use tokio::time::{Instant, timeout_at};

/// Above this size, a get has a cursor, and summaries have no items.
const RESPONSE_BYTES_MAX: usize = 8 << 20;
/// Limits of one command. Only a single item may be larger.
const STEP_ITEMS_MAX: usize = 1_000;
const STEP_BYTES_MAX: usize = 1 << 20;
/// How often a get starts again because the key has changed.
const ATTEMPTS_MAX: usize = 8;

/// Appends the fields `type`, `length` and `items`, as far as the head shows them.
pub(super) fn write_summary(out: &mut Vec<u8>, tag: Tag, head: Option<&Bytes>) {
    out.extend_from_slice(b"\"type\":");
    write_json_string(out, tag.value_type.name());
    // A get reports a head that cannot be decoded.
    let Some(Ok(summary)) = head.map(|head| summarize(tag, head)) else { return };
    out.extend_from_slice(format!(",\"length\":{}", summary.length).as_bytes());
    if let Some(items) = summary.items
        && out.len() < RESPONSE_BYTES_MAX
    {
        out.extend_from_slice(b",\"items\":[");
        write_items(out, &Item::all_of(items));
        out.push(b']');
    }
}

/// The head in the reply to a get, if the key is a collection.
pub(super) fn head_of(found: &Found) -> Option<Stored> {
    found.row.as_ref().filter(|row| row.tag.is_collection()).cloned().map(Row::into_stored)
}

/// The response to a get of a key of any type.
pub(super) async fn response(
    request: &HttpRequest<'_>,
    key: Key,
    mut found: Found,
    condition: &Condition,
) -> Result<Response, Problem> {
    let parameters = ItemParameters::parse(&request.query, &key)?;
    // A get that has waited for a change has the whole timeout left.
    let time = if request.query.value("wait").is_some() {
        request.timeout
    } else {
        request.time_left()?
    };
    let deadline = Instant::now() + time;
    let get_again = async || {
        let time_left = deadline.saturating_duration_since(Instant::now());
        request.server.request(requests::get(key.clone()), time_left).await.map_err(problem_of)
    };
    let time = request.gateway().agreed_time();
    // Later pages and stale gets keep the version that they find.
    if parameters.cursor.is_none() && found.lag_ms.is_none() && needs_purge(&found, time) {
        let _ = timeout_at(deadline, purge(&*request.gateway(), key.clone())).await;
        found = get_again().await?;
    }
    for _ in 0..ATTEMPTS_MAX {
        let head = head_of(&found);
        let response = read::response(found, condition);
        if let Some(cursor) = &parameters.cursor
            && matches!(response.status, StatusCode::OK | StatusCode::NOT_FOUND)
            && response.etag != Some(cursor.version)
        {
            let detail = "the key has changed since the previous page: start without a cursor";
            let problem = Problem::new(ErrorCode::ConditionFailed, detail);
            return Ok(Response::problem(&problem).with_etag(response.etag));
        }
        if parameters.wants_rows && response.status == StatusCode::OK {
            return Ok(rows::response(request, key, head)?.with_etag(response.etag));
        }
        let (Some(head), StatusCode::OK) = (head, response.status) else { return Ok(response) };
        let reader = Reader { request, key: &key, head: &head, deadline, time };
        let body = timeout_at(deadline, reader.read_page(&parameters)).await;
        let body = body.map_err(|_| {
            Problem::new(ErrorCode::Timeout, "the items of the key were not read in time")
        })?;
        if let Some(body) = body? {
            return Ok(Response {
                body,
                content_type: Some("application/json"),
                value_type: Some(head.head.tag.value_type),
                ..response
            });
        }
        found = get_again().await?;
    }
    let detail = "the key changes faster than it can be read: ask for fewer items with ?limit=";
    Err(Problem::new(ErrorCode::ConditionFailed, detail))
}

fn needs_purge(found: &Found, time: Timestamp) -> bool {
    let due = found.row.as_ref().and_then(|row| FieldTimes::of(row.tag, &row.value).due());
    due.is_some_and(|due| due <= time)
}

struct Reader<'a> {
    request: &'a HttpRequest<'a>,
    key: &'a Key,
    head: &'a Stored,
    deadline: Instant,
    /// Fields that had expired by then are left out, also if a full disk has refused the purge.
    time: Timestamp,
}

enum Step {
    Items(Vec<Item>, Option<Cursor>),
    TooLarge,
    Changed,
}

impl Reader<'_> {
    /// `None` if the key has changed meanwhile.
    async fn read_page(&self, parameters: &ItemParameters) -> Result<Option<Bytes>, Problem> {
        let Stored { head: KeyHead { tag, version, .. }, value, .. } = self.head;
        let summary = summarize(*tag, value).map_err(|error| self.damaged(error))?;
        let mut next = match &parameters.cursor {
            Some(cursor) => Some(Cursor::decode(&cursor.position).ok_or_else(|| {
                Problem::new(ErrorCode::BadParameter, "invalid cursor: start without one")
            })?),
            None if parameters.skips_entries && tag.value_type == ValueType::Stream => {
                Some(Cursor::Stream(StreamCursor::GROUPS))
            }
            None => Cursor::start(tag.value_type),
        };
        let step_bytes = if tag.has_pages { STEP_BYTES_MAX } else { value.len() };
        let mut space = self.reserve(step_bytes).await?;
        let name = tag.value_type.name();
        let mut json =
            format!("{{\"type\":\"{name}\",\"length\":{},\"items\":[", summary.length).into_bytes();
        let mut items_left = parameters.limit.map_or(usize::MAX, |limit| limit as usize);
        let mut count = STEP_ITEMS_MAX;
        while let Some(cursor) = &next {
            count = count.min(items_left);
            let (mut items, rest) = match self.read_step(cursor, count).await? {
                Step::Items(items, rest) => (items, rest),
                Step::TooLarge => {
                    count = count.div_ceil(8);
                    continue;
                }
                Step::Changed => return Ok(None),
            };
            items.retain(|item| item.expires_at_ms().is_none_or(|ms| ms > self.time.0));
            let bytes_before = json.len();
            write_items(&mut json, &items);
            if json.len() - bytes_before < STEP_BYTES_MAX / 4 {
                count = STEP_ITEMS_MAX.min(2 * count);
            }
            next = rest;
            items_left = items_left.saturating_sub(items.len());
            let has_space =
                json.len() < RESPONSE_BYTES_MAX && space.resize(json.len() + step_bytes);
            let has_time = Instant::now() + self.request.timeout / 2 < self.deadline;
            if items_left == 0 || !has_space || !has_time {
                break;
            }
        }
        json.extend_from_slice(b"],\"cursor\":");
        match next.map(|next| ItemCursor { version: *version, position: next.encode() }) {
            Some(cursor) => write_json_string(&mut json, &cursor.encode(self.key)),
            None => json.extend_from_slice(b"null"),
        }
        json.extend_from_slice(b"}\n");
        json.shrink_to_fit();
        let space = self.request.server.unread.responses.charge(json.len());
        Ok(Some(space.attach(json.into())))
    }

    async fn reserve(&self, bytes: usize) -> Result<Permit, Problem> {
        let unread = &self.request.server.unread;
        if let Some(space) = unread.responses.reserve(bytes) {
            return Ok(space);
        }
        let attempt = async || unread.responses.reserve(bytes).ok_or_else(Failure::too_many_unread);
        let deadline = self.request.memory_deadline();
        self.request.server.retry_for_space(deadline, attempt).await.map_err(problem_of)
    }

    async fn read_step(&self, cursor: &Cursor, count: usize) -> Result<Step, Problem> {
        let mut limits = CallLimits::default();
        if count > 1 {
            limits.memory_bytes_max = STEP_BYTES_MAX;
            limits.reply_bytes_max = STEP_BYTES_MAX;
        }
        let run = |cx: &mut Context<'_>| cursor.read(cx, self.key, count);
        let gateway = self.request.gateway();
        match read_with(&*gateway, &NoReplicas, &limits, self.key, self.head, run).await {
            Ok(Some((items, rest))) => Ok(Step::Items(items, rest)),
            Ok(None) => Ok(Step::Changed),
            Err(failure) if failure.reason == FailureReason::TooLarge && count > 1 => {
                Ok(Step::TooLarge)
            }
            Err(failure) => Err(problem_of(failure)),
        }
    }

    fn damaged(&self, cause: impl std::fmt::Display) -> Problem {
        Problem::new(ErrorCode::Damaged, format!("cannot read the items of {}: {cause}", self.key))
    }
}
