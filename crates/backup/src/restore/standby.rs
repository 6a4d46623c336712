//! `flotilla restore --follow`. It loads files only up to a stored point, so that the cluster can
//! always be promoted.

use super::archive::add_advice;
use super::loader::{Loader, is_conflict, verify};
use super::{RestoreArgs, serves_no_keys};
use crate::backup::points::{
    RECORD_INTERVAL, clear_record, format_time, point_event, record_request,
};
use crate::backup::progress_bar;
use crate::store::Outage;
use anyhow::anyhow;
use flotilla_client::Request;
use flotilla_console::CommandError;
use flotilla_console::clock::ago;
use flotilla_console::output::{print_line, warn};
use flotilla_feed::archive::{ArchiveError, ArchiveFile, Point};
use flotilla_feed::{Phase, Progress, Sequel};
use flotilla_protocol::status::{ArchiveRole, LoadedPoint};
use flotilla_types::Timestamp;
use indicatif::ProgressBar;
use std::process::ExitCode;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After this time without a next point, the archive is listed: a file may be missing.
const SEARCH_INTERVAL: Duration = Duration::from_secs(30);

struct Standby<'a> {
    args: &'a RestoreArgs,
    loader: Loader,
    loaded: Option<Point>,
    /// The record of that point, until the cluster has it.
    unrecorded: Option<Request>,
    next_record: Instant,
    next_search: Instant,
}

enum Turn {
    Loaded(Point),
    Idle,
    Promoted,
}

pub(super) async fn run(args: &RestoreArgs, loader: Loader) -> Result<ExitCode, CommandError> {
    let now = Instant::now();
    let mut standby = Standby {
        args,
        loader,
        loaded: None,
        unrecorded: None,
        next_record: now,
        next_search: now,
    };
    let mut outage = Outage::default();
    let mut has_waited = false;
    loop {
        let progress = standby.loader.progress().await?;
        match standby.turn(progress).await {
            Ok(Turn::Loaded(point)) => standby.report(point)?,
            Ok(Turn::Idle) => {
                if standby.loaded.is_none() && !has_waited {
                    let name = &standby.loader.archive.0.name;
                    warn(format!("waiting until {name} has a restore point to load"));
                }
                has_waited = true;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(Turn::Promoted)
                if standby.loaded.is_none() && serves_no_keys(&args.target.client()).await =>
            {
                let error = "this cluster has served clients: a standby needs new data directories";
                return Err(anyhow!(error).into());
            }
            // Not an error, or a service would restart this command forever after a promotion.
            Ok(Turn::Promoted) if standby.loaded.is_none() => {
                warn(
                    "this cluster already serves clients, so nothing was loaded: check --endpoint",
                );
                clear_record(&mut standby.loader.nodes, ArchiveRole::Standby).await?;
                return Ok(ExitCode::SUCCESS);
            }
            Ok(Turn::Promoted) => break,
            Err(error) if let Some(ArchiveError::Unavailable(_)) = error.downcast_ref() => {
                outage.wait(&error).await
            }
            Err(error) if is_conflict(&error) && standby.loader.progress().await? != progress => {}
            Err(error) => {
                // `--promote --without-archive` needs the record.
                standby.next_record = Instant::now();
                standby.record().await;
                return Err(add_advice(error).into());
            }
        }
    }
    // Its last record may have arrived after the promotion.
    clear_record(&mut standby.loader.nodes, ArchiveRole::Standby).await?;
    print_line(if args.json { r#"{"event":"promoted"}"# } else { "the cluster was promoted" })?;
    Ok(ExitCode::SUCCESS)
}

impl Standby<'_> {
    async fn turn(&mut self, progress: Option<Progress>) -> anyhow::Result<Turn> {
        let archive = &self.loader.archive;
        if let Some(progress) = progress
            && progress.phase != Phase::Loading
            && let Some(last) = archive.find_point(Timestamp(u64::MAX)).await?
            && archive.is_source_of(progress, last).await?
        {
            return Ok(if progress.phase == Phase::Done { Turn::Promoted } else { Turn::Idle });
        }
        self.record().await;
        let Some(point) = self.choose_point().await? else { return Ok(Turn::Idle) };
        let archive = &self.loader.archive;
        let plan = match archive.plan(progress, point).await {
            // A promotion is ahead, or the delay was shorter before.
            Err(ArchiveError::Passed) => return Ok(Turn::Idle),
            result => result?,
        };
        // A single file is verified when it is read.
        let bar = match plan.files.len() {
            1 => ProgressBar::hidden(),
            _ => progress_bar(Some(verify(archive, &plan).await?), "loading"),
        };
        let file = self.loader.load(&plan, Phase::Loading, &bar).await?;
        self.unrecorded = Some(self.record_of(&file)?);
        self.record().await;
        Ok(Turn::Loaded(point))
    }

    async fn choose_point(&mut self) -> Result<Option<Point>, ArchiveError> {
        let latest = self.args.archive.delay.map_or(Timestamp(u64::MAX), ago);
        let archive = &self.loader.archive;
        let point = match self.loaded {
            Some(loaded) if Instant::now() < self.next_search => archive.next_point(loaded).await?,
            _ => {
                self.next_search = Instant::now() + SEARCH_INTERVAL;
                archive.find_point(latest).await?
            }
        };
        Ok(point.filter(|point| point.time <= latest && Some(*point) != self.loaded))
    }

    fn report(&mut self, point: Point) -> Result<(), CommandError> {
        self.next_search = Instant::now() + SEARCH_INTERVAL;
        let is_first = self.loaded.replace(point).is_none();
        if self.args.json {
            print_line(&point_event(&point))?;
        } else if is_first {
            let time = format_time(point.time);
            print_line(&format!("the standby has the point {time}, and follows the archive"))?;
        }
        Ok(())
    }

    fn record_of(&self, file: &ArchiveFile) -> Result<Request, ArchiveError> {
        let header = file.header;
        let Sequel::Point { end, .. } = file.sequel()? else {
            return Err(ArchiveError::Damaged(header.name));
        };
        let loaded = LoadedPoint {
            file: header.name.ordinal(),
            keys: end.keys.databases,
            internal_keys: end.keys.internal,
            position: end.positions.iter().max().map_or(0, |position| position.0),
        };
        let options = &self.args.archive;
        let age_max = Duration::from_millis(header.interval_ms)
            + options.delay.unwrap_or_default()
            + options.alert_after;
        Ok(record_request(ArchiveRole::Standby, end.point, age_max, Some(loaded)))
    }

    /// Makes one attempt, because the shards can load files while the control group is down.
    async fn record(&mut self) {
        let Some(request) = &self.unrecorded else { return };
        if Instant::now() < self.next_record {
            return;
        }
        match self.loader.nodes.send_once(request).await {
            Ok(_) => self.unrecorded = None,
            Err(error) => {
                warn(format!("the cluster's status lacks a loaded point: {error}"));
                self.next_record = Instant::now() + RECORD_INTERVAL;
            }
        }
    }
}
