//! Real job queues on nodes with a memory limit, while nodes are killed and frozen and a shard
//! splits.
//!
//! Each program adds jobs until its input is closed, and then prints `stopped`. Its workers run
//! until it is killed. It prints each job, so the counts do not depend on the store.
//!
//! An empty queue has no job to lose. So before every second kill, the workers wait until a backlog
//! has formed. The other faults find them in blocking commands.

use crate::balancer::Balancer;
use crate::cgroup::OwnCgroup;
use crate::check::jobs::{JobCounts, Jobs};
use crate::check::resources::resident_mib;
use crate::options::{Options, RunContext};
use crate::progress::log;
use crate::report::Report;
use crate::workload::app::App;
use anyhow::{Context, ensure};
use flotilla_local_cluster::cluster::Cluster;
use flotilla_local_cluster::operator::{POLL_INTERVAL, shard_of, split_path};
use flotilla_types::Rng;
use std::fs;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// A queue that may lose jobs has finished when it completes none for this long.
const QUIET_TIME: Duration = Duration::from_secs(15);
/// Workers complete no job while this file exists in the directory of the run.
pub(crate) const HOLD_FILE: &str = "hold";
/// More than the workers of a queue fetch in advance.
const BACKLOG_JOBS: usize = 20;
/// A kill follows the release of the workers by up to this time, so it interrupts their commands.
const KILL_DELAY_MS_MAX: u64 = 80;

pub(crate) struct Kind {
    pub(crate) name: &'static str,
    pub(crate) file: &'static str,
    /// Faults hit the leader of this key.
    pub(crate) key: &'static str,
    /// A job from `BRPOP` is lost if the worker's connection breaks before the reply.
    pub(crate) may_lose: bool,
}

pub(crate) const BULLMQ: Kind =
    Kind { name: "bullmq", file: "queues/bullmq_queue.js", key: "bull:jobs:wait", may_lose: false };
const KINDS: &[Kind] = &[
    BULLMQ,
    Kind { name: "celery", file: "queues/celery_queue.py", key: "celery", may_lose: true },
    Kind { name: "group", file: "queues/consumer_group.py", key: "orders", may_lose: false },
];

/// For a worker whose own node does not fail.
pub(crate) const PLAIN_CELERY: Kind =
    Kind { name: "celery", file: "queues/plain_celery.py", key: "celery", may_lose: false };

pub(crate) struct Queue {
    pub(crate) kind: &'static Kind,
    pub(crate) app: App,
}

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    let parent = OwnCgroup::find()?;
    let mut specs = context.redis_specs()?;
    let mut cgroups = Vec::new();
    for spec in &mut specs {
        let cgroup = parent.limited(&spec.name, options.memory_mib << 20)?;
        spec.wrapper = cgroup.wrapper();
        cgroups.push(cgroup);
    }
    let mut cluster = Cluster::start(&context.binary, specs).await?;
    let balancer = Balancer::start(cluster.redis_addresses()).await?;
    let mut queues = Vec::new();
    for kind in options.select(KINDS, |kind| kind.name)? {
        queues.push(Queue::start(kind, context, balancer.address(), options.think_time)?);
    }

    report.case("faults", inject(&mut cluster, &mut queues, context).await);
    for queue in &mut queues {
        queue.app.close_input();
    }
    for mut queue in queues {
        if let Err(error) = queue.drain(options).await {
            report.faults.push(format!("{error:#}"));
        }
        report.figure(queue.kind.name, queue.counts()?);
        let restarts = queue.app.output()?.matches("restarted").count();
        report.figure(format!("{}, restarts of workers", queue.kind.name), restarts);
    }
    report.figure("resident memory at the end, MiB", resident_mib(&cluster.process_ids()));
    for cgroup in &cgroups {
        report.require(cgroup.kills()? == 0, "a node was killed for lack of memory");
    }
    report.add_faults(cluster.stop());
    Ok(())
}

