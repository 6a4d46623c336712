//! A sick node must cost the clients of the other nodes no more than a dead one.
//!
//! The victim leads the control group, and the Sentinels name it. The cluster has `--pause` to
//! react, and `--settle-time-max` more if there is no verdict by then. The rate of the next
//! `--duration` is compared with the rate after the victim is killed.

use super::clients::{Clients, Command, Data, MIXED};
use super::run_cases;
use super::site::Site;
use super::timeline::{Observation, Timeline, named_master};
use crate::cgroup::OwnCgroup;
use crate::networks::router::Shape;
use crate::options::RunContext;
use crate::report::Report;
use crate::slow_disk::calls::Call;
use flotilla_local_cluster::cluster::START_TIME_MAX;
use flotilla_local_cluster::polling::wait_for;
use flotilla_types::Rng;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const VICTIM: usize = 0;
const VICTIM_NAME: &str = "n1";
const OUTAGE_TIME: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, PartialEq)]
enum Sickness {
    Syncs,
    Reads,
    HangingReads,
    Processor,
    Distance,
    Loss,
    ThinLinks,
    Mtu,
    Flapping,
    Stalls,
}

use Sickness::*;

const CASES: &[(&str, Sickness)] = &[
    ("syncs", Syncs),
    ("reads", Reads),
    ("processor", Processor),
    ("distance", Distance),
    ("loss", Loss),
    ("hanging-reads", HangingReads),
    ("thin-links", ThinLinks),
    ("mtu", Mtu),
    ("flapping", Flapping),
    ("stalls", Stalls),
];

impl Sickness {
    /// The causes that a verdict may name.
    fn causes(self) -> &'static [&'static str] {
        match self {
            Syncs => &["slow-syncs"],
            Reads => &["slow-reads"],
            HangingReads => &["slow-reads", "stalls"],
            Processor => &["slow-processor", "stalls"],
            Distance => &["distance"],
            ThinLinks => &["unsteady-links", "outages", "distance"],
            Loss | Mtu | Flapping => &["unsteady-links", "outages"],
            Stalls => &["stalls", "slow-syncs"],
        }
    }

    fn loses_packets(self) -> bool {
        matches!(self, Loss | ThinLinks | Mtu | Flapping)
    }

    /// Whether the status names the victim, with the cause or as a node that has failed.
    fn is_reported(self, seen: &Observation) -> bool {
        let Some(node) = seen.nodes().find(|node| node["name"] == VICTIM_NAME) else {
            return false;
        };
        let has_failed = matches!(self, HangingReads | Mtu) && node["state"] != "up";
        has_failed || self.causes().iter().any(|cause| node["verdict"]["cause"] == *cause)
    }

    /// Returns only if it fails.
    async fn inflict(
        self,
        site: &mut Site,
        cgroup: &anyhow::Result<OwnCgroup>,
    ) -> anyhow::Result<!> {
        let disk = &site.disks[VICTIM];
        let shape = |shape| site.router.shape(VICTIM, shape);
        match self {
            Syncs => disk.set(Call::Sync, Duration::from_millis(300))?,
            Reads => disk.set(Call::Read, Duration::from_millis(400))?,
            HangingReads => {
                // If a quick disk hangs at once, the whole node stops answering, like a dead one.
                disk.set(Call::Read, Duration::from_millis(10))?;
                sleep(OUTAGE_TIME).await;
                disk.set(Call::Read, Duration::from_hours(24))?;
            }
            Processor => site.throttle(cgroup, VICTIM, 1)?,
            Distance => shape(Shape::round_trip_ms(300))?,
            Loss => shape(Shape { loss_percent: 20, ..Shape::PERFECT })?,
            ThinLinks => shape(Shape { bytes_per_second: Some(16 << 10), ..Shape::PERFECT })?,
            Mtu => shape(Shape { packet_bytes_max: 1420, ..Shape::PERFECT })?,
            Flapping => loop {
                let cut = site.networks.isolation(VICTIM);
                site.networks.cut(&cut)?;
                sleep(OUTAGE_TIME).await;
                site.networks.heal(&cut)?;
                sleep(Duration::from_secs(5)).await;
            },
            Stalls => loop {
                disk.set(Call::Sync, OUTAGE_TIME)?;
                sleep(OUTAGE_TIME).await;
                disk.set(Call::Sync, Duration::ZERO)?;
                sleep(Duration::from_secs(13)).await;
            },
        }
        std::future::pending().await
    }
}

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    // With cgroup v2, this must precede the first node. Only one case needs it to succeed.
    let cgroup = Arc::new(OwnCgroup::find_for_cpu());
    let run = async move |context: &RunContext, case, report: &mut Report| {
        run_case(context, case, &cgroup, report).await
    };
    run_cases(context, report, CASES, run).await
}

