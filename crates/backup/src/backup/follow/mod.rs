//! `flotilla backup --follow`. Its tasks share one thread. Here, one reads the log into the spool,
//! and one uploads it. `bases` writes bases and deletes expired files; `reports` checks the files,
//! and records the points in the cluster.

mod bases;
mod options;
mod reports;
mod spool;

pub(super) use bases::request_base;
pub(super) use options::FollowOptions;
pub(super) use reports::unfollow;

use super::blocks::Blocks;
use super::{BackupArgs, progress_bar};
use crate::points::{format_time, point_event};
use crate::record::{check_level, name_of, read_known_status};
use crate::settings::{DATABASES_PATH, Settings, USERS_PATH};
use crate::store::location::{Kind, check_target};
use crate::store::{ScratchSpace, Store};
use anyhow::{Context, anyhow};
use bytes::Bytes;
use flotilla_client::{ClientError, Method, Request};
use flotilla_console::failover::{Failover, SILENCE_MAX};
use flotilla_console::output::{print_line, warn};
use flotilla_console::resume::interruption;
use flotilla_console::{CommandError, clock};
use flotilla_feed::archive::{
    Archive, ArchiveError, FileName, FileWriter, Header, NeededFiles, Point,
};
use flotilla_feed::{Block, BlockError};
use spool::Spool;
use std::cell::Cell;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};

/// Before compression. Readers and writers have a few files in memory.
const FILE_BYTES: usize = 16 << 20;

/// After the cluster has given up, for example because the backup cannot keep up.
const FAILURE_PAUSE: Duration = Duration::from_secs(30);
/// For the files that wait when the command is stopped.
const STOP_TIME_MAX: Duration = Duration::from_secs(5);
/// The usual time from a point to the end of its upload.
const UPLOAD_TIME: Duration = Duration::from_secs(2);
const HEAD_START_MAX: Duration = Duration::from_secs(60);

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
    name: String,
    needed: NeededFiles,
    edited_bytes: Cell<u64>,
    state: watch::Sender<State>,
    /// A base waits for the header of a point after which the log begins a new chain.
    chain_request: Cell<Option<oneshot::Sender<Header>>>,
    /// The last part of a stored base that the log does not use yet.
    new_base: Cell<Option<FileName>>,
}

/// What the tasks tell each other.
#[derive(Default)]
struct State {
    /// The last point that this process has stored.
    stored: Option<StoredPoint>,
    /// Why the last points cannot be restored.
    damage: Option<ArchiveError>,
    /// The bases that have begun since then.
    repairs: u32,
    /// A base must replace the log at least up to this file.
    base_wanted_after: u64,
    failed_check: Option<String>,
    failed_deletion: Option<String>,
}

