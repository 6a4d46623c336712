//! The alerts and the queries of the Grafana dashboard in deploy/, in a real Prometheus that
//! scrapes nodes on loopback. All clients use the Redis protocol.

use super::{DEPLOY, WAIT_MAX, block_on, read};
use anyhow::{Context, Result, ensure};
use flotilla_client::{Client, encode_command};
use flotilla_harness::disks::LoopDisk;
use flotilla_harness::programs::{flotilla_binary, run};
use flotilla_harness::redis_client::RedisClient;
use flotilla_local_cluster::cluster::{Cluster, flags, redis_specs};
use flotilla_local_cluster::polling::poll;
use flotilla_local_cluster::{free_addresses, spawn_bound};
use serde_json::{Value, json};
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;
use tokio::task::{JoinSet, LocalSet};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

struct Prometheus {
    process: Child,
    client: Client,
    panels: Vec<Value>,
}

impl Prometheus {
    /// Returns after the first scrape, because a rate misses everything before that.
    async fn start(cluster: &Cluster) -> Result<Prometheus> {
        let targets = json!({"targets": cluster.addresses()});
        let config = json!({
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": [format!("{DEPLOY}/prometheus/alerts.yml")],
            "scrape_configs": [{"job_name": "flotilla", "static_configs": [targets]}],
        });
        fs::write(cluster.directory().join("prometheus.yml"), config.to_string())?;
        let dashboard = read(&Path::new(DEPLOY).join("grafana/flotilla.json"));
        let address = free_addresses(1, None)?[0];
        let endpoint = address.to_string().parse().map_err(anyhow::Error::msg)?;
        let mut command = Command::new("prometheus");
        command
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", "--log.level=error"])
            .arg(format!("--web.listen-address={address}"))
            .current_dir(cluster.directory());
        let prometheus = Prometheus {
            panels: panels(&serde_json::from_str(&dashboard)?),
            client: Client::new(vec![endpoint], Duration::from_secs(5)),
            process: spawn_bound(&mut command).context("starting prometheus")?,
        };
        prometheus.expect(&format!("sum(up) == {}", cluster.size())).await?;
        Ok(prometheus)
    }

    /// Replaces the variables of Grafana, and returns whether the result has a series.
    async fn query(&self, query: &str) -> Result<bool> {
        let query = query
            .replace("$job", "flotilla")
            .replace("$instance", ".*")
            .replace("$__rate_interval", "5m");
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let response = self.client.get(&format!("/api/v1/query?query={encoded}")).await;
        let response: Value = serde_json::from_slice(&response.context(query)?)?;
        Ok(response.pointer("/data/result/0").is_some())
    }

    async fn expect(&self, query: &str) -> Result<()> {
        let probe = async || {
            ensure!(self.query(query).await?, "no result: {query}");
            Ok(())
        };
        poll(WAIT_MAX, POLL_INTERVAL, probe).await
    }

    /// Waits until the first query of a panel meets a condition.
    async fn expect_panel(&self, title: &str, condition: &str) -> Result<()> {
        let panel = self.panels.iter().find(|panel| panel["title"] == title);
        let query = panel.and_then(|panel| queries(panel).next());
        let query = query.with_context(|| format!("no panel {title:?}"))?;
        self.expect(&format!("({query}) {condition}")).await
    }

