//! `flotilla import`: writes the keys and values of an export.
//!
//! `FILE.import` contains the position up to which all lines are acknowledged. After Ctrl-C, a crash or a failure, the same command
//! continues there. So it may write some lines twice, which overwrites later changes of their keys.

use super::resume::{interruption, load, remove, save, with_suffix};
use super::{CommandError, Target, print_line};
use anyhow::{Context, anyhow, bail};
use clap::Args;
use flotilla::import::{Import, ImportCount, ImportPlan, Put};
use flotilla::item::Item;
use flotilla_api::http::parse_duration;
use flotilla_types::{ClusterId, KEY_BYTES_MAX};
use indicatif::{HumanBytes, HumanCount, ProgressBar, ProgressStyle};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind, IsTerminal, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// The checksum of this many bytes before the position identifies the input.
const SAMPLE_BYTES: u64 = 4 << 10;
/// Enough for the largest value (64 MiB) in base64 and its key.
const LINE_BYTES_MAX: u64 = 96 << 20;

#[derive(Args, Debug)]
pub(crate) struct ImportArgs {
    /// The file; standard input by default.
    file: Option<PathBuf>,
    /// Number of batches in flight.
    #[arg(long, value_name = "COUNT", default_value = "8", value_parser = clap::value_parser!(u16).range(1..=256))]
    jobs: u16,
    /// Do not change existing keys.
    #[arg(long)]
    only_absent: bool,
    /// How long to retry while the cluster accepts no writes.
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "60s")]
    retry_for: Duration,
    /// Check all lines and write nothing.
    #[arg(long)]
    dry_run: bool,
    /// Print a summary as JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

/// The state of an interrupted import.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ImportState {
    cluster_id: ClusterId,
    /// All lines before this byte are acknowledged.
    offset: u64,
    /// The number of lines before `offset`.
    lines: u64,
    /// CRC-32C of the last bytes before `offset`. The input must not change.
    sample: u32,
}

/// The state file of an import.
struct StateFile {
    path: PathBuf,
    input: File,
    state: ImportState,
    /// The number and the end of each line that was read after `state.offset`.
    line_ends: VecDeque<(u64, u64)>,
    saved_at: Instant,
}

/// Reads the input line by line.
struct Lines {
    input: Box<dyn BufRead>,
    offset: u64,
    number: u64,
}

/// The input must be corrected before the import can continue.
#[derive(Debug, thiserror::Error)]
#[error("the input is invalid; correct it, then run the same command")]
struct InvalidInput;

/// How an import ended without an error.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Complete,
    Interrupted,
}

impl ImportArgs {
    pub(super) async fn run(self) -> Result<ExitCode, CommandError> {
        let path = self.file.as_ref().filter(|file| *file != Path::new("-"));
        let mut lines =
            Lines { input: Box::new(BufReader::new(std::io::stdin())), offset: 0, number: 0 };
        let (mut state_file, mut input_bytes) = (None, None);
        if let Some(path) = path {
            let mut file =
                File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
            input_bytes = Some(file.metadata()?.len());
            if !self.dry_run {
                let cluster_id = self.target.cluster_status().await?.cluster_id;
                let state_file =
                    state_file.insert(StateFile::open(path, file.try_clone()?, cluster_id)?);
                (lines.offset, lines.number) = (state_file.state.offset, state_file.state.lines);
            }
            file.seek(SeekFrom::Start(lines.offset))?;
            lines.input = Box::new(BufReader::with_capacity(1 << 20, file));
        }
        let bar = progress_bar(input_bytes, lines.offset);
        if lines.offset > 0 && std::io::stderr().is_terminal() {
            bar.println(format!("continuing at line {}, byte {}", lines.number + 1, lines.offset));
        }
        let plan = ImportPlan {
            endpoints: self.target.endpoints(),
            authorities: self.target.authorities(),
            timeout: self.target.timeout,
            lanes: usize::from(self.jobs),
            retry_for: self.retry_for,
            only_absent: self.only_absent,
        };
        let mut import = Import::new(plan, lines.offset);
        let (start, first_line) = (Instant::now(), lines.number);
        let end = self.import_lines(&mut lines, &mut import, &mut state_file, &bar).await;
        let is_complete = matches!(end, Ok(End::Complete));
        if !is_complete {
            // Batches that do not finish in time are sent again when the import continues.
            let _ = tokio::time::timeout(self.target.timeout, import.stop()).await;
        }
        match &mut state_file {
            Some(state_file) if is_complete || import.acknowledged_offset() == 0 => {
                remove(&state_file.path)?
            }
            Some(state_file) => state_file.save(import.acknowledged_offset())?,
            None => {}
        }
        bar.finish_and_clear();
        self.print_summary(import.count(), lines.number - first_line, start, is_complete)?;
        let next_step = match path {
            Some(_) => "run the same command to continue from there",
            None => "the keys written so far are kept; run the whole import again",
        };
        let written = import.count().written;
        match end {
            Ok(End::Complete) => Ok(ExitCode::SUCCESS),
            Ok(End::Interrupted) => {
                Err(anyhow!("interrupted after {written} keys: {next_step}").into())
            }
            Err(error) if error.is::<InvalidInput>() => Err(error.into()),
            Err(error) => Err(error
                .context(format!("the import failed after {written} keys; {next_step}"))
                .into()),
        }
    }

