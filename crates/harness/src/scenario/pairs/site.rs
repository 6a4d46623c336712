//! The cluster of one pair: five nodes that require credentials and use TLS with each other.

use super::Event;
use crate::disks::LoopDisk;
use crate::node_client::NodeClient;
use crate::options::RunContext;
use crate::report::Report;
use crate::workload::ballast;
use crate::workload::witness::{Witness, create_user};
use flotilla_api::Token;
use flotilla_client::Response;
use flotilla_local_cluster::NodeSpec;
use flotilla_local_cluster::cluster::{Cluster, START_TIME_MAX, flags, redis_specs};
use flotilla_local_cluster::operator::Operator;
use flotilla_local_cluster::polling::wait_for;
use std::path::{Path, PathBuf};

pub(super) const NODES: usize = 5;
/// For growth, and for the successors of lost nodes.
const SPARE_NODES: usize = 3;
/// More than the buffers between a backup and its reader hold.
pub(super) const BALLAST_KEYS: u64 = 3_000;
pub(super) const BALLAST_VALUE_BYTES: usize = 4 << 10;
const DISK_BYTES: u64 = 1 << 30;

pub(super) struct Site {
    // Dropped before its disk.
    pub(super) cluster: Cluster,
    disk: Option<LoopDisk>,
    pub(super) operator: Operator,
    /// The cluster may start with `previous`, and is upgraded to `current`.
    pub(super) previous: PathBuf,
    pub(super) current: PathBuf,
    /// Nodes that give away their replicas.
    pub(super) leaving: Vec<usize>,
    /// Nodes that were removed or lost.
    pub(super) gone: Vec<usize>,
    spares: Vec<NodeSpec>,
    user: Token,
}

impl Site {
    pub(super) async fn start(
        context: &RunContext,
        directory: &Path,
        pair: [Event; 2],
    ) -> anyhow::Result<Site> {
        let mut spares = redis_specs(directory, NODES + SPARE_NODES)?;
        for spec in &mut spares {
            spec.flags = flags(&["--log-level=info"]);
            context.options.set_threads(spec);
            // Earlier releases ignore the variable, but would refuse a flag.
            let budget = format!("{}MiB", context.options.memory_mib);
            spec.environment.push(("FLOTILLA_MEMORY_BYTES".into(), budget.into()));
        }
        let mut first = spares.remove(0);
        first.flags.push(format!("--shards={}", 2 * NODES).into());
        let mut disk = None;
        if pair.contains(&Event::FullDisk) {
            disk = Some(LoopDisk::create(
                &directory.join("n1.img"),
                &directory.join("n1.disk"),
                DISK_BYTES,
            )?);
            first.data_dir = directory.join("n1.disk/data");
        }
        let current = context.binary.clone();
        let previous = context
            .options
            .previous
            .clone()
            .filter(|_| pair.contains(&Event::Upgrade))
            .unwrap_or_else(|| current.clone());
        let mut cluster = Cluster::start(&previous, vec![first]).await?;
        let user = create_user(&cluster).await?;
        cluster.secure().await?;

        let operator = cluster.operator();
        let mut site = Site {
            cluster,
            disk,
            operator,
            previous,
            current,
            leaving: Vec::new(),
            gone: Vec::new(),
            spares,
            user,
        };
        for _ in 1..NODES {
            site.add_node().await?;
        }
        site.settle().await?;
        let is_rotating = pair.contains(&Event::TlsRenewal);
        if is_rotating {
            // Clients get both authorities before the nodes switch.
            site.send("POST", "/v1/cluster/authority", &[200]).await?;
        }
        if !pair.contains(&Event::Restore) {
            ballast::write(
                &site.cluster,
                BALLAST_KEYS,
                BALLAST_VALUE_BYTES,
                &mut Report::default(),
            )
            .await?;
        }
        std::fs::write(
            directory.join("ca.pem"),
            site.authorities(if is_rotating { 2 } else { 1 }).await?,
        )?;
        // So slow that a copy lasts until its event ends.
        site.send("POST", "/v1/cluster/rebalance?bytes_per_second=64KiB", &[200]).await?;
        Ok(site)
    }

    pub(super) fn witness(&self, repeats_writes: bool) -> anyhow::Result<Witness> {
        Witness::new(&self.cluster, self.user.clone(), repeats_writes)
    }

    /// Repeats a request until it has one of these statuses.
    pub(super) async fn send(
        &mut self,
        method: &str,
        path: &str,
        statuses: &[u16],
    ) -> anyhow::Result<Response> {
        self.operator.send_until(method, path, statuses, START_TIME_MAX).await
    }

    /// Waits until `/ca.pem` has this many certificates.
    pub(super) async fn authorities(&self, count: usize) -> anyhow::Result<Vec<u8>> {
        let mut pem = Vec::new();
        let has_all = async || {
            pem = self.cluster.client().get("/ca.pem").await.unwrap_or_default().into();
            String::from_utf8_lossy(&pem).matches("BEGIN").count() == count
        };
        wait_for("the authorities", START_TIME_MAX, has_all).await.map(|()| pem)
    }

    pub(super) async fn add_node(&mut self) -> anyhow::Result<()> {
        let mut spec = self.spares.remove(0);
        spec.flags.extend(self.cluster.secure_flags().await?);
        self.cluster.add(spec)?;
        self.operator = self.cluster.operator();
        let node = self.cluster.size() - 1;
        // A node that takes the place of a lost one is ready only after its slow copies.
        if self.gone.is_empty() {
            self.cluster.wait_ready(node).await
        } else {
            self.wait_started(node).await
        }
    }

    pub(super) fn members(&self) -> Vec<usize> {
        (0..self.cluster.size()).filter(|node| !self.gone.contains(node)).collect()
    }

    pub(super) async fn restart(&mut self, node: usize, binary: PathBuf) -> anyhow::Result<()> {
        self.cluster.stop_one(node);
        self.cluster.set_binary(binary);
        self.cluster.launch(node)?;
        self.wait_started(node).await
    }

    /// Waits until the node checks credentials, or has ended on a full disk. It is not ready before
    /// its slow copies end.
    pub(super) async fn wait_started(&mut self, node: usize) -> anyhow::Result<()> {
        let mut client = NodeClient::new(self.cluster.spec(node).http, START_TIME_MAX);
        let is_done = async || {
            self.cluster.has_ended(node)
                || client
                    .exchange("GET", "/v1/cluster", b"")
                    .await
                    .is_ok_and(|response| response.status == 401)
        };
        wait_for("the start of a node", START_TIME_MAX, is_done).await?;
        let may_end = node == 0 && self.disk.is_some();
        anyhow::ensure!(
            may_end || !self.cluster.has_ended(node),
            "a node ended at its start: {}",
            self.cluster.spec(node).output_tail()
        );
        Ok(())
    }

    pub(super) async fn copy_at_full_speed(&mut self) -> anyhow::Result<()> {
        self.send("POST", "/v1/cluster/rebalance?bytes_per_second=0", &[200]).await.map(drop)
    }

    /// Waits until all members are up, and all data is in place.
    pub(super) async fn settle(&mut self) -> anyhow::Result<()> {
        self.copy_at_full_speed().await?;
        let count = self.members().len();
        self.operator
            .wait_until(START_TIME_MAX, |view| view.is_settled() && view.members().count() == count)
            .await
            .map(drop)
    }
}
