//! Counts what commands cost three real nodes, and compares that with the golden file
//! `costs.txt`, or with `--previous` (decision 102).
//!
//! The golden file is for the binary that `cargo xtask costs` builds.

mod loads;
mod site;
mod table;

use crate::options::RunContext;
use crate::progress::log;
use crate::report::Report;
use anyhow::{Context, ensure};
use loads::LOADS;
use site::{Cost, PLACES, Site};
use std::collections::BTreeMap;
use std::fs;
use table::{Processors, Row};

const GOLDEN_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/costs.txt");
const FUNCTIONS_SHOWN: usize = 10;
const NEXT_STEPS: &str = "the costs differ from crates/harness/costs.txt: `cargo xtask costs \
    --previous FILE` shows the functions, and `cargo xtask costs --update` accepts the change";

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    ensure!(options.rounds > 0, "--rounds must be at least 1");
    ensure!(options.only.is_empty(), "--only: each load runs on the state that the others leave");
    ensure!(options.other.is_empty(), "--other: use --previous");
    ensure!(
        !options.update || processors() == Processors::Alike,
        "--update needs x86-64 with AVX2"
    );
    let mut builds = Vec::new();
    for (name, build) in context.builds()? {
        builds.push(count(&name, &build).await?);
    }
    let rows: Vec<Row> = builds[0].iter().map(|cost| cost.row.clone()).collect();
    let text = table::format(&rows);
    report.figure("costs", format!("\n{text}"));
    if options.update {
        fs::write(GOLDEN_FILE, text).with_context(|| format!("writing {GOLDEN_FILE}"))
    } else if let [costs, previous] = &builds[..] {
        compare_builds(costs, previous, options.rounds, report);
        Ok(())
    } else {
        compare_with_golden_file(&rows, report)
    }
}

async fn count(build: &str, context: &RunContext) -> anyhow::Result<Vec<Cost>> {
    log(format!("{build}: starting the nodes"));
    let mut site = Site::start(context).await?;
    log(format!("{build}: counting"));
    let mut costs = Vec::new();
    for load in LOADS {
        for place in &PLACES {
            costs.push(site.count(load, place, context.options.rounds).await?);
        }
    }
    site.check_leaders().await?;
    if let Some(directory) = &context.options.profiles {
        let directory = directory.join(build.replace(' ', "-"));
        fs::create_dir_all(&directory)
            .with_context(|| format!("creating {}", directory.display()))?;
        for cost in &costs {
            for (node, file) in (1..).zip(&cost.files) {
                fs::copy(file, directory.join(format!("{}.n{node}", cost.row.name)))?;
            }
        }
    }
    log(format!("{build}: done"));
    Ok(costs)
}

/// Valgrind shows a program the same processor on each x86-64 that has AVX2.
fn processors() -> Processors {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") {
        return Processors::Alike;
    }
    Processors::Different
}

fn compare_with_golden_file(rows: &[Row], report: &mut Report) -> anyhow::Result<()> {
    let text = fs::read_to_string(GOLDEN_FILE).with_context(|| format!("reading {GOLDEN_FILE}"))?;
    let golden = table::parse(&text).with_context(|| format!("parsing {GOLDEN_FILE}"))?;
    if processors() == Processors::Different {
        report.figure("not compared", "instructions and copies, which need x86-64 with AVX2");
    }
    if rows.iter().map(|row| &row.name).eq(golden.iter().map(|row| &row.name)) {
        for (row, before) in rows.iter().zip(&golden) {
            report.faults.extend(row.changes_since(before, processors()));
        }
    } else {
        report.faults.push("the golden file has other loads".to_owned());
    }
    report.require(report.faults.is_empty(), NEXT_STEPS);
    Ok(())
}

fn compare_builds(costs: &[Cost], previous: &[Cost], rounds: usize, report: &mut Report) {
    for (cost, before) in costs.iter().zip(previous) {
        let changes = cost.row.changes_since(&before.row, Processors::Alike);
        if !changes.is_empty() {
            let name = format!("{}: the largest changes of instructions", cost.row.name);
            report.figure(name, changed_functions(cost, before, rounds));
        }
        report.faults.extend(changes);
    }
}

fn changed_functions(cost: &Cost, before: &Cost, rounds: usize) -> String {
    let mut changes: BTreeMap<&str, f64> = BTreeMap::new();
    for (profile, sign) in [(&cost.profile, 1.0), (&before.profile, -1.0)] {
        for (function, count) in &profile.instructions {
            *changes.entry(function).or_default() += sign * *count as f64 / rounds as f64;
        }
    }
    let mut changes: Vec<_> = changes.into_iter().filter(|(_, by)| by.abs() >= 1.0).collect();
    changes.sort_by(|(_, left), (_, right)| right.abs().total_cmp(&left.abs()));
    changes.truncate(FUNCTIONS_SHOWN);
    changes.iter().map(|(function, by)| format!("\n{by:+9.0}  {function}")).collect()
}
