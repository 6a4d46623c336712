//! `flotilla check`: verifies the data directory of a stopped node.
//!
//! It checks the marker file, the Raft log, the tables of the store, then the rows, and whether log and store match. It locks the
//! directory so that no node starts in the meantime. It changes nothing, but removes files of the store that a crash left over.

use super::{CommandError, print_line};
use anyhow::anyhow;
use clap::Args;
use flotilla_node::boot::Identity;
use flotilla_node::check::compare;
use flotilla_node::protocol::request::Formats;
use flotilla_node::state_machine::check::{CheckedRows, RowCheck};
use flotilla_server::data_dir::DataDir;
use flotilla_storage::disk::{Disk, DiskError, FileDisk};
use flotilla_storage::log::{self, LogReport};
use flotilla_storage::store::{EngineOptions, EngineStore, StateStore, StoreError, StoreView};
use flotilla_storage::verify::{Audience, FileUse, Finding, Weight};
use indicatif::{HumanBytes, HumanCount, ProgressBar};
use serde_json::json;
use std::collections::BTreeMap;
use std::io::{ErrorKind, IsTerminal};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// The number of invalid rows of one replica that are printed.
const ROWS_PRINTED_MAX: u32 = 10;
const RESEED: &str = "start the node: it re-seeds that replica from the other nodes";
const REPLACE_NODE: &str = "restore the data directory, or replace the node: start it with an empty directory, --join and --replace";

#[derive(Args, Debug)]
pub(crate) struct CheckArgs {
    /// The data directory of a stopped node.
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Print one JSON object per line for each file and finding, then a summary.
    #[arg(long)]
    json: bool,
}

/// Prints and counts findings.
struct Report {
    json: bool,
    bar: ProgressBar,
    shown_at: Instant,
    files: u64,
    bytes: u64,
    notes: u64,
    damages: u64,
    /// The first error of the output.
    output_error: Option<CommandError>,
}

impl CheckArgs {
    pub(super) fn run(self) -> Result<ExitCode, CommandError> {
        let dir = &self.data_dir;
        if !dir.is_dir() {
            return Err(CommandError::Usage(format!("{} is not a directory", dir.display())));
        }
        let _lock = lock(dir)?;
        let bar = if std::io::stderr().is_terminal() {
            ProgressBar::new_spinner()
        } else {
            ProgressBar::hidden()
        };
        let mut report = Report {
            json: self.json,
            bar,
            shown_at: Instant::now(),
            files: 0,
            bytes: 0,
            notes: 0,
            damages: 0,
            output_error: None,
        };
        report.marker(dir)?;
        let log = if dir.join("log").is_dir() {
            log::verify(&FileDisk::read_only(dir.join("log")), &mut report)
        } else {
            LogReport::default()
        };
        let rows = report.store(&dir.join("store"), &log)?;
        report.summary(&log, rows.as_ref())?;
        match report.output_error.take() {
            Some(error) => Err(error),
            None => Ok(if report.damages == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }),
        }
    }
}

