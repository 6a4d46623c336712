//! Starts the other stores on loopback. By default, each one syncs a write before it responds.

use crate::node_client::NodeClient;
use crate::options::RunContext;
use crate::redis_client::RedisClient;
use crate::slow_disk::calls;
use anyhow::{Context, ensure};
use flotilla_client::{Connection, encode_command};
use flotilla_load::process_cpu::{processor_time_between, processor_times};
use flotilla_local_cluster::cluster::START_TIME_MAX;
use flotilla_local_cluster::polling::wait_for;
use flotilla_local_cluster::{free_addresses, spawn_bound};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

const HEALTHY: &[u8] = br#"{"health":"true"#;
/// etcd keeps all old versions, so a long run could reach its default of 2 GiB.
const ETCD_QUOTA_BYTES: u64 = 8 << 30;
const REDIS_SETTINGS: &[(&str, &str)] =
    &[("appendonly", "yes"), ("appendfsync", "always"), ("save", "")];
const KVROCKS_SETTINGS: &[(&str, &str)] = &[("rocksdb.write_options.sync", "yes")];
const VALKEY_REPLICAS: usize = 2;
const VALKEY_MACHINES: usize = VALKEY_REPLICAS + 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum OtherStore {
    /// Valkey with two replicas. Clients wait for one of them after each write.
    ValkeyReplicas,
    /// Three such primaries, as on three machines: each has one primary, and a replica of each
    /// other one. A client sends each command to the primary of its key.
    ValkeyPrimaries,
    Valkey,
    Kvrocks,
    Redis,
    Etcd,
}

impl OtherStore {
    pub const fn name(self) -> &'static str {
        match self {
            OtherStore::ValkeyReplicas => "Valkey with replicas",
            OtherStore::ValkeyPrimaries => "three Valkey primaries",
            OtherStore::Valkey => "Valkey",
            OtherStore::Kvrocks => "Kvrocks",
            OtherStore::Redis => "Redis",
            OtherStore::Etcd => "etcd",
        }
    }

    pub fn program(self) -> &'static str {
        match self {
            OtherStore::ValkeyReplicas | OtherStore::ValkeyPrimaries | OtherStore::Valkey => {
                "valkey-server"
            }
            OtherStore::Kvrocks => "kvrocks",
            OtherStore::Redis => "redis-server",
            OtherStore::Etcd => "etcd",
        }
    }

    pub async fn start(self, context: &RunContext) -> anyhow::Result<Servers> {
        let context = context.subdirectory(self.name())?;
        let settings = match self {
            OtherStore::Etcd => return Servers::etcd(&context.directory).await,
            OtherStore::Kvrocks => KVROCKS_SETTINGS,
            _ => REDIS_SETTINGS,
        };
        let environment = calls::environment(&context)?;
        let start = async |directory: &Path| {
            Servers::single(self.program(), settings, &environment, directory).await
        };
        let start_replicated = async |directory: &Path| {
            let mut servers = start(directory).await?;
            for number in 0..VALKEY_REPLICAS {
                let replica = start(&directory.join(format!("replica-{number}"))).await?;
                servers.add_replica(replica).await?;
            }
            anyhow::Ok(servers)
        };
        match self {
            OtherStore::ValkeyReplicas => start_replicated(&context.directory).await,
            OtherStore::ValkeyPrimaries => {
                let mut all = Servers { members: Vec::new(), addresses: Vec::new() };
                for number in 0..VALKEY_MACHINES {
                    let directory = context.directory.join(format!("primary-{number}"));
                    let mut one = start_replicated(&directory).await?;
                    one.members.rotate_right(number);
                    all.members.append(&mut one.members);
                    all.addresses.append(&mut one.addresses);
                }
                Ok(all)
            }
            _ => start(&context.directory).await,
        }
    }
}

/// The first line that `program --version` prints.
pub fn version(program: &str) -> anyhow::Result<String> {
    let output = Command::new(program)
        .arg("--version")
        .output()
        .with_context(|| format!("running {program} (see docs/internals/measuring.md)"))?;
    Ok(String::from_utf8_lossy(&output.stdout).lines().next().unwrap_or_default().to_owned())
}

/// They are killed when dropped.
pub struct Servers {
    members: Vec<Child>,
    pub addresses: Vec<SocketAddr>,
}

impl Servers {
    /// One process of Redis or Valkey.
    pub async fn redis(program: &str, directory: &Path) -> anyhow::Result<Servers> {
        Servers::single(program, REDIS_SETTINGS, &[], directory).await
    }

    /// For runs that measure only reads, and would wait long for their load.
    pub async fn kvrocks_without_syncs(directory: &Path) -> anyhow::Result<Servers> {
        Servers::single(OtherStore::Kvrocks.program(), &[], &[], directory).await
    }

