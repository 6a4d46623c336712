//! Runs the shell functions of `docs/guides/locks-and-elections.md`.

use super::{TestCluster, binary, outcome};
use std::process::Command;

const RECIPES: &str = include_str!("../../../../docs/guides/locks-and-elections.md");
const SCENARIO: &str = r#"
set -ex
fails() { ! "$@"; }
deadline() { "$0" get --endpoint "$E" --json "$1" | jq -e .expires_at_ms; }

first=$(ME=a acquire lock)
ME=b fails acquire lock
ME=b fails renew lock
ME=b fails release lock
before=$(deadline lock)
ME=a renew lock
test "$(deadline lock)" -gt "$before"
ME=a release lock
test "$(ME=b acquire lock)" -gt "$first"
ME=a fails renew lock

fails leader boss
ME=a campaign boss
ME=b campaign boss &
test "$(leader boss)" = a
ME=a release boss
wait $!
test "$(leader boss)" = b

ME=a register web one
ME=b register web two
ME=c register web2 three
deadline 'services/{web}/a'
test "$(instances web | sort | xargs)" = 'one two'
ME=a deregister web
test "$(instances web)" = two
"#;

#[test]
#[ignore = "needs curl, jq and redis-cli"]
fn recipes_work_with_both_clients() {
    for fence in ["sh curl\n", "sh redis\n"] {
        let cluster = TestCluster::small();
        let functions: String =
            RECIPES.split("```").filter_map(|block| block.strip_prefix(fence)).collect();
        let output = Command::new("timeout")
            .args(["60", "bash", "-c", &(functions + SCENARIO)])
            .arg(binary())
            .env("E", cluster.endpoints())
            .env("R", format!("redis://{}", cluster.redis_address()))
            .env("no_proxy", "*")
            .output();
        let (code, _, trace) = outcome(output.expect("bash runs"));
        assert_eq!(code, 0, "{fence}{trace}");
    }
}