/// Prevents a node from starting. Fails if one runs.
fn lock(dir: &Path) -> Result<Option<<FileDisk as Disk>::Lock>, CommandError> {
    match FileDisk::read_only(dir.join("log")).lock() {
        Ok(lock) => Ok(Some(lock)),
        Err(DiskError::Locked { .. }) => Err(CommandError::Failed(anyhow!(
            "a node uses the data directory {}: stop it first, or check a copy",
            dir.display()
        ))),
        Err(DiskError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(CommandError::Failed(error.into())),
    }
}

impl Report {
    /// Checks the file that marks a data directory.
    fn marker(&mut self, dir: &Path) -> Result<(), CommandError> {
        let marker = DataDir::marker(dir);
        let bytes = match std::fs::read(&marker) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == ErrorKind::NotFound && !dir.join("log").is_dir() => {
                return Err(CommandError::Usage(format!(
                    "{} is not the data directory of a node",
                    dir.display()
                )));
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            Err(error) => {
                return Err(anyhow::Error::from(error)
                    .context(format!("cannot read {}", marker.display()))
                    .into());
            }
        };
        let (file, length) = (marker.display().to_string(), bytes.len() as u64);
        self.file(FileUse { file: file.clone(), bytes: length, bytes_used: length });
        let supported = Formats::SUPPORTED.min..=Formats::SUPPORTED.max;
        if DataDir::parse_marker(&bytes).is_none_or(|format| !supported.contains(&format)) {
            let what =
                format!("invalid marker file: \"{}\"", bytes[..bytes.len().min(64)].escape_ascii());
            let fix = "if a later release wrote it, use that one; otherwise replace it with the line \"flotilla data-dir, format 1\"";
            self.finding(Finding::damage(file, 0..length, what, fix));
        }
        Ok(())
    }

    /// Checks the tables and rows, and whether they match the log. `None` if a table is damaged.
    fn store(&mut self, dir: &Path, log: &LogReport) -> Result<Option<CheckedRows>, CommandError> {
        let store_name = dir.display().to_string();
        let store = match dir.is_dir() {
            true => EngineStore::open(dir, EngineOptions::default()).map(Some),
            // The node was killed during its first start.
            false => Ok(None),
        };
        let store = match store {
            Ok(store) => store,
            Err(error @ (StoreError::Damaged(_) | StoreError::Format(_))) => {
                self.finding(Finding::damage(&store_name, 0..0, error.to_string(), RESEED));
                return Ok(None);
            }
            Err(error) => return Err(CommandError::Failed(error.into())),
        };
        if store.as_ref().is_some_and(|store| store.verify(self).is_err()) {
            return Ok(None);
        }
        let (mut check, mut counts) = (RowCheck::default(), BTreeMap::<_, u32>::new());
        let mut report_row = |report: &mut Report, replica: Option<_>, what: String| {
            let count = counts.entry(replica).or_default();
            *count += 1;
            let what = replica.map_or(what.clone(), |replica| format!("{replica}: {what}"));
            if *count <= ROWS_PRINTED_MAX {
                report.finding(Finding::damage(&store_name, 0..0, what, RESEED));
            } else {
                report.damages += 1;
            }
        };
        let mut visit = |key: &[u8], value: &[u8]| {
            check.take(key, value, &mut |replica, what| report_row(self, replica, what));
            self.progress(0);
            ControlFlow::Continue(())
        };
        let visited = store.map_or(Ok(()), |store| store.view()?.scan(&[0], &[0xFF], &mut visit));
        if let Err(error) = visited {
            self.finding(Finding::damage(&store_name, 0..0, error.to_string(), RESEED));
            return Ok(None);
        }
        let rows = check.finish(&mut |replica, what| report_row(self, replica, what));
        let Some(recovered) = &log.recovered else { return Ok(Some(rows)) };
        let log_name = dir.with_file_name("log").display().to_string();
        match recovered.identity.clone().map(Identity::decode) {
            Some(Err(error)) => {
                self.finding(Finding::damage(
                    &log_name,
                    0..0,
                    format!("invalid node identity: {error}"),
                    REPLACE_NODE,
                ));
            }
            None if rows.rows > 0 => {
                self.finding(Finding::damage(
                    &log_name,
                    0..0,
                    "the store has rows, but the log has no replicas",
                    REPLACE_NODE,
                ));
            }
            _ => {}
        }
        let stored = rows.states.iter().map(|(key, state)| (*key, Ok(state.clone()))).collect();
        let differing = compare(recovered, &stored)
            .into_iter()
            .filter(|(replica, _)| !rows.damaged.contains(replica));
        differing.for_each(|(replica, what)| report_row(self, Some(replica), what));
        Ok(Some(rows))
    }

    fn summary(&mut self, log: &LogReport, rows: Option<&CheckedRows>) -> Result<(), CommandError> {
        self.bar.finish_and_clear();
        let (row_count, key_count) =
            rows.map_or((None, None), |rows| (Some(rows.rows), Some(rows.keys)));
        if self.json {
            let line = json!({
                "kind": "summary", "files": self.files, "bytes": self.bytes, "log_batches": log.batches, "log_records": log.records,
                "rows": row_count, "keys": key_count, "notes": self.notes, "damages": self.damages,
            });
            return print_line(&line.to_string());
        }
        let rows = match (row_count, key_count) {
            (Some(rows), Some(keys)) => {
                format!("{} rows, including {} keys", HumanCount(rows), HumanCount(keys))
            }
            _ => "rows not checked because files are damaged".to_owned(),
        };
        let found = match self.damages {
            0 => "no damage".to_owned(),
            1 => "damage in 1 place".to_owned(),
            count => format!("damage in {} places", HumanCount(count)),
        };
        print_line(&format!(
            "{} files, {}; log: {} batches, {} records; store: {rows}: {found}",
            self.files,
            HumanBytes(self.bytes),
            HumanCount(log.batches),
            HumanCount(log.records),
        ))
    }

    fn print(&mut self, line: &str) {
        let printed = self.bar.suspend(|| print_line(line));
        if let Err(error) = printed {
            self.output_error.get_or_insert(error);
        }
    }
}

impl Audience for Report {
    fn file(&mut self, file: FileUse) {
        self.files += 1;
        self.bytes += file.bytes;
        if self.json {
            let FileUse { file, bytes, bytes_used } = file;
            self.print(
                &json!({ "kind": "file", "file": file, "bytes": bytes, "bytes_used": bytes_used })
                    .to_string(),
            );
        }
    }

    fn finding(&mut self, finding: Finding) {
        let kind = match finding.weight {
            Weight::Note => "note",
            Weight::Damage => "damage",
            Weight::Refused => "unreadable",
        };
        *(if finding.weight == Weight::Note { &mut self.notes } else { &mut self.damages }) += 1;
        let Finding { file, bytes, what, advice, .. } = finding;
        let line = if self.json {
            json!({ "kind": kind, "file": file, "from": bytes.start, "to": bytes.end, "what": what, "advice": advice }).to_string()
        } else {
            let place = if bytes.is_empty() {
                format!("at byte {}", bytes.start)
            } else {
                format!("bytes {} to {}", bytes.start, bytes.end)
            };
            format!("{kind}: {file} {place}: {what}; {advice}")
        };
        self.print(&line);
    }

    fn progress(&mut self, _bytes: u64) {
        if self.shown_at.elapsed() >= PROGRESS_INTERVAL && !self.bar.is_hidden() {
            self.shown_at = Instant::now();
            self.bar.set_message(format!("{} files, {} read", self.files, HumanBytes(self.bytes)));
            self.bar.tick();
        }
    }
}
