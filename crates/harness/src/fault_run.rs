//! A cluster with clients, and a fault. Afterwards, every acknowledged write is read from every
//! node.

use crate::check::values::{ExpectedKeys, verify_all};
use crate::disks::LoopDisk;
use crate::fault::{Fault, clocks, power};
use crate::networks::Networks;
use crate::options::{Options, RunContext};
use crate::progress::log;
use crate::report::Report;
use crate::workload::ballast;
use crate::workload::packages::packages;
use crate::workload::recorders::Recorders;
use crate::workload::tellers::Tellers;
use crate::workload::writers::{Load, Writers};
use flotilla_local_cluster::cluster::{Cluster, flags, loopback_specs};
use flotilla_local_cluster::operator::Operator;
use flotilla_types::Rng;
use std::net::SocketAddr;
use std::time::Duration;

/// Properties of the machine that a fault changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Nodes {
    Plain,
    /// Each node has its own network.
    Networks,
    /// The same with credentials and TLS.
    SecureNetworks,
    /// Each node has its own file system.
    Disks,
    /// Each node has its own wall clock.
    Clocks,
}

/// Keys may expire late by this time.
const LATE_MAX: Duration = Duration::from_secs(3);
/// Keys do not expire while their shard has no leader.
const LATE_MAX_WITHOUT_LEADER: Duration = Duration::from_secs(30);

pub struct FaultRun {
    pub options: Options,
    // Dropped before its networks and disks.
    pub cluster: Cluster,
    pub networks: Option<Networks>,
    pub disks: Vec<LoopDisk>,
    pub operator: Operator,
    pub writers: Writers,
    pub recorders: Recorders,
    pub tellers: Tellers,
    /// Keys to check besides those of `writers`.
    pub expected: ExpectedKeys,
    pub rng: Rng,
    pub report: Report,
}

impl FaultRun {
    /// From now on, operator and clients use only these nodes.
    pub fn set_addresses(&mut self, addresses: &[SocketAddr]) {
        self.operator = Operator::new(addresses.to_vec(), self.cluster.token.clone());
        self.writers.set_addresses(addresses.to_vec());
        self.recorders.set_addresses(addresses.to_vec());
        self.tellers.set_addresses(addresses.to_vec());
    }

    /// Waits until all nodes have equal shares of replicas and leaders.
    pub async fn wait_balanced(&mut self) -> anyhow::Result<()> {
        self.operator.wait_balanced(self.cluster.size(), self.options.settle_time_max).await?;
        Ok(())
    }

    /// A fault must not hide that a node has already ended.
    pub fn ensure_running(&mut self, node: usize) -> anyhow::Result<()> {
        anyhow::ensure!(
            !self.cluster.has_ended(node),
            "a node ended without a signal: {}",
            self.cluster.spec(node).output_tail()
        );
        Ok(())
    }
}

/// Starts nodes and clients, causes the fault, and checks all requests.
pub async fn run(context: &RunContext, nodes: Nodes, fault: Fault) -> anyhow::Result<Report> {
    let options = context.options.clone();
    let networks = matches!(nodes, Nodes::Networks | Nodes::SecureNetworks)
        .then(|| Networks::create(options.nodes))
        .transpose()?;
    let mut specs = match &networks {
        Some(networks) => networks.specs(&context.directory),
        None => loopback_specs(&context.directory, options.nodes)?,
    };
    for spec in &mut specs {
        spec.flags.extend(flags(&["--log-level", "info"]));
        options.set_threads(spec);
        spec.environment.extend(crate::slow_disk::calls::environment(context)?);
    }
    specs[0].flags.extend(options.shards.map(|shards| format!("--shards={shards}").into()));
    let disks = if nodes == Nodes::Disks {
        power::prepare(&context.directory, &mut specs, options.no_sync)?
    } else {
        Vec::new()
    };
    if nodes == Nodes::Clocks {
        clocks::prepare(&context.directory, &mut specs)?;
    }
    log("starting nodes");
    let mut cluster = Cluster::start(&context.binary, specs).await?;
    if nodes == Nodes::SecureNetworks {
        cluster.secure().await?;
    }
    let mut operator = cluster.operator();
    let mut report = Report::default();
    if options.ballast_keys > 0 {
        log("writing ballast");
        ballast::write(&cluster, options.ballast_keys, options.ballast_value_bytes, &mut report)
            .await?;
    }
    if let Some(limit) = options.bytes_per_second {
        let path = format!("/v1/cluster/rebalance?bytes_per_second={limit}B");
        operator.send_until("POST", &path, &[200], options.settle_time_max).await?;
    }
    let view = operator.wait_balanced(options.nodes, options.settle_time_max).await?;

    let mut rng = Rng::new(options.seed);
    let recorders = Recorders::start(&cluster, options.history_timeout, &mut rng);
    let tellers = Tellers::start(options.tellers, &cluster, options.history_timeout, &mut rng);
    let writers = Writers::start(load(&options, &cluster)?);
    let has_clients =
        view.shards.iter().all(|shard| writers.clients_in(shard.slots).next().is_some());
    anyhow::ensure!(
        has_clients,
        "some of the {} shards have no client: raise --clients",
        view.shards_total
    );
    let expected = ballast::sample(options.ballast_keys, options.ballast_value_bytes);
    let mut run = FaultRun {
        options,
        cluster,
        networks,
        disks,
        operator,
        writers,
        recorders,
        tellers,
        expected,
        rng,
        report,
    };
    // Nodes without a replica would forward the reads below to another node.
    let result = match fault(&mut run).await {
        Ok(()) => run
            .operator
            .wait_balanced(run.operator.addresses().len(), run.options.settle_time_max)
            .await
            .map(drop),
        Err(error) => Err(error),
    };
    // Even if the fault cannot be completed, the report shows lost writes.
    if let Err(error) = result {
        run.report.faults.push(format!("{error:#}"));
    }

    log("checking all requests");
    let mut written = run.writers.stop().await;
    written.expected.extend(run.expected);
    let late_max = if nodes == Nodes::Clocks { LATE_MAX } else { LATE_MAX_WITHOUT_LEADER };
    let report = &mut run.report;
    run.tellers.stop(run.operator.addresses()[0], report).await;
    run.recorders.stop(run.operator.addresses(), late_max, report).await;
    report.figure("writes acknowledged", written.acknowledged);
    report.figure("failed requests", &written.failures);
    report.require(written.acknowledged > 0, "no write was acknowledged");
    report.add_faults(written.faults);
    verify_all(run.operator.addresses(), run.cluster.token.as_ref(), written.expected, report)
        .await;
    if run.options.ballast_keys > 0 {
        report.case(
            "ballast",
            ballast::verify(
                &run.cluster,
                run.options.ballast_keys,
                run.options.ballast_value_bytes,
            )
            .await,
        );
    }
    report.add_faults(run.cluster.stop());
    Ok(run.report)
}

fn load(options: &Options, cluster: &Cluster) -> anyhow::Result<Load> {
    let values = if options.real_data {
        packages()?.into_values().take(options.packages.unwrap_or(usize::MAX)).collect()
    } else {
        Vec::new()
    };
    Ok(Load {
        clients: options.clients,
        keys_per_client: options.keys.div_ceil(options.clients.max(1) as u64),
        think_time: options.think_time,
        value_bytes: options.value_bytes,
        values: values.into(),
        reads: options.reads,
        token: cluster.token.clone(),
        ..Load::new(cluster.addresses())
    })
}
