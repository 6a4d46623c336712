//! Nodes of any release. It uses only the flags and fields that all releases have.

use super::{archive, fixtures};
use flotilla_client::{Connection, Response};
use flotilla_local_cluster::{NodeProcess, NodeSpec, free_addresses};
use serde_json::Value;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use tempfile::TempDir;

pub(crate) const WAIT_MAX: Duration = Duration::from_secs(120);
pub(crate) const SHARDS: u32 = 2;

/// Nodes n1, n2 and so on. Dropping the cluster kills them.
pub(crate) struct Cluster {
    processes: Vec<Option<NodeProcess>>,
    pub(crate) specs: Vec<NodeSpec>,
    dir: TempDir,
}

impl Cluster {
    /// No node runs yet.
    pub(crate) fn new(size: usize) -> Cluster {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut specs: Vec<NodeSpec> = Vec::new();
        for number in 1..=size {
            let ports = free_addresses(2, None).expect("free ports");
            let join = specs.first().map(|first| first.http).into_iter().collect();
            let mut spec =
                NodeSpec::new(&format!("n{number}"), dir.path(), ports[0], ports[1], join);
            spec.flags = vec!["--shards".into(), SHARDS.to_string().into()];
            specs.push(spec);
        }
        Cluster { processes: specs.iter().map(|_| None).collect(), specs, dir }
    }

    /// The stopped nodes of a fixture, with new addresses.
    pub(crate) fn unpack(release: &str, name: &str) -> Cluster {
        let cluster = Cluster::new(if name.starts_with("three") { 3 } else { 1 });
        archive::unpack(&fixtures(release).join(format!("{name}.zip")), cluster.dir.path());
        cluster
    }

    pub(crate) fn size(&self) -> usize {
        self.specs.len()
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn launch(&mut self, node: usize, binary: &Path) {
        self.processes[node] = Some(self.specs[node].start(binary).expect("the binary runs"));
    }

    /// Starts the nodes that do not run, and waits until all vote in all groups.
    pub(crate) fn start(&mut self, binary: &Path) {
        for node in 0..self.size() {
            if self.processes[node].is_none() {
                self.launch(node, binary);
            }
        }
        for spec in &self.specs {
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
    }

    /// Starts a node that must exit with 1, and returns its output.
    pub(crate) fn refusal(&self, node: usize, binary: &Path) -> String {
        let earlier = self.output(node).len();
        let mut process = self.specs[node].start(binary).expect("the binary runs");
        let status = self.wait_for("an exit", || process.ended().expect("our child"));
        let output = self.output(node).split_off(earlier);
        assert_eq!(status.code(), Some(1), "{output}");
        output
    }

    pub(crate) fn kill(&mut self, node: usize) {
        self.processes[node] = None;
    }

    pub(crate) fn kill_all(&mut self) {
        self.processes.fill_with(|| None);
    }

    pub(crate) fn stop(&mut self, node: usize) {
        if let Some(mut process) = self.processes[node].take() {
            process.signal(libc::SIGTERM);
            let status = self.wait_for("an exit", || process.ended().expect("our child"));
            assert!(status.success(), "{status}: {}", self.output(node));
        }
    }

    pub(crate) fn stop_all(&mut self) {
        for node in 0..self.size() {
            self.stop(node);
        }
    }

    pub(crate) fn finish_upgrade(&self) {
        let finish = || self.request("POST /v1/cluster/upgrade", "", b"").status;
        self.wait_for("the end of the upgrade", || (finish() == 200).then_some(()));
    }

    /// Sends a request such as `GET /livez` to n1, again after a server error.
    pub(crate) fn request(&self, line: &str, headers: &str, body: &[u8]) -> Response {
        let attempt = || send(self.specs[0].http, line, headers, body);
        self.wait_for(line, || attempt().filter(|response| response.status < 500))
    }

    /// Like [`Cluster::request`], but it must succeed.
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
            .env("FLOTILLA_ENDPOINT", self.specs[0].endpoint().to_string())
            .output()
            .expect("the binary runs");
        let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
        (output.status.code().expect("an exit code"), text)
    }

    pub(crate) fn command(&self, binary: &Path, line: &str) -> String {
        let (code, output) = self.try_command(binary, line);
        assert_eq!(code, 0, "{line}: {output}");
        output
    }

    pub(crate) fn output(&self, node: usize) -> String {
        std::fs::read_to_string(&self.specs[node].output).unwrap_or_default()
    }

    /// Polls until `probe` returns a value.
    pub(crate) fn wait_for<T>(&self, what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
        let deadline = Instant::now() + WAIT_MAX;
        while Instant::now() < deadline {
            if let Some(value) = probe() {
                return value;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        let outputs: Vec<String> = self.specs.iter().map(NodeSpec::output_tail).collect();
        panic!("timed out waiting for {what}:\n{}", outputs.join("\n\n"));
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
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime
        .expect("a runtime")
        .block_on(async { tokio::time::timeout(WAIT_MAX, exchange).await.ok()? })
}

pub(crate) fn items(list: &Value) -> &[Value] {
    list.as_array().unwrap_or_else(|| panic!("{list} is not a list"))
}
