//! The costs of each query in each store, and their report.

use super::queries::{Group, Query};
use super::stores::{Cost, Store};
use super::{REDISEARCH, SQLITE};
use crate::options::{FLOTILLA, Options};
use crate::report::Report;
use anyhow::Context;

/// A store runs no further round of a query once the mean times of its rounds add up to this.
const SLOW_MS: f64 = 1_000.0;
const MEAN_RATIO_MAX: f64 = 0.5;
/// A query must stay below one of these two.
const RATIO_MAX: f64 = 3.0;
const CPU_MS_MAX: f64 = 3.0;
const TYPO_RATIO_MAX: f64 = 5.0;

pub(super) struct Row<'a> {
    pub(super) query: &'a Query,
    /// Flotilla is first.
    cells: Vec<Cell>,
}

pub(super) struct Cell {
    store: &'static str,
    pub(super) total: u64,
    rounds: Vec<Cost>,
}

impl<'a> Row<'a> {
    /// Compares the totals of the stores. That also warms their caches.
    pub(super) async fn check(
        query: &'a Query,
        stores: &mut [Store],
        report: &mut Report,
    ) -> anyhow::Result<Row<'a>> {
        let mut cells = Vec::new();
        let mut totals = Vec::new();
        for store in stores {
            if let (REDISEARCH, Group::BesideSqlite) | (SQLITE, Group::Typos) =
                (store.name, query.group)
            {
                continue;
            }
            let name = store.name;
            totals.push((name, store.total_without_stems(query).await.context(name)?));
            cells.push(Cell::new(name, store.search(query).await.context(name)?));
        }
        let agree = totals.iter().all(|&(_, total)| total == totals[0].1);
        let fault = format!("{}: the totals without stems are {totals:?}", query.label());
        report.require(agree || !query.has_one_meaning(), fault);
        Ok(Row { query, cells })
    }

    pub(super) async fn measure_round(
        &mut self,
        stores: &mut [Store],
        options: &Options,
    ) -> anyhow::Result<()> {
        for store in stores {
            if let Some(cell) = self.cells.iter_mut().find(|cell| cell.store == store.name) {
                cell.measure_round(store, self.query, options).await?;
            }
        }
        Ok(())
    }

    pub(super) fn flotilla(&self) -> &Cell {
        &self.cells[0]
    }

    fn ratio(&self, peer: &str) -> Option<f64> {
        let peer = self.cells.iter().find(|cell| cell.store == peer)?;
        Some(self.flotilla().cpu_ms() / peer.cpu_ms())
    }

    fn costs(&self) -> String {
        let cost =
            |cell: &Cell| format!("{} {:.3} ms ({} found)", cell.store, cell.cpu_ms(), cell.total);
        Vec::from_iter(self.cells.iter().map(cost)).join(", ")
    }
}

impl Cell {
    pub(super) fn new(store: &'static str, total: u64) -> Cell {
        Cell { store, total, rounds: Vec::new() }
    }

    pub(super) async fn measure_round(
        &mut self,
        store: &mut Store,
        query: &Query,
        options: &Options,
    ) -> anyhow::Result<()> {
        if self.rounds.iter().map(|cost| cost.elapsed_ms).sum::<f64>() < SLOW_MS {
            let cost = store.measure(query, self.total, options.duration).await;
            self.rounds.push(cost.with_context(|| format!("{} in {}", query.label(), store.name))?);
        }
        Ok(())
    }

    pub(super) fn cpu_ms(&self) -> f64 {
        self.median(|cost| cost.cpu_ms)
    }

    pub(super) fn elapsed_ms(&self) -> f64 {
        self.median(|cost| cost.elapsed_ms)
    }

    /// `Summary` would round the time of a quick query to one digit.
    fn median(&self, value: fn(&Cost) -> f64) -> f64 {
        let mut values = Vec::from_iter(self.rounds.iter().map(value));
        values.sort_by(f64::total_cmp);
        values[(values.len() - 1) / 2]
    }
}

/// Reports the CPU times of each group, with the worst ratio first.
pub(super) fn report(rows: &[Row], report: &mut Report) {
    for row in rows.iter().filter(|row| row.query.group == Group::Empty) {
        report.figure("a search without matches", row.costs());
    }
    for (group, peer) in [
        (Group::BesideRediSearch, REDISEARCH),
        (Group::BesideSqlite, SQLITE),
        (Group::Facets, REDISEARCH),
        (Group::Typos, REDISEARCH),
    ] {
        let mut rows = Vec::from_iter(rows.iter().filter(|row| row.query.group == group));
        let order = |row: &Row| row.ratio(peer).unwrap_or_else(|| row.flotilla().cpu_ms());
        rows.sort_by(|left, right| order(right).total_cmp(&order(left)));
        for row in &rows {
            let label = row.query.label();
            let Some(ratio) = row.ratio(peer) else {
                report.figure(label, row.costs());
                continue;
            };
            let cpu_ms = row.flotilla().cpu_ms();
            let is_quick = match group {
                Group::Typos => ratio <= TYPO_RATIO_MAX,
                _ => ratio <= RATIO_MAX || cpu_ms <= CPU_MS_MAX,
            };
            let missed = format!("{label}: {cpu_ms:.1} ms, {ratio:.1} times {peer}");
            report.bar(is_quick || peer != REDISEARCH, missed);
            report.figure(label, format!("{ratio:.2} of {peer}; {}", row.costs()));
        }
        if let Some(mean) = geometric_mean(rows.iter().filter_map(|row| row.ratio(peer))) {
            let name = format!("geometric mean of {} queries, {FLOTILLA} over {peer}", rows.len());
            let has_target = peer == REDISEARCH && group != Group::Typos;
            let mean_max = if has_target { MEAN_RATIO_MAX } else { f64::INFINITY };
            report.ratio(&name, mean, ..=mean_max);
        }
    }
}

pub(super) fn geometric_mean(values: impl Iterator<Item = f64>) -> Option<f64> {
    let logarithms = Vec::from_iter(values.map(f64::ln));
    let count = logarithms.len();
    (count > 0).then(|| (logarithms.iter().sum::<f64>() / count as f64).exp())
}
