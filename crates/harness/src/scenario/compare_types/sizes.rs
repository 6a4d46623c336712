//! The cost of a request on a small cluster, and on one with `--scale` times its nodes.
//!
//! Many processes on few cores cost more than few, even if they are unrelated. So the control is
//! `--scale` small clusters under load together. The gain estimates how many times the requests of
//! the small cluster the large one would serve if each node had its own machine.

use super::figures::CPU;
use super::loads::{LOADS, Load};
use super::store::Store;
use super::{check_options, take_turns};
use crate::options::RunContext;
use crate::progress::log;
use crate::report::Report;

const DEFAULT_LOADS: &[&str] = &["put", "http-get", "leader-put", "leader-get"];
/// These must gain [`EFFICIENCY_MIN`] times the scale.
const LOADS_WITH_BAR: &[&str] = &["put", "leader-put", "leader-get"];
const EFFICIENCY_MIN: f64 = 0.8;
const SHARDS_PER_NODE: u32 = 2;
const SMALL: &str = "small cluster";
const CONTROL: &str = "control";
const LARGE: &str = "large cluster";

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    check_options(&context.options)?;
    let loads = context.options.select_or(DEFAULT_LOADS, LOADS, |load| load.name)?;
    for (name, build) in context.builds()? {
        log(format!("{name}: starting the clusters"));
        report.add_build(&name, measure(&loads, &build).await?);
    }
    Ok(())
}

async fn measure(loads: &[&Load], context: &RunContext) -> anyhow::Result<Report> {
    let scale = context.options.scale;
    let mut stores = [
        Store::start(LARGE, 1, &scaled(context, LARGE, scale)?).await?,
        Store::start(CONTROL, scale.into(), &scaled(context, CONTROL, 1)?).await?,
        Store::start(SMALL, 1, &scaled(context, SMALL, 1)?).await?,
    ];
    let mut report = Report::default();
    for load in loads {
        match take_turns(&mut stores, load, context.options.rounds).await {
            Ok(results) => {
                for store in [SMALL, CONTROL, LARGE] {
                    report.figure(format!("{}: {store}", load.name), &results[store]);
                }
                let gain = f64::from(scale) * results[CONTROL][CPU] / results[LARGE][CPU];
                let has_bar = LOADS_WITH_BAR.contains(&load.name);
                let target = if has_bar { EFFICIENCY_MIN * f64::from(scale) } else { 0.0 };
                report.ratio(&format!("{}: gain", load.name), gain, target..);
            }
            Err(error) => report.faults.push(format!("{}: {error:#}", load.name)),
        }
    }
    report.add_faults(stores.into_iter().flat_map(Store::stop).collect());
    Ok(report)
}

/// At each scale, a node has `--clients`, and the same number of keys and shards.
fn scaled(context: &RunContext, name: &str, scale: u8) -> anyhow::Result<RunContext> {
    let mut context = context.subdirectory(name)?;
    let options = &mut context.options;
    let shards = options.shards.unwrap_or(SHARDS_PER_NODE * options.nodes as u32);
    options.shards = Some(shards * u32::from(scale));
    options.nodes *= usize::from(scale);
    options.keys *= u64::from(scale);
    options.clients *= options.nodes;
    Ok(context)
}
