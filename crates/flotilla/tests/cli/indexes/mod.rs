//! Indexes and searches over HTTP and on the command line, and their figures for operators.

mod aliases;
mod commands;
mod figures;
mod http;

use super::TestCluster;
use serde_json::Value;

const BIKES: &str = r#"{"prefix":"bike:","fields":{"about":"text","kind":"tag","price":"numeric",
    "look":{"type":"vector","dimensions":2,"metric":"l2"}}}"#;
/// Its members are not in alphabetical order, and a float cannot hold its id.
const FIRST_BIKE: &str =
    r#"{"price":700,"kind":["city"],"about":"Folds","id":18446744073709551615,"look":[1,0]}"#;

/// Sends a request such as `GET /v1/indexes`. Returns the status and the body.
fn call(cluster: &TestCluster, line: &str, body: &str) -> (u16, Value) {
    call_with(cluster, "", line, body)
}

fn call_with(cluster: &TestCluster, headers: &str, line: &str, body: &str) -> (u16, Value) {
    let response = cluster.request(line, headers, body.as_bytes());
    (response.status, serde_json::from_slice(&response.body).expect("JSON"))
}

fn store(cluster: &TestCluster, key: &str, document: &str) {
    cluster.ask(&format!("PUT /v1/kv/{key}?type=json"), "", document.as_bytes());
}

/// The fourth one does not fit the index.
fn store_bikes(cluster: &TestCluster) {
    store(cluster, "bike:1", FIRST_BIKE);
    let second = r#"{"price":1900,"kind":["trail","city"],"about":"Folding","look":[0,1]}"#;
    store(cluster, "bike:2", second);
    store(cluster, "bike:3", r#"{"price":1200,"kind":"road","about":"Light","look":[-1,0]}"#);
    store(cluster, "bike:4", r#"{"price":"cheap"}"#);
}

/// The total and the keys of a search, with spaces between them.
#[track_caller]
fn found(body: &Value) -> String {
    let results = body["results"].as_array().unwrap_or_else(|| panic!("{body}"));
    let mut words = vec![body["total"].to_string()];
    words.extend(results.iter().map(|one| one["key"].as_str().expect("a key").to_owned()));
    words.join(" ")
}
