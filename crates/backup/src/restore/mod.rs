//! `flotilla restore`: verifies a backup and sends it. The cluster remembers how far it has come.

mod archive;
mod inspection;
mod loader;
mod standby;
mod without_archive;

use crate::backup::{describe, progress_bar, warn_if_ahead};
use crate::store::{S3, s3_path};
use anyhow::{Context, anyhow};
use archive::ArchiveOptions;
use bytes::Bytes;
use clap::Args;
use flotilla_api::ErrorCode;
use flotilla_api::http::{RESTORED_HEADER, parse_duration};
use flotilla_api::text::{BinaryFormat, DETECTION_BYTES};
use flotilla_client::{Client, ClientError, Method, Request, Response, Retry};
use flotilla_console::failover::Failover;
use flotilla_console::output::print_line;
use flotilla_console::resume::interruption;
use flotilla_console::{CommandError, Target, block_on};
use flotilla_feed::BlockError;
use flotilla_feed::{BlockReader, End};
use flotilla_input::decompress;
use flotilla_input::refuse_redis_directory;
use flotilla_types::Space;
use indicatif::ProgressBar;
use std::cell::Cell;
use std::fs::File;
use std::io::{Read, stdin};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

const PIECE_BYTES: u64 = 256 << 10;
/// A node gives up on a shard earlier.
const STALL_TIME_MAX: Duration = Duration::from_secs(70);

#[derive(Args, Debug)]
pub struct RestoreArgs {
    /// The file, s3://BUCKET/NAME, or - for standard input. Or an archive of `backup --follow`.
    file: PathBuf,
    /// Only verify the backup, and list the points of an archive. This needs no cluster.
    #[arg(long)]
    dry_run: bool,
    /// How long to retry without progress. A pipe cannot be retried.
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "60s")]
    retry_for: Duration,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    archive: ArchiveOptions,
}

/// Reads and verifies a backup.
struct Source {
    bytes: Box<dyn Read>,
    reader: BlockReader,
    bar: ProgressBar,
}

impl RestoreArgs {
    pub fn run(self) -> Result<ExitCode, CommandError> {
        block_on(self.execute())
    }

    async fn execute(self) -> Result<ExitCode, CommandError> {
        let object = s3_path(&self.file)?;
        if self.is_archive(object).await? {
            // An archive may share its directory with such files.
            let result = archive::run(&self).await;
            if result.is_err() && !self.file.join("base").exists() {
                refuse_redis_directory(&self.file).context("cannot restore from this directory")?;
            }
            return result;
        }
        if self.dry_run {
            let verified = self.open("verifying")?.verify()?;
            warn_if_ahead(&verified.0);
            print_line(&describe("the backup is intact:", &verified, self.json))?;
            return Ok(ExitCode::SUCCESS);
        }
        let can_repeat = object.is_some() || self.file != Path::new("-") && self.file.is_file();
        if can_repeat {
            self.open("verifying")?.verify()?;
        }
        let nodes = Failover::new(&self.target, STALL_TIME_MAX, self.retry_for).await?;
        let interruption = interruption()?;
        let has_sent = Cell::new(false);
        let result = tokio::select! {
            () = interruption.notified() => Err(anyhow!("interrupted")),
            result = self.restore(nodes, can_repeat, &has_sent) => result,
        };
        let restored = result.map_err(|error| match error.downcast_ref() {
            Some(ClientError::Refused(response)) if matches!(response.status, 401 | 403 | 409) => {
                error
            }
            _ if !has_sent.get() => error,
            _ => anyhow!(
                "{error:#}; if the restore has begun, clients get 503 until you run it again with \
                 the same backup"
            ),
        })?;
        self.print_result(&restored)
    }

    async fn is_archive(&self, object: Option<&str>) -> anyhow::Result<bool> {
        match object {
            _ if self.archive.is_used() => Ok(true),
            // Some stores show a prefix as an empty object.
            Some(path) => {
                let size = S3::open(path)?.size().await;
                Ok(size.with_context(|| format!("cannot read s3://{path}"))?.unwrap_or(0) == 0)
            }
            None => Ok(self.file != Path::new("-") && self.file.is_dir()),
        }
    }

    fn print_result(&self, restored: &(End, u64)) -> Result<ExitCode, CommandError> {
        warn_if_ahead(&restored.0);
        print_line(&describe("restored", restored, self.json))?;
        if !self.json {
            print_line(
                "Requests with an Idempotency-Key are refused until 15 minutes after that time.",
            )?;
        }
        Ok(ExitCode::SUCCESS)
    }

