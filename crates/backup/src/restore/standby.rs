//! `flotilla restore --follow`. It loads files only up to a stored point, so that the cluster can
//! always be promoted.

use super::archive::add_advice;
use super::delay::Delay;
use super::loader::{Loader, is_conflict, verify};
use super::splits::split_if_empty;
use super::{RestoreArgs, serves_no_keys};
use crate::backup::progress_bar;
use crate::points::{format_time, point_event};
use crate::record::{self, RECORD_INTERVAL, late_after_ms, name_of};
use crate::store::Outage;
use anyhow::anyhow;
use anyhow::bail;
use anyhow::ensure;
use flotilla_console::CommandError;
use flotilla_console::clock;
use flotilla_console::clock::ago;
use flotilla_console::output::{print_line, warn};
use flotilla_feed::archive::ArchiveError::{
    Damaged, Missing, Unavailable, UnknownFormat, Unreadable,
};
use flotilla_feed::archive::{ArchiveError, ArchiveFile, Point};
use flotilla_feed::archive::{FileName, LOG_DIRECTORY};
use flotilla_feed::{Phase, Progress, Sequel};
use flotilla_protocol::status::{ArchiveRole, LoadedPoint};
use flotilla_protocol::status::{ArchiveStatus, PointStatus};
use flotilla_types::Timestamp;
use indicatif::ProgressBar;
use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::{Duration, Instant};

const POLL_INTERVAL_MIN: Duration = Duration::from_secs(1);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(3);
/// After this time without a next point, the archive is listed: a file may be missing.
const SEARCH_INTERVAL: Duration = Duration::from_secs(30);
const EXPIRED: &str =
    "is missing with the files before it: start again with empty data directories";