/// Each round kills and freezes the leader of one queue. Its first round also splits its shard.
async fn inject(
    cluster: &mut Cluster,
    queues: &mut [Queue],
    context: &RunContext,
) -> anyhow::Result<String> {
    let options = &context.options;
    let mut rng = Rng::new(options.seed);
    let mut operator = cluster.operator();
    let time_max = options.settle_time_max;
    let began = Instant::now();
    let mut rounds: usize = 0;
    recover(queues, options).await?;
    while rounds == 0 || began.elapsed() < options.duration {
        let key = queues[rounds % queues.len()].kind.key;
        if rounds < queues.len() {
            log(format!("splitting the shard of {key}"));
            let old = cluster.wait_settled().await?;
            let path = split_path(shard_of(&old, key).context("the key has no shard")?);
            operator.send_until("POST", &path, &[202], time_max).await?;
            operator.wait_until(time_max, |view| view.shards_total > old.shards_total).await?;
        }

        if rounds.is_multiple_of(2) {
            build_backlog(queues, context).await?;
            sleep(Duration::from_millis(rng.below(KILL_DELAY_MS_MAX))).await;
        }
        let victim = cluster.leader_of(key).await?;
        cluster.kill(&[victim]);
        let open = queues[rounds % queues.len()].counts()?.lost;
        log(format!("killed {}, the leader of {key}, with {open} open jobs", cluster.name(victim)));
        recover(queues, options).await?;
        cluster.launch_missing().await?;

        let victim = cluster.leader_of(key).await?;
        log(format!("freezing {}", cluster.name(victim)));
        cluster.signal(victim, libc::SIGSTOP);
        sleep(options.pause).await;
        cluster.signal(victim, libc::SIGCONT);
        recover(queues, options).await?;
        rounds += 1;
    }
    Ok(format!("{rounds} kills, {rounds} freezes, {} splits", rounds.min(queues.len())))
}

/// Holds the workers back until each queue has accepted [`BACKLOG_JOBS`] more jobs.
async fn build_backlog(queues: &mut [Queue], context: &RunContext) -> anyhow::Result<()> {
    let hold = context.directory.join(HOLD_FILE);
    fs::write(&hold, "")?;
    let filled = async {
        let counts = queues.iter().map(Queue::counts).collect::<anyhow::Result<Vec<_>>>()?;
        for (queue, before) in queues.iter_mut().zip(counts) {
            let goal = before.acknowledged + BACKLOG_JOBS;
            let is_filled = |queue: &Queue| Ok(queue.counts()?.acknowledged >= goal);
            queue.wait_for("a backlog", &context.options, is_filled).await?;
        }
        Ok(())
    };
    let result = filled.await;
    fs::remove_file(hold)?;
    result
}

/// Pauses, and then waits until each queue accepts and completes jobs.
async fn recover(queues: &mut [Queue], options: &Options) -> anyhow::Result<()> {
    sleep(options.pause).await;
    for queue in queues {
        let before = queue.counts()?;
        let has_progress = |queue: &Queue| {
            let now = queue.counts()?;
            Ok(now.acknowledged > before.acknowledged && now.completed > before.completed)
        };
        queue.wait_for("progress", options, has_progress).await?;
    }
    Ok(())
}

impl Queue {
    /// The producer waits for `pause` after each job.
    pub(crate) fn start(
        kind: &'static Kind,
        context: &RunContext,
        server: SocketAddr,
        pause: Duration,
    ) -> anyhow::Result<Queue> {
        let line = format!("{} {}", kind.file, pause.as_millis());
        Ok(Queue { kind, app: App::start(context, &line, &[server])? })
    }

    pub(crate) fn counts(&self) -> anyhow::Result<JobCounts> {
        Ok(Jobs::parse(&self.app.output()?)?.counts())
    }

    pub(crate) async fn drain(&mut self, options: &Options) -> anyhow::Result<()> {
        let has_stopped = |queue: &Queue| Ok(queue.app.output()?.contains("stopped"));
        self.wait_for("the end of the producer", options, has_stopped).await?;
        let mut completed = 0;
        let mut changed = Instant::now();
        self.wait_for("all acknowledged jobs", options, |queue| {
            let counts = queue.counts()?;
            if counts.completed > completed {
                completed = counts.completed;
                changed = Instant::now();
            }
            Ok(counts.lost == 0 || (queue.kind.may_lose && changed.elapsed() > QUIET_TIME))
        })
        .await
    }

    pub(crate) async fn wait_for(
        &mut self,
        goal: &str,
        options: &Options,
        mut is_done: impl FnMut(&Queue) -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        let name = self.kind.name;
        let began = Instant::now();
        while !is_done(self)? {
            ensure!(!self.app.has_ended(), "{name} has ended:\n{}", self.app.last_errors());
            ensure!(
                began.elapsed() < options.settle_time_max,
                "{name}: still waiting for {goal}:\n{}",
                self.app.last_errors()
            );
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
