//! Loads and small differences that must cause no verdict, and no swinging of leaders.

use super::run_cases;
use super::site::Site;
use super::timeline::Timeline;
use crate::cgroup::OwnCgroup;
use crate::networks::router::Shape;
use crate::options::RunContext;
use crate::report::Report;
use crate::slow_disk::calls::Call;
use flotilla_local_cluster::cluster::START_TIME_MAX;
use flotilla_local_cluster::polling::wait_for;
use flotilla_local_cluster::{flotilla_command, spawn_bound};
use std::fs::{self, File};
use std::sync::Arc;
use std::time::Duration;

#[derive(Clone, Copy)]
enum Setting {
    Plain,
    EqualQuotas,
    EquallySlowDisks,
    /// One node needs 2 ms for a sync, and is 2 ms away.
    Zones,
    EquidistantRegions,
}

/// A setting, and the arguments of `flotilla bench`.
#[derive(Clone, Copy)]
struct Case(Setting, &'static str);

const HOT_KEY: &str = "mixed --keys 1 --leader-direct";
const LIGHT: &str = "mixed --keys 100 --rate 100";
const CASES: &[(&str, Case)] = &[
    ("overload", Case(Setting::Plain, "mixed --connections 900")),
    ("hot-key", Case(Setting::Plain, HOT_KEY)),
    ("hot-key-quota", Case(Setting::EqualQuotas, HOT_KEY)),
    ("slow-disks", Case(Setting::EquallySlowDisks, "put --keys 20000 --value-size 8KiB")),
    ("zones", Case(Setting::Zones, LIGHT)),
    ("regions", Case(Setting::EquidistantRegions, LIGHT)),
];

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
    Case(setting, load): Case,
    cgroup: &anyhow::Result<OwnCgroup>,
    report: &mut Report,
) -> anyhow::Result<()> {
    let nodes = context.options.nodes;
    let mut site = Site::create(context, nodes, &["--memory-bytes=614MiB"])?;
    site.start(nodes).await?;
    match setting {
        Setting::Plain => {}
        Setting::EqualQuotas => (0..nodes).try_for_each(|node| site.throttle(cgroup, node, 15))?,
        Setting::EquallySlowDisks => {
            for disk in &site.disks {
                disk.set(Call::Sync, Duration::from_millis(40))?;
                disk.set(Call::Read, Duration::from_millis(2))?;
            }
        }
        Setting::Zones => {
            site.disks[0].set(Call::Sync, Duration::from_millis(2))?;
            site.router.shape(0, Shape::round_trip_ms(2))?;
        }
        Setting::EquidistantRegions => site.router.shape_all(Shape::round_trip_ms(70))?,
    }
    let mut timeline = Timeline::start(&site.cluster, 0)?;
    report.case("load", bench(context, &site, load).await);
    timeline.stop(report);
    // Balancing by load may move each leadership once.
    let shards = site.cluster.operator().view().await?.shards.len();
    report.bar(
        timeline.leader_changes() <= shards,
        format!("more changes of leaders than the {shards} shards"),
    );
    timeline.check_verdicts(report, |_| true);
    report.add_faults(site.cluster.stop());
    Ok(())
}

/// Returns the figures of the load. Requests may fail under overload.
async fn bench(context: &RunContext, site: &Site, load: &str) -> anyhow::Result<String> {
    let duration = context.options.duration;
    let output = context.directory.join("bench.json");
    let mut command = flotilla_command(&context.binary);
    command.arg("bench").args(load.split(' ')).args([
        "--json",
        "--no-load",
        "--endpoint",
        &site.cluster.endpoints(),
    ]);
    command.arg(format!("--duration={}ms", duration.as_millis())).stdout(File::create(&output)?);
    let redis: Vec<_> = site.cluster.redis_addresses().iter().map(ToString::to_string).collect();
    command.args(["--redis", &redis.join(",")]);
    let mut child = spawn_bound(&mut command)?;
    let has_ended = async || !matches!(child.try_wait(), Ok(None));
    wait_for("the end of the load", duration + START_TIME_MAX, has_ended).await?;
    Ok(serde_json::from_slice::<serde_json::Value>(&fs::read(output)?)?.to_string())
}