struct Standby<'a> {
    args: &'a RestoreArgs,
    loader: Loader,
    loaded: Option<Point>,
    /// The record of that point, until the cluster has it.
    unrecorded: Option<ArchiveStatus>,
    delay: Delay,
    /// Between the points of the archive.
    interval: Duration,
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
        delay: Delay::new(args.archive.delay.unwrap_or_default()),
        interval: Duration::ZERO,
        next_record: now,
        next_search: now,
    };
    standby.begin().await?;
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
                tokio::time::sleep(
                    (standby.interval / 4).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX),
                )
                .await;
            }
            Ok(Turn::Promoted)
                if standby.loaded.is_none() && serves_no_keys(&args.target.client()).await =>
            {
                let error = "this cluster has served clients: a standby needs new data directories";
                return Err(anyhow!(error).into());
            }
            // Not an error, or a service would restart this command forever after a promotion.
            Ok(Turn::Promoted) if standby.loaded.is_none() => {
                warn("this cluster was already opened from this archive, so nothing was loaded");
                record::clear(&mut standby.loader.nodes, ArchiveRole::Standby, None).await?;
                return Ok(ExitCode::SUCCESS);
            }
            Ok(Turn::Promoted) => break,
            // The copy of an archive can get its files in any order.
            Err(error) if let Some(Unreadable(_) | Missing(_)) = error.downcast_ref() => {
                outage.wait(&anyhow!("{error} (if that lasts, the standby must start empty)")).await
            }
            Err(error)
                if standby.loaded.is_some()
                    && let Some(Damaged(_) | UnknownFormat(_)) = error.downcast_ref() =>
            {
                outage.wait(&error).await
            }
            Err(error) if let Some(Unavailable(_)) = error.downcast_ref() => {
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
    record::clear(&mut standby.loader.nodes, ArchiveRole::Standby, None).await?;
    print_line(if args.json { r#"{"event":"promoted"}"# } else { "the cluster was promoted" })?;
    Ok(ExitCode::SUCCESS)
}

impl Standby<'_> {
    /// Refuses a cluster that is in use, and starts the time until the alert.
    async fn begin(&mut self) -> anyhow::Result<()> {
        let progress = self.loader.progress().await?;
        let archive = &self.loader.archive;

        if let Some(done) =
            progress.filter(|own| own.phase == Phase::Done && own.loaded_file().is_some())
            && self.was_opened_from_archive(done).await
        {
            return Ok(());
        }
        if progress.is_none_or(|own| own.phase == Phase::Done)
            && !serves_no_keys(self.loader.nodes.client()).await
        {
            bail!(
                "the cluster has keys, and is not a standby of {}: check --endpoint",
                archive.0.name
            );
        }
        let late_after_ms = late_after_ms(clock::now(), self.age_max());
        self.set_record(PointStatus { point_ms: 0, late_after_ms, loaded: None });
        self.record().await;
        Ok(())
    }

    /// Waits for an archive that does not answer, up to `--retry-for`.
    async fn was_opened_from_archive(&self, progress: Progress) -> bool {
        let start = Instant::now();
        let mut outage = Outage::default();
        loop {
            match self.loader.archive.is_source_of(progress).await {
                Err(error) if start.elapsed() < self.args.retry_for => {
                    outage.wait(&error.into()).await
                }
                result => return result == Ok(true),
            }
        }
    }

    fn age_max(&self) -> Duration {
        let options = &self.args.archive;
        self.interval + options.delay.unwrap_or_default() + options.alert_after
    }

    fn set_record(&mut self, point: PointStatus) {
        let name = self.args.archive.name.clone().unwrap_or_else(|| name_of(&self.args.file));
        self.unrecorded = Some(ArchiveStatus::new(ArchiveRole::Standby, name, point));
    }

    async fn turn(&mut self, progress: Option<Progress>) -> anyhow::Result<Turn> {
        let archive = &self.loader.archive;
        if let Some(progress) = progress
            && progress.phase != Phase::Loading
            && archive.is_source_of(progress).await?
        {
            return Ok(if progress.phase == Phase::Done { Turn::Promoted } else { Turn::Idle });
        }
        self.record().await;
        let Some(point) = self.choose_point(progress).await? else { return Ok(Turn::Idle) };
        let archive = &self.loader.archive;
        let mut plan = match archive.plan(progress, point).await {
            // A promotion is ahead, or the delay was shorter before.
            Err(ArchiveError::Passed) => return Ok(Turn::Idle),
            result => result?,
        };
        // A single further file is verified when it is read.
        let bar = match plan.files.len() {
            1 if plan.sizes.is_none() => ProgressBar::hidden(),
            _ => progress_bar(Some(verify(archive, &mut plan).await?), "loading"),
        };
        if let Some(sizes) = &plan.sizes {
            split_if_empty(&self.loader.nodes, sizes, self.args.shard_bytes_max).await;
        }
        let file = self.loader.load(&plan, Phase::Loading, &bar).await?;
        self.note_loaded(&file)?;
        self.record().await;
        Ok(Turn::Loaded(point))
    }

    async fn choose_point(&mut self, progress: Option<Progress>) -> anyhow::Result<Option<Point>> {
        let archive = &self.loader.archive;
        let (last_file, latest) = self.delay.limits(archive).await?;
        let is_due = |point: Point| point.file <= last_file && point.time <= latest;
        let Some(loaded) = self.loaded else {
            return self.first_point(progress, last_file, latest).await;
        };
        // A promotion or another command may have loaded further files.
        let touched = progress.map_or(0, |own| own.touched);
        let mut point = archive.next_point(loaded, is_due).await?;
        while let Some(passed) = point.filter(|point| FileName::Log(point.file).ordinal() < touched)
        {
            point = archive.next_point(passed, is_due).await?;
        }
        if point.is_none() {
            self.find_missing_file(loaded.file).await?;
        }
        Ok(point)
    }

    /// The last point within the limits whose files of the log have all arrived.
    async fn first_point(
        &mut self,
        progress: Option<Progress>,
        last_file: u64,
        latest: Timestamp,
    ) -> anyhow::Result<Option<Point>> {
        let archive = &self.loader.archive;
        let names = BTreeSet::from_iter(
            archive.list(LOG_DIRECTORY, 0).await?.into_iter().map(|(name, _)| name),
        );
        let Some(mut point) = archive.find_point(latest).await? else { return Ok(None) };
        let loaded =
            progress.filter(|own| own.phase != Phase::Done).and_then(Progress::loaded_file);
        if let Some(loaded) = loaded
            && let Some(first) = names.first()
        {
            ensure!(first.number() <= loaded + 1, "{} {EXPIRED}", FileName::Log(loaded + 1));
        }
        loop {
            let mut needed =
                (loaded.unwrap_or(point.base.after) + 1..point.file).map(FileName::Log);
            let missing = needed.find(|name| !names.contains(name));
            // An empty cluster can still begin with a later base.
            if let Some(name) = missing
                && loaded.is_none()
                && point.file <= last_file
            {
                return Err(Missing(name).into());
            }
            let end = missing.map_or(last_file, |name| last_file.min(name.number() - 1));
            if point.file <= end {
                return Ok(Some(point));
            }
            let earlier = match names.range(..=FileName::Log(end)).next_back() {
                Some(name) => archive.header(*name).await?.point,
                None => None,
            };
            let Some(earlier) = earlier else {
                return missing.map_or(Ok(None), |name| Err(Missing(name).into()));
            };
            point = earlier;
        }
    }

    async fn find_missing_file(&mut self, loaded: u64) -> anyhow::Result<()> {
        if Instant::now() < self.next_search {
            return Ok(());
        }
        self.next_search = Instant::now() + SEARCH_INTERVAL;
        let files = self.loader.archive.list(LOG_DIRECTORY, loaded).await?;
        let first = files.first().map_or(0, |(name, _)| name.number());
        ensure!(first <= loaded + 1, "{} {EXPIRED}", FileName::Log(loaded + 1));
        let mut pairs = (first..).map(FileName::Log).zip(files);
        match pairs.find(|(expected, (name, _))| expected != name) {
            Some((missing, _)) => Err(Missing(missing).into()),
            None => Ok(()),
        }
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

    fn note_loaded(&mut self, file: &ArchiveFile) -> Result<(), ArchiveError> {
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
        self.interval = Duration::from_millis(header.interval_ms);
        let since = end.point.min(ago(self.args.archive.delay.unwrap_or_default()));
        let late_after_ms = late_after_ms(since, self.age_max());
        self.set_record(PointStatus { point_ms: end.point.0, late_after_ms, loaded: Some(loaded) });
        Ok(())
    }

    /// Makes one attempt, because the shards can load files while the control group is down.
    async fn record(&mut self) {
        let Some(status) = &self.unrecorded else { return };
        if Instant::now() < self.next_record {
            return;
        }
        let request = record::request(status);
        match self.loader.nodes.send_once(&request).await {
            Ok(_) => self.unrecorded = None,
            Err(error) => {
                warn(format!("the cluster's status lacks a loaded point: {error}"));
                self.next_record = Instant::now() + RECORD_INTERVAL;
            }
        }
    }
}
