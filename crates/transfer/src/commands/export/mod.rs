//! `flotilla export`: writes keys and values to a file or standard output, one JSON object per
//! line.
//!
//! An incomplete export has the name `FILE.partial`, and `FILE.partial.export` contains its range.
//! The same command continues after the last complete key.

mod collection;
mod from_backup;
mod gaps;
mod indexes;
mod libraries;
mod output;
mod page_file;
mod resp;
mod row_sorter;
mod rows;

use super::scan::RangeArgs;
use crate::item::Item;
use crate::left_out::Tolerance;
use crate::scan::{Scan, ScanRequest};
use anyhow::{Context, anyhow, bail};
use clap::Args;
use flotilla_api::FOREIGN_DATABASE;
use flotilla_api::http::parse_database;
use flotilla_api::printable::describe_key;
use flotilla_backup::replay::ReplayArgs;
use flotilla_client::{Client, ClientError};
use flotilla_console::output::warn;
use flotilla_console::resume::{interruption, is_stream, load, remove, save, with_suffix};
use flotilla_console::{CommandError, Target, block_on};
use flotilla_input::Index;
use flotilla_types::{ClusterId, Key, Space};
use gaps::{GapSearch, damage_of};
use indicatif::{HumanBytes, HumanCount, ProgressBar};
use output::{Format, refuse_backup, write_to};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{BufWriter, IsTerminal, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// The default of `import --retry-for`.
const RETRY_FOR: Duration = Duration::from_secs(60);
const BUFFER_BYTES: usize = 1 << 20;
const SPOOL_ERROR: &str = "cannot write a temporary file: set TMPDIR to a directory with space";

#[derive(Args, Debug)]
pub struct ExportArgs {
    /// The file; standard output by default.
    file: Option<PathBuf>,
    /// What to write.
    #[arg(long, value_enum, default_value_t = Format::Ndjson)]
    format: Format,
    #[command(flatten)]
    range: RangeArgs,
    /// Only this database, from 0 to 15 [default: all].
    #[arg(long, value_name = "NUMBER", value_parser = parse_database)]
    db: Option<Space>,
    /// With --format resp and --db: leave out SELECT, so that `redis-cli -n` chooses the database.
    #[arg(long, requires = "db")]
    no_select: bool,
    /// Leave out damaged keys and report where, in shards with one voter.
    #[arg(long, conflicts_with_all = ["from", "at", "single", "archive", "include_expired"])]
    skip_damaged: bool,
    #[command(flatten)]
    tolerance: Tolerance,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    backup: ReplayArgs,
    /// Also export the keys and fields that have expired since the point, without their TTLs.
    #[arg(long, requires = "from")]
    include_expired: bool,
}

/// The range of a partial file.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ExportState {
    cluster_id: ClusterId,
    prefix: Vec<u8>,
    start: Vec<u8>,
    end: Vec<u8>,
    /// `None` means all databases.
    db: Option<u8>,
}

/// The fields that an export adds to the lines of a scan.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ExportFields {
    db: u8,
    more: bool,
}

/// The parts of the cluster that are still to be written.
#[derive(Clone)]
struct Selection {
    scans: Vec<ScanRequest>,
    /// Those whose indexes belong to the export, because no prefix or range limits it.
    databases: Vec<Space>,
    has_libraries: bool,
    tolerance: Tolerance,
}

/// The same command would be refused again.
#[derive(Debug, thiserror::Error)]
#[error("choose one database with --db")]
struct LacksDatabases;

struct Progress {
    bar: ProgressBar,
    start: Instant,
    shown_at: Instant,
    keys: u64,
    bytes: u64,
}

impl ExportArgs {
    pub fn run(self) -> Result<ExitCode, CommandError> {
        block_on(self.execute())
    }

