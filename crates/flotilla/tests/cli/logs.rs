//! The log has one JSON object per event, and nothing while the cluster does not change.

use super::{TestCluster, binary, wait_for};
use serde_json::Value;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Nodes send reports twice per second. A cluster without new logs for this time is idle.
const IDLE_TIME: Duration = Duration::from_secs(3);

impl TestCluster {
    /// Complete JSON lines of the output. The output also has text lines.
    fn logs(&self, index: usize) -> Vec<Value> {
        let text = self.output(index);
        let complete = text.rfind('\n').map_or("", |end| &text[..end]);
        complete
            .lines()
            .filter(|line| line.starts_with('{'))
            .map(|line| serde_json::from_str(line).expect("JSON"))
            .collect()
    }

    /// Returns the number of logs per node.
    fn wait_idle(&self) -> Vec<usize> {
        let counts =
            || -> Vec<usize> { (0..self.size()).map(|index| self.logs(index).len()).collect() };
        let (mut last, mut since) = (counts(), Instant::now());
        wait_for("idle cluster", || {
            let current = counts();
            if current != last {
                (last, since) = (current, Instant::now());
            }
            (since.elapsed() >= IDLE_TIME).then(|| last.clone())
        })
    }
}

#[test]
fn changes_are_logged_once_and_requests_are_not_logged() {
    let mut cluster = TestCluster::start_with(
        3,
        &["--log-level", "info", "--log-format", "json", "--shards", "8"],
    );
    let before = cluster.wait_idle();
    assert!(before.iter().all(|count| *count >= 2), "too few logs of the start: {before:?}");

    let mut bench = Command::new(binary());
    bench.args([
        "bench",
        "mixed",
        "--duration",
        "4s",
        "--keys",
        "1000",
        "-c",
        "8",
        "--endpoint",
        &cluster.endpoints(),
    ]);
    assert!(
        bench
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status()
            .expect("the binary runs")
            .success()
    );
    let new: Vec<_> =
        (0..3).flat_map(|index| cluster.logs(index).split_off(before[index])).collect();
    // A stall of the machine is a change, with a few lines.
    let has_stalled = new.iter().any(|log| {
        ["leaderships over", "lead again", "reachable"]
            .iter()
            .any(|words| log.to_string().contains(words))
    });
    assert!(new.len() <= if has_stalled { 60 } else { 0 }, "logs without a change: {new:#?}");

    cluster.kill(2);
    let is_down = |log: &&Value| {
        log["peer"] == "n3"
            && log["message"].as_str().is_some_and(|message| message.contains("is down"))
    };
    wait_for("log of the dead node", || {
        (0..2).all(|index| cluster.logs(index).iter().any(|log| is_down(&log))).then_some(())
    });
    cluster.wait_idle();
    for index in 0..2 {
        let logs = cluster.logs(index);
        assert_eq!(logs.iter().filter(is_down).count(), 1, "{logs:#?}");
        for log in &logs {
            assert!(
                ["timestamp", "level", "target", "message"]
                    .iter()
                    .all(|field| log[field].is_string()),
                "{log}"
            );
            assert!(log["level"] == "INFO" || log["level"] == "WARN", "{log}");
        }
    }
}

/// The links are in `network`, but log as `flotilla_server::peer`.
#[test]
fn filter_selects_the_released_name_of_a_module() {
    let flags = &["--log-level=flotilla_server::peer=debug", "--log-format=json", "--shards=1"];
    let mut cluster = TestCluster::start_with(2, flags);
    cluster.kill(1);
    let logs = wait_for("a line", || Some(cluster.logs(0)).filter(|logs| !logs.is_empty()));
    for log in logs {
        let target = log["target"].as_str().expect("a target");
        assert!(target.starts_with("flotilla_server::peer"), "{log}");
    }
}
