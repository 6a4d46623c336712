//! `flotilla check`: verifies the data directory of a stopped node.
//!
//! It checks the marker file, the Raft log, the tables of the store, then the rows, whether log
//! and store match, and the entries of indexes. It changes nothing, and no node can start in the
//! meantime.

use anyhow::anyhow;
use bytes::Bytes;
use clap::Args;
use flotilla_api::printable::escape_controls;
use flotilla_console::CommandError;
use flotilla_console::output::{print_json, print_line};
use flotilla_host::data_dir::DataDir;
use flotilla_node::boot::Identity;
use flotilla_node::boot::check::compare;
use flotilla_node::store_worker::audit_indexes;
use flotilla_protocol::request::Formats;
use flotilla_runtime::storage::verify_log;
use flotilla_server::earlier::{self, Conversion, ConvertError};
use flotilla_state_machine::maintenance::check::{CheckedRows, RowCheck};
use flotilla_state_machine::{ShardView, preview_states};
use flotilla_storage::disk::{Disk, DiskError, FileDisk};
use flotilla_storage::log::{LogReport, RecordLayout, Recovered};
use flotilla_storage::store::{ClosedStore, StoreError};
use flotilla_storage::verify::{Audience, FileUse, Finding, Weight};
use indicatif::{HumanBytes, HumanCount, ProgressBar};
use serde_json::json;
use std::collections::BTreeMap;
use std::io::{ErrorKind, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// The number of invalid rows of one replica that are printed.
const ROWS_PRINTED_MAX: u32 = 10;
const RESEED: &str = "start the node: it re-seeds that replica from the other nodes";
const REBUILD_INDEX: &str = "start the node, drop that index without DD, and create it again";
const REPLACE_NODE: &str = "restore the data directory, or replace the node: start it with an \
                            empty directory, --join and --replace";
const REPLACE_MARKER: &str = "copy the file from another node, or write the line \"flotilla \
                              data-dir, format N\": N is 1 if release 0.1 or 0.2.0 ran here last, \
                              otherwise 2";
const NEW_KEY: &str = "put it back, or start the node with --join and, with TLS, --join-token; \
                       if it is one of two nodes with TLS, run `flotilla cluster recover` on the \
                       other one instead, and let this one join with an empty data directory";
const CONVERT: &str =
    "stop all nodes, then start this release: it converts the directory, and keeps the old files";

/// The log, and the rows unless they cannot be read.
type Checked = (LogReport, Option<CheckedRows>);

enum Marker {
    Valid(DataDir),
    OtherFormat,
    Damaged,
}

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
    /// All other findings.
    damages: u64,
    /// Those of them that are about files with unknown content.
    unreadable: u64,
    /// Replaces the advice for damage.
    damage_advice: Option<&'static str>,
    /// The first error of the output.
    output_error: Option<CommandError>,
}

impl CheckArgs {
    pub(super) fn run(self) -> Result<ExitCode, CommandError> {
        let dir = &self.data_dir;
        if !dir.is_dir() {
            return Err(CommandError::Usage(format!("{} is not a directory", dir.display())));
        }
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
            unreadable: 0,
            damage_advice: None,
            output_error: None,
        };
        let (log, rows) = match report.marker(dir)? {
            Marker::Valid(data_dir) if earlier::needs_conversion(&data_dir) => {
                report.release_01(&data_dir)?
            }
            Marker::Valid(data_dir) => report.current(dir, &data_dir.log(), &data_dir.store())?,
            // Its files would look damaged.
            Marker::OtherFormat => (LogReport::default(), None),
            Marker::Damaged => report.current(dir, &dir.join("log"), &dir.join("store"))?,
        };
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
    fn marker(&mut self, dir: &Path) -> Result<Marker, CommandError> {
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
        let file = marker.display().to_string();
        let length = bytes.len() as u64;
        self.file(FileUse { file: file.clone(), bytes: length, bytes_used: length });
        if DataDir::parse_marker(&bytes).is_none() {
            let start = bytes[..bytes.len().min(64)].escape_ascii();
            let what = if bytes.is_empty() {
                "invalid marker file: it is missing or empty".to_owned()
            } else {
                format!("invalid marker file: \"{start}\"")
            };
            self.finding(Finding::damage(file, 0..length, what, REPLACE_MARKER));
            return Ok(Marker::Damaged);
        }
        match DataDir::find(dir, Formats::SUPPORTED, Formats::SUPPORTED.max) {
            Ok(data_dir) => Ok(Marker::Valid(data_dir)),
            Err(error) => {
                self.finding(Finding::other_format(file, error.to_string()));
                Ok(Marker::OtherFormat)
            }
        }
    }

