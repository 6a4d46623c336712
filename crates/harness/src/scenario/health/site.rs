//! A cluster whose links, disks and processors can become slow while it runs.

use super::timeline::named_master;
use crate::cgroup::{Cgroup, OwnCgroup};
use crate::networks::Networks;
use crate::networks::router::Router;
use crate::options::RunContext;
use crate::slow_disk::calls::SlowCalls;
use anyhow::{Context, ensure};
use flotilla_local_cluster::cluster::{Cluster, START_TIME_MAX, flags};
use flotilla_local_cluster::operator::{Operator, POLL_INTERVAL, split_path};
use flotilla_local_cluster::polling::poll;
use flotilla_protocol::status::ClusterStatus;
use std::net::SocketAddr;
use std::rc::Rc;

const SENTINEL_PORT: u16 = 26379;

pub(super) struct Site {
    /// It comes first, because the nodes must end before their cgroups and networks.
    pub(super) cluster: Cluster,
    quotas: Vec<Cgroup>,
    pub(super) disks: Vec<SlowCalls>,
    pub(super) router: Router,
    pub(super) networks: Rc<Networks>,
    context: RunContext,
}

impl Site {
    /// No node runs yet.
    pub(super) fn create(
        context: &RunContext,
        nodes: usize,
        node_flags: &[&str],
    ) -> anyhow::Result<Site> {
        ensure!(context.options.nodes >= 3, "--nodes must be at least 3");
        let networks = Rc::new(Networks::create(nodes)?);
        let router = Router::create(&networks, context.options.seed)?;
        let mut specs = networks.specs(&context.directory);
        for name in &context.options.previous_nodes {
            ensure!(specs.iter().any(|spec| spec.name == *name), "there is no node {name}");
        }
        let mut disks = Vec::new();
        for spec in &mut specs {
            let disk = SlowCalls::create(&context.directory, &format!("{}-disk", spec.name))?;
            spec.environment = disk.environment();
            spec.sentinel = Some((spec.http.ip(), SENTINEL_PORT).into());
            spec.flags = flags(&[&["--insecure", "--log-level=info"], node_flags].concat());
            context.options.set_threads(spec);
            disks.push(disk);
        }
        if let Some(shards) = context.options.shards {
            let has_own = node_flags.iter().any(|flag| flag.starts_with("--shards"));
            ensure!(!has_own, "--shards: this run chooses its shards");
            specs[0].flags.push(format!("--shards={shards}").into());
        }
        let cluster = Cluster::new(&context.binary, specs);
        Ok(Site { cluster, quotas: Vec::new(), disks, router, networks, context: context.clone() })
    }

    /// Starts the first nodes. The founder leads the control group, and the Sentinels name it,
    /// unless it must be upgraded for a mixed cluster.
    pub(super) async fn start(&mut self, nodes: usize) -> anyhow::Result<ClusterStatus> {
        // The previous release cannot join a cluster that has newer formats.
        if let Some(previous) = &self.context.options.previous
            && self.is_mixed()
        {
            self.cluster.set_binary(previous.clone());
        }
        self.cluster.launch(0)?;
        self.cluster.wait_ready(0).await?;
        // A client keeps the node that it got first.
        let sentinel = self.cluster.sentinel_addresses()[0];
        let ask = async || named_master(sentinel).await.context("the Sentinel names no node");
        poll(START_TIME_MAX, POLL_INTERVAL, ask).await?;
        for node in 1..nodes {
            self.launch(node)?;
        }
        for node in 1..nodes {
            self.cluster.wait_ready(node).await?;
        }
        if self.is_mixed() && !self.runs_previous(0) {
            self.cluster.stop_cleanly(0);
            self.launch(0)?;
            self.cluster.wait_ready(0).await?;
        }
        self.cluster.operator().wait_balanced(nodes, START_TIME_MAX).await
    }

    pub(super) fn is_mixed(&self) -> bool {
        !self.context.options.previous_nodes.is_empty()
    }

    fn runs_previous(&self, node: usize) -> bool {
        self.context.options.previous_nodes.contains(&self.cluster.spec(node).name)
    }

    pub(super) fn launch(&mut self, node: usize) -> anyhow::Result<()> {
        let binary = match &self.context.options.previous {
            Some(previous) if self.runs_previous(node) => previous,
            _ => &self.context.binary,
        };
        self.cluster.set_binary(binary.clone());
        self.cluster.launch(node)
    }

    /// Gives a node this share of one core. All nodes must run.
    pub(super) fn throttle(
        &mut self,
        parent: &anyhow::Result<OwnCgroup>,
        node: usize,
        percent: u8,
    ) -> anyhow::Result<()> {
        let parent = parent.as_ref().map_err(|error| anyhow::anyhow!("{error:#}"))?;
        self.quotas.push(parent.throttle(&[self.cluster.process_ids()[node]], percent)?);
        Ok(())
    }

    /// The Redis addresses of the other nodes that run.
    pub(super) fn redis_without(&self, node: usize) -> Vec<SocketAddr> {
        let others = (0..self.cluster.size())
            .filter(|other| *other != node && self.cluster.has_process(*other));
        others.filter_map(|other| self.cluster.spec(other).resp).collect()
    }

    /// Kills a node, and waits until other nodes lead all shards.
    pub(super) async fn fail_over(&mut self, node: usize) -> anyhow::Result<()> {
        self.cluster.kill(&[node]);
        let name = self.cluster.name(node);
        let has_leaders = |view: &ClusterStatus| {
            view.shards
                .iter()
                .all(|shard| shard.leader.as_ref().is_some_and(|leader| leader != name))
        };
        let mut operator = Operator::new(self.cluster.addresses_without(node), None);
        operator.wait_until(START_TIME_MAX, has_leaders).await.context("failover").map(drop)
    }

    /// Halves the first shard, and waits for the end of the split.
    pub(super) async fn split(&self) -> anyhow::Result<()> {
        let time_max = self.context.options.settle_time_max;
        let mut operator = self.cluster.operator();
        let before = operator.wait_until(time_max, ClusterStatus::is_settled).await?;
        let path = split_path(&before.shards[0]);
        operator.send_until("POST", &path, &[200, 202], time_max).await?;
        let is_split = |view: &ClusterStatus| {
            view.shards.len() > before.shards.len() && view.migrations.is_empty()
        };
        operator.wait_until(time_max, is_split).await.context("split").map(drop)
    }
}
