//! The same searches beside a steady writer, whose keys a search must read until they are indexed.

use super::corpus::Corpus;
use super::loading::key;
use super::stores::Store;
use super::table::{Cell, Row, geometric_mean};
use crate::options::Options;
use crate::redis_client::RedisClient;
use crate::report::Report;
use crate::scenario::search::requests::write;
use flotilla_client::encode_command;
use flotilla_types::Rng;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The writer first runs alone, to show its own CPU time.
const ALONE_TIME: Duration = Duration::from_secs(3);
const BATCH_MAX: u64 = 200;

pub(super) struct Writer<'a> {
    pub(super) corpus: &'a Corpus,
    pub(super) options: &'a Options,
    pub(super) address: SocketAddr,
    pub(super) writes_per_second: u32,
}

impl Writer<'_> {
    pub(super) async fn measure(
        &self,
        rows: &[Row<'_>],
        flotilla: &mut Store,
    ) -> anyhow::Result<Report> {
        let began = Instant::now();
        let mut writes = 0;
        let mut report = tokio::select! {
            Err(error) = self.write(&mut writes) => return Err(error),
            report = self.search(rows, flotilla) => report?,
        };
        report.figure("writes/s", (writes as f64 / began.elapsed().as_secs_f64()).round());
        Ok(report)
    }

    /// Each write changes the entry of a document in the index, but the total of no query.
    async fn write(&self, writes: &mut u64) -> anyhow::Result<Infallible> {
        let mut client = RedisClient::new(self.address);
        let mut rng = Rng::new(self.options.seed);
        let rate = f64::from(self.writes_per_second);
        let began = Instant::now();
        loop {
            let next = began + Duration::from_secs_f64(*writes as f64 / rate);
            tokio::time::sleep_until(next.into()).await;
            let due = (began.elapsed().as_secs_f64() * rate) as u64;
            let end = due.clamp(*writes + 1, *writes + BATCH_MAX);
            let set = |visits: u64| {
                let number = self.corpus.updated(rng.below(self.corpus.updates())).number;
                encode_command(&["HSET", &key(number), "visits", &visits.to_string()])
            };
            write(&mut client, &Vec::from_iter((*writes..end).map(set))).await?;
            *writes = end;
        }
    }

    async fn search(&self, rows: &[Row<'_>], flotilla: &mut Store) -> anyhow::Result<Report> {
        let before = flotilla.cpu_time();
        tokio::time::sleep(ALONE_TIME).await;
        let cores = flotilla.cpu_time().saturating_sub(before).div_duration_f64(ALONE_TIME);

        let mut cells = Vec::from_iter(
            rows.iter().map(|row| (row, Cell::new(flotilla.name, row.flotilla().total))),
        );
        for _ in 0..self.options.rounds {
            for (row, cell) in &mut cells {
                cell.measure_round(flotilla, row.query, self.options).await?;
            }
        }
        let slowdown = |(row, cell): &(&Row, Cell)| cell.elapsed_ms() / row.flotilla().elapsed_ms();
        cells.sort_by(|left, right| slowdown(right).total_cmp(&slowdown(left)));
        let mut report = Report::default();
        for (row, cell) in &cells {
            let text = format!(
                "takes {:.3} ms, at rest {:.3}; CPU with the writer's {:.3} ms, at rest {:.3}",
                cell.elapsed_ms(),
                row.flotilla().elapsed_ms(),
                cell.cpu_ms(),
                row.flotilla().cpu_ms()
            );
            report.figure(row.query.label(), text);
        }
        if let Some(mean) = geometric_mean(cells.iter().map(slowdown)) {
            report.ratio("geometric mean of the times, over those at rest", mean, ..);
        }
        report.ratio("cores for the writer alone", cores, ..);
        Ok(report)
    }
}