    fn current(&mut self, dir: &Path, log: &Path, store: &Path) -> Result<Checked, CommandError> {
        let _lock = lock(dir)?;
        let log = if log.is_dir() {
            verify_log(log, RecordLayout::Current, self)
        } else {
            LogReport::default()
        };
        self.small_files(dir);
        let name = store.display().to_string();
        let read = ClosedStore::read(store).and_then(|files| match preview_states(&files) {
            Err(error @ StoreError::Format(_)) => Err(error),
            _ => Ok(files),
        });
        let rows = match read {
            Ok(files) if files.verify(self).is_err() => None,
            Ok(files) => {
                let rows = self.rows(store, files.rows(&[0], &[0xFF]), log.recovered.as_ref());
                rows.inspect(|rows| self.indexes(&name, &Arc::new(files), rows))
            }
            Err(error @ StoreError::Damaged(_)) => {
                self.finding(Finding::damage(name, 0..0, error.to_string(), RESEED));
                None
            }
            Err(error @ StoreError::Format(_)) => {
                self.finding(Finding::other_format(name, error.to_string()));
                None
            }
            Err(error) => return Err(CommandError::Failed(error.into())),
        };
        Ok((log, rows))
    }

    /// Compares the entries of the indexes with their keys.
    fn indexes(&mut self, store_name: &str, files: &Arc<ClosedStore>, rows: &CheckedRows) {
        for (replica, state) in rows.states.iter().filter(|(key, _)| !rows.damaged.contains(key)) {
            let view = ShardView::of_stored(Arc::clone(files), *replica, state);
            let (what, advice) = match view.and_then(audit_indexes) {
                Ok(None) => continue,
                Ok(Some(fault)) => (fault, REBUILD_INDEX),
                Err(error) => (error.to_string(), RESEED),
            };
            self.finding(Finding::damage(store_name, 0..0, format!("{replica}: {what}"), advice));
        }
    }

    /// A start creates them again.
    fn small_files(&mut self, dir: &Path) {
        for (file, advice) in [
            (DataDir::key_file(dir), NEW_KEY),
            (dir.join("log/LOCK"), "nothing to do: it has no data"),
            (dir.join("store/LOCK"), "nothing to do: it has no data"),
        ] {
            if !file.exists() {
                self.finding(Finding::note(
                    file.display().to_string(),
                    0..0,
                    "the file is missing",
                    advice,
                ));
            }
        }
    }

    /// Checks the directory as its conversion would read it.
    fn release_01(&mut self, data_dir: &DataDir) -> Result<Checked, CommandError> {
        let name = data_dir.path().display().to_string();
        let conversion = match Conversion::read(data_dir) {
            Ok(conversion) => conversion,
            Err(error @ ConvertError::InUse) => {
                return Err(anyhow!("cannot check {name}: {error}").into());
            }
            Err(error) => {
                let what = format!("release 0.1 wrote it, and it cannot be converted: {error}");
                let is_damage = matches!(error, ConvertError::Damaged(_));
                let weight = if is_damage { Weight::Damage } else { Weight::Refused };
                self.finding(Finding { weight, ..Finding::other_format(name, what) });
                return Ok((LogReport::default(), None));
            }
        };
        let needed = HumanBytes(conversion.needed_bytes());
        let what = format!("release 0.1 wrote it, and its conversion needs {needed} of free space");
        self.finding(Finding::note(name, 0..0, what, CONVERT));
        self.damage_advice = Some(earlier::REPAIR_ADVICE);
        let log = verify_log(&data_dir.log(), RecordLayout::Release01, self);
        if conversion.store.files().verify(self).is_err() {
            return Ok((log, None));
        }
        let rows = self.rows(&data_dir.store(), conversion.store.rows(), Some(&conversion.log));
        Ok((log, rows))
    }

