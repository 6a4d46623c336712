//! Leaders are killed and frozen, and the clients of the other nodes must notice only a pause: no
//! error, no wrong counter, and no lost or repeated job.

mod client;
pub mod growth;

use super::job_queues::{PLAIN_CELERY, Queue};
use crate::node_client::NodeClient;
use crate::options::{Options, RunContext};
use crate::preferred;
use crate::progress::log;
use crate::redis_client::RedisClient;
use crate::report::{Report, Summary};
use crate::scenario::compare_redis::joining::Reference;
use anyhow::{Context, ensure};
use client::{Client, KINDS, Kind, Shared};
use flotilla_api::redis::Value;
use flotilla_local_cluster::cluster::Cluster;
use flotilla_local_cluster::operator::shard_of;
use flotilla_local_cluster::polling::wait_for;
use flotilla_protocol::status::{ClusterStatus, NodeStatus, ShardStatus};
use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::sleep;

/// The longest pause in a freeze, as a multiple of the time until the next leaders are elected.
const PAUSE_RATIO_MAX: f64 = 2.0;
/// A leadership returns to a restarted node within this time.
const LEADER_RETURN_TIME: Duration = Duration::from_secs(5);
const CHOICES_MAX: usize = 3;
const TAGS_TRIED_MAX: usize = 1 << 20;

struct Run<'a> {
    options: &'a Options,
    cluster: Cluster,
    shared: Rc<Shared>,
    /// The node of the Celery worker never fails.
    celery_node: Option<usize>,
    /// Faults that hit the leader of Celery's queue.
    celery_hits: usize,
}

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    ensure!(options.nodes >= 3, "--nodes must be at least 3");
    ensure!(options.clients >= KINDS.len(), "--clients must be at least {}", KINDS.len());
    let cluster = Cluster::start(&context.binary, context.redis_specs()?).await?;
    let view = cluster.operator().wait_balanced(options.nodes, options.settle_time_max).await?;
    let shared = Rc::new(Shared {
        tags: view.shards.iter().map(|shard| tag_in(&view, shard)).collect::<Result<_, _>>()?,
        http_addresses: cluster.addresses(),
        redis_addresses: cluster.redis_addresses(),
        steps: vec![Cell::new(0); options.clients],
        ..Shared::default()
    });
    let mut run = Run { options, cluster, shared, celery_node: None, celery_hits: 0 };
    let celery = if options.celery { Some(run.start_celery(context).await?) } else { None };
    let mut clients = JoinSet::new();
    for number in 0..options.clients {
        clients.spawn_local(Client::new(number, Rc::clone(&run.shared)).run(options.think_time));
    }
    let reference = Reference::start(context).await?;
    let pipelines = tokio::task::spawn_local(send_pipelines(
        reference,
        Rc::clone(&run.shared),
        options.think_time,
    ));

    let faults = run.inject(report).await;
    report.case("faults", faults);
    run.shared.is_over.set(true);
    clients.join_all().await;
    report.case("generated pipelines", pipelines.await?);
    check_clients(&run.shared, report).await;
    if let Some(celery) = celery {
        report.figure("faults of the leader of Celery's queue", run.celery_hits);
        report.require(run.celery_hits > 0, "no fault hit the leader of Celery's queue");
        report.case("Celery", check_celery(celery, options).await);
    }
    report.add_faults(run.cluster.stop());
    Ok(())
}

/// Their replies must be those of a node without faults.
async fn send_pipelines(
    mut reference: Reference,
    shared: Rc<Shared>,
    pause: Duration,
) -> anyhow::Result<String> {
    let mut count = 0;
    while !shared.is_over.get() {
        let node = shared.node_of(count);
        shared.pipeline_node.set(Some(node));
        let result = reference.check_next(shared.redis_addresses[node]).await;
        shared.pipeline_node.set(None);
        result?;
        count += 1;
        sleep(pause).await;
    }
    let faults = reference.cluster.stop();
    ensure!(count > 0 && faults.is_empty(), "{count} pipelines, and {faults:?}");
    Ok(count.to_string())
}

