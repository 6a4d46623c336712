//! Memory, disk space and latency in each second. The first third of a run fills caches, so the
//! last third is compared with the middle one.

use super::Soak;
use super::outages::{Outages, RECOVERY_MS};
use crate::check::ledger::{Ledger, Transfer};
use crate::check::resources::resident_mib;
use crate::options::Options;
use crate::plot::{self, Line};
use crate::report::{Report, Summary};
use flotilla_local_cluster::follower::now_ms;
use std::cell::RefCell;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

const GROWTH_MAX: f64 = 1.2;
/// The default of `--log-bytes-max`. A Raft log grows to it at any time when a fault delays its
/// purges, and keeps the files for reuse. Only growth beyond it is a leak.
const RAFT_LOG_MIB: f64 = 512.0;
const PROCESSES: [&str; 4] = ["largest node", "standby", "backup --follow", "restore --follow"];
/// Other nodes are replaced from time to time, which would hide a leak.
const DIRECTORIES: [&str; 4] = ["all nodes", "first node", "standby", "archive"];

pub(super) struct Trends {
    began_ms: u64,
    nodes: Rc<RefCell<Vec<u32>>>,
    other_processes: [u32; 3],
    directories: [PathBuf; 4],
    /// For each second, in the order of [`PROCESSES`] and of [`DIRECTORIES`].
    memory_mib: Vec<Vec<f64>>,
    disk_mib: Vec<Vec<f64>>,
}

impl Trends {
    pub(super) fn new(soak: &Soak) -> Trends {
        let primary = &soak.site.cluster;
        let directories = [
            primary.directory(),
            &primary.spec(0).data_dir,
            soak.standby.directory(),
            &soak.archive.directory,
        ];
        Trends {
            began_ms: now_ms(),
            nodes: Rc::clone(&soak.site.processes),
            other_processes: [soak.standby.process_ids()[0], soak.backup.id(), soak.loader.id()],
            directories: directories.map(Path::to_owned),
            memory_mib: Vec::new(),
            disk_mib: Vec::new(),
        }
    }

    /// Runs until it is dropped.
    pub(super) async fn record(&mut self) -> anyhow::Result<()> {
        let mut seconds = tokio::time::interval(Duration::from_secs(1));
        loop {
            seconds.tick().await;
            let directories = self.directories.clone();
            let measure = move || directories.iter().map(|path| used_mib(path)).collect();
            self.disk_mib.push(tokio::task::spawn_blocking(measure).await?);
            let largest = resident_mib(&self.nodes.borrow()).into_iter().max().unwrap_or(0);
            let memory = [largest].into_iter().chain(resident_mib(&self.other_processes));
            self.memory_mib.push(memory.map(|mib| mib as f64).collect());
        }
    }

    pub(super) fn report(
        &self,
        ledger: &Ledger,
        outages: &Outages,
        options: &Options,
        report: &mut Report,
    ) -> anyhow::Result<()> {
        let mut charts = Vec::new();
        for (title, names, samples) in [
            ("memory, MiB", &PROCESSES[..], &self.memory_mib),
            ("disk with full logs, MiB", &DIRECTORIES[..], &self.disk_mib),
        ] {
            let mut lines = Vec::new();
            for (at, name) in names.iter().enumerate() {
                let mean = |seconds: &[Vec<f64>]| {
                    seconds.iter().map(|sample| sample[at]).sum::<f64>() / seconds.len() as f64
                };
                lines.push(judge(format!("{name}, {title}"), samples, mean, report));
            }
            charts.push((title.to_owned(), lines));
        }
        let p99 = |seconds: &[Vec<f64>]| Summary::of(seconds.concat()).p99;
        let name = "transfers at healthy nodes, p99, ms".to_owned();
        let latencies = self.latencies_ms(ledger, outages);
        let line = judge(name, &latencies, p99, report);
        report_stalls(&latencies, report);
        report_tail(ledger, outages, report);
        charts.push(("latency, ms".to_owned(), vec![line]));
        if let Some(file) = &options.plot {
            std::fs::write(file, plot::lines(&charts))?;
            report.figure("plot", file);
        }
        Ok(())
    }

    fn latencies_ms(&self, ledger: &Ledger, outages: &Outages) -> Vec<Vec<f64>> {
        let mut seconds = vec![Vec::new(); self.memory_mib.len()];
        for session in &ledger.sessions {
            for transfer in &session.transfers {
                let second = transfer.sent_ms.saturating_sub(self.began_ms) / 1_000;
                if let Some(latencies) = seconds.get_mut(second as usize)
                    && !outages.affect(session.node, &(transfer.sent_ms..transfer.ended_ms))
                {
                    latencies.push(transfer.ended_ms.saturating_sub(transfer.sent_ms) as f64);
                }
            }
        }
        seconds
    }
}

