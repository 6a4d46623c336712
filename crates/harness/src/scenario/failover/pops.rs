//! The leader of a list is killed while workers on the other nodes wait in `BRPOP`. Each
//! acknowledged push must be popped exactly once. Each worker then records its job in a `MULTI`,
//! as Celery does. Neither outcome may be unknown, and no job may be recorded twice. In the end,
//! a frozen leader wakes with a `MULTI` that has been repeated without it.
//!
//! With `--valkey`, the same clients use a primary whose replica is promoted after each kill. Both
//! sync each write. That run only reports its counts.

use super::{RETRY_DELAY, kill_and_restart, wait_for_progress};
use crate::balancer::Balancer;
use crate::check::jobs::{JobCounts, Jobs};
use crate::options::{Options, RunContext};
use crate::redis_client::{RedisClient, last_text};
use crate::report::Report;
use crate::servers::Servers;
use crate::workload::Failures;
use anyhow::{Context, bail, ensure};
use flotilla_api::redis::Value;
use flotilla_client::encode_command;
use flotilla_local_cluster::cluster::{Cluster, START_TIME_MAX};
use flotilla_local_cluster::polling::wait_for;
use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{RwLock, RwLockWriteGuard};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const QUEUE: &str = "queue";
/// A hash that counts the records of each job. Its tag puts it into the slot of the queue.
const RECORDS: &str = "{queue}:records";
const LEADER_CHANGES_MAX: usize = 10;

#[derive(Default)]
struct Shared {
    /// One for each node. Its workers have a read lock during a pop.
    gates: Vec<RwLock<()>>,
    pushes: Cell<u64>,
    jobs: RefCell<Jobs>,
    is_draining: Cell<bool>,
    push_failures: Failures,
    worker_failures: Failures,
    acknowledged_records: Cell<usize>,
}

struct Clients {
    shared: Rc<Shared>,
    producers: JoinSet<()>,
    workers: JoinSet<anyhow::Result<()>>,
}

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    if options.valkey {
        return run_on_valkey(context, report).await;
    }
    let mut cluster = Cluster::start(&context.binary, context.redis_specs()?).await?;
    let balancer = Balancer::start(cluster.redis_addresses()).await?;
    let clients = Clients::start(&balancer, &cluster.redis_addresses(), options);
    let kills = async {
        for _ in 0..options.rounds {
            let (leader, _gate) = clients.leave_leader(&cluster, options).await?;
            kill_and_restart(&mut cluster, leader, options, || clients.pops()).await?;
        }
        Ok(options.rounds.to_string())
    };
    report.case("kills of the leader", kills.await);
    let shared = Rc::clone(&clients.shared);
    let counts = clients.finish(options, report).await;
    let errors = shared.worker_failures.counts();
    let has_unknown = errors.keys().any(|error| error.contains("outcome unknown"));
    report.require(!has_unknown, "a worker got an unknown outcome");
    report.require(counts.lost == 0, "acknowledged pushes were never popped");
    report.require(counts.repeated == 0, "elements were popped twice");
    let acknowledged = shared.acknowledged_records.get();
    report.case("records", check_records(&cluster, acknowledged).await);
    let next_job = shared.pushes.get();
    let frozen = async {
        record_during_freeze(&cluster, next_job).await?;
        check_records(&cluster, acknowledged + 1).await
    };
    report.case("records after a freeze of the leader", frozen.await);
    report.add_faults(cluster.stop());
    Ok(())
}

async fn run_on_valkey(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    let start = async |number: usize| {
        Servers::redis("valkey-server", &context.directory.join(number.to_string())).await
    };
    let mut primary = start(0).await?;
    let balancer = Balancer::start(primary.addresses.clone()).await?;
    let clients = Clients::start(&balancer, &[balancer.address()], options);
    for round in 1..=options.rounds {
        let replica = start(round).await?;
        let mut old = RedisClient::new(primary.addresses[0]);
        let mut new = RedisClient::new(replica.addresses[0]);
        old.call(&["CONFIG", "SET", "repl-diskless-sync-delay", "0"]).await?;
        new.call(&["REPLICAOF", "127.0.0.1", &primary.addresses[0].port().to_string()]).await?;
        wait_for("a replica that has caught up", START_TIME_MAX, async || {
            old.call(&["INCR", "probe"]).await.is_ok()
                && matches!(old.integer(&["WAIT", "1", "100"]).await, Ok(1))
        })
        .await?;
        sleep(options.pause).await;
        wait_for_progress(options, || clients.pops()).await?;
        drop(primary);
        new.call(&["REPLICAOF", "NO", "ONE"]).await?;
        balancer.set_servers(replica.addresses.clone());
        primary = replica;
        wait_for_progress(options, || clients.pops()).await?;
    }
    report.figure("kills of the primary", options.rounds);
    clients.finish(options, report).await;
    Ok(())
}