    async fn import_lines(
        &self,
        lines: &mut Lines,
        import: &mut Import,
        state_file: &mut Option<StateFile>,
        bar: &ProgressBar,
    ) -> anyhow::Result<End> {
        let interruption = interruption()?;
        let mut interrupted = std::pin::pin!(interruption.notified());
        let mut shown_at = Instant::now();
        while let Some(put) = lines.next().context(InvalidInput)? {
            if !self.dry_run {
                if let Some(state_file) = state_file {
                    state_file.line_ends.push_back((lines.number, lines.offset));
                }
                tokio::select! {
                    biased;
                    () = &mut interrupted => return Ok(End::Interrupted),
                    result = import.put(put, lines.offset) => result?,
                }
            }
            if !lines.number.is_multiple_of(256) {
                continue;
            }
            // Lets the runtime handle signals and responses.
            tokio::task::yield_now().await;
            if let Some(state_file) = state_file
                .as_mut()
                .filter(|state_file| state_file.saved_at.elapsed() >= SAVE_INTERVAL)
            {
                state_file.save(import.acknowledged_offset())?;
            }
            if shown_at.elapsed() >= PROGRESS_INTERVAL {
                shown_at = Instant::now();
                bar.set_position(if self.dry_run {
                    lines.offset
                } else {
                    import.acknowledged_offset()
                });
                bar.set_message(format!("{} lines", HumanCount(lines.number)));
            }
        }
        tokio::select! {
            biased;
            () = &mut interrupted => Ok(End::Interrupted),
            result = import.finish() => result.map(|()| End::Complete),
        }
    }

    fn print_summary(
        &self,
        count: ImportCount,
        lines: u64,
        start: Instant,
        is_complete: bool,
    ) -> Result<(), CommandError> {
        let ImportCount { written, skipped, expired, repeated } = count;
        if std::io::stderr().is_terminal() && !self.dry_run {
            let rate = written as f64 / start.elapsed().as_secs_f64().max(0.001);
            eprintln!("{} keys written, {} keys/s", HumanCount(written), HumanCount(rate as u64));
        }
        if self.json {
            let summary = serde_json::json!({
                "lines": lines, "written": written, "skipped": skipped, "expired": expired, "repeated": repeated, "whole": is_complete,
            });
            return print_line(&summary.to_string());
        }
        if expired > 0 {
            eprintln!("expired keys skipped: {}", HumanCount(expired));
        } else if self.dry_run && is_complete {
            print_line(&format!("{lines} lines are valid"))?;
        }
        Ok(())
    }
}

impl Lines {
    /// The next line that is not empty.
    fn next(&mut self) -> anyhow::Result<Option<Put>> {
        loop {
            let (offset, mut text) = (self.offset, Vec::new());
            let length = self
                .input
                .by_ref()
                .take(LINE_BYTES_MAX)
                .read_until(b'\n', &mut text)
                .context("cannot read the input")?;
            if length == 0 {
                return Ok(None);
            }
            self.number += 1;
            self.offset += length as u64;
            if text.trim_ascii().is_empty() {
                continue;
            }
            return self
                .parse(offset, text)
                .with_context(|| format!("line {}", self.number))
                .map(Some);
        }
    }

    fn parse(&self, offset: u64, text: Vec<u8>) -> anyhow::Result<Put> {
        if text.len() as u64 == LINE_BYTES_MAX {
            bail!(
                "longer than {}: expected a file written by `flotilla export`",
                HumanBytes(LINE_BYTES_MAX)
            );
        }
        if text.starts_with(&flotilla_feed::MAGIC) {
            bail!("this is a backup, not an export: use `flotilla restore`");
        }
        let Item { key, value, expires_at_ms, .. } = Item::parse_strictly(text)?;
        if !(1..=KEY_BYTES_MAX).contains(&key.len()) {
            bail!("invalid key of {} bytes: expected 1 to {KEY_BYTES_MAX} bytes", key.len());
        }
        Ok(Put {
            offset,
            line: self.number,
            key,
            value: value.context("missing value")?,
            expires_at_ms,
        })
    }
}

impl StateFile {
    /// Loads the state of an interrupted import of this file, or starts a new one.
    fn open(path: &Path, mut input: File, cluster_id: ClusterId) -> anyhow::Result<StateFile> {
        let state_path = with_suffix(path, ".import");
        let next_step = || format!("delete {} to start again", state_path.display());
        let state = match load::<ImportState>(&state_path)? {
            Some(state) if state.cluster_id != cluster_id => {
                bail!(
                    "an import of {} into another cluster ({}) was interrupted: {}",
                    path.display(),
                    state.cluster_id,
                    next_step()
                )
            }
            Some(state) if sample(&mut input, state.offset)? != Some(state.sample) => {
                bail!(
                    "{} has changed since its import was interrupted: {}",
                    path.display(),
                    next_step()
                )
            }
            Some(state) => state,
            None => ImportState { cluster_id, offset: 0, lines: 0, sample: crc32c::crc32c(b"") },
        };
        Ok(StateFile {
            path: state_path,
            input,
            state,
            line_ends: VecDeque::new(),
            saved_at: Instant::now(),
        })
    }