    async fn execute(self) -> Result<ExitCode, CommandError> {
        let format = match (self.format, self.no_select) {
            (format, false) => format,
            (Format::Resp, true) => Format::RespWithoutSelect,
            _ => return Err(CommandError::Usage("--no-select needs --format resp".to_owned())),
        };
        let ExportArgs { file, range, db, skip_damaged, target, backup, include_expired, .. } =
            self;
        let request = ScanRequest { skips_damaged: skip_damaged, ..range.request() };
        let spaces = Space::databases().filter(|space| db.is_none_or(|db| db == *space));
        let scans: Vec<_> = spaces.map(|space| ScanRequest { space, ..request.clone() }).collect();
        let has_all_keys = [request.prefix, request.start, request.end].iter().all(Vec::is_empty);
        let selection = Selection {
            databases: scans.iter().filter(|_| has_all_keys).map(|scan| scan.space).collect(),
            scans,
            has_libraries: has_all_keys && db.is_none(),
            tolerance: self.tolerance,
        };
        let file = file.filter(|file| file != Path::new("-"));
        if let Some(path) = &file {
            refuse_backup(path)?;
        }
        if let Some(replay) = backup.open().await? {
            from_backup::export(replay, &selection, include_expired, file.as_deref(), format)
                .await?;
            return Ok(ExitCode::SUCCESS);
        }
        target.check_format_level().await?;
        let client = target.client();
        match file.as_deref() {
            Some(path) if format == Format::Ndjson && !is_stream(path) => {
                write_file(path, &target, db, selection.clone()).await?
            }
            path => {
                write_to(path, format, selection.tolerance, async |out, shows_progress| {
                    write(&client, &selection, out, shows_progress).await
                })
                .await?
            }
        }
        if skip_damaged {
            report_gaps(&client, selection.scans).await?;
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Runs after the export, so that the readable keys are safe whatever happens here.
async fn report_gaps(client: &Client, scans: Vec<ScanRequest>) -> anyhow::Result<()> {
    let interruption = interruption()?;
    for request in scans {
        let space = request.space;
        let search = GapSearch { client: client.clone(), request, retry_for: RETRY_FOR };
        let gaps = tokio::select! {
            () = interruption.notified() => Err(anyhow!("interrupted")),
            gaps = search.run() => gaps,
        };
        match gaps {
            Ok(gaps) => {
                for gap in gaps {
                    if space.is_default() {
                        warn(gap);
                    } else {
                        warn(format!("database {}: {gap}", space.number()));
                    }
                }
            }
            Err(error) if is_foreign(&error) => {}
            Err(error) => {
                warn(format!("the export is written, but its gaps are unknown: {error:#}"));
                break;
            }
        }
    }
    Ok(())
}

/// Whether the user is confined to other databases.
fn is_foreign(error: &anyhow::Error) -> bool {
    let Some(ClientError::Refused(response)) = error.downcast_ref() else { return false };
    response.problem().is_some_and(|problem| problem.detail.starts_with(FOREIGN_DATABASE))
}

async fn write_file(
    path: &Path,
    target: &Target,
    db: Option<Space>,
    mut selection: Selection,
) -> anyhow::Result<()> {
    let client = target.client();
    let request = &selection.scans[0];
    let partial = with_suffix(path, ".partial");
    let state_path = with_suffix(&partial, ".export");
    let cluster_id = target.cluster_id().await?;
    let state = ExportState {
        cluster_id,
        prefix: request.prefix.clone(),
        start: request.start.clone(),
        end: request.end.clone(),
        db: db.map(Space::number),
    };
    let file = open_partial(&partial, &state_path, &state, &mut selection.scans)?;
    let interruption = interruption()?;
    let written = tokio::select! {
        biased;
        () = interruption.notified() => Err(anyhow!("interrupted")),
        written = write(&client, &selection, &file, true) => written,
    };
    if written.as_ref().is_err_and(anyhow::Error::is::<LacksDatabases>) {
        // An export with --db could not continue this file.
        remove(&partial)?;
        remove(&state_path)?;
        return written;
    }
    written.with_context(|| {
        let partial = partial.display();
        format!("the export to {partial} is incomplete; run the same command to continue")
    })?;
    file.sync_all().with_context(|| format!("cannot write {}", partial.display()))?;
    std::fs::rename(&partial, path)
        .with_context(|| format!("cannot rename {} to {}", partial.display(), path.display()))?;
    remove(&state_path)
}

/// Creates the partial file or continues an earlier export. Then `scans` start after the last
/// complete key of the file.
fn open_partial(
    partial: &Path,
    state_path: &Path,
    state: &ExportState,
    scans: &mut Vec<ScanRequest>,
) -> anyhow::Result<File> {
    let known = load::<ExportState>(state_path)?;
    let resumable = if partial.exists() { known } else { None };
    match resumable {
        Some(known) if known != *state => {
            bail!(
                "{} has other keys or belongs to another cluster: delete it and {} to start again",
                partial.display(),
                state_path.display()
            )
        }
        Some(_) => {
            let context = || format!("cannot continue {}", partial.display());
            let mut file =
                File::options().read(true).write(true).open(partial).with_context(context)?;
            while let Some(line) = truncate_after_last_line(&mut file).with_context(context)? {
                let line_start = file.stream_position()? - line.len() as u64 - 1;
                if line.starts_with(libraries::LINE_START) || line.starts_with(Index::LINE_START) {
                    file.set_len(line_start).with_context(context)?;
                    continue;
                }
                let damaged = "its last line is damaged: delete the file to start again";
                let last = Item::parse(line).context(damaged).with_context(context)?;
                let fields: ExportFields =
                    serde_json::from_slice(&last.line).context(damaged).with_context(context)?;
                if fields.more {
                    file.set_len(line_start).with_context(context)?;
                    continue;
                }
                scans.retain(|scan| scan.space.number() >= fields.db);
                if let Some(scan) = scans.first_mut() {
                    scan.start = [&last.key[..], &[0]].concat();
                }
                break;
            }
            Ok(file)
        }
        None => {
            // Before the partial file, which must never exist without it.
            save(state_path, state)?;
            let file =
                File::options().write(true).create(true).truncate(true).mode(0o600).open(partial);
            file.with_context(|| format!("cannot create {}", partial.display()))
        }
    }
}

/// Removes an incomplete last line. Returns the last complete line and leaves the position at the
/// end of the file.
fn truncate_after_last_line(file: &mut File) -> anyhow::Result<Option<Vec<u8>>> {
    let mut start = file.seek(SeekFrom::End(0))?;
    let mut tail = Vec::new();
    // Reads backwards until the tail has a complete line.
    loop {
        let count = start.min(1 << 20);
        start -= count;
        let mut part = vec![0; count as usize];
        file.seek(SeekFrom::Start(start))?;
        file.read_exact(&mut part)?;
        part.append(&mut tail);
        tail = part;
        let end = memchr::memrchr(b'\n', &tail).map_or(0, |end| end + 1);
        let line_start = tail[..end]
            .strip_suffix(b"\n")
            .and_then(|line| memchr::memrchr(b'\n', line))
            .map(|last| last + 1);
        if line_start.is_none() && start > 0 {
            continue;
        }
        file.set_len(start + end as u64)?;
        file.seek(SeekFrom::End(0))?;
        return Ok((end > 0).then(|| tail[line_start.unwrap_or(0)..end - 1].to_vec()));
    }
}

async fn write(
    client: &Client,
    selection: &Selection,
    out: impl Write,
    shows_progress: bool,
) -> anyhow::Result<()> {
    let mut out = BufWriter::with_capacity(BUFFER_BYTES, out);
    let mut progress = Progress::new(shows_progress);
    let mut foreign = Vec::new();
    for request in &selection.scans {
        let keys_before = progress.keys;
        let may_skip = foreign.len() + 1 < selection.scans.len();
        match write_database(client, request, &mut out, &mut progress).await {
            Err(error) if may_skip && progress.keys == keys_before && is_foreign(&error) => {
                foreign.push(request.space.number().to_string());
                // At once, because a run that continues after a later key does not come here.
                if !selection.tolerance.allow_incomplete {
                    break;
                }
            }
            written => written?,
        }
    }
    if !foreign.is_empty() {
        let line = format!("the databases that this user lacks: {}", foreign.join(", "));
        selection.tolerance.report(&[line]).context(LacksDatabases)?;
    }
    let may_skip = selection.scans.iter().any(|scan| scan.skips_damaged);
    if selection.has_libraries {
        match libraries::write(client, &mut out).await {
            Err(error) if may_skip && damage_of(&error).is_some() => {
                warn(format!("left out libraries of functions: {error:#}"))
            }
            written => written.context("cannot export the libraries of functions")?,
        }
    }
    for &space in &selection.databases {
        match indexes::write_those_of_cluster(client, space, selection, &mut out).await {
            // Its keys are listed as left out.
            Err(error) if is_foreign(&error) => {}
            Err(error) if may_skip && damage_of(&error).is_some() => {
                warn(format!("left out indexes of database {}: {error:#}", space.number()));
            }
            written => written.context("cannot export the indexes")?,
        }
    }
    out.flush().context("cannot write")?;
    progress.bar.finish_with_message(progress.text());
    Ok(())
}

async fn write_database(
    client: &Client,
    request: &ScanRequest,
    out: &mut impl Write,
    progress: &mut Progress,
) -> anyhow::Result<()> {
    let mut scan = Scan::new(client.clone(), request.clone(), RETRY_FOR);
    while let Some(item) = scan.next().await? {
        progress.keys += 1;
        if item.collection.is_some_and(|summary| !summary.has_items) {
            let key = Key::in_space(request.space, item.key)?;
            match collection::write(client, &key, out, progress).await {
                Err(error) if request.skips_damaged && damage_of(&error).is_some() => {
                    warn(format!(
                        "left out {}: {error:#}",
                        describe_key(key.space(), key.as_bytes())
                    ));
                }
                written => written?,
            }
            progress.show();
            continue;
        }
        write_line(out, request.space, &item.line).context("cannot write")?;
        progress.bytes += item.line.len() as u64 + 1;
        if progress.keys.is_multiple_of(1_000) {
            progress.show();
        }
    }
    Ok(())
}

/// Adds the database to a JSON object, unless it is 0.
fn write_line(out: &mut impl Write, space: Space, object: &[u8]) -> std::io::Result<()> {
    match object.strip_prefix(b"{") {
        Some(fields) if !space.is_default() => {
            write!(out, "{{\"db\":{},", space.number())?;
            out.write_all(fields)?;
        }
        _ => out.write_all(object)?,
    }
    out.write_all(b"\n")
}

impl Progress {
    fn new(shows_progress: bool) -> Progress {
        let shows_progress = shows_progress && std::io::stderr().is_terminal();
        let now = Instant::now();
        let bar = if shows_progress { ProgressBar::new_spinner() } else { ProgressBar::hidden() };
        Progress { bar, start: now, shown_at: now, keys: 0, bytes: 0 }
    }

    fn show(&mut self) {
        if self.shown_at.elapsed() >= PROGRESS_INTERVAL {
            self.shown_at = Instant::now();
            self.bar.set_message(self.text());
            self.bar.tick();
        }
    }

    fn text(&self) -> String {
        let rate = self.keys as f64 / self.start.elapsed().as_secs_f64().max(0.001);
        format!(
            "{} keys, {}, {} keys/s",
            HumanCount(self.keys),
            HumanBytes(self.bytes),
            HumanCount(rate as u64)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(range: &str) -> ScanRequest {
        ScanRequest { start: range.into(), ..ScanRequest::default() }
    }

    #[test]
    fn export_continues_after_last_complete_line() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let partial = dir.path().join("x.partial");
        let state_path = dir.path().join("x.partial.export");
        let state = |start: &str| ExportState {
            cluster_id: ClusterId(1),
            prefix: Vec::new(),
            start: start.into(),
            end: Vec::new(),
            db: None,
        };
        let open = |start: &str| {
            let in_space = |space| ScanRequest { space, ..request(start) };
            let mut scans = Space::databases().map(in_space).collect();
            open_partial(&partial, &state_path, &state(start), &mut scans)
                .map(|file| (file, scans.remove(0)))
        };
        assert_eq!(open("").expect("new").1.start, b"");
        let long = format!("{{\"key\":\"b\",\"value\":\"{}\"}}\n", "v".repeat(3 << 20));
        for (content, kept, start) in [
            ("", 0, &b""[..]),
            ("{\"key\":\"a", 0, b""),
            ("{\"key\":\"a\"}\n", 12, b"a\0"),
            ("{\"key\":\"a\"}\n{\"key\":\"b\"}\n{\"ke", 24, b"b\0"),
            (&format!("{{\"key\":\"a\"}}\n{long}{{\"key"), 12 + long.len(), b"b\0"),
        ] {
            std::fs::write(&partial, content).expect("written");
            let (mut file, next) = open("").expect("the export continues");
            assert_eq!(
                (file.stream_position().expect("a file"), &*next.start),
                (kept as u64, start)
            );
            assert_eq!(std::fs::metadata(&partial).expect("the file").len(), kept as u64);
        }
        let whole = "{\"db\":3,\"key\":\"a\",\"more\":false}\n";
        let unfinished = "{\"db\":4,\"key\":\"b\",\"more\":true}\n";
        std::fs::write(&partial, [whole, unfinished, unfinished].concat()).expect("written");
        let (_, next) = open("").expect("the export continues");
        assert_eq!((next.space.number(), &*next.start), (3, &b"a\0"[..]));
        assert_eq!(std::fs::read_to_string(&partial).expect("the file"), whole);
        std::fs::write(&partial, [whole, "{\"library\":\"l\"}\n{\"index\":\"i\"}\n"].concat())
            .expect("written");
        assert_eq!(open("").expect("the export continues").1.start, b"a\0");
        assert_eq!(std::fs::read_to_string(&partial).expect("the file"), whole);
        assert!(open("x").expect_err("other keys").to_string().contains("other keys"));
        std::fs::write(&partial, "\0\0\n").expect("written");
        assert!(format!("{:#}", open("").expect_err("damaged")).contains("start again"));
    }
}
