//! The HTTP API refuses new formats while a cluster can return to release 0.2.0.

use super::content::{Content, Preserved};
use super::{RELEASE_02, current_binary};
use crate::cluster::TestCluster;

const STRING_AND_LIST: &str = r#"{"ops": [
    {"put": {"key": "string", "value": "a"}},
    {"put": {"key": "list", "type": "list", "items": [{"value": "a"}]}}
]}"#;
const REQUESTS: [(&str, &str); 8] = [
    ("PUT /v1/kv/k?db=1", "1"),
    ("GET /v1/kv/k?db=1", ""),
    ("POST /v1/kv/k/incr?db=1", ""),
    ("GET /v1/kv?db=1", ""),
    ("DELETE /v1/kv/k?db=1", ""),
    ("POST /v1/txn?db=15", r#"{"then": [{"put": {"key": "k", "value": "a"}}]}"#),
    ("POST /v1/batch", STRING_AND_LIST),
    ("PUT /v1/functions/l", "#!lua name=l\nredis.register_function('f', function() end)"),
];

#[test]
fn databases_and_collections_get_upgrade_unfinished_until_the_upgrade_ends() {
    let mut cluster = TestCluster::unpack(RELEASE_02, "one-killed");
    cluster.start_all(current_binary());
    for (line, body) in REQUESTS {
        let response = cluster.request(line, "", body.as_bytes());
        let problem = response.problem().unwrap_or_else(|| panic!("{line}: {response:?}"));
        assert_eq!((response.status, &*problem.code), (409, "upgrade_unfinished"), "{line}");
        if !line.starts_with("GET") {
            assert_eq!(response.header("flotilla-outcome"), Some("not-applied"), "{line}");
        }
    }
    let (code, output) = cluster.try_command(current_binary(), "put k v --db 1");
    assert!(code == 1 && output.contains("flotilla cluster finish-upgrade"), "{output}");
    Content::load(&cluster).verify(&cluster, Preserved::Versions);
    // An export skips the databases that the cluster refuses.
    cluster.command_of(current_binary(), "export again.ndjson");

    cluster.finish_upgrade();
    for (line, body) in REQUESTS {
        cluster.ask(line, "", body.as_bytes());
    }
    assert_eq!(cluster.json("/v1/kv/list")["length"], 1);
}
