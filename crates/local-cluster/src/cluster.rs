//! A cluster of node processes.

use crate::operator::{Operator, shard_of};
use crate::{NodeProcess, NodeSpec, flotilla_command, free_addresses, wait_ready, wait_settled};
use anyhow::{Context, ensure};
use flotilla_api::Token;
use flotilla_client::{Client, Endpoint, Method, Request};
use flotilla_protocol::admin::REMOVED;
use flotilla_protocol::status::ClusterStatus;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Time in which a node must be ready, and each shard must have its replicas.
pub const START_TIME_MAX: Duration = Duration::from_secs(90);

#[derive(Debug)]
pub struct Cluster {
    binary: PathBuf,
    /// A node without a process does not run.
    nodes: Vec<(NodeSpec, Option<NodeProcess>)>,
    /// Nodes that ended without a signal, with their last output.
    unexpected_ends: Vec<String>,
    /// Of an administrator, if the nodes require credentials.
    pub token: Option<Token>,
}

impl Cluster {
    /// No node runs yet.
    pub fn new(binary: &Path, specs: Vec<NodeSpec>) -> Cluster {
        let nodes = specs.into_iter().map(|spec| (spec, None)).collect();
        Cluster { binary: binary.to_owned(), nodes, unexpected_ends: Vec::new(), token: None }
    }

    /// Starts the nodes, and waits until each shard has its replicas.
    pub async fn start(binary: &Path, specs: Vec<NodeSpec>) -> anyhow::Result<Cluster> {
        let mut cluster = Cluster::new(binary, specs);
        cluster.launch_missing().await?;
        Ok(cluster)
    }

    pub fn size(&self) -> usize {
        self.nodes.len()
    }

    pub fn binary(&self) -> &Path {
        &self.binary
    }

    /// Applies to each node at its next start.
    pub fn set_binary(&mut self, binary: PathBuf) {
        self.binary = binary;
    }

    /// The directory of all data and output.
    pub fn directory(&self) -> &Path {
        self.nodes[0].0.output.parent().expect("the output is in a directory")
    }

    pub fn spec(&self, node: usize) -> &NodeSpec {
        &self.nodes[node].0
    }

    pub fn specs(&self) -> impl Iterator<Item = &NodeSpec> {
        self.nodes.iter().map(|(spec, _)| spec)
    }

    /// Changes apply at the next start.
    pub fn spec_mut(&mut self, node: usize) -> &mut NodeSpec {
        &mut self.nodes[node].0
    }

    pub fn name(&self, node: usize) -> &str {
        &self.spec(node).name
    }

