//! The same load on Flotilla and etcd with three members each, and on one Redis that syncs each write. The stores take turns, because the
//! speed of the machine varies.
//!
//! etcd is used through its JSON gateway, which costs it more than its native gRPC.

use crate::cluster::{Cluster, START_TIME_MAX, loopback_specs};
use crate::node_client::NodeClient;
use crate::options::RunContext;
use crate::plot;
use crate::progress::{log, wait_for};
use crate::report::{Report, Summary};
use anyhow::Context;
use flotilla::load::{Distribution, LoadPlan, LoadReport, Protocol, preload, run as run_load};
use flotilla::local_cluster::{free_addresses, spawn_bound};
use flotilla::process_cpu::{listening_processes, processor_time_between, processor_times};
use std::collections::BTreeSet;
use std::fs::File;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

const CONNECTIONS: [usize; 2] = [64, 256];
const HEALTHY: &[u8] = br#"{"health":"true"#;

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let version = Command::new("etcd")
        .arg("--version")
        .output()
        .context("running etcd (Debian: etcd-server)")?;
    report.figure("etcd", String::from_utf8_lossy(&version.stdout).lines().next());
    report.figure("processors", std::thread::available_parallelism().map_or(0, usize::from));
    let (etcd, redis) =
        (Servers::etcd(&context.directory).await?, Servers::redis(&context.directory).await?);
    let mut cluster =
        Cluster::start(&context.binary, loopback_specs(&context.directory, 3)?).await?;
    let load = |protocol, read_percent, connections| LoadPlan {
        targets: match protocol {
            Protocol::EtcdGateway => etcd.addresses.clone(),
            Protocol::Redis { .. } => redis.addresses.clone(),
            _ => cluster.addresses(),
        },
        protocol,
        connections,
        rate_per_s: None,
        duration: context.options.duration,
        operations_max: None,
        warmup: Duration::from_secs(1),
        read_percent,
        key_count: context.options.keys,
        distribution: Distribution::Uniform,
        value_bytes: context.options.value_bytes,
        leaders: None,
        token: None,
        authorities: None,
        seed: context.options.seed,
    };
    let stores = [
        ("Flotilla", Protocol::Flotilla),
        ("etcd", Protocol::EtcdGateway),
        ("Redis", Protocol::Redis { pipeline: 1 }),
    ];
    for (_, protocol) in stores {
        preload(&load(protocol, 0, 256), |_| ()).await?;
    }
    let servers = listening_processes(
        &[cluster.addresses(), etcd.addresses.clone(), redis.addresses.clone()].concat(),
    );
    let mut groups = Vec::new();
    for (workload, read_percent) in [("put", 0), ("get", 100)] {
        for connections in CONNECTIONS {
            let mut runs = stores.map(|_| Vec::new());
            for round in 0..context.options.rounds {
                for at in if round % 2 == 0 { [0, 1, 2] } else { [2, 1, 0] } {
                    let (name, protocol) = stores[at];
                    wait_idle(&servers).await;
                    let run =
                        run_load(load(protocol, read_percent, connections), |_, _| ()).await?;
                    log(format!(
                        "{workload}, {connections} connections: {name} {:.0} op/s",
                        run.operations_per_s
                    ));
                    runs[at].push(run);
                }
            }
            let name = format!("{workload}, {connections} connections");
            let rates = runs.each_ref().map(|runs| median(runs, |run| run.operations_per_s));
            report.figure(
                format!("{name}: times etcd and Redis"),
                [1, 2].map(|at| (100.0 * rates[0] / rates[at].max(1e-9)).round() / 100.0),
            );
            groups.push((name.clone(), rates));
            for ((store, _), runs) in stores.iter().zip(&runs) {
                report.figure(
                    format!("{name}: {store}, op/s"),
                    median(runs, |run| run.operations_per_s),
                );
                report.figure(
                    format!("{name}: {store}, median ms"),
                    median(runs, |run| run.latency.p50),
                );
                report.figure(
                    format!("{name}: {store}, 99th percentile, ms"),
                    median(runs, |run| run.latency.p99),
                );
                report.figure(
                    format!("{name}: {store}, CPU s/100k"),
                    median(runs, |run| run.server_cpu_s_per_100k.unwrap_or(0.0)),
                );
                report.figure(
                    format!("{name}: {store}, failures"),
                    runs.iter().map(LoadReport::failure_count).sum::<u64>(),
                );
            }
        }
    }
    if let Some(file) = &context.options.plot {
        std::fs::write(
            file,
            plot::bars(
                "Requests per second",
                ["Flotilla, 3 nodes", "etcd, 3 nodes", "Redis, no replica"],
                &groups,
            ),
        )?;
    }
    report.add_faults(cluster.stop());
    Ok(())
}