    async fn restore(
        &self,
        mut nodes: Failover,
        can_repeat: bool,
        has_sent: &Cell<bool>,
    ) -> anyhow::Result<(End, u64)> {
        let mut furthest = 0;
        let mut was_unrestored = false;
        loop {
            // A pipe must not be spent on a dead node.
            if let Err(error) = nodes.client().with_timeout(self.target.timeout).get("/livez").await
            {
                nodes.handle(error.into()).await?;
                continue;
            }
            if can_repeat && !has_sent.get() {
                was_unrestored =
                    serves_no_keys(&nodes.client().with_timeout(self.target.timeout)).await;
            }
            let mut source = self.open("restoring")?;
            let result = source.send(nodes.client(), has_sent).await;
            if source.bar.position() > furthest {
                furthest = source.bar.position();
                nodes.note_progress();
            }
            drop(source);
            match result {
                // An earlier attempt has succeeded, and only its response was lost.
                Err(error) if was_unrestored && is_already_restored(&error) => {
                    return self.open("verifying")?.verify();
                }
                Err(error) if can_repeat => nodes.handle(error).await?,
                result => return result,
            }
        }
    }

    fn open(&self, message: &'static str) -> anyhow::Result<Source> {
        if let Ok(Some(path)) = s3_path(&self.file) {
            let (object, length) = S3::download(path)?;
            return Source::new(object, progress_bar(Some(length), message));
        }
        let file = if self.file == Path::new("-") {
            stdin().as_fd().try_clone_to_owned().map(File::from)
        } else {
            File::open(&self.file)
        };
        let file = file.with_context(|| format!("cannot read {}", self.file.display()))?;
        let length = file
            .metadata()
            .ok()
            .filter(|metadata| metadata.is_file())
            .map(|metadata| metadata.len());
        Source::new(file, progress_bar(length, message))
    }
}

/// Whether the cluster is certainly empty, or closed by an unfinished restore.
async fn serves_no_keys(client: &Client) -> bool {
    let checks = Space::databases().map(|space| serves_none_in(space.number(), client));
    futures_util::future::join_all(checks).await.into_iter().all(|is_empty| is_empty)
}

async fn serves_none_in(database: u8, client: &Client) -> bool {
    let path = format!("/v1/kv?limit=1&keys_only=true&db={database}");
    let mut retry = Retry::new(client.timeout());
    let response = loop {
        match client.send(&Request::new(Method::GET, &path)).await.and_then(Response::into_success)
        {
            Ok(response) => break response,
            Err(ClientError::Refused(response)) if has_no_more_keys(&response) => return true,
            Err(error) if error.is_temporary() && retry.pause().await => {}
            Err(_) => return false,
        }
    };
    let page: serde_json::Value = serde_json::from_slice(&response.body).unwrap_or_default();
    page["items"].as_array().is_some_and(Vec::is_empty) && page["cursor"].is_null()
}

/// Before an upgrade is finished, there are no further databases.
fn has_no_more_keys(refusal: &Response) -> bool {
    let codes = [ErrorCode::Restoring, ErrorCode::UpgradeUnfinished].map(ErrorCode::as_str);
    refusal.problem().is_some_and(|problem| codes.contains(&problem.code.as_str()))
}

fn is_already_restored(error: &anyhow::Error) -> bool {
    let Some(ClientError::Refused(response)) = error.downcast_ref() else { return false };
    response.header(RESTORED_HEADER).is_some()
}

impl Source {
    fn new(input: impl Read + Send + 'static, bar: ProgressBar) -> anyhow::Result<Source> {
        let mut rest =
            decompress(Box::new(bar.wrap_read(input))).context("cannot read the backup")?;
        let mut start = Vec::new();
        rest.by_ref()
            .take(DETECTION_BYTES as u64)
            .read_to_end(&mut start)
            .context("cannot read the backup")?;
        // The values in a backup may look like anything.
        let mut probe = BlockReader::default();
        probe.push(&start);
        if let (Err(BlockError::Foreign), Some(format)) =
            (probe.next_block(), BinaryFormat::detect(&start))
        {
            anyhow::bail!("it is {format}, not a Flotilla backup: {}", format.next_step());
        }
        let bytes = Box::new(std::io::Cursor::new(start).chain(rest));
        Ok(Source { bytes, reader: BlockReader::default(), bar })
    }

    fn next_piece(&mut self) -> anyhow::Result<Option<Bytes>> {
        let mut piece = Vec::with_capacity(PIECE_BYTES as usize);
        if self
            .bytes
            .by_ref()
            .take(PIECE_BYTES)
            .read_to_end(&mut piece)
            .context("cannot read the backup")?
            == 0
        {
            return Ok(self.reader.finish().map(|_| None)?);
        }
        self.reader.push(&piece);
        while self.reader.next_block()?.is_some() {}
        Ok(Some(piece.into()))
    }

    /// Reads the rest. Returns the end of the backup, and its size.
    fn verify(&mut self) -> anyhow::Result<(End, u64)> {
        while self.next_piece()?.is_some() {}
        Ok((self.reader.finish()?, self.bar.position()))
    }

    async fn send(&mut self, client: &Client, has_sent: &Cell<bool>) -> anyhow::Result<(End, u64)> {
        let mut failure = None;
        let next = async || {
            self.next_piece()
                .map_err(|error| failure = Some(error))
                .unwrap_or_default()
                .inspect(|_| has_sent.set(true))
        };
        let response =
            client.upload(&Request::new(Method::POST, "/v1/restore").endless(), next).await;
        failure.map_or_else(|| response.map_err(anyhow::Error::from), Err)?;
        self.verify()
    }
}
