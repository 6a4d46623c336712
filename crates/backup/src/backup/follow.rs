//! `flotilla backup --follow`. Four tasks share one thread: one reads the log into the spool, one
//! uploads it, one records the stored points in the cluster, and one writes bases and deletes
//! expired files.

use super::blocks::Blocks;
use super::points::{RECORD_INTERVAL, clear_record, format_time, point_event, record_request};
use super::spool::Spool;
use super::{BackupArgs, progress_bar};
use crate::store::Store;
use anyhow::{Context, anyhow};
use bytes::Bytes;
use clap::Args;
use flotilla_api::http::parse_duration;
use flotilla_client::{ClientError, Method, Request};
use flotilla_console::failover::{Failover, SILENCE_MAX};
use flotilla_console::output::{print_line, warn};
use flotilla_console::resume::interruption;
use flotilla_console::{CommandError, clock};
use flotilla_feed::archive::{Archive, ArchiveError, FileName, FileWriter, Header, Point};
use flotilla_feed::{Backup, Block, BlockError};
use flotilla_protocol::status::ArchiveRole;
use flotilla_types::{ByteSize, Timestamp};
use serde_json::json;
use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Before compression. Readers and writers have a few files in memory.
const FILE_BYTES: usize = 16 << 20;
/// Bases that are more frequent may simply take longer than their interval.
const OVERDUE_MS_MIN: u64 = 3_600_000;
const USERS_PATH: &str = "/v1/users?hashes=true";
/// After the cluster has given up, for example because the backup cannot keep up.
const FAILURE_PAUSE: Duration = Duration::from_secs(30);
/// For the files that wait when the command is stopped.
const STOP_TIME_MAX: Duration = Duration::from_secs(5);
/// The usual time from a point to the end of its upload.
const UPLOAD_TIME: Duration = Duration::from_secs(2);
const HEAD_START_MAX: Duration = Duration::from_secs(60);

#[derive(Args, Debug)]
#[command(next_help_heading = "Continuous backup")]
pub(super) struct FollowOptions {
    /// Keep running, and add restore points to an archive.
    #[arg(long)]
    pub(super) follow: bool,
    /// The time between restore points, from 100ms to 1h.
    #[arg(long, requires = "follow", value_name = "TIME", default_value = "10s")]
    #[arg(value_parser = parse_interval)]
    interval: Duration,
    /// How often to store all keys again. A restore loads the changes since then.
    #[arg(long, requires = "follow", value_name = "TIME", default_value = "1d")]
    #[arg(value_parser = parse_positive)]
    base_every: Duration,
    /// Delete the files that only older points need, such as 14d [default: delete nothing].
    #[arg(long, requires = "follow", value_name = "TIME", value_parser = parse_positive)]
    keep: Option<Duration>,
    /// The cluster reports a problem if a point is overdue by this much.
    #[arg(long, requires = "follow", value_name = "TIME", default_value = "2m")]
    #[arg(value_parser = parse_duration)]
    alert_after: Duration,
    /// Where files wait while the target is slow or down [default: $TMPDIR, or /tmp].
    #[arg(long, requires = "follow", value_name = "DIR")]
    spool_dir: Option<PathBuf>,
    /// How much may wait there.
    #[arg(long, requires = "follow", value_name = "SIZE", default_value = "1GiB")]
    spool_bytes: ByteSize,
    /// Accept a store without If-None-Match, where a second writer can damage the archive.
    #[arg(long, requires = "follow")]
    allow_unconditional_writes: bool,
    /// Only tell the cluster that its continuous backup has ended, so that it raises no alert.
    #[arg(long, conflicts_with_all = ["follow", "file"])]
    unfollow: bool,
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let interval = parse_duration(text)?;
    if Backup::INTERVALS.contains(&interval) {
        Ok(interval)
    } else {
        Err("expected 100ms to 1h".to_owned())
    }
}

/// `--keep 14` must not mean seconds, and `--keep 0` must not be mistaken for no limit.
fn parse_positive(text: &str) -> Result<Duration, String> {
    let time = parse_duration(text)?;
    if time.is_zero() || text.ends_with(|c: char| c.is_ascii_digit()) {
        return Err("expected a number above 0 with its unit, such as 14d".to_owned());
    }
    Ok(time)
}

#[derive(Clone, Copy)]
struct StoredPoint {
    point: Point,
    /// Of the file that ends with it.
    header: Header,
}

struct Follower<'a> {
    args: &'a BackupArgs,
    nodes: Failover,
    archive: Archive<Store>,
    spool: Spool<Header>,
    /// The last point that this process has stored.
    stored: watch::Sender<Option<StoredPoint>>,
    /// The last part of a stored base that the log does not use yet.
    new_base: Cell<Option<FileName>>,
}

