//! The CPU time of every command on data, at a usual size and at a hundred times that, beside
//! Valkey and Kvrocks. All stores sync each write, and have one client.

mod cases;
mod store;

use crate::options::{FLOTILLA, Options, RunContext};
use crate::progress::log;
use crate::report::{Report, Summary};
use crate::servers::{self, OtherStore, wait_idle};
use anyhow::{Context, ensure};
use cases::{Case, Section, Texts};
use std::collections::BTreeMap;
use store::Store;

const LARGE_FACTOR: u64 = 100;
/// Twice the time for each tenfold size.
const GROWTH_MAX: f64 = 4.0;
const VALKEY: &str = OtherStore::Valkey.name();
const KVROCKS: &str = OtherStore::Kvrocks.name();

/// A case at one size.
struct Row {
    name: String,
    /// The median of each store that has the commands.
    micros: BTreeMap<String, f64>,
}

impl Row {
    fn ratio(&self, store: &str, other: &str) -> Option<f64> {
        Some(self.micros.get(store)? / self.micros.get(other)?)
    }

    /// Valkey has no documents.
    fn worst_ratio(&self) -> f64 {
        self.ratio(FLOTILLA, VALKEY).or(self.ratio(FLOTILLA, KVROCKS)).unwrap_or(0.0)
    }

    fn text(&self) -> String {
        let mut parts = vec![format!("{:.0} µs", self.micros[FLOTILLA])];
        for other in self.micros.keys().rev().filter(|name| *name != FLOTILLA) {
            parts.extend(self.ratio(FLOTILLA, other).map(|ratio| format!("{ratio:.2} × {other}")));
        }
        parts.join(", ")
    }
}

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    ensure!(options.rounds > 0, "--rounds must be at least 1");
    ensure!(options.members >= 1_000, "--members must be at least 1000");
    let sections = cases::sections();
    let sections = options.select(&sections, |section| section.name)?;
    let mut stores = Vec::new();
    for other in &options.stores {
        report.figure(other.name(), servers::version(other.program())?);
        stores.push(Store::of_other(*other, context).await?);
    }
    for (name, build) in context.builds()? {
        stores.push(Store::of_build(name, &build).await?);
    }

    let mut rows = Vec::new();
    for section in sections {
        let usual = measure(section, options.members, &mut stores, options).await?;
        let large = measure(section, options.members * LARGE_FACTOR, &mut stores, options).await?;
        for (case, (usual, large)) in section.cases.iter().zip(usual.iter().zip(&large)) {
            let growth = large.micros[FLOTILLA] / usual.micros[FLOTILLA];
            let missed = format!("{}: {growth:.1} times the usual size's time", large.name);
            report.bar(case.grows || growth <= GROWTH_MAX, missed);
        }
        rows.extend(usual.into_iter().chain(large));
    }

    report_means(&rows, &stores, report);
    rows.sort_by(|a, b| b.worst_ratio().total_cmp(&a.worst_ratio()));
    for row in &rows {
        report.figure(&row.name, row.text());
    }
    report.add_faults(stores.into_iter().flat_map(Store::stop).collect());
    Ok(())
}

async fn measure(
    section: &Section,
    size: u64,
    stores: &mut [Store],
    options: &Options,
) -> anyhow::Result<Vec<Row>> {
    log(format!("{}, {size}", section.name));
    let texts = Texts::new(size);
    for store in stores.iter_mut() {
        let loaded = store.load(section, &texts).await;
        loaded.with_context(|| format!("{}: writing the data of {}", store.name, section.name))?;
    }
    wait_idle(&stores.iter().flat_map(Store::process_ids).collect()).await;
    let mut rows = Vec::new();
    for case in &section.cases {
        let name = format!("{} ({}, {size})", case.name, section.name);
        let micros = take_turns(case, &texts, stores, options).await.context(name.clone())?;
        rows.push(Row { name, micros });
    }
    Ok(rows)
}

/// Leaves out the other stores that answer with an error.
async fn take_turns(
    case: &Case,
    texts: &Texts,
    stores: &mut [Store],
    options: &Options,
) -> anyhow::Result<BTreeMap<String, f64>> {
    let mut samples: BTreeMap<String, Vec<f64>> = BTreeMap::new();
    for _ in 0..options.rounds {
        for store in stores.iter_mut() {
            match store.measure(case, texts, options.duration).await {
                Ok(micros) => samples.entry(store.name.clone()).or_default().push(micros),
                Err(error) if store.is_flotilla() => return Err(error.context(store.name.clone())),
                Err(_) => {}
            }
        }
    }
    Ok(samples.into_iter().map(|(name, micros)| (name, Summary::of(micros).median)).collect())
}

/// The geometric mean of each build against each other store, over the cases that both have.
fn report_means(rows: &[Row], stores: &[Store], report: &mut Report) {
    for build in stores.iter().filter(|store| store.is_flotilla()) {
        for other in stores.iter().filter(|store| !store.is_flotilla()) {
            let ratios = rows.iter().filter_map(|row| row.ratio(&build.name, &other.name));
            let logarithms: Vec<f64> = ratios.map(f64::ln).collect();
            let count = logarithms.len();
            let mean = (logarithms.iter().sum::<f64>() / count as f64).exp();
            let name = format!("{}: geometric mean, times {}", build.name, other.name);
            report.figure(name, format!("{mean:.2} in {count} cases"));
        }
    }
}