/// A hash tag that puts keys into `shard`.
fn tag_in(view: &ClusterStatus, shard: &ShardStatus) -> anyhow::Result<String> {
    let mut tags = (0..TAGS_TRIED_MAX).map(|number| format!("{{{number}}}"));
    tags.find(|tag| shard_of(view, tag).is_some_and(|found| found.id == shard.id))
        .with_context(|| format!("found no key for {}", shard.id))
}

fn is_avoided(node: &NodeStatus) -> bool {
    node.verdict.as_ref().is_some_and(|verdict| verdict.avoided)
}

fn are_leaders_placed(view: &ClusterStatus) -> bool {
    let fit = || view.members().filter(|node| !is_avoided(node)).map(|node| node.leaders);
    let is_even = fit().max().zip(fit().min()).is_some_and(|(most, fewest)| most - fewest <= 1);
    is_even && fit().sum::<u64>() == view.shards.len() as u64
}

async fn check_celery(mut celery: Queue, options: &Options) -> anyhow::Result<String> {
    celery.app.close_input();
    let drained = celery.drain(options).await;
    let output = celery.app.output()?;
    ensure!(!output.contains("restarted"), "the worker exited:\n{}", celery.app.last_errors());
    ensure!(!output.contains("failed"), "the producer got an error:\n{}", celery.app.last_errors());
    let counts = celery.counts()?;
    drained.with_context(|| format!("{counts:?}"))?;
    ensure!(counts.repeated == 0, "jobs ran twice: {counts:?}");
    Ok(format!("{} jobs, no exit", counts.completed))
}

