//! Adapts the [`Cluster`] of the fault runs to tests: its methods block, and panic after an error.

use crate::{WAIT_MAX, binary, block_on};
use flotilla_local_cluster::cluster::{Cluster, flags, loopback_specs};
use flotilla_local_cluster::polling::wait_blocking;
use flotilla_local_cluster::{NodeSpec, free_addresses};
use std::path::PathBuf;
use tempfile::TempDir;

/// Nodes n1, n2 and so on, in a temporary directory. Dropping it kills them.
pub(crate) struct TestCluster {
    pub(crate) nodes: Cluster,
    pub(crate) dir: TempDir,
    flags: &'static [&'static str],
}

impl TestCluster {
    /// No node runs yet. The nodes have only flags that every release knows.
    pub(crate) fn new(count: usize) -> TestCluster {
        const FLAGS: &[&str] = &["--shards", "2"];
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut specs = loopback_specs(dir.path(), count).expect("free ports");
        for spec in &mut specs {
            spec.flags = flags(FLAGS);
        }
        TestCluster { nodes: Cluster::new(binary(), specs), dir, flags: FLAGS }
    }

    pub(crate) fn start(count: usize) -> TestCluster {
        TestCluster::start_with(count, &["--shards", "8"])
    }

    pub(crate) fn small() -> TestCluster {
        TestCluster::start_with(1, &["--shards", "2"])
    }

    pub(crate) fn replicated() -> TestCluster {
        TestCluster::start_with(3, &["--shards", "3"])
    }

    pub(crate) fn start_with(count: usize, flags: &'static [&'static str]) -> TestCluster {
        let mut cluster = TestCluster { flags, ..TestCluster::new(0) };
        for number in 1..=count {
            cluster.add(&format!("n{number}"));
        }
        cluster.wait_settled();
        cluster
    }

    /// Starts a node with an empty data directory. The first one creates the cluster.
    pub(crate) fn add(&mut self, name: &str) {
        let addresses = free_addresses(3, None).expect("free ports");
        let join = self.nodes.specs().take(1).map(|spec| spec.http).collect();
        let mut spec = NodeSpec::new(name, self.dir.path(), addresses[0], addresses[1], join);
        spec.resp = Some(addresses[2]);
        spec.flags = flags(self.flags);
        let _ = std::fs::remove_dir_all(&spec.data_dir);
        self.nodes.add(spec).expect("started");
        block_on(self.nodes.wait_ready(self.size() - 1)).expect("ready");
    }

    pub(crate) fn size(&self) -> usize {
        self.nodes.size()
    }

    pub(crate) fn spec(&self, node: usize) -> &NodeSpec {
        self.nodes.spec(node)
    }

    /// The value of `--endpoint`.
    pub(crate) fn endpoints(&self) -> String {
        self.nodes.endpoints()
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Empty before the first start of the node.
    pub(crate) fn output(&self, node: usize) -> String {
        std::fs::read_to_string(&self.spec(node).output).unwrap_or_default()
    }

    pub(crate) fn restart(&mut self, node: usize) {
        self.nodes.launch(node).expect("started");
    }

    pub(crate) fn kill(&mut self, node: usize) {
        self.nodes.kill(&[node]);
    }

    pub(crate) fn kill_all(&mut self) {
        self.nodes.kill(&Vec::from_iter(0..self.size()));
    }

    /// If the node runs, it must exit with 0 after SIGTERM.
    pub(crate) fn stop(&mut self, node: usize) {
        if let Some(mut process) = self.nodes.take_process(node) {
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

    /// Waits until a removed node exits, and drops it from the list of nodes.
    pub(crate) fn wait_removed(&mut self, node: usize) {
        let mut process = self.nodes.take_process(node).expect("the node was started");
        self.wait_for("the exit of the removed node", || process.ended().expect("our child"));
        self.nodes.remove(node);
    }

    pub(crate) fn wait_settled(&self) {
        block_on(self.nodes.wait_settled()).expect("settled");
    }

    /// Polls until `probe` returns a value. A failure shows the last output of the nodes.
    pub(crate) fn wait_for<T>(&self, goal: &str, probe: impl FnMut() -> Option<T>) -> T {
        wait_blocking(goal, WAIT_MAX, probe).unwrap_or_else(|error| {
            let outputs: Vec<String> = self.nodes.specs().map(NodeSpec::output_tail).collect();
            panic!("{error}:\n{}", outputs.join("\n\n"))
        })
    }
}
