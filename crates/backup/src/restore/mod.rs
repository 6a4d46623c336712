//! `flotilla restore`: verifies a backup and sends it. The cluster remembers how far it has come.

mod archive;
mod delay;
mod inspection;
mod loader;
mod options;
mod settings;
mod silence;
pub(crate) mod source;
mod splits;
mod standby;
mod without_archive;

use crate::backup::{describe, warn_if_ahead};
use crate::settings::Settings;
use crate::store::location::{Kind, source_kind};
use crate::store::s3_path;
use anyhow::{Context, anyhow};
use clap::Args;
use flotilla_api::ErrorCode;
use flotilla_api::http::{RESTORED_HEADER, parse_duration};
use flotilla_client::{Client, ClientError, Method, Request, Response, Retry};
use flotilla_console::failover::Failover;
use flotilla_console::output::print_line;
use flotilla_console::resume::interruption;
use flotilla_console::{CommandError, Target, block_on};
use flotilla_feed::{CacheSizes, End, Limits, Phase, SlotSizes};
use flotilla_input::refuse_redis_directory;
use flotilla_types::{ByteSize, Space, Timestamp};
use options::ArchiveOptions;
use source::{Source, StoredSettings};
use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

/// A node gives up on a shard earlier.
const STALL_TIME_MAX: Duration = Duration::from_secs(70);
const NO_USERS: &str = "this backup has no users, because it is from release 0.7 or earlier";

#[derive(Args, Debug)]
pub struct RestoreArgs {
    /// The file, s3://BUCKET/NAME, or - for standard input. Or an archive of `backup --follow`.
    file: PathBuf,
    /// Only verify the backup, and list the points of an archive. This needs no cluster.
    #[arg(long)]
    dry_run: bool,
    /// If a bucket has both under this name: use the single backup, not the archive.
    #[arg(long, conflicts_with_all = ["archive", "at", "follow", "promote", "list"])]
    single: bool,
    /// How long to retry without progress. A pipe cannot be retried.
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "60s")]
    retry_for: Duration,
    /// First split the shards of the empty cluster until each gets at most this much. 0: do not
    /// split.
    #[arg(long, value_name = "SIZE", default_value = "1GiB")]
    shard_bytes_max: ByteSize,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    archive: ArchiveOptions,
}

impl RestoreArgs {
    pub fn run(self) -> Result<ExitCode, CommandError> {
        block_on(self.execute())
    }

    async fn execute(self) -> Result<ExitCode, CommandError> {
        let object = s3_path(&self.file)?;
        let chosen =
            self.archive.is_used().then_some(Kind::Archive).or(self.single.then_some(Kind::Single));
        if source_kind(&self.file, chosen).await? == Kind::Archive {
            // An archive may share its directory with such files.
            let result = archive::run(&self).await;
            if result.is_err() && !self.file.join("base").exists() {
                refuse_redis_directory(&self.file).context("cannot restore from this directory")?;
            }
            return result;
        }
        if self.dry_run {
            let verified = Source::open(&self.file, "verifying")?.verify()?;
            warn_if_ahead(&verified.0);
            print_line(&describe("the backup is intact:", &verified, self.json))?;
            return Ok(ExitCode::SUCCESS);
        }
        let can_repeat = object.is_some() || self.file != Path::new("-") && self.file.is_file();
        let mut sizes = None;
        if can_repeat {
            // The node checks the caches too, but only when it has loaded all keys.
            let mut caches = CacheSizes::new(&self.target.databases().await);
            let mut source = Source::open(&self.file, "verifying")?;
            let sizes = sizes.insert(SlotSizes::default());
            source.read(&mut |block| {
                sizes.note(&block);
                caches.note(&block);
                Ok(())
            })?;
            if self.archive.users && source.settings.users.is_none() {
                return Err(anyhow!("{NO_USERS}: run this without --users").into());
            }
            caches
                .check(&source.settings.limits.unwrap_or_default())
                .map_err(anyhow::Error::from)?;
        }
        let nodes = self.connect(self.retry_for).await?;
        match &sizes {
            Some(sizes) => splits::split_if_empty(&nodes, sizes, self.shard_bytes_max).await,
            None => splits::warn_of_unknown_size(self.shard_bytes_max),
        }
        let interruption = interruption()?;
        let has_sent = Cell::new(false);
        let result = tokio::select! {
            () = interruption.notified() => Err(anyhow!("interrupted")),
            result = self.restore(nodes, can_repeat, &has_sent) => result,
        };
        let (restored, stored) = result.map_err(|error| match error.downcast_ref() {
            Some(ClientError::Refused(response)) if matches!(response.status, 401 | 403 | 409) => {
                error
            }
            _ if !has_sent.get() => error,
            _ => anyhow!(
                "{error:#}; if the restore has begun, clients get 503 until you run it again with \
                 the same backup"
            ),
        })?;
        let StoredSettings { limits, users } = stored;
        if self.archive.users {
            self.restore_users(users, limits.as_ref())
                .await
                .context("only the keys are restored")?;
        }
        self.print_result(&restored, limits.as_ref()).await
    }