impl Run<'_> {
    async fn start_celery(&mut self, context: &RunContext) -> anyhow::Result<Queue> {
        let node = (self.cluster.leader_of(PLAIN_CELERY.key).await? + 1) % self.cluster.size();
        self.celery_node = Some(node);
        // Python needs much more CPU time for a job than the other clients.
        let pause = self.options.think_time.max(Duration::from_millis(20));
        let mut queue =
            Queue::start(&PLAIN_CELERY, context, self.shared.redis_addresses[node], pause)?;
        queue.wait_for("a job", self.options, |queue| Ok(queue.counts()?.completed > 0)).await?;
        Ok(queue)
    }

    /// Kills and freezes take turns.
    async fn inject(&mut self, report: &mut Report) -> anyhow::Result<String> {
        let Options { kills, freezes, .. } = *self.options;
        let mut kill_pauses_ms = Vec::new();
        let mut ratios = Vec::new();
        for round in 0..kills.max(freezes) {
            if round < kills {
                kill_pauses_ms.push(self.kill(round).await?.as_secs_f64() * 1e3);
            }
            if round < freezes {
                ratios.push(self.freeze(round, report).await?);
            }
        }
        report.figure("longest pause of each kill, ms", Summary::of(kill_pauses_ms));
        let ratios = Summary::of(ratios);
        report.figure("longest pause of each freeze, times the election", ratios);
        report.bar(
            ratios.worst <= PAUSE_RATIO_MAX,
            format!("a freeze pauses clients at most {PAUSE_RATIO_MAX} times the election"),
        );
        self.wait_for_all_keys().await?;
        Ok(format!("{kills} kills, {freezes} freezes"))
    }

    /// Returns the longest pause.
    async fn kill(&mut self, round: usize) -> anyhow::Result<Duration> {
        let (victim, _) = self.choose_victim(round).await?;
        self.cluster.kill(&[victim]);
        self.wait_for_all_keys().await?;
        let (pause, kind) = self.take_pause()?;
        log(format!(
            "kill {round}: {}, pause of {pause:.2?} ({kind:?})",
            self.cluster.name(victim)
        ));
        self.cluster.launch_missing().await?;
        Ok(pause)
    }

    /// Returns the longest pause, divided by the time of the elections.
    async fn freeze(&mut self, round: usize, report: &mut Report) -> anyhow::Result<f64> {
        let (victim, tags) = self.choose_victim(round + 1).await?;
        self.cluster.signal(victim, libc::SIGSTOP);
        let frozen = Instant::now();
        let elected = self.wait_for_leaders(victim, &tags).await;
        let election = frozen.elapsed();
        sleep(self.options.freeze_time.saturating_sub(election)).await;
        self.cluster.signal(victim, libc::SIGCONT);
        elected?;
        // Includes the commands that have waited for the victim, and those that its return delays.
        self.wait_for_all_keys().await?;
        let (pause, kind) = self.take_pause()?;
        let name = self.cluster.name(victim);
        let result = format!("{name}, election of {election:.2?}, pause of {pause:.2?} ({kind:?})");
        log(format!("freeze {round}: {result}"));
        report.figure(format!("freeze {round}"), result);
        Ok(pause.div_duration_f64(election))
    }

    /// Chooses a leader, and waits until the clients have left it. Also returns the tags of the
    /// shards that it leads.
    async fn choose_victim(&mut self, round: usize) -> anyhow::Result<(usize, Vec<String>)> {
        for _ in 0..CHOICES_MAX {
            if let Some(chosen) = self.try_candidates(round).await? {
                return Ok(chosen);
            }
        }
        anyhow::bail!("no node that may fail leads a shard")
    }

    /// `None` if the leaders have moved meanwhile, as after a new verdict.
    async fn try_candidates(
        &mut self,
        round: usize,
    ) -> anyhow::Result<Option<(usize, Vec<String>)>> {
        let mut operator = self.cluster.operator();
        for victim in self.candidates(round).await? {
            if self.options.prefer_leaders {
                let time_max = self.options.settle_time_max;
                preferred::gather_leaders(&self.cluster, victim, time_max).await?;
            }
            self.shared.victim.set(victim);
            self.wait_for_all_keys().await?;
            // A single shard may have its leader on the node that never fails.
            if self.celery_node.is_some() && (self.celery_hits == 0 || self.shared.tags.len() == 1)
            {
                self.give_celery_queue_to(victim).await?;
            }
            let view = operator.view().await?;
            let leads = |key: &str| {
                shard_of(&view, key).and_then(|shard| shard.leader.as_deref())
                    == Some(self.cluster.name(victim))
            };
            let tags: Vec<_> = self.shared.tags.iter().filter(|tag| leads(tag)).cloned().collect();
            if !tags.is_empty() {
                self.celery_hits += usize::from(leads(PLAIN_CELERY.key));
                self.shared.longest_pause.take();
                return Ok(Some((victim, tags)));
            }
        }
        Ok(None)
    }

    /// The nodes that may fail next, in order. Each fault must hit a leader, so this waits until
    /// the leaders have left the nodes with a verdict, and have returned to the others.
    async fn candidates(&self, round: usize) -> anyhow::Result<Vec<usize>> {
        let nodes = self.cluster.size();
        let may_fail = |view: &ClusterStatus, node: usize| {
            let is_fit = |one: &NodeStatus| one.name == self.cluster.name(node) && !is_avoided(one);
            Some(node) != self.celery_node && view.members().any(is_fit)
        };
        let last_election = Cell::new((0, Instant::now()));
        let is_ready = |view: &ClusterStatus| {
            let terms = view.shards.iter().map(|shard| shard.term).sum();
            if terms != last_election.get().0 {
                last_election.set((terms, Instant::now()));
            }
            // With fewer shards than nodes, even counts do not show that the leaders stay.
            let may_move =
                view.shards.len() < nodes && last_election.get().1.elapsed() < LEADER_RETURN_TIME;
            view.is_settled()
                && !may_move
                && (self.options.prefer_leaders || are_leaders_placed(view))
                && (0..nodes).any(|node| may_fail(view, node))
        };
        let view = self.cluster.operator().wait_until(self.options.settle_time_max, is_ready).await;
        let view = view.context("no node without a verdict may fail, or leaders do not settle")?;
        // The preference chooses the leader, so the nodes can take turns.
        let first = if self.options.prefer_leaders { self.shared.victim.get() + 1 } else { round };
        let mut candidates: Vec<usize> = (first..first + nodes).map(|node| node % nodes).collect();
        if self.celery_node.is_some() && !self.options.prefer_leaders {
            candidates.insert(0, self.cluster.leader_of(PLAIN_CELERY.key).await?);
        }
        candidates.retain(|node| may_fail(&view, *node));
        Ok(candidates)
    }

    /// Its leader may have moved to the node of the worker, which never fails.
    async fn give_celery_queue_to(&self, node: usize) -> anyhow::Result<()> {
        let view = self.cluster.operator().view().await?;
        let shard = shard_of(&view, PLAIN_CELERY.key).context("no shard has the queue")?;
        let name = self.cluster.name(node);
        if !shard.replicas.iter().any(|replica| replica.node == name) {
            return Ok(());
        }
        let path = format!("/v1/shards/{}/leader?to={name}", shard.id.0);
        let leads = async || {
            let _ = self.cluster.operator().send("POST", &path).await;
            self.cluster.leader_of(PLAIN_CELERY.key).await.is_ok_and(|leader| leader == node)
        };
        wait_for("the move of the queue", self.options.settle_time_max, leads).await?;
        self.wait_for_all_keys().await
    }

    /// Waits until other nodes know that they lead these shards. The status of the cluster would
    /// show that later.
    async fn wait_for_leaders(&self, victim: usize, tags: &[String]) -> anyhow::Result<()> {
        let time_max = self.options.settle_time_max;
        let mut nodes: Vec<_> = self
            .cluster
            .specs()
            .map(|spec| (&spec.name, NodeClient::new(spec.http, time_max)))
            .collect();
        nodes.remove(victim);
        for tag in tags {
            // A key without a tag is hashed as a whole.
            let path = format!("/v1/locate/{}", tag.trim_matches(['{', '}']));
            let has_leader = async || {
                for (name, client) in &mut nodes {
                    if let Ok(response) = client.exchange("GET", &path, b"").await
                        && let Ok(found) =
                            serde_json::from_slice::<serde_json::Value>(&response.body)
                        && found["leader"] == **name
                    {
                        return true;
                    }
                }
                false
            };
            wait_for("a new leader", time_max, has_leader).await?;
        }
        Ok(())
    }

    /// Waits until each client has finished its command, and has then written and read in all
    /// shards. Blocking pops may be slow, and need only two more commands.
    async fn wait_for_all_keys(&self) -> anyhow::Result<()> {
        let steps = &self.shared.steps;
        let goal = |(steps, kind): (&Cell<usize>, &Kind)| match kind {
            Kind::BlockingPop => steps.get() + 2,
            _ => steps.get() + 1 + 2 * self.shared.tags.len(),
        };
        let goals: Vec<usize> = steps.iter().zip(KINDS.iter().cycle()).map(goal).collect();
        let is_done = async || {
            steps.iter().zip(&goals).all(|(steps, goal)| steps.get() >= *goal)
                && self.shared.pipeline_node.get() != Some(self.shared.victim.get())
        };
        wait_for("progress of all clients", self.options.settle_time_max, is_done).await
    }

    fn take_pause(&self) -> anyhow::Result<(Duration, Kind)> {
        self.shared.longest_pause.take().context("no command has finished")
    }
}

