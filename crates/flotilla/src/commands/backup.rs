//! `flotilla backup`: writes only verified blocks, so that another node can continue after the last one.

use super::failover::{Failover, SILENCE_MAX};
use super::resume::interruption;
use super::{CommandError, Target, print_line};
use anyhow::{Context, anyhow};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use clap::Args;
use flotilla_api::http::{parse_duration, parse_move_rate};
use flotilla_client::{ClientError, Method, Request};
use flotilla_feed::{BlockReader, End, Sequel};
use indicatif::{HumanBytes, HumanCount, ProgressBar, ProgressFinish, ProgressStyle};
use std::fs::File;
use std::io::{IsTerminal, Write, stdout};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

#[derive(Args, Debug)]
pub(crate) struct BackupArgs {
    /// The file, or - for standard output. It gets its name only when it is complete.
    file: PathBuf,
    /// Limit the speed. It must exceed that of the cluster's writes.
    #[arg(long, value_name = "SIZE", default_value = "64MiB", value_parser = |text: &str| parse_move_rate(text).map(|_| text.to_owned()))]
    bytes_per_second: String,
    /// How long to retry if no node responds.
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "60s")]
    retry_for: Duration,
    #[command(flatten)]
    target: Target,
}

/// Counts bytes, on a terminal only.
pub(super) fn progress_bar(length: Option<u64>, message: &'static str) -> ProgressBar {
    let template = length.map_or("{spinner} {msg}: {bytes}, {bytes_per_sec}", |_| "{msg} {wide_bar} {bytes} of {total_bytes}, {eta} left");
    let style = ProgressStyle::with_template(template).expect("a valid template");
    ProgressBar::new(length.unwrap_or(u64::MAX)).with_style(style).with_message(message).with_finish(ProgressFinish::AndClear)
}

pub(super) fn describe(end: &End, bytes: u64) -> String {
    // Later years have no such format.
    let point = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_millis(end.point.0.min(1 << 47)));
    format!("{} keys ({}) as of {point} (Unix time {} ms)", HumanCount(end.keys), HumanBytes(bytes), end.point.0)
}

impl BackupArgs {
    pub(super) async fn run(self) -> Result<ExitCode, CommandError> {
        let context = || format!("cannot write {}", self.file.display());
        if self.file == Path::new("-") {
            if stdout().is_terminal() {
                return Err(CommandError::Usage("a backup is binary: name a file, or pipe it to another program".to_owned()));
            }
            self.write(stdout().lock()).await?;
        } else if self.file.exists() && !self.file.is_file() {
            // A named pipe or a device must not be replaced.
            self.write(File::create(&self.file).with_context(context)?).await?;
        } else {
            let directory = self.file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
            let partial = tempfile::Builder::new().prefix("flotilla-").suffix(".partial").tempfile_in(directory).with_context(context)?;
            let interruption = interruption()?;
            let summary = tokio::select! {
                () = interruption.notified() => return Err(anyhow!("interrupted: no backup was written").into()),
                summary = self.write(&partial) => summary?,
            };
            partial.as_file().sync_all().with_context(context)?;
            partial.persist(&self.file).with_context(context)?;
            File::open(directory).and_then(|directory| directory.sync_all()).with_context(context)?;
            print_line(&format!("saved {summary}"))?;
        }
        Ok(ExitCode::SUCCESS)
    }

    async fn write(&self, mut out: impl Write) -> anyhow::Result<String> {
        let mut nodes = Failover::new(&self.target, SILENCE_MAX, self.retry_for).await?;
        let (mut reader, mut from, bar) = (BlockReader::default(), String::new(), progress_bar(None, "starting"));
        loop {
            let request = Request::new(Method::GET, format!("/v1/backup?bytes_per_second={}", self.bytes_per_second)).endless();
            let copy = async {
                let mut stream = nodes.client().stream(&request.header("last-event-id", &from)).await?;
                while let Some(part) = stream.next().await? {
                    reader.push(&part);
                    while let Some((block, bytes)) = reader.next_block()? {
                        out.write_all(&bytes).and_then(|()| out.flush()).context("cannot write the backup")?;
                        nodes.note_progress();
                        bar.inc(bytes.len() as u64);
                        if let Sequel::More { id, keys } = block.sequel {
                            from = BASE64_URL_SAFE_NO_PAD.encode(id);
                            bar.set_message(format!("{} keys", HumanCount(keys)));
                        }
                    }
                }
                anyhow::Ok(())
            };
            match (copy.await, reader.finish()) {
                (Err(error), _) if !error.is::<ClientError>() => return Err(error),
                (_, Ok(end)) => return Ok(describe(&end, bar.position())),
                (Err(error), _) => nodes.handle(error).await?,
                (Ok(()), _) => nodes.change_node().await,
            }
            reader.drop_rest();
        }
    }
}