    async fn restore_users(
        &self,
        users: Option<Vec<u8>>,
        limits: Option<&Limits>,
    ) -> anyhow::Result<()> {
        let (users, limits) = users.zip(limits).context(NO_USERS)?;
        let mut nodes = Failover::new(&self.target, STALL_TIME_MAX, self.retry_for).await?;
        settings::replace_limits(&mut nodes, limits).await?;
        settings::create_users(&mut nodes, Settings::decode(&users)?).await
    }

    /// Refuses a cluster that cannot store every backup.
    async fn connect(&self, retry_for: Duration) -> anyhow::Result<Failover> {
        self.target.check_level_for_loading().await?;
        Failover::new(&self.target, STALL_TIME_MAX, retry_for).await
    }

    async fn print_result(
        &self,
        restored: &(End, u64),
        limits: Option<&Limits>,
    ) -> Result<ExitCode, CommandError> {
        warn_if_ahead(&restored.0);
        print_line(&self.archive.describe("restored", restored, self.json))?;
        if !self.json {
            print_line(
                "Requests with an Idempotency-Key are refused until 15 minutes after that time.",
            )?;
        }
        match limits {
            Some(limits) => settings::report_limits(limits, &self.target.databases().await),
            None if self.json => {}
            None => print_line(
                "The limits of databases at that time are not known: check `flotilla db list`, and \
                 set caches and quotas with `flotilla db set`.",
            )?,
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Returns the end of the backup and its size, and its settings.
    async fn restore(
        &self,
        mut nodes: Failover,
        can_repeat: bool,
        has_sent: &Cell<bool>,
    ) -> anyhow::Result<((End, u64), StoredSettings)> {
        let mut furthest = 0;
        let mut was_unrestored = false;
        let mut earlier = None;
        loop {
            // A pipe must not be spent on a dead node.
            if let Err(error) = nodes.client().with_timeout(self.target.timeout).get("/livez").await
            {
                nodes.handle(error.into()).await?;
                continue;
            }
            let is_repeated = has_sent.get();
            if can_repeat && !is_repeated {
                earlier = finished_restore(&nodes).await;
                was_unrestored =
                    serves_no_keys(&nodes.client().with_timeout(self.target.timeout)).await;
            }
            let mut source = Source::open(&self.file, "restoring")?;
            let result = source.send(nodes.client(), has_sent).await;
            if source.bar.position() > furthest {
                furthest = source.bar.position();
                nodes.note_progress();
            }
            let settings = std::mem::take(&mut source.settings);
            drop(source);
            match result {
                // An earlier attempt has succeeded, and only its response was lost.
                Err(error)
                    if is_repeated
                        && was_unrestored
                        && is_already_restored(&error)
                        && (earlier.is_none()
                            || finished_restore(&nodes)
                                .await
                                .is_some_and(|last| Some(last) != earlier)) =>
                {
                    let mut source = Source::open(&self.file, "verifying")?;
                    return Ok((source.verify()?, source.settings));
                }
                Err(error) if can_repeat => nodes.handle(error).await?,
                result => return Ok((result?, settings)),
            }
        }
    }
}

/// When the last restore began, if it is known to have ended.
async fn finished_restore(nodes: &Failover) -> Option<Timestamp> {
    let progress = loader::read_progress(&mut nodes.fork()).await.ok()??;
    (progress.phase == Phase::Done).then_some(progress.began)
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
            Err(ClientError::Refused(response)) if is_restoring(&response) => return true,
            Err(error) if error.is_temporary() && retry.pause().await => {}
            Err(_) => return false,
        }
    };
    let page: serde_json::Value = serde_json::from_slice(&response.body).unwrap_or_default();
    page["items"].as_array().is_some_and(Vec::is_empty) && page["cursor"].is_null()
}

fn is_restoring(refusal: &Response) -> bool {
    refusal.problem().is_some_and(|problem| problem.code == ErrorCode::Restoring.as_str())
}

fn is_already_restored(error: &anyhow::Error) -> bool {
    let Some(ClientError::Refused(response)) = error.downcast_ref() else { return false };
    response.header(RESTORED_HEADER).is_some()
}