async fn check_clients(shared: &Shared, report: &mut Report) {
    report.figure("commands", shared.steps.iter().map(Cell::get).sum::<usize>());
    report.figure("socket timeouts of workers", shared.socket_timeouts.get());
    let failures = shared.failures.counts().into_iter();
    report.add_faults(failures.map(|(error, count)| format!("{count} times {error}")).collect());
    report.require(shared.jobs.borrow().completed() > 0, "no worker got a job");
    report.case("jobs left in the queues", drain(shared).await);
    let counts = shared.jobs.borrow().counts();
    report.figure("jobs", counts);
    report.require(counts.lost == 0, format!("{} jobs are lost", counts.lost));
    report.require(counts.repeated == 0, format!("{} jobs were repeated", counts.repeated));
}

async fn drain(shared: &Shared) -> anyhow::Result<String> {
    let mut client = RedisClient::new(shared.redis_addresses[0]);
    let mut count = 0;
    for shard in 0..shared.tags.len() {
        let queue = shared.queue(shard);
        while let Value::Array(jobs) = client.call(&["RPOP", &queue, "1000"]).await? {
            count += jobs.len() as u64;
            ensure!(!jobs.is_empty() && count <= shared.pushes.get(), "{queue} never ends");
            for job in &jobs {
                shared.complete(job)?;
            }
        }
    }
    Ok(count.to_string())
}