fn thirds<T>(seconds: &[T]) -> [&[T]; 3] {
    let start = |third: usize| third * seconds.len() / 3;
    [0, 1, 2].map(|third| &seconds[start(third)..start(third + 1)])
}

/// A stall delays only one transfer of each client, which is too few for the p99. But it lowers
/// the rate.
fn report_stalls(latencies_ms: &[Vec<f64>], report: &mut Report) {
    let summaries = thirds(latencies_ms).map(|seconds| Summary::of(seconds.concat()));
    let counts = summaries.map(|summary| summary.count);
    report.figure("median transfer at a healthy node, ms, by third", summaries.map(|s| s.median));
    report.figure("slowest transfer at a healthy node, ms, by third", summaries.map(|s| s.worst));
    report.figure("transfers at healthy nodes, by third", counts);
    report.ratio("time per transfer, growth", counts[1] as f64 / counts[2] as f64, ..=GROWTH_MAX);
}

/// The latency at all nodes in the times without a fault, and the slowest transfer of the run.
fn report_tail(ledger: &Ledger, outages: &Outages, report: &mut Report) {
    let all = || ledger.sessions.iter().flat_map(|session| &session.transfers);
    let latency_ms = |transfer: &Transfer| transfer.ended_ms.saturating_sub(transfer.sent_ms);
    let faults = |one: &Transfer| outages.faults_near(&(one.sent_ms..one.ended_ms), RECOVERY_MS);
    let calm = all().filter(|transfer| faults(transfer).is_empty());
    let calm = Summary::of(calm.map(|transfer| latency_ms(transfer) as f64));
    report.figure("transfers without a fault, ms", calm);
    report.ratio("without a fault, p99 over the median", calm.p99 / calm.median, ..=10.0);
    report.bar(calm.worst < 1_000.0, "a transfer without a fault took a second");
    let describe = |one| format!("{} ms, near {:?}: {one:?}", latency_ms(one), faults(one));
    report.figure("slowest transfer", all().max_by_key(|one| latency_ms(one)).map(describe));
}

/// Reports a figure for each third. Returns its line, with the middle third as the reference.
fn judge<T>(
    name: String,
    seconds: &[T],
    figure: impl Fn(&[T]) -> f64,
    report: &mut Report,
) -> Line {
    let thirds = thirds(seconds).map(&figure);
    report.figure(format!("{name}, by third"), thirds.map(f64::round));
    report.ratio(&format!("{name}, growth"), thirds[2] / thirds[1], ..=GROWTH_MAX);
    Line { name, values: seconds.chunks(1).map(figure).collect(), reference: thirds[1] }
}

/// Counts each Raft log with at least [`RAFT_LOG_MIB`]. Skips the output of processes, and files
/// that disappear meanwhile.
fn used_mib(path: &Path) -> f64 {
    match path.read_dir() {
        Ok(entries) => {
            let mib: f64 = entries.flatten().map(|entry| used_mib(&entry.path())).sum();
            let is_raft_log = path.ends_with("log") && path.with_file_name("store").is_dir();
            if is_raft_log { mib.max(RAFT_LOG_MIB) } else { mib }
        }
        Err(_) if path.extension().is_some_and(|extension| extension == "output") => 0.0,
        // A block has 512 bytes.
        Err(_) => path.metadata().map_or(0.0, |metadata| metadata.blocks() as f64 / 2048.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_growth_in_the_last_third_misses_the_bar() {
        for (seconds, is_fine) in [([1.0, 10.0, 11.0], true), ([13.0, 10.0, 13.0], false)] {
            let mut report = Report::default();
            judge(String::new(), &seconds, |part| part[0], &mut report);
            assert_eq!(report.is_fine(), is_fine, "{}", report.text());
        }
    }

    #[test]
    fn only_a_raft_log_has_room_to_grow() {
        let root = tempfile::tempdir().expect("a directory");
        for name in ["node/log", "node/store", "archive/log"] {
            let directory = root.path().join(name);
            std::fs::create_dir_all(&directory).expect("a directory");
            let mut bytes = vec![0; 4 << 20];
            let mut rng = flotilla_types::Rng::new(1);
            // Random, because a file system may compress them.
            bytes.fill_with(|| rng.next_u64() as u8);
            std::fs::write(directory.join("file"), bytes).expect("a file");
        }
        assert_eq!(used_mib(&root.path().join("node")).round(), RAFT_LOG_MIB + 4.0);
        assert_eq!(used_mib(&root.path().join("archive")).round(), 4.0);
    }
}