    /// Addresses of the HTTP APIs.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|(spec, _)| spec.http).collect()
    }

    pub fn redis_addresses(&self) -> Vec<SocketAddr> {
        self.nodes.iter().filter_map(|(spec, _)| spec.resp).collect()
    }

    pub fn sentinel_addresses(&self) -> Vec<SocketAddr> {
        self.nodes.iter().filter_map(|(spec, _)| spec.sentinel).collect()
    }

    /// Waits until the shard of a key has a leader, and returns that node.
    pub async fn leader_of(&self, key: &str) -> anyhow::Result<usize> {
        let leader = |view: &ClusterStatus| {
            let name = shard_of(view, key)?.leader.as_ref()?;
            (0..self.size()).find(|node| self.name(*node) == name)
        };
        let view =
            self.operator().wait_until(START_TIME_MAX, |view| leader(view).is_some()).await?;
        leader(&view).context("the shard has no leader")
    }

    pub fn addresses_without(&self, node: usize) -> Vec<SocketAddr> {
        let mut addresses = self.addresses();
        addresses.remove(node);
        addresses
    }

    /// `http://HOST:PORT,…`
    pub fn endpoints(&self) -> String {
        self.addresses()
            .iter()
            .map(|address| format!("http://{address}"))
            .collect::<Vec<_>>()
            .join(",")
    }

    pub fn process_ids(&self) -> Vec<u32> {
        self.nodes.iter().filter_map(|(_, process)| process.as_ref().map(NodeProcess::id)).collect()
    }

    pub fn endpoint(&self, node: usize) -> Endpoint {
        self.spec(node).endpoint().with_token(self.token.clone())
    }

    pub fn client(&self) -> Client {
        Client::new(
            (0..self.size()).map(|node| self.endpoint(node)).collect(),
            Duration::from_secs(5),
        )
    }

    pub fn operator(&self) -> Operator {
        Operator::new(self.addresses(), self.token.clone())
    }

    pub async fn create_user(&self, user: &serde_json::Value) -> anyhow::Result<Token> {
        let response = self
            .client()
            .send(&Request::new(Method::POST, "/v1/users").body(user.to_string()))
            .await?
            .into_success()?;
        let response: serde_json::Value = serde_json::from_slice(&response.body)?;
        let token = Token::unchecked(response["token"].as_str().context("the user has no token")?)?;
        // The other nodes learn of it a little later.
        for address in self.addresses() {
            Operator::new(vec![address], Some(token.clone()))
                .send_until("GET", "/v1/cluster", &[200], START_TIME_MAX)
                .await?;
        }
        Ok(token)
    }

    /// Restarts all nodes with credentials for clients and TLS between nodes.
    pub async fn secure(&mut self) -> anyhow::Result<()> {
        self.token =
            Some(self.create_user(&serde_json::json!({"name": "admin", "admin": true})).await?);
        let secure = self.secure_flags().await?;
        self.stop();
        self.nodes.iter_mut().for_each(|(spec, _)| spec.flags.extend(secure.clone()));
        self.launch_missing().await
    }

    /// With a new join token.
    pub async fn secure_flags(&self) -> anyhow::Result<Vec<OsString>> {
        let response = self
            .operator()
            .send_until("POST", "/v1/cluster/join-tokens", &[200], START_TIME_MAX)
            .await?;
        let response: serde_json::Value = serde_json::from_slice(&response.body)?;
        Ok(flags(&[
            "--require-credentials",
            "--join-token",
            response["token"].as_str().context("no join token")?,
        ]))
    }

    /// Runs a command of `flotilla`, which must succeed. Returns its output.
    pub async fn run(&self, arguments: &[&str]) -> anyhow::Result<Vec<u8>> {
        let mut command = flotilla_command(&self.binary);
        command.args(arguments).args(["--endpoint", &self.endpoints()]);
        command.envs(self.token.as_ref().map(|token| ("FLOTILLA_TOKEN", token.as_str())));
        let output = tokio::task::spawn_blocking(move || command.output()).await??;
        ensure!(
            output.status.success(),
            "{arguments:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(output.stdout)
    }

    /// Adds a node and starts it.
    pub fn add(&mut self, spec: NodeSpec) -> anyhow::Result<()> {
        self.nodes.push((spec, None));
        self.launch(self.nodes.len() - 1)
    }

    /// Kills a node and drops its settings. The numbers of later nodes decrease by one.
    pub fn remove(&mut self, node: usize) {
        self.nodes.remove(node);
    }

    /// The caller becomes responsible for the process, and the node counts as stopped.
    pub fn take_process(&mut self, node: usize) -> Option<NodeProcess> {
        self.nodes[node].1.take()
    }

    pub fn launch(&mut self, node: usize) -> anyhow::Result<()> {
        let (spec, process) = &mut self.nodes[node];
        *process = Some(spec.start(&self.binary)?);
        Ok(())
    }

    /// Starts all nodes that do not run, and waits until each shard has its replicas.
    pub async fn launch_missing(&mut self) -> anyhow::Result<()> {
        for node in 0..self.size() {
            if !self.has_process(node) {
                self.launch(node)?;
            }
        }
        self.wait_all_ready().await?;
        self.wait_settled().await?;
        Ok(())
    }

    /// Whether the node was started and not killed since. It may have ended.
    pub fn has_process(&self, node: usize) -> bool {
        self.nodes[node].1.is_some()
    }

    pub fn has_ended(&mut self, node: usize) -> bool {
        self.nodes[node].1.as_mut().is_none_or(|process| !matches!(process.ended(), Ok(None)))
    }

    /// Whether the last output of the node says that it was removed from the cluster.
    pub fn reports_removal(&self, node: usize) -> bool {
        self.spec(node).output_tail().lines().last().is_some_and(|line| line.contains(REMOVED))
    }

    pub fn signal(&self, node: usize, signal: i32) {
        if let Some(process) = &self.nodes[node].1 {
            process.signal(signal);
        }
    }

    /// Sends SIGKILL to some nodes at the same time. [`Cluster::stop`] reports nodes that had
    /// already ended.
    pub fn kill(&mut self, nodes: &[usize]) {
        nodes.iter().for_each(|node| self.record_end(*node));
        nodes.iter().for_each(|node| self.signal(*node, libc::SIGKILL));
        nodes.iter().for_each(|node| self.discard(*node));
    }

    /// Kills a node that may have ended for a known reason.
    pub fn discard(&mut self, node: usize) {
        self.nodes[node].1 = None;
    }

    fn record_end(&mut self, node: usize) {
        let (spec, process) = &mut self.nodes[node];
        if let Some(Ok(Some(status))) = process.as_mut().map(NodeProcess::ended) {
            self.unexpected_ends.push(format!(
                "{} ended ({status}): {}",
                spec.name,
                spec.output_tail()
            ));
            *process = None;
        }
    }

    /// Stops one node, which may have ended.
    pub fn stop_one(&mut self, node: usize) {
        if let Some(mut process) = self.nodes[node].1.take() {
            process.stop();
        }
    }

    /// Stops one node. Unless it exits with 0, [`Cluster::stop`] reports it.
    pub fn stop_cleanly(&mut self, node: usize) {
        let (spec, process) = &mut self.nodes[node];
        let Some(mut process) = process.take() else { return };
        process.stop();
        let status = process.ended();
        if !matches!(status, Ok(Some(status)) if status.success()) {
            self.unexpected_ends.push(format!(
                "{} did not stop with exit code 0 ({status:?}): {}",
                spec.name,
                spec.output_tail()
            ));
        }
    }

    /// Stops all nodes. Returns those that ended without a signal since the start, or that did not
    /// stop with exit code 0.
    pub fn stop(&mut self) -> Vec<String> {
        (0..self.size()).for_each(|node| self.record_end(node));
        (0..self.size()).for_each(|node| self.signal(node, libc::SIGTERM));
        (0..self.size()).for_each(|node| self.stop_cleanly(node));
        self.unexpected_ends.clone()
    }

    pub async fn wait_ready(&mut self, node: usize) -> anyhow::Result<()> {
        let (spec, process) = &mut self.nodes[node];
        let process = process.as_mut().with_context(|| format!("{} was not started", spec.name))?;
        wait_ready(spec, process, START_TIME_MAX).await
    }

    pub async fn wait_all_ready(&mut self) -> anyhow::Result<()> {
        for node in 0..self.size() {
            self.wait_ready(node).await?;
        }
        Ok(())
    }

    /// Waits until each shard has its leader and all its replicas.
    pub async fn wait_settled(&self) -> anyhow::Result<ClusterStatus> {
        wait_settled(&self.client(), self.size(), START_TIME_MAX).await
    }

    /// The number of rows in the store of each node. Restarts all nodes.
    pub async fn count_rows(&mut self) -> anyhow::Result<Vec<u64>> {
        self.stop();
        let mut rows = Vec::new();
        for (spec, _) in &self.nodes {
            let output = flotilla_command(&self.binary)
                .args(["check", "--json", "--data-dir"])
                .arg(&spec.data_dir)
                .output()?;
            let summary =
                String::from_utf8(output.stdout)?.lines().last().unwrap_or_default().to_owned();
            let summary: serde_json::Value =
                serde_json::from_str(&summary).context("parsing the output of flotilla check")?;
            rows.push(summary["rows"].as_u64().context("flotilla check prints no rows")?);
        }
        self.launch_missing().await?;
        Ok(rows)
    }
}