async fn run_case(
    context: &RunContext,
    sickness: Sickness,
    cgroup: &anyhow::Result<OwnCgroup>,
    report: &mut Report,
) -> anyhow::Result<()> {
    let options = &context.options;
    let (data, commands, flags): (_, &[_], &[_]) = match sickness {
        // Most of these values are only on disk.
        Reads | HangingReads => (
            Data::large(24),
            &[Command::Get],
            &["--memory-bytes=96MiB", "--store-cache-bytes=2MiB"],
        ),
        Mtu | ThinLinks => (Data { value_bytes: 3000, ..Data::SMALL }, MIXED, &[]),
        _ => (Data::SMALL, MIXED, &[]),
    };
    let mut site = Site::create(context, options.nodes, flags)?;
    site.start(options.nodes).await?;
    let healthy = site.redis_without(VICTIM);
    data.write(healthy[0]).await?;
    // On a busy machine, those writes can make a node hand over its leaderships.
    site.cluster.operator().wait_balanced(options.nodes, START_TIME_MAX).await?;
    check_roles(&site, report).await?;

    let mut rng = Rng::new(options.seed);
    let mut start_clients = |addresses: &[_]| Clients::start(addresses, data, commands, &mut rng);
    // These make the victim send large packets too.
    let victim = site.cluster.redis_addresses()[VICTIM];
    let own_clients = (sickness == Mtu).then(|| start_clients(&[victim]));
    let mut timeline = Timeline::start(&site.cluster, VICTIM)?;
    let is_reported =
        async || timeline.observations().iter().any(|seen| sickness.is_reported(seen));
    let is_left = async || timeline.observations().last().is_some_and(Observation::is_left);
    let is_mixed = site.is_mixed();
    let measure = async {
        let early = start_clients(&healthy);
        sleep(options.pause).await;
        // A missing reaction is reported below.
        let _ = wait_for("a verdict", options.settle_time_max, is_reported).await;
        if !is_mixed {
            let _ = wait_for("another master", options.settle_time_max, is_left).await;
        }
        let early = early.stop();
        let late = start_clients(&healthy);
        sleep(options.duration).await;
        (late.stop().await, early.await)
    };
    let (late, early) = tokio::select! {
        outcomes = measure => outcomes,
        Err(error) = sickness.inflict(&mut site, cgroup) => return Err(error),
    };
    drop(own_clients);
    timeline.stop(report);
    if sickness.loses_packets() {
        early.describe("at first", report);
    } else {
        early.require_no_error("at first", report);
    }
    late.require_no_error("sick", report);

    if sickness == HangingReads {
        // Such a node ends its own process.
        site.cluster.discard(VICTIM);
    }
    site.fail_over(VICTIM).await?;
    let clients = start_clients(&healthy);
    sleep(options.duration / 2).await;
    let killed = clients.stop().await;
    killed.require_no_error("killed", report);
    let leaders =
        |seen: &Observation| seen.nodes().map(|node| node["leaders"].clone()).collect::<Value>();
    report.figure("leaderships", timeline.changes(leaders));
    report.figure("Sentinels that name it", timeline.changes(|seen| json!(seen.named_by)));
    report.figure("ready", timeline.changes(|seen| seen.is_ready.into()));
    // A mixed cluster gives no verdicts, so its figures are only for comparison.
    let ratio_min = if is_mixed { 0.0 } else { 0.8 };
    report.ratio("rate, times that with the node killed", late.rate / killed.rate, ratio_min..);
    if !is_mixed {
        check_reaction(&timeline.observations(), sickness, options.pause, report);
    }
    timeline.check_verdicts(report, |node| node["name"] != VICTIM_NAME);
    report.add_faults(site.cluster.stop());
    Ok(())
}

async fn check_roles(site: &Site, report: &mut Report) -> anyhow::Result<()> {
    let leader = site.cluster.operator().view().await?.control.leader;
    report.bar(leader.as_deref() == Some(VICTIM_NAME), "the victim was not the control leader");
    let master = named_master(site.cluster.sentinel_addresses()[VICTIM + 1]).await;
    let is_master = master == Some(site.networks.address(VICTIM).into());
    // The founder of a mixed cluster may have restarted.
    report.require(is_master || site.is_mixed(), "the victim was not the master");
    Ok(())
}

fn check_reaction(
    observations: &[Observation],
    sickness: Sickness,
    time_max: Duration,
    report: &mut Report,
) {
    let is_reported = observations.iter().any(|seen| sickness.is_reported(seen));
    report.require(is_reported, "the status never names the victim and the cause");
    let is_left = observations.iter().rev().take(3).any(Observation::is_left);
    report.require(is_left, "in the end, the Sentinels name the victim or nobody");
    let mut have_left = Vec::new();
    let mut returns = 0;
    for seen in observations.iter().skip_while(|seen| !seen.is_left()) {
        returns += usize::from(seen.named_by.iter().any(|name| have_left.contains(&name)));
        have_left.extend(&seen.left_by);
    }
    report.require(returns == 0, format!("a Sentinel named the victim again, for {returns} s"));

    let late = observations.iter().filter(|seen| seen.second >= time_max.as_secs());
    let mut forbid = |text: &str, is_wrong: &dyn Fn(&Observation) -> bool| {
        if let Some(seen) = late.clone().find(|seen| is_wrong(seen)) {
            report.missed_bars.push(format!("at {} s, {text}", seen.second));
        }
    };
    forbid("the status lacks the cause", &|seen| is_reported && !sickness.is_reported(seen));
    forbid("a Sentinel names the victim", &|seen| !seen.named_by.is_empty());
    forbid("the victim is ready", &|seen| sickness == Mtu && seen.is_ready);
}
