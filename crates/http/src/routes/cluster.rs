//! `GET /v1/cluster`, `GET /v1/cluster/hot-keys` and `GET /v1/locate/{key}`.

use super::indexes::visibility::{keep_visible, sees_all};
use crate::request::HttpRequest;
use crate::response::{Response, problem_of};
use bytes::Bytes;
use flotilla_api::http::{Consistency, decode_key};
use flotilla_api::{ErrorCode, Problem};
use flotilla_gateway::requests;
use flotilla_protocol::call::{Question, Topic};
use flotilla_protocol::report::KeyLoad;
use flotilla_protocol::status::{HotKeyList, HotKeyStatus, ListedHotKey, without_hot_keys};
use flotilla_types::Space;
use hyper::StatusCode;
use serde_json::Value;
use std::time::Duration;

/// If the control group's leader does not answer a request for the status in this time, the node
/// shows its own view.
const STATUS_TIME_MAX: Duration = Duration::from_secs(2);

pub(super) async fn status(request: &HttpRequest<'_>) -> Result<Response, Problem> {
    let backend = &request.server.backend;
    let mut json = if request.query.consistency()? == Consistency::Stale {
        backend.cluster_view()
    } else {
        let timeout = request.time_left()?.min(STATUS_TIME_MAX);
        let status = request.server.request(requests::cluster_status(), timeout).await;
        status.unwrap_or_else(|_| backend.cluster_view())
    };
    let rights = request.caller.as_ref().map(|caller| &caller.rights);
    let internal = |error: serde_json::Error| Problem::new(ErrorCode::Internal, error.to_string());
    if !rights.is_some_and(|rights| rights.is_admin) {
        json = without_hot_keys(json).map_err(internal)?;
    }
    if !rights.is_some_and(sees_all) {
        json = with_visible_indexes(request, &json).await.map_err(internal)?;
    }
    Ok(Response::json(StatusCode::OK, json))
}

async fn with_visible_indexes(request: &HttpRequest<'_>, json: &[u8]) -> serde_json::Result<Bytes> {
    let mut status: Value = serde_json::from_slice(json)?;
    let name_of = |index: &Value| {
        let database = Space::databases().find(|one| index["db"] == one.number())?;
        Some((database, index["name"].as_str()?.to_owned()))
    };
    if let Some(Value::Array(indexes)) = status.get_mut("indexes") {
        let visible = keep_visible(request, indexes.iter().filter_map(name_of).collect()).await;
        indexes.retain(|index| name_of(index).is_some_and(|name| visible.contains(&name)));
    }
    serde_json::to_vec(&status).map(Bytes::from)
}

pub(super) async fn hot_keys(request: &HttpRequest<'_>) -> Result<Response, Problem> {
    let question = requests::ask_all_nodes(Question { topic: Topic::HotKeys, body: Bytes::new() });
    let timeout = request.time_left()?.min(STATUS_TIME_MAX);
    let answers = request.server.request(question, timeout).await.map_err(problem_of)?;
    let mut complete = answers.silent.is_empty();
    let mut all = Vec::new();
    for (_, body) in answers.bodies {
        match KeyLoad::decode_all(body) {
            Ok(keys) => all.extend(keys),
            Err(_) => complete = false,
        }
    }
    let listed =
        |KeyLoad { key, shard, load }| ListedHotKey { key: HotKeyStatus::of(&key), shard, load };
    let keys = KeyLoad::hottest(all.into_iter()).into_iter().map(listed).collect();
    let json = serde_json::to_vec(&HotKeyList { keys, complete }).expect("plain data is JSON");
    Ok(Response::json(StatusCode::OK, json))
}

pub(super) fn locate(request: &HttpRequest<'_>, key: &str) -> Result<Response, Problem> {
    let location = request.server.backend.locate(&decode_key(key)?);
    let json = serde_json::to_vec(&location)
        .map_err(|error| Problem::new(ErrorCode::Internal, error.to_string()))?;
    Ok(Response::json(StatusCode::OK, json))
}