/// Nodes `n1`, `n2` and so on, on free ports. The first one creates the cluster.
pub fn loopback_specs(directory: &Path, count: usize) -> anyhow::Result<Vec<NodeSpec>> {
    let addresses = free_addresses(2 * count, None).context("finding free ports")?;
    let join = |node: usize| if node == 0 { Vec::new() } else { vec![addresses[0]] };
    let spec = |node| {
        NodeSpec::new(
            &format!("n{}", node + 1),
            directory,
            addresses[node],
            addresses[count + node],
            join(node),
        )
    };
    Ok((0..count).map(spec).collect())
}

/// The same with Redis listeners.
pub fn redis_specs(directory: &Path, count: usize) -> anyhow::Result<Vec<NodeSpec>> {
    // The first nodes get the ports of further ones.
    let specs = loopback_specs(directory, 2 * count)?;
    Ok(specs
        .iter()
        .zip(&specs[count..])
        .map(|(spec, spare)| NodeSpec { resp: Some(spare.http), ..spec.clone() })
        .collect())
}

/// Gives each node a Sentinel on a free port.
pub fn with_sentinels(mut specs: Vec<NodeSpec>) -> anyhow::Result<Vec<NodeSpec>> {
    let addresses = free_addresses(specs.len(), None).context("finding free ports")?;
    for (spec, address) in specs.iter_mut().zip(addresses) {
        spec.sentinel = Some(address);
    }
    Ok(specs)
}

pub fn flags(words: &[&str]) -> Vec<OsString> {
    words.iter().map(OsString::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_that_ended_before_its_kill_is_reported() {
        let directory = tempfile::tempdir().expect("a directory");
        let specs = loopback_specs(directory.path(), 1).expect("free ports");
        let mut cluster = Cluster::new(Path::new("false"), specs);
        cluster.launch(0).expect("it starts");
        while !cluster.has_ended(0) {
            std::thread::yield_now();
        }
        cluster.kill(&[0]);
        assert_eq!(cluster.stop().len(), 1);
    }
}