    /// Checks the rows, and whether they match the log. `None` if they cannot be read.
    fn rows(
        &mut self,
        dir: &Path,
        rows: impl Iterator<Item = Result<(Bytes, Bytes), StoreError>>,
        recovered: Option<&Recovered>,
    ) -> Option<CheckedRows> {
        let store_name = dir.display().to_string();
        let mut check = RowCheck::default();
        let mut counts = BTreeMap::<_, u32>::new();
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
        for row in rows {
            match row {
                Ok((key, value)) => {
                    check.take(&key, &value, &mut |replica, what| report_row(self, replica, what))
                }
                Err(error) => {
                    self.finding(Finding::damage(&store_name, 0..0, error.to_string(), RESEED));
                    return None;
                }
            }
            self.progress(0);
        }
        let rows = check.finish(&mut |replica, what| report_row(self, replica, what));
        let Some(recovered) = recovered else { return Some(rows) };
        let log_name = dir.with_file_name("log").display().to_string();
        match recovered.identity.clone().map(Identity::decode) {
            Some(Err(error)) => {
                let what = format!("another release wrote the node's identity: {error}");
                self.finding(Finding::other_format(&log_name, what));
            }
            None if dir.exists() => {
                self.finding(Finding::damage(
                    &log_name,
                    0..0,
                    "its .log files are missing or empty, but the store exists",
                    REPLACE_NODE,
                ));
            }
            _ => {}
        }
        let stored = rows.states.iter().map(|(key, state)| (*key, Ok(state.clone()))).collect();
        let differing = compare(recovered, &stored)
            .into_iter()
            .filter(|(replica, _)| !rows.damaged.contains(replica));
        for (replica, what) in differing {
            report_row(self, Some(replica), what);
        }
        Some(rows)
    }

    fn summary(&mut self, log: &LogReport, rows: Option<&CheckedRows>) -> Result<(), CommandError> {
        self.bar.finish_and_clear();
        let (row_count, key_count) =
            rows.map_or((None, None), |rows| (Some(rows.rows), Some(rows.keys)));
        if self.json {
            let line = json!({
                "kind": "summary", "files": self.files, "bytes": self.bytes,
                "log_batches": log.batches, "log_records": log.records,
                "rows": row_count, "keys": key_count, "notes": self.notes, "damages": self.damages,
            });
            return print_line(&line.to_string());
        }
        let rows = match (row_count, key_count) {
            (Some(rows), Some(keys)) => {
                format!("{} rows, including {} keys", HumanCount(rows), HumanCount(keys))
            }
            _ => "rows not checked".to_owned(),
        };
        let found = match self.damages {
            0 => "no damage".to_owned(),
            count if count == self.unreadable => "some files cannot be read".to_owned(),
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
        let printed = self.bar.suspend(|| {
            if self.json { print_json(line.as_bytes()) } else { print_line(&escape_controls(line)) }
        });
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
        self.unreadable += u64::from(finding.weight == Weight::Refused);
        let Finding { weight, file, bytes, what, advice } = finding;
        let advice = match self.damage_advice {
            Some(for_damage) if weight == Weight::Damage => for_damage,
            _ => advice,
        };
        let line = if self.json {
            json!({
                "kind": kind, "file": file, "from": bytes.start, "to": bytes.end, "what": what,
                "advice": advice,
            })
            .to_string()
        } else {
            let place = match bytes.end {
                0 => String::new(),
                _ if bytes.is_empty() => format!(" at byte {}", bytes.start),
                end => format!(" bytes {} to {end}", bytes.start),
            };
            format!("{kind}: {file}{place}: {what}; {advice}")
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
