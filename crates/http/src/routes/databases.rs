//! `/v1/databases`: the sizes and limits of databases. A user sees only its own.

use super::admin;
use crate::request::HttpRequest;
use crate::response::Response;
use flotilla_api::http::parse_database;
use flotilla_api::{ErrorCode, Problem};
use flotilla_gateway::{Retry, ranges};
use flotilla_host::metrics::{Exposition, Sample};
use flotilla_protocol::admin::AdminAction;
use flotilla_protocol::databases::{DatabaseStatus, Limit, describe_limit};
use flotilla_types::{ByteSize, DatabaseSet, KeyRange};
use hyper::StatusCode;
use std::time::Duration;

/// How long a change waits until this node lists it.
const SPREAD_TIME_MAX: Duration = Duration::from_secs(1);
const SPREAD_PAUSE: Duration = Duration::from_millis(10);

fn visible(request: &HttpRequest<'_>) -> Vec<DatabaseStatus> {
    request
        .caller
        .as_ref()
        .map_or_else(Vec::new, |caller| request.server.backend.databases(caller.rights.databases))
}

/// `GET /v1/databases`
pub(super) fn list(request: &HttpRequest<'_>) -> Result<Response, Problem> {
    Ok(Response::json(
        StatusCode::OK,
        serde_json::to_vec(&visible(request)).expect("numbers are JSON"),
    ))
}

/// `PUT /v1/databases/{number}`
pub(super) async fn set(request: &HttpRequest<'_>, number: &str) -> Result<Response, Problem> {
    let database = parse_database(number)
        .map_err(|reason| invalid(format!("invalid database {number:?}: {reason}")))?;
    let limit = parse_limit(request)?;
    request.audit(format!("database {}: {}", database.number(), describe_limit(limit)));
    let node = request.gateway();
    let listed = || request.server.backend.databases(DatabaseSet::of(&[database])).pop();
    let is_cache = limit.is_some_and(|limit| limit.is_cache);
    let mut is_cache_allowed = admin::is_set(request, "force")?;
    if is_cache && !is_cache_allowed && !listed().is_some_and(|old| old.cache) {
        let time_limit = ranges::TimeLimit::PerRequest(request.time_left()?);
        let first =
            ranges::KeyPages::new(&*node, KeyRange::all(database), time_limit).next(1).await;
        is_cache_allowed =
            first.map_err(crate::response::problem_of)?.is_none_or(|keys| keys.is_empty());
    }
    let response =
        admin::run(request, AdminAction::SetLimit { database, limit, is_cache_allowed }).await?;
    if response.status == StatusCode::OK {
        let is_listed = async || {
            let status = listed();
            let shows_limit = status.and_then(|status| status.limit()) == limit;
            let may_evict = status.is_some_and(|status| status.may_evict);
            if shows_limit && may_evict == is_cache { Ok(()) } else { Err(()) }
        };
        let _ = Retry {
            is_temporary: |()| true,
            pause: SPREAD_PAUSE,
            until: node.now() + SPREAD_TIME_MAX,
        }
        .run(&*node, is_listed)
        .await;
    }
    Ok(response)
}

fn invalid(detail: impl Into<String>) -> Problem {
    Problem::new(ErrorCode::BadParameter, detail.into())
}

fn parse_limit(request: &HttpRequest<'_>) -> Result<Option<Limit>, Problem> {
    let is_cache = admin::is_set(request, "cache")?;
    let size: ByteSize = match admin::required(request, "bytes_max")? {
        "none" if is_cache => return Err(invalid("a cache needs a size, such as bytes_max=2GiB")),
        "none" => return Ok(None),
        text => text.parse().map_err(invalid)?,
    };
    if !(Limit::BYTES_MIN..=Limit::BYTES_MAX).contains(&size.0) {
        let [least, most] = [Limit::BYTES_MIN, Limit::BYTES_MAX].map(ByteSize);
        return Err(invalid(format!("invalid limit {size}: expected {least} to {most}")));
    }
    Ok(Some(Limit { bytes_max: size.0, is_cache }))
}

/// Each node has the figures of the whole cluster.
pub(super) fn write_metrics(exposition: &mut Exposition, request: &HttpRequest<'_>) {
    let databases = visible(request);
    let mut write_each = |sample: fn(&DatabaseStatus) -> Sample<'static>| {
        for one in &databases {
            exposition.sample(&Sample { labels: &[("db", &one.db.to_string())], ..sample(one) });
        }
    };
    write_each(|one| Sample::gauge("flotilla_database_keys", "Keys of a database.", one.keys));
    write_each(|one| {
        Sample::gauge(
            "flotilla_database_bytes",
            "Bytes of a database, before compression.",
            one.bytes,
        )
    });
    write_each(|one| {
        Sample::gauge(
            "flotilla_database_max_bytes",
            "Limit of a database, or 0.",
            one.bytes_max.unwrap_or(0),
        )
    });
    write_each(|one| {
        Sample::gauge(
            "flotilla_database_allowed_bytes",
            "Limit of a database, or less while a cache gives way on a disk.",
            one.bytes_allowed.unwrap_or(0),
        )
    });
    write_each(|one| {
        Sample::gauge(
            "flotilla_database_is_cache",
            "1 if a database evicts keys at its limit.",
            one.cache.into(),
        )
    });
    write_each(|one| {
        Sample::counter(
            "flotilla_database_evicted_keys_total",
            "Keys that the present shards have evicted.",
            one.evicted_keys,
        )
    });
}