pub(super) async fn unfollow(args: &BackupArgs) -> Result<ExitCode, CommandError> {
    let mut nodes = Failover::new(&args.target, SILENCE_MAX, args.retry_for).await?;
    clear_record(&mut nodes, ArchiveRole::Backup).await?;
    print_line(if args.json { "{}" } else { "the cluster no longer expects a continuous backup" })?;
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn run(args: &BackupArgs, location: &Path) -> Result<ExitCode, CommandError> {
    let options = &args.following;
    let mut store = Store::open(location)?;
    let spool_dir = options.spool_dir.clone().unwrap_or_else(std::env::temp_dir);
    let spool = Spool::new(&spool_dir, options.spool_bytes.0)?;
    let mut nodes = Failover::new(&args.target, SILENCE_MAX, Duration::MAX).await?;
    let users = nodes.send(&Request::new(Method::GET, USERS_PATH)).await?.body;
    store.prepare(options.allow_unconditional_writes).await?;
    let archive = Archive(store);
    let (last, id) = read_end(&archive).await.context("cannot continue the archive")?.unzip();
    let follower = Follower {
        args,
        nodes,
        archive,
        spool,
        stored: watch::Sender::new(None),
        new_base: Cell::new(None),
    };
    let interruption = interruption()?;
    let reading = async {
        tokio::select! {
            result = follower.read_log(last, id, users) => result?,
            result = follower.write_bases() => result?,
            result = follower.record_points(), if !args.no_record => result?,
            () = interruption.notified() => {}
        }
        if timeout(STOP_TIME_MAX, follower.spool.wait_for(|files| files == 0)).await.is_err() {
            warn("stopped before the last restore points were stored");
        }
        Ok::<_, CommandError>(())
    };
    tokio::select! {
        result = reading => result?,
        result = follower.upload_log(last) => result?,
    }
    Ok(ExitCode::SUCCESS)
}

/// The last file of the log, and the id from which to continue.
async fn read_end(archive: &Archive<Store>) -> anyhow::Result<Option<(Header, Vec<u8>)>> {
    let Some(name) = archive.last_file().await? else { return Ok(None) };
    let file = archive.read(name).await?;
    Ok(Some((file.header, file.next_id()?)))
}

impl Follower<'_> {
    fn blocks(&self, from: Option<Vec<u8>>) -> Blocks {
        let interval_ms = self.args.following.interval.as_millis();
        Blocks::new(format!("{}&interval={interval_ms}ms", self.args.request_path()), from)
    }

    async fn next_block(
        &self,
        blocks: &mut Blocks,
        nodes: &mut Failover,
    ) -> anyhow::Result<(Block, Bytes)> {
        loop {
            match blocks.next(nodes).await {
                Err(error) if error.is::<BlockError>() => {
                    warn(format!("{error}; retrying"));
                    blocks.disconnect();
                    sleep(FAILURE_PAUSE).await;
                }
                Err(error)
                    if let Some(ClientError::Refused(response)) = error.downcast_ref()
                        && response.status == 410 =>
                {
                    let name = &self.archive.0.name;
                    return Err(anyhow!("{name} belongs to another cluster: use a new target"));
                }
                result => return result,
            }
        }
    }

    async fn read_log(
        &self,
        last: Option<Header>,
        id: Option<Vec<u8>>,
        mut users: Bytes,
    ) -> anyhow::Result<()> {
        let mut nodes = self.nodes.fork();
        let mut blocks = self.blocks(id);
        let mut writer = FileWriter::log(last, self.args.following.interval);
        loop {
            if let Some(last_part) = self.new_base.take() {
                blocks.disconnect();
                writer.use_base(last_part);
            }
            let (block, bytes) = self.next_block(&mut blocks, &mut nodes).await?;
            writer.push(&block, &bytes);
            if writer.is_due(FILE_BYTES) {
                // If the node has just failed, the users of the last point are better than a delay.
                if let Ok(response) = nodes.send_once(&Request::new(Method::GET, USERS_PATH)).await
                {
                    users = response.body;
                }
                let (header, file) = writer.finish(&users);
                self.spool.push(header, file).await;
            }
        }
    }

    async fn upload_log(&self, last: Option<Header>) -> Result<(), CommandError> {
        let store = &self.archive.0;
        let bar = progress_bar(None, "starting");
        if let Some(last) = last
            && !store.is_locked()
        {
            sleep(head_start(&last)).await;
        }
        loop {
            let (header, file) = self.spool.first().await?;
            bar.inc(file.len() as u64);
            store.add(header.name, file).await?;
            self.spool.remove_first();
            let Some(point) = header.own_point() else { continue };
            let time = format_time(point.time);
            let is_first = self.stored.send_replace(Some(StoredPoint { point, header })).is_none();
            bar.finish_and_clear();
            if self.args.json {
                print_line(&point_event(&point))?;
            } else if is_first {
                let interval = self.args.following.interval;
                print_line(&format!(
                    "stored the point {time}; another follows every {interval:?}"
                ))?;
            }
        }
    }

    async fn record_points(&self) -> anyhow::Result<()> {
        let mut nodes = self.nodes.fork();
        let mut stored = self.stored.subscribe();
        let age_max = self.args.following.interval + self.args.following.alert_after;
        loop {
            stored.changed().await?;
            let time = stored.borrow_and_update().expect("a point was stored").point.time;
            match nodes.send(&record_request(ArchiveRole::Backup, time, age_max, None)).await {
                Ok(_) => nodes.note_progress(),
                Err(error) => warn(format!("the cluster's status lacks a stored point: {error:#}")),
            }
            sleep(RECORD_INTERVAL).await;
        }
    }

    async fn wait_for_point(
        &self,
        condition: impl Fn(Point) -> bool,
    ) -> anyhow::Result<StoredPoint> {
        let mut stored = self.stored.subscribe();
        let is_met = |last: &Option<StoredPoint>| last.is_some_and(|last| condition(last.point));
        Ok(stored.wait_for(is_met).await?.expect("a point was stored"))
    }

    /// It begins only after this process has stored a point, and so has displaced other writers.
    async fn write_bases(&self) -> Result<(), CommandError> {
        let every_ms = self.args.following.base_every.as_millis() as u64;
        loop {
            // A base from the future must not delay the next one.
            let is_due = |point: Point| point.time.0.abs_diff(point.base.time.0) >= every_ms;
            let StoredPoint { point, header: before } = self.wait_for_point(is_due).await?;
            let Point { time, base, .. } = point;
            if time.0.saturating_sub(base.time.0) / 2 > every_ms.max(OVERDUE_MS_MIN) {
                let time = format_time(base.time);
                warn(format!("the last base is from {time}: let this command complete the next"));
            }
            self.report_deletion(self.archive.delete_unfinished(&before).await)?;
            let last_part = self.write_base(&before).await?;
            self.new_base.set(Some(last_part));
            let stored =
                self.wait_for_point(|point| point.base.after == before.name.number()).await?;
            self.report("base", "stored a new base", last_part.number())?;
            if let Some(keep) = self.args.following.keep {
                // A file expires only if both this machine's clock and the cluster's say so.
                let local_time = clock::now();
                let cluster_time = stored.point.time;
                let oldest = local_time.min(cluster_time).0.saturating_sub(keep.as_millis() as u64);
                let kept = Timestamp(oldest)..=local_time.max(cluster_time);
                self.report_deletion(self.archive.delete_expired(&stored.header, kept).await)?;
            }
        }
    }

    /// A base is another continuous backup, up to its first point. Returns its last part.
    async fn write_base(&self, before: &Header) -> anyhow::Result<FileName> {
        let mut nodes = self.nodes.fork();
        let mut blocks = self.blocks(None);
        let mut writer = None;
        loop {
            let (block, bytes) = self.next_block(&mut blocks, &mut nodes).await?;
            let writer = writer.get_or_insert_with(|| FileWriter::base(before, block.backup));
            writer.push(&block, &bytes);
            if writer.is_due(FILE_BYTES) {
                let (header, file) = writer.finish(&[]);
                self.archive.0.add(header.name, file).await?;
                if header.own_point().is_some() {
                    return Ok(header.name);
                }
            }
        }
    }

    fn report_deletion(&self, result: Result<u64, ArchiveError>) -> Result<(), CommandError> {
        match result {
            Ok(0) => {}
            Ok(files) => self.report("deleted", "deleted what no kept point needs", files)?,
            Err(error) => warn(format!("old files stay until the next base: {error}")),
        }
        Ok(())
    }

    fn report(&self, event: &str, text: &str, files: u64) -> Result<(), CommandError> {
        if self.args.json {
            return print_line(&json!({"event": event, "files": files}).to_string());
        }
        print_line(&format!("{text}: {files} {}", if files == 1 { "file" } else { "files" }))
    }
}

/// If the writer of the last file still runs, it gets this long to store the next one. Then the
/// newcomer is the one that fails.
fn head_start(last: &Header) -> Duration {
    let age_ms = last.own_point().map_or(0, |point| clock::now().0.saturating_sub(point.time.0));
    let time = 2 * Duration::from_millis(last.interval_ms) + UPLOAD_TIME;
    time.min(HEAD_START_MAX).saturating_sub(Duration::from_millis(age_ms))
}
