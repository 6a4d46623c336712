//! Stops (SIGTERM) and kills (SIGKILL) nodes in turn, and measures how long each shard acknowledges
//! no write.
//!
//! The time in which the node restarts is measured separately. So is a period before the signal,
//! because a busy machine has gaps too.

use crate::fault_run::FaultRun;
use crate::progress::log;
use crate::report::{Report, Summary};
use flotilla_local_cluster::polling::wait_for;
use std::time::Instant;

/// Bars: the longest gap after a stop; the 99th percentile and the longest gap after a kill.
const STOPPED_MS_MAX: f64 = 100.0;
const KILLED_MS_P99: f64 = 1_500.0;
const KILLED_MS_MAX: f64 = 3_000.0;

/// The longest gap of each client, which writes to one shard, over all rounds with one signal.
#[derive(Default)]
struct Gaps {
    before: Vec<f64>,
    down: Vec<f64>,
    /// Of the shards that the node led.
    down_led: Vec<f64>,
    restart: Vec<f64>,
}

pub async fn inject(run: &mut FaultRun) -> anyhow::Result<()> {
    let (mut stopped, mut killed) = (Gaps::default(), Gaps::default());
    for round in 0..2 * run.options.rounds {
        let (victim, is_kill) = (round / 2 % run.cluster.size(), round % 2 == 1);
        run.wait_balanced().await?;
        let view = run.operator.view().await?;
        let name = run.cluster.name(victim).to_owned();
        // A client of the victim would measure its own reconnect.
        run.writers.set_addresses(run.cluster.addresses_without(victim));
        let quiet = Instant::now();
        tokio::time::sleep(run.options.pause).await;
        wait_for("writes of all shards", run.options.settle_time_max, async || {
            run.writers.are_served_since(quiet)
        })
        .await?;

        run.ensure_running(victim)?;
        let signalled = Instant::now();
        run.cluster.signal(victim, if is_kill { libc::SIGKILL } else { libc::SIGTERM });
        // Do not block: the clients run on this thread.
        wait_for("the end of the node", run.options.settle_time_max, async || {
            run.cluster.has_ended(victim)
        })
        .await?;
        run.cluster.discard(victim);
        tokio::time::sleep(run.options.pause).await;
        let restarted = Instant::now();
        run.cluster.launch(victim)?;
        run.wait_balanced().await?;

        let gaps = if is_kill { &mut killed } else { &mut stopped };
        let down = run.writers.gaps_ms(signalled, restarted);
        log(format!(
            "round {round}: {name} was down, longest gap {:.0} ms",
            Summary::of(down.iter().copied()).worst
        ));
        let led = view.shards.iter().filter(|shard| shard.leader.as_ref() == Some(&name));
        gaps.down_led.extend(
            led.flat_map(|shard| run.writers.clients_in(shard.slots)).map(|client| down[client]),
        );
        gaps.down.extend(down);
        gaps.before.extend(run.writers.gaps_ms(quiet, signalled));
        gaps.restart.extend(run.writers.gaps_ms(restarted, Instant::now()));
    }
    let report = &mut run.report;
    let down = stopped.report("stopped", report);
    report.bar(
        down.worst < STOPPED_MS_MAX,
        format!("a stopped node causes gaps below {STOPPED_MS_MAX} ms"),
    );
    let down = killed.report("killed", report);
    report.bar(
        down.p99 <= KILLED_MS_P99,
        format!("99 % of the gaps after a kill are below {KILLED_MS_P99} ms"),
    );
    report.bar(
        down.worst <= KILLED_MS_MAX,
        format!("a killed node causes gaps below {KILLED_MS_MAX} ms"),
    );
    Ok(())
}

impl Gaps {
    fn report(self, signal: &str, report: &mut Report) -> Summary {
        report.require(!self.down_led.is_empty(), format!("no node that led a shard was {signal}"));
        let down = Summary::of(self.down);
        report.figure(format!("gap of each shard, node {signal}, ms"), down);
        report.figure(
            format!("gap of shards that the node led, node {signal}, ms"),
            Summary::of(self.down_led),
        );
        report.figure(
            format!("gap of each shard, node {signal} and restarted, ms"),
            Summary::of(self.restart),
        );
        report.figure(
            format!("gap of each shard, before a node is {signal}, ms"),
            Summary::of(self.before),
        );
        down
    }
}