pub(super) async fn run(args: &BackupArgs, location: &Path) -> Result<ExitCode, CommandError> {
    let options = &args.following;
    let mut store = Store::open(location)?;
    check_target(location, store.bucket(), Kind::Archive).await?;
    let spool_dir = options.spool_dir.clone().unwrap_or_else(std::env::temp_dir);
    let spool = Spool::new(&spool_dir, options.spool_bytes.0)?;
    store.scratch = ScratchSpace { directory: spool_dir, bytes_max: options.spool_bytes.0 };
    let mut nodes = Failover::new(&args.target, SILENCE_MAX, Duration::MAX).await?;
    read_known_status(&mut nodes).await?;
    let users = nodes.send(&Request::new(Method::GET, USERS_PATH)).await?.body;
    let mut settings = Settings::decode(&users)?;
    // Later requests may fail, and a point must not claim that there are no limits.
    settings.set_databases(&nodes.send(&Request::new(Method::GET, DATABASES_PATH)).await?.body);
    store.prepare(options.allow_unconditional_writes).await?;
    let archive = Archive(store);
    let (last, id) = read_end(&archive).await.context("cannot continue the archive")?.unzip();
    let follower = Follower {
        args,
        nodes,
        archive,
        spool,
        name: options.name.clone().unwrap_or_else(|| name_of(location)),
        needed: NeededFiles::default(),
        edited_bytes: Cell::new(0),
        state: watch::Sender::default(),
        chain_request: Cell::new(None),
        new_base: Cell::new(None),
    };
    let interruption = interruption()?;
    let reading = async {
        tokio::select! {
            result = follower.read_log(last, id, settings) => result?,
            result = follower.write_bases() => result?,
            () = follower.check_files() => {}
            () = follower.record_points(), if !args.no_record => {}
            () = interruption.notified() => {}
        }
        if timeout(STOP_TIME_MAX, follower.spool.wait_for(|files| files == 0)).await.is_err() {
            return Err(anyhow!("stopped before the last restore points were stored").into());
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
    async fn wait_for_point(&self, condition: impl Fn(Point, &State) -> bool) -> StoredPoint {
        let mut states = self.state.subscribe();
        let is_met = |state: &State| state.stored.is_some_and(|last| condition(last.point, state));
        let state = states.wait_for(is_met).await.expect("the sender outlives the tasks");
        state.stored.expect("a point was stored")
    }

    fn blocks(&self, from: Option<Vec<u8>>) -> Blocks {
        let interval_ms = self.args.following.interval.as_millis();
        Blocks::new(format!("{}&interval={interval_ms}ms", self.args.request_path()), from)
    }

    async fn next_block(&self, blocks: &mut Blocks, nodes: &mut Failover) -> anyhow::Result<Block> {
        loop {
            match blocks.next(nodes).await {
                Err(error) if error.is::<BlockError>() => {
                    check_level(nodes).await?;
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
                result => return Ok(result?.0),
            }
        }
    }

    async fn read_log(
        &self,
        last: Option<Header>,
        id: Option<Vec<u8>>,
        mut settings: Settings,
    ) -> anyhow::Result<()> {
        let mut nodes = self.nodes.fork();
        let mut blocks = self.blocks(id);
        let mut writer = FileWriter::log(last, self.args.following.interval);
        writer.pack(&self.archive.0);
        let mut chain_request = None;
        loop {
            // A backup takes a point as soon as it is opened again.
            if let Some(request) = self.chain_request.take() {
                blocks.disconnect();
                chain_request = Some(request);
            }
            if let Some(last_part) = self.new_base.take() {
                blocks.disconnect();
                writer.use_base(last_part);
            }
            writer.push(self.next_block(&mut blocks, &mut nodes).await?);
            if writer.is_due(FILE_BYTES) {
                check_level(&nodes).await?;
                // If the node has just failed, the users of the last point are better than a delay.
                if let Ok(response) = nodes.send_once(&Request::new(Method::GET, USERS_PATH)).await
                {
                    settings.set_users(&response.body);
                }
                if let Ok(response) =
                    nodes.send_once(&Request::new(Method::GET, DATABASES_PATH)).await
                {
                    settings.set_databases(&response.body);
                }
                writer.count_databases(settings.listed_keys);
                let (header, file) = writer.finish(&settings.encode());
                if let Some(request) = chain_request.take_if(|_| header.own_point().is_some()) {
                    writer.end_chain();
                    let _ = request.send(header);
                }
                self.edited_bytes.set(writer.edited_bytes());
                self.spool.push(header, file).await;
            }
        }
    }

    async fn store(&self, header: &Header, file: Bytes) -> anyhow::Result<()> {
        let bytes = file.len() as u64;
        self.archive.0.add(header.name, file).await?;
        self.needed.note_intact(header, bytes);
        Ok(())
    }

    async fn upload_log(&self, last: Option<Header>) -> Result<(), CommandError> {
        let store = &self.archive.0;
        let bar = progress_bar(None, "starting");
        if let Some(point) = last.and_then(|last| last.point) {
            self.check(point).await;
        }
        if let Some(last) = last
            && !store.is_locked()
        {
            sleep(head_start(&last)).await;
        }
        let mut is_first = true;
        loop {
            let (header, file) = self.spool.first().await?;
            bar.inc(file.len() as u64);
            self.store(&header, file).await?;
            self.spool.remove_first();
            let Some(point) = header.own_point() else { continue };
            let time = format_time(point.time);
            self.state.send_modify(|state| state.stored = Some(StoredPoint { point, header }));
            bar.finish_and_clear();
            if self.state.borrow().damage.is_some() {
                continue;
            }
            if self.args.json {
                print_line(&point_event(&point))?;
            } else if std::mem::take(&mut is_first) {
                let interval = self.args.following.interval;
                print_line(&format!(
                    "stored the point {time}; another follows every {interval:?}"
                ))?;
            }
        }
    }
}

/// If the writer of the last file still runs, it gets this long to store the next one. Then the
/// newcomer is the one that fails.
fn head_start(last: &Header) -> Duration {
    let age_ms = last.own_point().map_or(0, |point| clock::now().0.saturating_sub(point.time.0));
    let time = 2 * Duration::from_millis(last.interval_ms) + UPLOAD_TIME;
    time.min(HEAD_START_MAX).saturating_sub(Duration::from_millis(age_ms))
}