fn median(runs: &[LoadReport], figure: fn(&LoadReport) -> f64) -> f64 {
    Summary::of(runs.iter().map(figure)).median
}

/// Waits until the servers have finished the work of the last load, for at most half a minute.
async fn wait_idle(servers: &BTreeSet<u32>) {
    let mut before = processor_times(servers);
    for _ in 0..60 {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let now = processor_times(servers);
        if processor_time_between(&before, &now)
            .is_none_or(|time| time <= Duration::from_millis(100))
        {
            return;
        }
        before = now;
    }
}

/// They are killed when dropped.
struct Servers {
    members: Vec<Child>,
    addresses: Vec<SocketAddr>,
}

impl Servers {
    async fn redis(directory: &Path) -> anyhow::Result<Servers> {
        let (addresses, mut command) = (free_addresses(1, None)?, Command::new("redis-server"));
        command
            .args("--bind 127.0.0.1 --appendonly yes --appendfsync always --port".split(' '))
            .arg(addresses[0].port().to_string());
        let process =
            spawn_bound(command.args(["--save", ""]).current_dir(directory).stdout(Stdio::null()));
        let redis = Servers { members: vec![process.context("starting redis-server")?], addresses };
        wait_for("redis-server", START_TIME_MAX, async || {
            flotilla_client::Connection::open(redis.addresses[0]).await.is_ok()
        })
        .await?;
        Ok(redis)
    }

    async fn etcd(directory: &Path) -> anyhow::Result<Servers> {
        let addresses = free_addresses(6, None)?;
        let (clients, peers) = addresses.split_at(3);
        let cluster = peers
            .iter()
            .enumerate()
            .map(|(member, peer)| format!("e{member}=http://{peer}"))
            .collect::<Vec<_>>()
            .join(",");
        let mut etcd = Servers { members: Vec::new(), addresses: clients.to_vec() };
        for member in 0..3 {
            let (name, client, peer) = (
                format!("e{member}"),
                format!("http://{}", clients[member]),
                format!("http://{}", peers[member]),
            );
            let output = File::create(directory.join(format!("{name}.output")))?;
            let mut command = Command::new("etcd");
            command.args([
                "--name",
                &name,
                "--initial-cluster",
                &cluster,
                "--initial-cluster-state",
                "new",
            ]);
            command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
            command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
            command
                .args(["--logger", "zap", "--log-level", "error", "--data-dir"])
                .arg(directory.join(&name));
            command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
            etcd.members.push(spawn_bound(&mut command).context("starting etcd")?);
        }
        let mut node = NodeClient::new(clients[2], Duration::from_secs(2));
        let is_healthy = async || {
            node.exchange("GET", "/health", b"")
                .await
                .is_ok_and(|response| response.body.starts_with(HEALTHY))
        };
        wait_for("a healthy etcd", Duration::from_secs(60), is_healthy).await?;
        Ok(etcd)
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for member in &mut self.members {
            let _ = member.kill();
            let _ = member.wait();
        }
    }
}