    /// Saves the end of the last line that is acknowledged completely.
    fn save(&mut self, acknowledged_offset: u64) -> anyhow::Result<()> {
        self.saved_at = Instant::now();
        while let Some((line, end)) =
            self.line_ends.pop_front_if(|(_, end)| *end <= acknowledged_offset)
        {
            (self.state.lines, self.state.offset) = (line, end);
        }
        self.state.sample = sample(&mut self.input, self.state.offset)?
            .context("the input was truncated during the import")?;
        save(&self.path, &self.state)
    }
}

/// The checksum of the bytes before `offset`. `None` if the file is shorter.
fn sample(input: &mut File, offset: u64) -> anyhow::Result<Option<u32>> {
    let count = offset.min(SAMPLE_BYTES);
    let mut bytes = vec![0; count as usize];
    // Does not move the position of the reader.
    match input.read_exact_at(&mut bytes, offset - count) {
        Ok(()) => Ok(Some(crc32c::crc32c(&bytes))),
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(None),
        Err(error) => Err(error).context("cannot read the input"),
    }
}

fn progress_bar(input_bytes: Option<u64>, offset: u64) -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let Some(input_bytes) = input_bytes else { return ProgressBar::new_spinner() };
    let style = ProgressStyle::with_template(
        "{bar:20} {bytes} of {total_bytes}, {bytes_per_sec}, {eta} left",
    );
    let bar = ProgressBar::new(input_bytes)
        .with_style(style.expect("a valid template"))
        .with_position(offset);
    bar.reset_eta();
    bar
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(text: &'static str) -> Lines {
        Lines { input: Box::new(text.as_bytes()), offset: 0, number: 0 }
    }

    #[test]
    fn lines_have_numbers_and_offsets() {
        let mut lines = lines(
            "{\"key\":\"a\",\"value\":\"1\",\"version\":3}\n\n{\"key_b64\":\"/w==\",\"value_b64\":\"/w==\"}",
        );
        let first = lines.next().expect("valid").expect("a line");
        assert_eq!(
            (first.offset, first.line, &*first.key, &*first.value),
            (0, 1, &b"a"[..], &b"1"[..])
        );
        assert_eq!(lines.offset, 36);
        let second = lines.next().expect("valid").expect("a line");
        assert_eq!(
            (second.offset, second.line, &*second.key, &*second.value),
            (37, 3, &b"\xff"[..], &b"\xff"[..])
        );
        assert!(lines.next().expect("valid").is_none());
    }

    #[test]
    fn error_has_number_of_invalid_line() {
        for (text, expected) in [
            ("{\"key\":\"a\",\"value\":\"1\"}\nx\n", "line 2: not a JSON object"),
            ("{\"key\":\"a\"}\n", "line 1: missing value"),
            ("FLOTBAK1", "line 1: this is a backup"),
            (
                "\n{\"key\":\"a\",\"value\":\"1\",\"ttl\":\"30s\"}\n",
                "line 2: unknown field `ttl`, expected one of",
            ),
            ("{\"value\":\"a\"}\n", "line 1: missing key"),
            ("{\"key\":\"\",\"value\":\"a\"}\n", "line 1: invalid key of 0 bytes"),
            ("{\"error\":{\"status\":503,\"detail\":\"no quorum\"}}\n", "line 1: no quorum"),
            ("{\"key\":\"a\",\"value\":\"1\"", "line 1: not a JSON object"),
        ] {
            let mut lines = lines(text);
            let error = loop {
                match lines.next() {
                    Ok(Some(_)) => {}
                    Ok(None) => panic!("{text:?} is accepted"),
                    Err(error) => break format!("{error:#}"),
                }
            };
            assert!(error.contains(expected), "{text:?}: {error}");
        }
    }

    #[test]
    fn import_continues_only_with_same_file_and_cluster() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("keys");
        std::fs::write(&path, "first line\nsecond line\n").expect("written");
        let open = |cluster: u128| {
            StateFile::open(&path, File::open(&path).expect("the file"), ClusterId(cluster))
        };
        let mut file = open(1).expect("no earlier import");
        file.line_ends.extend([(1, 11), (2, 23)]);
        file.save(15).expect("saved");
        assert_eq!(
            open(1).expect("the same import").state,
            ImportState { offset: 11, lines: 1, ..file.state }
        );
        assert!(open(2).err().expect("another cluster").to_string().contains("another cluster"));
        std::fs::write(&path, "other line\nsecond line\n").expect("written");
        assert!(open(1).err().expect("another file").to_string().contains("has changed"));
        std::fs::write(&path, "first").expect("written");
        assert!(open(1).err().expect("a shorter file").to_string().contains("has changed"));
    }
}