    /// `count` is a condition for the number of these errors.
    async fn expect_errors(&self, kind: &str, count: &str) -> Result<()> {
        let errors = format!("flotilla_redis_errors_total{{kind='{kind}'}} {count}");
        self.expect_panel("Redis errors by kind", &format!("> 0 and on (kind) {errors}")).await
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Includes the panels of collapsed rows.
fn panels(parent: &Value) -> Vec<Value> {
    let own = parent["panels"].as_array().into_iter().flatten();
    own.flat_map(|panel| [vec![panel.clone()], panels(panel)].concat()).collect()
}

fn queries(panel: &Value) -> impl Iterator<Item = &str> {
    let targets = panel["targets"].as_array().into_iter().flatten();
    targets.filter_map(|target| target["expr"].as_str())
}

/// Sends a pipeline on a new connection. Its first error must start with `code`.
async fn expect_error(node: SocketAddr, pipeline: &str, code: &str) -> Result<()> {
    let encode = |line: &str| encode_command(&line.split(' ').collect::<Vec<_>>());
    let commands: Vec<_> = pipeline.split("; ").map(encode).collect();
    let reply = RedisClient::new(node).pipeline(&commands).await;
    let has_code = reply.as_ref().is_err_and(|error| error.to_string().starts_with(code));
    ensure!(has_code, "{pipeline:.60}: expected {code}, got {reply:?}");
    Ok(())
}

async fn check_healthy_cluster(cluster: &Cluster, prometheus: &Prometheus) -> Result<()> {
    let node = cluster.redis_addresses()[0];
    expect_error(node, "SET text a; LPOP text", "WRONGTYPE").await?;
    for title in ["Requests", "Requests by node", "Redis commands", "Redis latency"] {
        prometheus.expect_panel(title, "> 0").await?;
    }
    // A mistake of the application is not a failure of the cluster.
    prometheus.expect_errors("other", "== 1").await?;
    prometheus.expect_panel("Errors", "== 0").await?;
    ensure!(!prometheus.query("ALERTS{alertname=~'FlotillaRedis.*'}").await?, "a false alert");

    cluster.run(&["backup", &cluster.directory().join("backup").to_string_lossy()]).await?;
    prometheus.expect_panel("Age of the last backup", "< 600").await?;
    for query in prometheus.panels.iter().flat_map(queries) {
        prometheus.query(query).await?;
    }
    Ok(())
}

/// The memory for blocked commands suffices for only some of these clients.
async fn check_overload(node: SocketAddr, prometheus: &Prometheus) -> Result<()> {
    let keys: String = (0..1_000).map(|key| format!("{{queue}}{key} ")).collect();
    let mut clients = JoinSet::new();
    for _ in 0..6 {
        let pop = format!("BLPOP {keys}0");
        clients.spawn_local(async move { expect_error(node, &pop, "TRYAGAIN").await });
    }
    prometheus.expect_panel("Blocked Redis clients", "> 0").await?;
    prometheus.expect_panel("Connected Redis clients", "> 0").await?;
    let refused = "== 6 - scalar(sum(flotilla_redis_blocked_clients))";
    prometheus.expect_errors("TRYAGAIN", refused).await?;
    clients.shutdown().await;
    prometheus.expect("sum(flotilla_redis_connections) == 0").await
}

async fn check_lost_quorum(cluster: &mut Cluster, prometheus: &Prometheus) -> Result<()> {
    let node = cluster.redis_addresses()[0];
    cluster.kill(&[1, 2]);
    prometheus.expect("flotilla_leaderless_replicas == flotilla_replicas").await?;
    // Each command waits 10 s for a leader.
    let mut clients = JoinSet::new();
    for pipeline in ["GET a", "SET a 1", "MULTI; INCR a; EXEC", "EVAL return 1 a", "BLPOP list 1"] {
        clients.spawn_local(expect_error(node, pipeline, "CLUSTERDOWN"));
    }
    expect_error(node, "FLUSHDB", "ERR outcome unknown").await?;
    clients.join_all().await.into_iter().collect::<Result<()>>()?;
    prometheus.expect_errors("CLUSTERDOWN", "== 5").await?;
    prometheus.expect_errors("unknown-outcome", "== 1").await?;
    prometheus.expect("ALERTS{alertname='FlotillaRedisUnknownOutcomes', alertstate='firing'}").await
}

#[test]
#[ignore = "needs prometheus"]
fn redis_workload_moves_the_panels_and_fires_an_alert() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut specs = redis_specs(directory.path(), 3)?;
    specs[0].flags = flags(&["--shards", "1", "--memory-bytes", "96MiB"]);
    block_on(LocalSet::new().run_until(async {
        let mut cluster = Cluster::start(&flotilla_binary()?, specs).await?;
        let prometheus = Prometheus::start(&cluster).await?;
        check_healthy_cluster(&cluster, &prometheus).await?;
        check_overload(cluster.redis_addresses()[0], &prometheus).await?;
        check_lost_quorum(&mut cluster, &prometheus).await?;
        prometheus.expect_panel("Errors", "> 0.01").await?;
        prometheus.expect_panel("Errors by node", "> 0.01").await?;
        // It stays pending for five minutes. alerts_test.yml covers that time.
        prometheus.expect("ALERTS{alertname='FlotillaRedisCommandsFail'}").await
    }))
}

#[test]
#[ignore = "needs root, loop devices and prometheus"]
fn each_write_that_a_full_disk_refuses_counts_once() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mount_point = directory.path().join("disk");
    let _disk = LoopDisk::create(&directory.path().join("image"), &mount_point, 1 << 30)?;
    let mut specs = redis_specs(directory.path(), 1)?;
    specs[0].data_dir = mount_point.join("data");
    block_on(async {
        let cluster = Cluster::start(&flotilla_binary()?, specs).await?;
        let prometheus = Prometheus::start(&cluster).await?;
        let fill = r#"fallocate -l $(($(df -m --output=avail "$0" | tail -1) - 80))M "$0/filler""#;
        run("sh", &["-c", fill, &mount_point.to_string_lossy()])?;
        prometheus.expect_panel("Nodes with a full disk", "== 1").await?;
        for pipeline in [
            "SET a 1; SET a 2; SET b 3",
            "HSET c field 1; RPUSH d 1",
            "MULTI; SET a 1; RPUSH d 1; EXEC",
            "EVAL redis.call('set',KEYS[1],1) 1 a",
        ] {
            expect_error(cluster.redis_addresses()[0], pipeline, "MISCONF").await?;
        }
        prometheus.expect_errors("MISCONF", "== 7").await?;
        prometheus.expect("flotilla_redis_failures_total == 7").await
    })
}

#[test]
#[ignore = "needs promtool"]
fn alerts_pass_their_tests() -> Result<()> {
    run("promtool", &["test", "rules", &format!("{DEPLOY}/prometheus/alerts_test.yml")])
}
