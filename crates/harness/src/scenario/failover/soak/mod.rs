//! The life of an application, for `cargo xtask soak`. Job queues find their node through Sentinel,
//! clients transfer money and search documents, and a continuous backup feeds a standby. The nodes
//! are in three zones, 1 ms apart. One at a time fails, falls sick, joins or leaves, so each shard
//! always has a majority. The cluster begins with three nodes, and grows after the first round of
//! faults. In the end the site is lost, and the standby is promoted.

mod clients;
mod faults;
pub(super) mod impatient;
mod outages;
mod pipelines;
mod searches;
mod site;
mod tenant;
mod trends;

use super::job_queues::{HOLD_FILE, Queue};
use super::sentinel::KINDS;
use crate::check::ledger::{Ledger, session_key};
use crate::check::lost_jobs;
use crate::options::{Options, RunContext};
use crate::progress::log;
use crate::redis_client::RedisClient;
use crate::report::Report;
use crate::scenario::archive::Archive;
use crate::workload::app::App;
use crate::workload::ballast;
use crate::workload::transfers::{RECEIPTS, Transfers};
use anyhow::{Context, ensure};
use clients::Clients;
use faults::Fault;
use flotilla_local_cluster::cluster::{Cluster, redis_specs};
use flotilla_local_cluster::follower::{Follower, now_ms};
use flotilla_local_cluster::operator::POLL_INTERVAL;
use flotilla_local_cluster::polling::poll;
use futures_util::future::try_join_all;
use impatient::Impatient;
use outages::{FailedCommand, RECOVERY_MS};
use pipelines::Pipelines;
use searches::Searches;
use site::Site;
use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::time::Instant;
use tenant::Tenant;
use trends::Trends;

/// These share no divisor with the number of faults. So each kind of fault meets a backlog, and is
/// followed by a calm time.
const BACKLOG_EVERY: usize = 3;
const CALM_EVERY: usize = 9;
const CALM_PAUSES: u32 = 10;
const IMPATIENT_CLIENTS: usize = 10;

struct Soak<'a> {
    context: &'a RunContext,
    queues: Vec<Queue>,
    /// For each queue, its output during each kill, freeze or cut of its node.
    failures: BTreeMap<&'static str, Vec<Range<usize>>>,
    transfers: Transfers,
    backup: Follower,
    loader: Follower,
    archive: Archive,
    standby: Cluster,
    site: Site<'a>,
    faults: usize,
}

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let mut soak = Soak::start(context, report).await?;
    let tenant = Tenant::create(&soak.site, &context.options).await?;
    let mut pipelines = Pipelines::start(&soak.site, context).await?;
    let mut searches = Searches::create(&soak.site, &context.options).await?;
    let mut impatient: [Impatient; IMPATIENT_CLIENTS] = std::array::from_fn(Impatient::new);
    let (clients, credentials) = (Clients::default(), soak.site.credentials.clone());
    clients.addresses.replace(soak.site.cluster.redis_addresses());
    let writes =
        impatient.iter_mut().zip(0..).map(|(one, id)| one.run(id, &clients, Some(&credentials)));
    let mut trends = Trends::new(&soak);
    tokio::select! {
        result = soak.inject(&clients) => report.case("faults", result),
        Err(error) = tenant.run(&clients) => return Err(error),
        Err(error) = pipelines.run(&clients) => return Err(error),
        Err(error) = searches.run(&clients) => return Err(error),
        Err(error) = try_join_all(writes) => return Err(error),
        Err(error) = trends.record() => return Err(error),
    }
    report.case("generated pipelines", pipelines.finish());
    report.case("impatient clients", impatient::check(&impatient, &soak.site.outages));
    let timeouts = impatient::timeouts_without_fault(&impatient, &soak.site.outages);
    report.bar(timeouts == 0, format!("{timeouts} writes were given up without a fault"));
    // The figures of a long run matter most if it fails.
    if let Err(error) = soak.finish(trends, searches, clients.errors.take(), report).await {
        report.faults.push(format!("{error:#}"));
    }
    Ok(())
}

