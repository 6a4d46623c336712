//! Runs the binary as users do: commands, and nodes that start, fail and leave.

mod backup;
mod chaos;
mod check;
mod collections;
mod commands;
mod doctor;
mod health;
mod input;
mod key_files;
mod lock;
mod logs;
mod messages;
mod migrate;
mod older_releases;
mod operate;
mod proxy;
mod recipes;
mod sharding;
mod shrink;
mod start_up;
mod timeouts;
mod usage;
mod users;
mod writer;

use flotilla_client::Client;
use flotilla_local_cluster::{NodeProcess, NodeSpec, free_addresses, wait_ready, wait_settled};
use flotilla_node::protocol::status::ClusterStatus;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Output};
use std::time::{Duration, Instant};
use tempfile::TempDir;

const WAIT_MAX: Duration = Duration::from_secs(90);

fn binary() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_flotilla"))
}

fn run(arguments: &[&str]) -> Output {
    Command::new(binary())
        .args(arguments)
        .env_remove("FLOTILLA_ENDPOINT")
        .output()
        .expect("the binary runs")
}

/// Runs a command. Returns its exit code, standard output and standard error.
fn flotilla(arguments: &[&str]) -> (i32, String, String) {
    outcome(run(arguments))
}

fn outcome(output: Output) -> (i32, String, String) {
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("text");
    (output.status.code().expect("an exit code"), text(output.stdout), text(output.stderr))
}

fn block_on<F: Future>(future: F) -> F::Output {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime")
        .block_on(future)
}

/// Polls until `probe` returns a value.
fn wait_for<T>(what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + WAIT_MAX;
    loop {
        if let Some(value) = probe() {
            return value;
        }
        assert!(Instant::now() < deadline, "no {what} after {WAIT_MAX:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Nodes n1, n2 and so on. Dropping the cluster stops them.
struct Cluster {
    dir: TempDir,
    flags: &'static [&'static str],
    nodes: Vec<(NodeSpec, NodeProcess)>,
}

impl Cluster {
    fn start(count: usize) -> Cluster {
        Cluster::start_with(count, &["--shards", "8"])
    }

    fn small() -> Cluster {
        Cluster::start_with(1, &["--shards", "2"])
    }

    fn replicated() -> Cluster {
        Cluster::start_with(3, &["--shards", "3"])
    }

    fn start_with(count: usize, flags: &'static [&'static str]) -> Cluster {
        let mut cluster = Cluster {
            dir: tempfile::tempdir().expect("a temporary directory"),
            flags,
            nodes: Vec::new(),
        };
        for number in 1..=count {
            cluster.add(&format!("n{number}"));
        }
        cluster.wait_settled();
        cluster
    }

    /// Starts a node with an empty data directory. The first one creates the cluster.
    fn add(&mut self, name: &str) {
        let addresses = free_addresses(3, None).expect("free ports");
        let join = self.nodes.first().map(|(spec, _)| spec.http).into_iter().collect();
        let mut spec = NodeSpec::new(name, self.dir.path(), addresses[0], addresses[1], join);
        spec.resp = Some(addresses[2]);
        spec.flags = self.flags.iter().map(Into::into).collect();
        let _ = std::fs::remove_dir_all(&spec.data_dir);
        let mut process = spec.start(binary()).expect("started");
        block_on(wait_ready(&spec, &mut process, WAIT_MAX)).expect("ready");
        self.nodes.push((spec, process));
    }

    /// Restarts a node that was killed.
    fn restart(&mut self, index: usize) {
        let (spec, process) = &mut self.nodes[index];
        *process = spec.start(binary()).expect("started");
    }

    fn client(&self) -> Client {
        Client::new(
            self.nodes.iter().map(|(spec, _)| spec.endpoint()).collect(),
            Duration::from_secs(5),
        )
    }

    fn wait_settled(&self) {
        block_on(wait_settled(&self.client(), self.nodes.len(), WAIT_MAX)).expect("settled");
    }

    /// The value of `--endpoint`.
    fn endpoints(&self) -> String {
        let urls: Vec<String> =
            self.nodes.iter().map(|(spec, _)| spec.endpoint().to_string()).collect();
        urls.join(",")
    }

    /// A client command for this cluster.
    fn prepare(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(binary());
        command.args(arguments).env("FLOTILLA_ENDPOINT", self.endpoints()).current_dir(&self.dir);
        command
    }

    fn run(&self, arguments: &[&str]) -> (i32, String, String) {
        outcome(self.prepare(arguments).output().expect("the binary runs"))
    }

    /// Runs a command that must succeed without a message.
    fn succeed(&self, arguments: &[&str]) -> String {
        let (code, out, error) = self.run(arguments);
        assert_eq!((code, &*error), (0, ""), "{arguments:?}");
        out
    }

    fn redis_address(&self) -> SocketAddr {
        self.nodes[0].0.resp.expect("a Redis port")
    }

    /// Runs `flotilla cluster` through the first node. It must succeed.
    fn command(&self, arguments: &[&str]) -> String {
        let endpoint = self.nodes[0].0.endpoint().to_string();
        let (code, out, error) =
            flotilla(&[&["cluster"], arguments, &["--endpoint", &endpoint]].concat());
        assert_eq!(code, 0, "{arguments:?}: {error}");
        out
    }

    /// The status that the first node reports.
    fn status(&self) -> ClusterStatus {
        serde_json::from_str(&self.command(&["status", "--json"])).expect("a status")
    }

    fn output(&self, index: usize) -> String {
        std::fs::read_to_string(&self.nodes[index].0.output).expect("the output")
    }
}
