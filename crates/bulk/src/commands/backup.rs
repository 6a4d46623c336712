//! `flotilla backup`: writes only verified blocks, so that another node can continue after the last
//! one.

use super::block_on;
use crate::failover::{Failover, SILENCE_MAX};
use crate::output::{print_line, warn};
use crate::resume::interruption;
use crate::{CommandError, Target};
use anyhow::{Context, anyhow};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use clap::Args;
use flotilla_api::http::{parse_duration, parse_move_rate};
use flotilla_client::{ClientError, Method, Request};
use flotilla_feed::{BlockReader, End, Sequel};
use indicatif::{
    HumanBytes, HumanCount, HumanDuration, ProgressBar, ProgressFinish, ProgressStyle,
};
use std::fs::File;
use std::io::{IsTerminal, Write, stdout};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tempfile::NamedTempFile;
use tokio::time::timeout;

/// A node that waits sends an empty block each second.
const EMPTY_BLOCKS_MAX: u32 = 5;
/// Correct clocks differ by less.
const CLOCK_DIFFERENCE_MAX: Duration = Duration::from_secs(5);
const PARTIAL_PREFIX: &str = "flotilla-";
const PARTIAL_SUFFIX: &str = ".partial";

#[derive(Args, Debug)]
pub struct BackupArgs {
    /// The file, or - for standard output. It gets its name only when it is complete.
    file: PathBuf,
    /// Limit the speed. Must be above the cluster's write rate.
    #[arg(long, value_name = "SIZE", default_value = "64MiB")]
    #[arg(value_parser = |text: &str| parse_move_rate(text).map(|_| text.to_owned()))]
    bytes_per_second: String,
    /// How long to retry after losing the node.
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "60s")]
    retry_for: Duration,
    /// Do not count it as the cluster's last backup. Use this if a later step can fail, such as an
    /// upload.
    #[arg(long)]
    no_record: bool,
    /// Print the result as JSON. Ignored if FILE is - or a pipe.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

/// Counts bytes, on a terminal only.
pub(super) fn progress_bar(length: Option<u64>, message: &'static str) -> ProgressBar {
    let template = length.map_or(
        "{spinner} {msg}: {bytes}, {bytes_per_sec}",
        |_| "{msg} {wide_bar} {bytes} of {total_bytes}, {eta} left",
    );
    let style = ProgressStyle::with_template(template).expect("a valid template");
    ProgressBar::new(length.unwrap_or(u64::MAX))
        .with_style(style)
        .with_message(message)
        .with_finish(ProgressFinish::AndClear)
}

pub(super) fn describe(what: &str, (end, bytes): &(End, u64), json: bool) -> String {
    if json {
        return serde_json::json!({
            "keys": end.keys.databases, "bytes": bytes, "restore_point_ms": end.point.0,
        })
        .to_string();
    }
    // Later years have no such format.
    let point =
        httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_millis(end.point.0.min(1 << 47)));
    let keys = if end.keys.databases == 1 { "key" } else { "keys" };
    format!(
        "{what} {} {keys} ({}) as of {point} (Unix time {} ms)",
        HumanCount(end.keys.databases),
        HumanBytes(*bytes),
        end.point.0
    )
}

/// How far a restore point is in the future, by the clock of this machine.
pub fn time_ahead(point_ms: u64) -> Option<HumanDuration> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let ahead = Duration::from_millis(point_ms).saturating_sub(now);
    (ahead > CLOCK_DIFFERENCE_MAX).then_some(HumanDuration(ahead))
}

pub(super) fn warn_if_ahead(end: &End) {
    if let Some(ahead) = time_ahead(end.point.0) {
        warn(format!(
            "the restore point is {ahead} in the future: a clock is or was wrong, so keys with a \
             TTL may expire that much later"
        ));
    }
}

/// Creates a locked file for an incomplete backup, and deletes those of killed commands.
fn create_partial(directory: &Path) -> std::io::Result<NamedTempFile> {
    let is_partial =
        |name: &str| name.starts_with(PARTIAL_PREFIX) && name.ends_with(PARTIAL_SUFFIX);
    for entry in directory.read_dir().into_iter().flatten().flatten() {
        // An empty one may not be locked yet.
        if entry.file_name().to_str().is_some_and(is_partial)
            && entry.metadata().is_ok_and(|metadata| metadata.len() > 0)
            && File::open(entry.path()).is_ok_and(|file| file.try_lock().is_ok())
        {
            let _ = std::fs::remove_file(entry.path());
        }
    }
    let partial = tempfile::Builder::new()
        .prefix(PARTIAL_PREFIX)
        .suffix(PARTIAL_SUFFIX)
        .tempfile_in(directory)?;
    // Without locks on this file system, no other command deletes it either.
    let _ = partial.as_file().try_lock();
    Ok(partial)
}

