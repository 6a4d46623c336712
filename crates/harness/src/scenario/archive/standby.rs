//! Each round kills the backup, the standby and the whole primary at random moments, and promotes
//! the standby. The primary then returns and continues its archive, for a new standby.

use super::{Archive, delete_cluster, kill_all, start_cluster};
use crate::check::ledger::Ledger;
use crate::options::RunContext;
use crate::progress::log;
use crate::redis_client::RedisClient;
use crate::report::{Report, Summary};
use crate::workload::ballast;
use crate::workload::transfers::Transfers;
use anyhow::{Context, ensure};
use flotilla_local_cluster::cluster::Cluster;
use flotilla_local_cluster::follower::{Follower, now_ms};
use flotilla_types::Rng;

struct Primary<'a> {
    context: &'a RunContext,
    cluster: Cluster,
    archive: Archive,
    backup: Follower,
    ledger: Ledger,
    rng: Rng,
}

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    let cluster = start_cluster(context, "primary").await?;
    ballast::write(&cluster, options.ballast_keys, options.ballast_value_bytes, report).await?;
    let archive = Archive::new(context);
    // So often that kills interrupt files and bases.
    let mut backup = archive.start_backup(&cluster, "--interval 100ms --base-every 1s")?;
    backup.catch_up(options.settle_time_max).await?;
    let rng = Rng::new(options.seed);
    let mut primary = Primary { context, cluster, archive, backup, ledger: Ledger::default(), rng };
    let mut losses_ms = Vec::new();
    for round in 1..=options.rounds {
        match primary.run_round(round).await {
            Ok(loss_ms) => losses_ms.push(loss_ms as f64),
            Err(error) => {
                report.faults.push(format!("round {round}: {error:#}"));
                return Ok(());
            }
        }
    }
    primary.backup.catch_up(options.settle_time_max).await?;
    primary.backup.stop().await?;
    let points = primary.archive.points().await?;
    let lost = primary.backup.points()?.into_iter().filter(|point| !points.contains(point));
    report.add_faults(lost.map(|point| format!("the stored point {point} is lost")).collect());
    report.figure("points", points.len());
    report.figure("bases", primary.backup.events("base")?.len());
    report.figure("acknowledged transfers", primary.ledger.acknowledged());
    report.figure("time from the promoted point to the kill, ms", Summary::of(losses_ms));
    report.add_faults(primary.cluster.stop());
    Ok(())
}

impl Primary<'_> {
    /// Returns the age of the promoted point when the primary died, in ms.
    async fn run_round(&mut self, round: usize) -> anyhow::Result<u64> {
        let options = &self.context.options;
        let time_max = options.settle_time_max;
        let ledger = std::mem::take(&mut self.ledger);
        let mut transfers = Transfers::start(ledger, self.cluster.redis_addresses(), None, options);
        let mut standby = start_cluster(self.context, &format!("standby-{round}")).await?;
        transfers.wait_for_progress(time_max).await?;

        self.pause().await;
        self.backup.kill()?;
        self.archive.points().await.context("after the kill of the backup")?;
        self.backup.restart()?;

        // In odd rounds, each command dies with its cluster, perhaps during the first load.
        let commands_die = round % 2 == 1;
        let mut loader = self.archive.start_standby(&standby)?;
        if !commands_die {
            loader.catch_up(time_max).await?;
        }
        self.pause().await;
        if commands_die {
            loader.kill()?;
        }
        kill_all(&mut standby);
        standby.launch_missing().await?;
        if commands_die {
            loader.restart()?;
        }
        loader.catch_up(time_max).await.with_context(|| self.backup.errors())?;

        self.pause().await;
        let killed_ms = now_ms();
        kill_all(&mut self.cluster);
        if commands_die {
            self.backup.kill()?;
        }
        self.ledger = transfers.stop().await;
        let point = self.archive.promote(&standby, &mut loader).await?;
        let mut client = RedisClient::new(standby.redis_addresses()[0]);
        let count = self.ledger.check(&mut client, point).await?;
        ensure!(count > 0, "the standby has no transfer");
        ballast::verify(&standby, options.ballast_keys, options.ballast_value_bytes).await?;
        log(format!("round {round}: the promoted standby is one moment, with {count} transfers"));
        delete_cluster(standby)?;

        self.cluster.launch_missing().await?;
        if commands_die {
            self.backup.restart()?;
        }
        Ok(killed_ms.saturating_sub(point))
    }

    async fn pause(&mut self) {
        let time = self.context.options.pause.mul_f64(self.rng.unit());
        tokio::time::sleep(time).await;
    }
}
