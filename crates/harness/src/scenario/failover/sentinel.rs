//! Applications with Sentinel URLs and no load balancer, while their own node fails.
//!
//! The programs print their jobs as those of `job_queues` do. They have the same IP address as the
//! harness, so the Sentinels give all of them the same node. That node stays away until each
//! program has made progress without it. Odd rounds use TLS, host names and a token.

use super::job_queues::{Kind, Queue};
use crate::check::jobs::Jobs;
use crate::options::{Options, RunContext};
use crate::progress::log;
use crate::redis_client::{RedisClient, last_text};
use crate::report::Report;
use crate::workload::app::App;
use anyhow::{Context, ensure};
use flotilla_local_cluster::cluster::{Cluster, START_TIME_MAX, with_sentinels};
use flotilla_local_cluster::operator::POLL_INTERVAL;
use flotilla_local_cluster::polling::poll;
use serde_json::json;
use std::time::Instant;

/// More jobs than a program has in flight.
const PROGRESS_JOBS: usize = 3;

pub(crate) const KINDS: &[Kind] = &[
    Kind { name: "gitea", file: "sentinel/gitea_issues.py", key: "webhook_sender", may_lose: true },
    Kind {
        name: "sidekiq",
        file: "sentinel/sidekiq_jobs.rb",
        key: "queue:default",
        may_lose: true,
    },
    Kind { name: "celery", file: "sentinel/celery_tasks.py", key: "celery", may_lose: true },
    Kind {
        name: "bullmq",
        file: "sentinel/bullmq_jobs.js",
        key: "bull:jobs:wait",
        may_lose: false,
    },
    Kind { name: "redis-py", file: "sentinel/redis_py.py", key: "redis-py", may_lose: false },
    Kind { name: "node-redis", file: "sentinel/node_redis.js", key: "node-redis", may_lose: false },
];

struct Round<'a> {
    name: String,
    cluster: Cluster,
    queues: Vec<Queue>,
    options: &'a Options,
    report: &'a mut Report,
}

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    for number in 1..=context.options.rounds {
        let context = context.subdirectory(&format!("round-{number}"))?;
        let mut round = Round::start(number, &context, report).await?;
        round.inject().await?;
        round.finish().await?;
    }
    Ok(())
}

impl<'a> Round<'a> {
    async fn start(
        number: usize,
        context: &'a RunContext,
        report: &'a mut Report,
    ) -> anyhow::Result<Round<'a>> {
        let options = &context.options;
        let has_tls = number % 2 == 1;
        let specs = with_sentinels(context.redis_specs()?)?;
        let mut cluster = Cluster::start(&context.binary, specs).await?;
        let mut variables = if has_tls { secure(&mut cluster).await? } else { Vec::new() };

        // The hardest case: the first Sentinel of the programs fails together with their node.
        let mut sentinels = cluster.sentinel_addresses();
        sentinels.rotate_left(named_node(&cluster).await?);
        let host = if has_tls { "localhost" } else { "127.0.0.1" };
        let sentinels: Vec<_> =
            sentinels.iter().map(|address| format!("{host}:{}", address.port())).collect();
        variables.push(("SENTINELS", sentinels.join(",")));
        variables.push(("PYTHONPATH", "queues:sentinel".to_owned()));