impl<'a> Soak<'a> {
    async fn start(context: &'a RunContext, report: &mut Report) -> anyhow::Result<Soak<'a>> {
        let options = &context.options;
        log("starting the nodes");
        let site = Site::start(context).await?;
        let cluster = &site.cluster;
        ballast::write(cluster, options.ballast_keys, options.ballast_value_bytes, report).await?;
        let mut specs = redis_specs(&context.subdirectory("standby")?.directory, 1)?;
        specs[0].flags.push(format!("--memory-bytes={}MiB", options.memory_mib).into());
        let standby = Cluster::start(&context.binary, specs).await?;

        // In a long run, the archive stops growing within the first third.
        let base_s = (options.duration.as_secs() / 18).max(20);
        let flags = format!("--interval 2s --base-every {base_s}s --keep {}s", 3 * base_s);
        let archive = Archive::new(context);
        let backup = archive.start_backup(cluster, &flags)?;
        let mut loader = archive.start_standby(&standby)?;
        let mut queues = Vec::new();
        for kind in options.select_or(&["bullmq", "celery"], KINDS, |kind| kind.name)? {
            let line = format!("{} {}", kind.file, options.think_time.as_millis());
            queues.push(Queue { kind, app: App::start_with(context, &line, &site.variables()?)? });
        }
        loader.catch_up(options.settle_time_max).await?;
        wait_for_jobs(&mut queues, options).await?;
        let credentials = Some(site.credentials.clone());
        let transfers =
            Transfers::start(Ledger::default(), cluster.redis_addresses(), credentials, options);
        Ok(Soak {
            context,
            queues,
            failures: BTreeMap::new(),
            transfers,
            backup,
            loader,
            archive,
            standby,
            site,
            faults: 0,
        })
    }

    /// Even a short run has each kind of fault.
    async fn inject(&mut self, clients: &Clients) -> anyhow::Result<String> {
        let options = &self.context.options;
        let hold = self.context.directory.join(HOLD_FILE);
        let round = Fault::select(&options.faults)?;
        let began = Instant::now();
        while self.faults < round.len() || began.elapsed() < options.duration {
            let began_ms = now_ms();
            let has_backlog = self.faults.is_multiple_of(BACKLOG_EVERY);
            if has_backlog {
                fs::write(&hold, "")?;
            }
            tokio::time::sleep(2 * options.pause).await;
            if has_backlog {
                fs::remove_file(&hold)?;
            }
            let set_addresses = |addresses: Vec<_>| {
                clients.addresses.replace(addresses.clone());
                self.transfers.set_addresses(addresses);
            };
            if self.faults == round.len() {
                self.site.grow(set_addresses).await?;
            }
            let fault = round[self.faults % round.len()];
            let starts = self.output_lengths()?;
            if self.site.inject(fault, set_addresses).await? {
                self.note_failures(fault.interruptions(options.pause), &starts)?;
            }
            self.transfers.wait_for_progress(options.settle_time_max).await?;
            self.faults += 1;
            wait_for_jobs(&mut self.queues, options).await?;
            self.backup.check_running()?;
            self.loader.catch_up(options.settle_time_max).await?;
            self.log_progress(clients, began_ms);
            let calm_time = CALM_PAUSES * options.pause;
            // A shorter one would end before its latency counts.
            if self.faults.is_multiple_of(CALM_EVERY) && calm_time.as_millis() > RECOVERY_MS.into()
            {
                tokio::time::sleep(calm_time).await;
            }
        }
        Ok(format!(
            "{} in {:.0?}, in turn {:?}; {} hit the node of the job queues; {} nodes in the end",
            self.faults,
            began.elapsed(),
            round,
            self.site.faults_of_named_node,
            self.site.cluster.size()
        ))
    }

    fn output_lengths(&self) -> anyhow::Result<Vec<usize>> {
        self.queues.iter().map(|queue| Ok(queue.app.output()?.len())).collect()
    }

    /// The node of the queues has failed so often since their outputs had these lengths.
    fn note_failures(&mut self, count: usize, starts: &[usize]) -> anyhow::Result<()> {
        for ((queue, start), end) in self.queues.iter().zip(starts).zip(self.output_lengths()?) {
            let failures = self.failures.entry(queue.kind.name).or_default();
            failures.extend(std::iter::repeat_n(*start..end, count));
        }
        Ok(())
    }

    /// Shows early that a long run will fail.
    fn log_progress(&self, clients: &Clients, since_ms: u64) {
        let ledger = self.transfers.ledger();
        log(format!("recovered, with {} transfers so far", ledger.acknowledged()));
        for failed in failed_transfers(&ledger).chain(clients.errors.borrow().clone()) {
            if failed.time_ms.end >= since_ms && !self.site.outages.excuse(&failed) {
                log(format!("its node was healthy: {failed:?}"));
            }
        }
    }

    async fn drain_queues(&mut self, report: &mut Report) -> anyhow::Result<()> {
        for queue in &mut self.queues {
            queue.app.close_input();
        }
        for mut queue in self.queues.drain(..) {
            if let Err(error) = queue.drain(&self.context.options).await {
                report.faults.push(format!("{error:#}"));
            }
            let name = queue.kind.name;
            let counts = queue.counts()?;
            if queue.kind.may_lose {
                let failures = self.failures.remove(name).unwrap_or_default();
                let trace = lost_jobs::trace(&queue.app.output()?, &failures)?;
                let jobs = lost_jobs::unexcused(&trace);
                report.figure(format!("{name}, lost jobs and their excuses"), trace);
                let fault = format!("{name} lost the jobs {jobs:?} while its node served it");
                report.require(jobs.is_empty(), fault);
            } else {
                report.require(counts.lost == 0, format!("{name} lost {} jobs", counts.lost));
            }
            report.figure(name, counts);
        }
        Ok(())
    }

    async fn finish(
        mut self,
        trends: Trends,
        searches: Searches,
        mut errors: Vec<FailedCommand>,
        report: &mut Report,
    ) -> anyhow::Result<()> {
        let options = &self.context.options;
        self.drain_queues(report).await?;
        let caught_up = self.loader.catch_up(options.settle_time_max).await;
        report.case("standby", caught_up.map(|_| "it has caught up".to_owned()));
        let cache = poll(options.settle_time_max, POLL_INTERVAL, async || {
            tenant::check_cache(&self.site).await
        });
        report.case("cache", cache.await);
        log("losing the site");
        self.site.lose();
        let ledger = self.transfers.stop().await;
        report.figure("acknowledged transfers", ledger.acknowledged());
        errors.extend(failed_transfers(&ledger));
        self.site.outages.report_errors(&errors, report);
        if let Err(error) = trends.report(&ledger, &self.site.outages, options, report) {
            report.faults.push(format!("{error:#}"));
        }
        report.require(self.site.memory_kills()? == 0, "a node was killed for lack of memory");
        let promoted = self.promote(&ledger, report).await;
        report.case("promoted standby", promoted);
        report.case("earlier point", self.restore_earlier_point(&ledger).await);
        self.site.cluster.launch_missing().await?;
        report.case("primary", check(&self.site.cluster, &ledger, now_ms(), options).await);
        report.case("searches", searches.finish(self.site.cluster.redis_addresses()[0]).await);
        report.add_faults([self.site.cluster.stop(), self.standby.stop()].concat());
        Ok(())
    }

    /// Also exports one key of that point.
    async fn restore_earlier_point(&self, ledger: &Ledger) -> anyhow::Result<String> {
        let RunContext { binary, options, .. } = self.context;
        let points = self.archive.points().await?;
        let at = format!("--at {}", points.get(points.len() / 2).context("no point")?);
        let specs = redis_specs(&self.context.subdirectory("restored")?.directory, 1)?;
        let mut cluster = Cluster::start(binary, specs).await?;
        let point = self.archive.restore(&cluster, &at).await?;
        let text = check(&cluster, ledger, point, options).await?;
        let key = session_key(0);
        let restored =
            RedisClient::new(cluster.redis_addresses()[0]).texts(&["MGET", &key]).await?;
        let exported = self.archive.export_key(&key, &at).await?;
        ensure!(exported["value"] == restored[0], "exported {exported}, but restored {restored:?}");
        let faults = cluster.stop();
        ensure!(faults.is_empty(), faults.join("; "));
        Ok(format!("{text}; the export of {key} is equal"))
    }

    async fn promote(&mut self, ledger: &Ledger, report: &mut Report) -> anyhow::Result<String> {
        self.backup.kill()?;
        let points = self.backup.points()?;
        let distances = points.windows(2).map(|pair| pair[1].saturating_sub(pair[0]));
        report.figure("longest time without a restore point, ms", distances.max());
        let point = self.archive.promote(&self.standby, &mut self.loader).await?;
        check(&self.standby, ledger, point, &self.context.options).await
    }
}

fn failed_transfers(ledger: &Ledger) -> impl Iterator<Item = FailedCommand> {
    ledger.sessions.iter().filter_map(|session| {
        let last = session.transfers.last()?;
        let time_ms = last.sent_ms..last.ended_ms;
        Some(FailedCommand { node: session.node, time_ms, error: last.error.clone()? })
    })
}

async fn wait_for_jobs(queues: &mut [Queue], options: &Options) -> anyhow::Result<()> {
    // `Queue::counts` would delay the transfers, which share this thread, more and more.
    let completed = |queue: &Queue| anyhow::Ok(queue.app.output()?.matches("completed").count());
    for queue in queues {
        let before = completed(queue)?;
        queue.wait_for("a job", options, |queue| Ok(completed(queue)? > before)).await?;
    }
    Ok(())
}

async fn check(
    cluster: &Cluster,
    ledger: &Ledger,
    point_ms: u64,
    options: &Options,
) -> anyhow::Result<String> {
    let connect = async || {
        let mut client = RedisClient::new(cluster.redis_addresses()[0]);
        if let Some(token) = &cluster.token {
            client.call(&["AUTH", token.as_str()]).await?;
        }
        anyhow::Ok(client)
    };
    let have_expired = async || {
        let receipts = connect().await?.texts(&["KEYS", &format!("{RECEIPTS}*")]).await?;
        ensure!(receipts.is_empty(), "{} receipts have not expired", receipts.len());
        Ok(())
    };
    poll(options.settle_time_max, POLL_INTERVAL, have_expired).await?;
    ballast::verify(cluster, options.ballast_keys, options.ballast_value_bytes).await?;
    let transfers = ledger.check(&mut connect().await?, point_ms).await?;
    Ok(format!("one moment, with {transfers} transfers; all receipts have expired"))
}
