//! Runs nodes of any release. It uses only the flags and fields that all releases have.

use super::{PREVIOUS_LEVEL, archive, current_binary, fixtures};
use crate::cluster::TestCluster;
use crate::{WAIT_MAX, block_on};
use flotilla_client::{Connection, Response};
use flotilla_local_cluster::free_addresses;
use serde_json::Value;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

impl TestCluster {
    /// The stopped nodes of a fixture, with new addresses.
    pub(crate) fn unpack(release: &str, name: &str) -> TestCluster {
        let cluster = TestCluster::new(if name.starts_with("three") { 3 } else { 1 });
        archive::unpack(&fixtures(release).join(format!("{name}.zip")), cluster.dir.path());
        cluster
    }

    /// Applies from the next start of each node.
    pub(crate) fn add_redis_listeners(&mut self) {
        let addresses = free_addresses(self.size(), None).expect("free ports");
        for (node, address) in addresses.into_iter().enumerate() {
            self.nodes.spec_mut(node).resp = Some(address);
        }
    }

    pub(crate) fn launch(&mut self, node: usize, binary: &Path) {
        self.nodes.set_binary(binary.to_owned());
        self.restart(node);
    }

    /// Starts the nodes that do not run, and waits until all vote in all groups. This release
    /// must also have left the format levels that it does not support.
    pub(crate) fn start_all(&mut self, binary: &Path) {
        for node in 0..self.size() {
            if !self.nodes.has_process(node) {
                self.launch(node, binary);
            }
        }
        for spec in self.nodes.specs() {
            self.wait_for("readiness", || {
                send(spec.http, "GET /readyz", "", b"").filter(Response::is_success)
            });
        }
        let is_complete = |shard: &Value| {
            let voters =
                items(&shard["replicas"]).iter().filter(|replica| replica["role"] == "voter");
            voters.count() == self.size() && shard["leader"].is_string()
        };
        self.wait_for("complete groups", || {
            let status = self.json("/v1/cluster");
            let has_control = items(&status["control"]["voters"]).len() == self.size();
            (has_control && items(&status["shards"]).iter().all(is_complete)).then_some(())
        });
        if binary == current_binary() {
            self.wait_for("a supported level", || (self.level() >= PREVIOUS_LEVEL).then_some(()));
        }
    }

    /// The format level of the cluster, according to its first node.
    pub(crate) fn level(&self) -> u32 {
        self.json("/v1/cluster")["format_level"].as_u64().expect("a level") as u32
    }

    pub(crate) fn wait_for_level(&self, level: u32) {
        self.wait_for(&format!("level {level}"), || (self.level() == level).then_some(()));
    }

    /// The format level in the marker of a data directory.
    pub(crate) fn marked_level(&self, node: usize) -> u32 {
        let marker = std::fs::read_to_string(self.spec(node).data_dir.join("flotilla-data"));
        let marker = marker.expect("a marker");
        let level = marker.strip_prefix("flotilla data-dir, format ").expect("the usual text");
        level.trim_end().parse().expect("a number")
    }

    /// Starts a node that must exit with 1, and returns its output.
    pub(crate) fn refusal(&self, node: usize, binary: &Path) -> String {
        let earlier = self.output(node).len();
        let mut process = self.spec(node).start(binary).expect("the binary runs");
        let status = self.wait_for("an exit", || process.ended().expect("our child"));
        let output = self.output(node).split_off(earlier);
        assert_eq!(status.code(), Some(1), "{output}");
        output
    }

    /// The fixtures with a split in progress copy rows slowly.
    pub(crate) fn lift_rate_limit(&self) {
        self.ask("POST /v1/cluster/rebalance?bytes_per_second=64MiB", "", b"");
    }

    pub(crate) fn finish_upgrade(&self) {
        let finish = || self.request("POST /v1/cluster/upgrade", "", b"").status;
        self.wait_for("the end of the upgrade", || (finish() == 200).then_some(()));
    }

    /// Sends a request such as `GET /livez` to the first node, again after a server error.
    pub(crate) fn request(&self, line: &str, headers: &str, body: &[u8]) -> Response {
        let attempt = || send(self.spec(0).http, line, headers, body);
        self.wait_for(line, || attempt().filter(|response| response.status < 500))
    }

    /// Like [`TestCluster::request`], but it must succeed.
    pub(crate) fn ask(&self, line: &str, headers: &str, body: &[u8]) -> Response {
        let response = self.request(line, headers, body);
        assert!(response.is_success(), "{line}: {response:?}");
        response
    }

    pub(crate) fn json(&self, target: &str) -> Value {
        serde_json::from_slice(&self.ask(&format!("GET {target}"), "", b"").body).expect("JSON")
    }

    /// Runs a command in the cluster's directory. Returns its exit code and all its output.
    pub(crate) fn try_command(&self, binary: &Path, line: &str) -> (i32, String) {
        let output = Command::new(binary)
            .args(line.split_whitespace())
            .current_dir(&self.dir)
            .env("FLOTILLA_ENDPOINT", self.spec(0).endpoint().to_string())
            .output()
            .expect("the binary runs");
        let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
        (output.status.code().expect("an exit code"), text)
    }

    pub(crate) fn command_of(&self, binary: &Path, line: &str) -> String {
        let (code, output) = self.try_command(binary, line);
        assert_eq!(code, 0, "{line}: {output}");
        output
    }
}

/// `headers` has one per line. `None` if the node does not answer.
pub(crate) fn send(node: SocketAddr, line: &str, headers: &str, body: &[u8]) -> Option<Response> {
    let mut head = vec![format!("{line} HTTP/1.1"), format!("content-length: {}", body.len())];
    head.extend(headers.lines().map(str::to_owned));
    if !headers.starts_with("host:") {
        head.push("host: localhost".to_owned());
    }
    let request = [head.join("\r\n").as_bytes(), b"\r\n\r\n", body].concat();
    let exchange = async {
        let mut connection = Connection::open(node).await.ok()?;
        Some(connection.exchange(&request).await.ok()?.to_response())
    };
    block_on(async { tokio::time::timeout(WAIT_MAX, exchange).await.ok()? })
}

pub(crate) fn items(list: &Value) -> &[Value] {
    list.as_array().unwrap_or_else(|| panic!("{list} is not a list"))
}
