//! A store under measurement, with a cgroup and a slow disk of its own.

use crate::cgroup::{Cgroup, OwnCgroup};
use crate::check::resources::MemoryWatch;
use crate::options::{Options, RunContext};
use crate::progress::log;
use crate::report::{Report, Summary};
use crate::slow_disk::SlowDisk;
use crate::workload::document_clients::{DocumentClients, Operation};
use crate::workload::documents::Documents;
use anyhow::Context;
use std::net::SocketAddr;
use std::ops::Range;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// For the log and the file system. The image is sparse, so unused space is free.
const DISK_EXTRA_BYTES: u64 = 4 << 30;
/// Merges have ended if a second passes with fewer written bytes.
const QUIET_BYTES: u64 = 256 << 10;

pub(super) const GETS: &str = "gets per second";
pub(super) const PUTS: &str = "puts per second";
pub(super) const READS_PER_GET: &str = "gets: disk reads each";
pub(super) const COLD_MS: &str = "gets: median, ms";
pub(super) const HOT_MS: &str = "gets: median of a hot get meanwhile, ms";
pub(super) const TABLES: &str = "tables, times the data";

pub(super) struct Subject {
    name: &'static str,
    pub(super) disk: SlowDisk,
    pub(super) cgroup: Cgroup,
    pub(super) keys: u64,
    data_bytes: u64,
    options: Options,
    clients: DocumentClients,
    processes: Vec<u32>,
    /// Each figure with its value in each round.
    figures: Vec<(String, Vec<f64>)>,
}

impl Subject {
    /// Prepares for a server that will listen at `address`.
    pub(super) fn new(
        name: &'static str,
        context: &RunContext,
        parent: &OwnCgroup,
        address: SocketAddr,
    ) -> anyhow::Result<Subject> {
        let options = context.options.clone();
        let documents = Rc::new(Documents::new(options.key_bytes.into(), options.value_bytes));
        let data_bytes = options.data_mib.unwrap_or(4 * options.memory_mib) << 20;
        let disk_bytes = 8 * data_bytes + DISK_EXTRA_BYTES;
        Ok(Subject {
            name,
            disk: SlowDisk::create(&context.directory.join(name), disk_bytes, options.disk_delay)?,
            cgroup: parent.limited(name, options.memory_mib << 20)?,
            keys: data_bytes.div_ceil(documents.bytes_each()),
            data_bytes,
            clients: DocumentClients::new(address, options.clients, documents),
            options,
            processes: Vec::new(),
            figures: Vec::new(),
        })
    }

    pub(super) fn watch_process(&mut self, process: u32) {
        self.processes.push(process);
    }

    /// Runs one step, and records its time and the server's largest memory.
    pub(super) async fn step<T>(
        &mut self,
        step: &str,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<(T, Duration)> {
        log(format!("{}: {step}", self.name));
        let memory = MemoryWatch::start(self.processes.clone());
        let began = Instant::now();
        let result = work.await;
        let time = began.elapsed();
        let peak: u64 = memory.stop().await.iter().sum();
        self.record(format!("{step}: time, s"), time.as_secs_f64());
        self.record(format!("{step}: largest resident memory, MiB"), peak as f64);
        Ok((result.with_context(|| format!("{}: {step}", self.name))?, time))
    }

    /// Writes all documents with `write`. The paths of the store's tables match `tables`.
    pub(super) async fn load(
        &mut self,
        tables: &str,
        write: impl AsyncFnOnce(&DocumentClients, Range<u64>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let before = self.disk.counters()?;
        self.step("load", write(&self.clients.clone(), 0..self.keys)).await?;
        self.wait_for_merges().await?;
        let written = self.disk.counters()?.since(before).written_bytes;
        self.record("load: written, times the data", written as f64 / self.data_bytes as f64);
        self.record(TABLES, self.disk.file_bytes(tables)? as f64 / self.data_bytes as f64);
        Ok(())
    }

    /// Fills the caches with index blocks.
    pub(super) async fn warm_up(&self) -> anyhow::Result<()> {
        self.clients.random(Operation::Get, self.keys, self.options.duration).await.map(drop)
    }

    /// One round on random keys. Meanwhile, one more client reads a hot key.
    pub(super) async fn measure(&mut self, operation: Operation) -> anyhow::Result<()> {
        let step = match operation {
            Operation::Get => "gets",
            Operation::Put => "puts",
        };
        let clients = self.clients.clone();
        let cold = clients.random(operation, self.keys, self.options.duration);
        let hot = clients.probe(self.options.duration);
        let before = self.disk.counters()?;
        let ((cold, hot), time) = self.step(step, async { tokio::try_join!(cold, hot) }).await?;
        let disk = self.disk.counters()?.since(before);
        let count = cold.len() as f64;
        self.record(format!("{step} per second"), count / time.as_secs_f64());
        let cold = Summary::of(cold);
        let hot = Summary::of(hot);
        for (name, value) in [
            ("disk reads each", disk.reads as f64 / count),
            ("KiB read each", disk.read_bytes as f64 / 1024.0 / count),
            ("disk reads at once", disk.read_time.div_duration_f64(time)),
            ("median, ms", cold.median),
            ("p99, ms", cold.p99),
            ("median of a hot get meanwhile, ms", hot.median),
            ("p99 of a hot get meanwhile, ms", hot.p99),
        ] {
            self.record(format!("{step}: {name}"), value);
        }
        // Otherwise they would slow down the other store's round.
        if operation == Operation::Put {
            self.wait_for_merges().await?;
        }
        Ok(())
    }

    /// The median over the rounds.
    pub(super) fn median(&self, figure: &str) -> f64 {
        let found = self.figures.iter().find(|(name, _)| name == figure);
        let (_, values) = found.expect("the figure was measured");
        Summary::of(values.iter().copied()).median
    }

    pub(super) fn report(&self, report: &mut Report) -> anyhow::Result<()> {
        for (figure, values) in &self.figures {
            let rounded = values.iter().map(|value| (value * 100.0).round() / 100.0);
            report.figure(format!("{}, {figure}", self.name), rounded.collect::<Vec<_>>());
        }
        let kills = self.cgroup.kills()?;
        report.figure(format!("{}, refused commands", self.name), self.clients.refusals());
        report.figure(format!("{}, kills", self.name), kills);
        report.require(kills == 0, format!("{} was killed for lack of memory", self.name));
        Ok(())
    }

    fn record(&mut self, figure: impl Into<String>, value: f64) {
        let figure = figure.into();
        match self.figures.iter_mut().find(|(name, _)| *name == figure) {
            Some((_, values)) => values.push(value),
            None => self.figures.push((figure, vec![value])),
        }
    }

    async fn wait_for_merges(&self) -> anyhow::Result<()> {
        for _ in 0..self.options.settle_time_max.as_secs() {
            let before = self.disk.counters()?;
            tokio::time::sleep(Duration::from_secs(1)).await;
            if self.disk.counters()?.since(before).written_bytes < QUIET_BYTES {
                return Ok(());
            }
        }
        anyhow::bail!("{} does not stop writing", self.name)
    }
}
