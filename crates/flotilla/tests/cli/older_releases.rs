//! Commands against the previous release. A proxy changes the status of a real node.

use super::TestCluster;
use super::proxy::{self, Action};
use serde_json::json;

/// A node of 0.7.0 that runs with `--api 0.1` sends it.
#[test]
fn commands_read_a_status_whose_health_is_a_list() {
    let cluster = TestCluster::small();
    let mut status = serde_json::to_value(cluster.status()).expect("JSON");
    status["health_report"] = std::mem::replace(&mut status["health"], json!([]));
    status["health_report"]["summary"] = "from the report".into();
    let endpoint = proxy::start(&cluster, move |head| {
        if head.starts_with("GET /v1/cluster") {
            return Action::ok(&status.to_string());
        }
        Action::Forward(head)
    });
    let out = cluster.succeed(&["cluster", "status", "--endpoint", &endpoint]);
    assert!(out.contains("from the report"), "{out}");
}