        let mut queues = Vec::new();
        for kind in options.select(KINDS, |kind| kind.name)? {
            let line = format!("{} {}", kind.file, options.think_time.as_millis());
            queues.push(Queue { kind, app: App::start_with(context, &line, &variables)? });
        }
        let name = format!("round {number} ({})", if has_tls { "TLS" } else { "plain" });
        Ok(Round { name, cluster, queues, options, report })
    }

    async fn inject(&mut self) -> anyhow::Result<()> {
        self.wait_for_progress("the start").await?;

        // A later freeze finds the programs with the Sentinels that they chose during a failover.
        for number in 1..=self.options.freezes {
            let node = named_node(&self.cluster).await?;
            self.cluster.signal(node, libc::SIGSTOP);
            self.wait_for_progress(&format!("freeze {number}")).await?;
            self.cluster.signal(node, libc::SIGCONT);
            self.cluster.wait_settled().await?;
        }

        let node = named_node(&self.cluster).await?;
        self.cluster.kill(&[node]);
        self.wait_for_progress("a kill").await?;
        self.cluster.launch_missing().await?;

        // The rolling restart follows the programs from node to node, as far as it can.
        let mut remaining: Vec<usize> = (0..self.cluster.size()).collect();
        while !remaining.is_empty() {
            let named = named_node(&self.cluster).await?;
            let node = remaining.remove(remaining.binary_search(&named).unwrap_or(0));
            self.cluster.stop_cleanly(node);
            let whose = if node == named { "their" } else { "another" };
            let event = format!("a stop of {whose} node, {}", self.cluster.name(node));
            self.wait_for_progress(&event).await?;
            self.cluster.launch_missing().await?;
        }
        Ok(())
    }

    async fn wait_for_progress(&mut self, event: &str) -> anyhow::Result<()> {
        let goal = format!("{}, progress after {event}", self.name);
        let began = Instant::now();
        let mut waiting = Vec::new();
        for queue in &mut self.queues {
            waiting.push((queue.counts()?, queue));
        }
        let mut times = Vec::new();
        while !waiting.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
            for (before, queue) in std::mem::take(&mut waiting) {
                let name = queue.kind.name;
                let now = queue.counts()?;
                let jobs =
                    (now.acknowledged - before.acknowledged).min(now.completed - before.completed);
                if jobs >= PROGRESS_JOBS {
                    times.push(format!("{name} {:.1} s", began.elapsed().as_secs_f64()));
                    continue;
                }
                let may_recover =
                    began.elapsed() < self.options.settle_time_max && !queue.app.has_ended();
                ensure!(may_recover, "{goal}: {name} makes none:\n{}", queue.app.last_errors());
                waiting.push((before, queue));
            }
        }
        let times = times.join(", ");
        log(format!("{goal}: {times}"));
        self.report.figure(goal, times);
        Ok(())
    }

    async fn finish(mut self) -> anyhow::Result<()> {
        for queue in &mut self.queues {
            queue.app.close_input();
        }
        let is_drained = |queue: &Queue| {
            let output = queue.app.output()?;
            let jobs = Jobs::parse(&output)?;
            let is_complete = queue.kind.may_lose || jobs.counts().lost == 0;
            Ok(output.contains("stopped") && jobs.has_completed_last() && is_complete)
        };
        // Each program has one worker, which can lose the job on its way in each fault.
        let faults = self.options.freezes + 1 + self.cluster.size();
        for mut queue in self.queues {
            queue.wait_for("all acknowledged jobs", self.options, is_drained).await?;
            let name = format!("{}, {}", self.name, queue.kind.name);
            let counts = queue.counts()?;
            // Gitea also reports success for an issue whose job it has failed to enqueue.
            let lost_max = if queue.kind.name == "gitea" { 2 * faults } else { faults };
            self.report
                .require(counts.lost <= lost_max, format!("{name} lost {} jobs", counts.lost));
            self.report.figure(name, counts);
        }
        self.report.add_faults(self.cluster.stop());
        Ok(())
    }
}

/// Restarts the nodes with credentials and host names. Returns the variables for the programs.
async fn secure(cluster: &mut Cluster) -> anyhow::Result<Vec<(&'static str, String)>> {
    for (node, address) in cluster.redis_addresses().into_iter().enumerate() {
        let flag = format!("--advertise-resp=localhost:{}", address.port());
        cluster.spec_mut(node).flags.push(flag.into());
    }
    cluster.secure().await?;
    let token = cluster.create_user(&json!({"name": "app", "read": [""], "write": [""]})).await?;
    let file = std::path::absolute(cluster.directory().join("ca.pem"))?;
    std::fs::write(&file, cluster.run(&["cluster", "ca"]).await?)?;
    Ok(vec![
        ("REDIS_PASSWORD", token.as_str().to_owned()),
        ("REDIS_CA", file.display().to_string()),
    ])
}

/// Waits until all Sentinels name the same node.
async fn named_node(cluster: &Cluster) -> anyhow::Result<usize> {
    let agreed = async || {
        let mut ports = Vec::new();
        for sentinel in cluster.sentinel_addresses() {
            let question = ["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster"];
            let reply = RedisClient::new(sentinel).call(&question).await?;
            ports.push(last_text(&reply).context("a Sentinel names no node")?.parse::<u16>()?);
        }
        let nodes = cluster.redis_addresses();
        let node = nodes.iter().position(|node| ports.iter().all(|port| *port == node.port()));
        node.with_context(|| format!("the Sentinels name different ports: {ports:?}"))
    };
    poll(START_TIME_MAX, POLL_INTERVAL, agreed).await
}
