//! Memory, disk space and latency in each second. The first third of a run fills caches and logs,
//! so the last third is compared with the middle one.

use super::Soak;
use super::outages::Outages;
use crate::check::ledger::Ledger;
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
const PROCESSES: [&str; 4] = ["largest node", "standby", "backup --follow", "restore --follow"];
const DIRECTORIES: [&str; 3] = ["all nodes", "standby", "archive"];

pub(super) struct Trends {
    began_ms: u64,
    nodes: Rc<RefCell<Vec<u32>>>,
    other_processes: [u32; 3],
    directories: [PathBuf; 3],
    /// For each second, in the order of [`PROCESSES`] and of [`DIRECTORIES`].
    memory_mib: Vec<Vec<f64>>,
    disk_mib: Vec<Vec<f64>>,
}

impl Trends {
    pub(super) fn new(soak: &Soak) -> Trends {
        let directories =
            [soak.site.cluster.directory(), soak.standby.directory(), &soak.archive.directory];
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
            ("disk, MiB", &DIRECTORIES[..], &self.disk_mib),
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
        let line = judge(name, &self.latencies_ms(ledger, outages), p99, report);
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
                    && !outages.affect(session.node, transfer)
                {
                    latencies.push(transfer.ended_ms.saturating_sub(transfer.sent_ms) as f64);
                }
            }
        }
        seconds
    }
}

/// Reports a figure for each third. Returns its line, with the middle third as the reference.
fn judge<T>(
    name: String,
    seconds: &[T],
    figure: impl Fn(&[T]) -> f64,
    report: &mut Report,
) -> Line {
    let start = |third: usize| third * seconds.len() / 3;
    let thirds = [0, 1, 2].map(|third| figure(&seconds[start(third)..start(third + 1)]));
    report.figure(format!("{name}, by third"), thirds.map(f64::round));
    report.ratio(&format!("{name}, growth"), thirds[2] / thirds[1], ..=GROWTH_MAX);
    Line { name, values: seconds.chunks(1).map(figure).collect(), reference: thirds[1] }
}

/// Skips the output of processes, and files that disappear meanwhile.
fn used_mib(path: &Path) -> f64 {
    match path.read_dir() {
        Ok(entries) => entries.flatten().map(|entry| used_mib(&entry.path())).sum(),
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
}