impl Clients {
    fn start(balancer: &Balancer, nodes: &[SocketAddr], options: &Options) -> Clients {
        let gates = nodes.iter().map(|_| RwLock::new(())).collect();
        let shared = Rc::new(Shared { gates, ..Shared::default() });
        let mut producers = JoinSet::new();
        for _ in 0..options.clients.div_ceil(2) {
            producers.spawn_local(push(balancer.address(), options.think_time, Rc::clone(&shared)));
        }
        let mut workers = JoinSet::new();
        for (node, address) in nodes.iter().enumerate().cycle().take(options.clients) {
            workers.spawn_local(pop(*address, node, Rc::clone(&shared)));
        }
        Clients { shared, producers, workers }
    }

    fn pops(&self) -> usize {
        self.shared.jobs.borrow().completed()
    }

    /// Finds the leader, and pauses its workers until the guard is dropped.
    async fn leave_leader(
        &self,
        cluster: &Cluster,
        options: &Options,
    ) -> anyhow::Result<(usize, RwLockWriteGuard<'_, ()>)> {
        sleep(options.pause).await;
        for _ in 0..LEADER_CHANGES_MAX {
            let leader = cluster.leader_of(QUEUE).await?;
            let gate = self.shared.gates[leader].write().await;
            wait_for_progress(options, || self.pops()).await?;
            if cluster.leader_of(QUEUE).await? == leader {
                return Ok((leader, gate));
            }
        }
        bail!("the leader of the queue keeps changing")
    }

    async fn finish(mut self, options: &Options, report: &mut Report) -> JobCounts {
        self.producers.shutdown().await;
        self.shared.is_draining.set(true);
        let ends = timeout(options.settle_time_max, self.workers.join_all()).await;
        report.require(ends.is_ok(), "the workers did not empty the queue");
        let errors = ends.into_iter().flatten().filter_map(Result::err);
        report.add_faults(errors.map(|error| error.to_string()).collect());
        let counts = self.shared.jobs.borrow().counts();
        report.figure("elements", counts);
        report.figure("errors of pushes", self.shared.push_failures.counts());
        report.figure("errors of workers", self.shared.worker_failures.counts());
        counts
    }
}

async fn push(address: SocketAddr, pause: Duration, shared: Rc<Shared>) {
    let mut client = RedisClient::new(address);
    loop {
        let job = shared.pushes.get();
        shared.pushes.set(job + 1);
        match client.integer(&["LPUSH", QUEUE, &job.to_string()]).await {
            Ok(_) => shared.jobs.borrow_mut().acknowledge(job),
            Err(error) => {
                shared.push_failures.add(error.to_string());
                sleep(RETRY_DELAY).await;
            }
        }
        sleep(pause).await;
    }
}

/// Ends when the queue is empty after the last push.
async fn pop(address: SocketAddr, node: usize, shared: Rc<Shared>) -> anyhow::Result<()> {
    let mut client = RedisClient::new(address);
    loop {
        let _gate = shared.gates[node].read().await;
        let was_draining = shared.is_draining.get();
        match client.call(&["BRPOP", QUEUE, "1"]).await {
            Ok(Value::NullArray) if was_draining => return Ok(()),
            Ok(Value::NullArray) => {}
            Ok(reply) => {
                let job = last_text(&reply).and_then(|text| text.parse().ok());
                let job = job.filter(|job| *job < shared.pushes.get());
                let job = job.with_context(|| format!("{reply:?} was never pushed"))?;
                shared.jobs.borrow_mut().complete(job);
                match record(&mut client, job).await {
                    Ok(()) => shared.acknowledged_records.update(|count| count + 1),
                    Err(error) => shared.worker_failures.add(error.to_string()),
                }
            }
            Err(error) => {
                shared.worker_failures.add(error.to_string());
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

async fn record(client: &mut RedisClient, job: u64) -> anyhow::Result<()> {
    let increment = ["HINCRBY", RECORDS, &job.to_string(), "1"];
    let commands =
        [encode_command(&["MULTI"]), encode_command(&increment), encode_command(&["EXEC"])];
    let reply = client.pipeline(&commands).await?;
    ensure!(reply == Value::Array(vec![Value::Integer(1)]), "EXEC returned {reply:?}");
    Ok(())
}

/// A kill may find no `MULTI` in flight. A frozen leader always keeps one.
async fn record_during_freeze(cluster: &Cluster, job: u64) -> anyhow::Result<()> {
    cluster.wait_settled().await?;
    let leader = cluster.leader_of(RECORDS).await?;
    let nodes = cluster.redis_addresses();
    cluster.signal(leader, libc::SIGSTOP);
    let result = record(&mut RedisClient::new(nodes[(leader + 1) % nodes.len()]), job).await;
    cluster.signal(leader, libc::SIGCONT);
    cluster.wait_settled().await?;
    result
}

/// Exactly the acknowledged records must exist, each once.
async fn check_records(cluster: &Cluster, acknowledged: usize) -> anyhow::Result<String> {
    ensure!(acknowledged > 0, "no MULTI has succeeded");
    let reply = RedisClient::new(cluster.redis_addresses()[0]).call(&["HVALS", RECORDS]).await?;
    let Value::Array(counts) = reply else { bail!("HVALS returned {reply:?}") };
    ensure!(counts.iter().all(|count| *count == Value::bulk(1)), "a MULTI was applied twice");
    ensure!(
        counts.len() == acknowledged,
        "{} exist, {acknowledged} are acknowledged",
        counts.len()
    );
    Ok(acknowledged.to_string())
}