    /// Redis with RediSearch 1.2. It stores nothing on disk.
    pub async fn redisearch(context: &RunContext) -> anyhow::Result<Servers> {
        let RunContext { directory, options, .. } = context;
        let module = &options.redisearch;
        let module = fs::canonicalize(module).with_context(|| {
            format!("finding {} (see docs/internals/measuring.md)", module.display())
        })?;
        let settings = [("save", ""), ("enable-module-command", "local")];
        let server =
            Servers::single(OtherStore::Redis.program(), &settings, &[], directory).await?;
        // By default, it cuts a search short after 500 ms, and a prefix after 200 words.
        let path = module.to_string_lossy();
        let mut load = vec!["MODULE", "LOAD", &path, "TIMEOUT", "60000", "MAXEXPANSIONS", "100000"];
        if !options.redisearch_threads {
            load.push("SAFEMODE");
        }
        RedisClient::new(server.addresses[0]).call(&load).await.context("loading RediSearch")?;
        Ok(server)
    }

    pub fn process_ids(&self) -> BTreeSet<u32> {
        self.members.iter().map(Child::id).collect()
    }

    /// The processes that would share a machine.
    pub fn machines(&self) -> Vec<Vec<u32>> {
        let count = self.members.len().min(VALKEY_MACHINES);
        let on_machine = |number| self.members.iter().skip(number).step_by(count).map(Child::id);
        (0..count).map(|number| on_machine(number).collect()).collect()
    }

    /// Returns when all replicas acknowledge writes. Clients still use only the primary.
    async fn add_replica(&mut self, mut replica: Servers) -> anyhow::Result<()> {
        let address = self.addresses[0];
        let mut primary = RedisClient::new(address);
        // By default, the primary waits five seconds for more replicas.
        primary.call(&["CONFIG", "SET", "repl-diskless-sync-delay", "0"]).await?;
        let follow = ["REPLICAOF", &address.ip().to_string(), &address.port().to_string()];
        RedisClient::new(replica.addresses[0]).call(&follow).await?;
        self.members.append(&mut replica.members);
        let replicas = (self.members.len() - 1).to_string();
        // The first `WAIT` can end before the replica receives the stream of writes.
        for _ in 0..2 {
            primary.call(&["SET", "replicas", &replicas]).await?;
            primary.call(&["WAIT", &replicas, "0"]).await.context("waiting for the replicas")?;
        }
        Ok(())
    }

    /// Starts a server of the Redis protocol, and checks that the settings are in effect.
    async fn single(
        program: &str,
        settings: &[(&str, &str)],
        environment: &[(OsString, OsString)],
        directory: &Path,
    ) -> anyhow::Result<Servers> {
        let address = free_addresses(1, None)?[0];
        let directory = directory.join(program);
        fs::create_dir_all(&directory)?;
        let output = File::create(directory.join("output"))?;
        let mut command = Command::new(program);
        command.envs(environment.iter().cloned());
        command.arg("--bind").arg(address.ip().to_string());
        command.arg("--port").arg(address.port().to_string());
        command.arg("--dir").arg(&directory);
        for (name, value) in settings {
            command.arg(format!("--{name}")).arg(value);
        }
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        let process = spawn_bound(&mut command).with_context(|| format!("starting {program}"))?;
        let server = Servers { members: vec![process], addresses: vec![address] };
        wait_for(program, START_TIME_MAX, async || Connection::open(address).await.is_ok()).await?;

        let mut connection = Connection::open(address).await?;
        for &(name, value) in settings {
            connection.send(&encode_command(&["CONFIG", "GET", name])).await?;
            let reply = connection.read_redis_reply().await?;
            ensure!(reply == encode_command(&[name, value]), "{program} did not set {name}");
        }
        Ok(server)
    }

    /// Three members.
    pub async fn etcd(directory: &Path) -> anyhow::Result<Servers> {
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
            command.arg(format!("--quota-backend-bytes={ETCD_QUOTA_BYTES}"));
            command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
            command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
            command
                .args(["--logger", "zap", "--log-level", "error", "--data-dir"])
                .arg(directory.join(&name));
            command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
            etcd.members.push(spawn_bound(&mut command).context("starting etcd")?);
        }
        for &client in clients {
            let mut node = NodeClient::new(client, Duration::from_secs(2));
            let is_healthy = async || {
                node.exchange("GET", "/health", b"")
                    .await
                    .is_ok_and(|response| response.body.starts_with(HEALTHY))
            };
            wait_for("a healthy etcd", Duration::from_secs(60), is_healthy).await?;
        }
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

/// Waits until the servers have finished the work of the last load, for at most half a minute.
pub async fn wait_idle(servers: &BTreeSet<u32>) {
    // Heartbeats alone add up over many processes.
    let idle_time_max = Duration::from_millis(10) * servers.len().max(10) as u32;
    let mut before = processor_times(servers);
    for _ in 0..60 {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let now = processor_times(servers);
        if processor_time_between(&before, &now).is_none_or(|time| time <= idle_time_max) {
            return;
        }
        before = now;
    }
}