async fn record(nodes: &mut Failover, end: &End) -> anyhow::Result<()> {
    let request =
        Request::new(Method::POST, format!("/v1/backup?restore_point_ms={}", end.point.0));
    while let Err(error) = nodes.client().stream(&request).await {
        nodes.handle(error.into()).await?;
    }
    Ok(())
}

impl BackupArgs {
    pub fn run(self) -> Result<ExitCode, CommandError> {
        block_on(Box::pin(self.execute()))
    }

    async fn execute(self) -> Result<ExitCode, CommandError> {
        let context = || format!("cannot write {}", self.file.display());
        let is_stdout = self.file == Path::new("-");
        if is_stdout && stdout().is_terminal() {
            return Err(CommandError::Usage(
                "a backup is binary: name a file, or pipe it to another program".to_owned(),
            ));
        }
        if self.file.as_os_str().as_encoded_bytes().ends_with(b"/") {
            return Err(CommandError::Usage(format!(
                "{} is a directory: name a file",
                self.file.display()
            )));
        }
        let mut nodes = Failover::new(&self.target, SILENCE_MAX, self.retry_for).await?;
        let is_stream = is_stdout || (self.file.exists() && !self.file.is_file());
        let saved = if is_stdout {
            self.write(&mut nodes, stdout().lock()).await?
        } else if is_stream {
            // A named pipe or a device must not be replaced.
            self.write(&mut nodes, File::create(&self.file).with_context(context)?).await?
        } else {
            let path = if self.file.is_symlink() {
                self.file.canonicalize().with_context(context)?
            } else {
                self.file.clone()
            };
            let directory = path
                .parent()
                .filter(|parent| !parent.as_os_str().is_empty())
                .unwrap_or(Path::new("."));
            let partial = create_partial(directory).with_context(context)?;
            let interruption = interruption()?;
            let (end, bytes) = tokio::select! {
                () = interruption.notified() => {
                    return Err(anyhow!("interrupted: no backup was written").into());
                }
                written = self.write(&mut nodes, &partial) => written?,
            };
            // Typing `backup` instead of `restore` must not destroy the last copy of the data.
            if end.keys.databases == 0 && path.metadata().is_ok_and(|old| old.len() > bytes) {
                return Err(anyhow!(
                    "the cluster is empty, so {} was not replaced: delete it first, or did you \
                     mean `restore`?",
                    path.display()
                )
                .into());
            }
            partial.as_file().sync_all().with_context(context)?;
            partial.persist(&path).with_context(context)?;
            File::open(directory)
                .and_then(|directory| directory.sync_all())
                .with_context(context)?;
            (end, bytes)
        };
        warn_if_ahead(&saved.0);
        if !self.no_record
            && let Err(error) = timeout(self.target.timeout, record(&mut nodes, &saved.0))
                .await
                .context("no answer")
                .flatten()
        {
            warn(format!(
                "the backup is complete, but the cluster's status may not show it: {error:#}"
            ));
        }
        if !is_stream {
            print_line(&describe("saved", &saved, self.json))?;
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Returns the end of the backup, and its size.
    async fn write(&self, nodes: &mut Failover, mut out: impl Write) -> anyhow::Result<(End, u64)> {
        let mut reader = BlockReader::default();
        let mut from: Option<String> = None;
        let bar = progress_bar(None, "starting");
        let mut empty_blocks = 0;
        loop {
            let mut request = Request::new(
                Method::GET,
                format!("/v1/backup?record=false&bytes_per_second={}", self.bytes_per_second),
            )
            .endless();
            // An empty id would ask for the format of 0.2.0.
            if let Some(id) = &from {
                request = request.header("last-event-id", id);
            }
            let copy = async {
                let mut stream = nodes.client().stream(&request).await?;
                while let Some(part) = stream.next().await? {
                    reader.push(&part);
                    while let Some((block, bytes)) = reader.next_block()? {
                        out.write_all(&bytes)
                            .and_then(|()| out.flush())
                            .context("cannot write the backup")?;
                        nodes.note_progress();
                        bar.inc(bytes.len() as u64);
                        empty_blocks = if block.changes.is_empty() { empty_blocks + 1 } else { 0 };
                        if empty_blocks == EMPTY_BLOCKS_MAX {
                            bar.suspend(|| {
                                warn(
                                    "the backup is waiting for a shard: see `flotilla cluster \
                                     status`",
                                )
                            });
                        }
                        if let Sequel::More { id, keys } = block.sequel {
                            from = Some(BASE64_URL_SAFE_NO_PAD.encode(id));
                            bar.set_message(format!("{} keys", HumanCount(keys)));
                        }
                    }
                }
                anyhow::Ok(())
            };
            match (copy.await, reader.finish()) {
                (Err(error), _) if !error.is::<ClientError>() => return Err(error),
                (_, Ok(end)) => return Ok((end, bar.position())),
                (Err(error), _) => nodes.handle(error).await?,
                (Ok(()), _) => nodes.change_node().await,
            }
            reader.drop_rest();
        }
    }
}
