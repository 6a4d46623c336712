//! `flotilla restore` of one point of an archive. A promotion is the same: it only begins with a
//! cluster that has most of the files.

use super::loader::{Loader, is_conflict, last_reachable, verify};
use super::silence::Silence;
use super::splits::split_if_empty;
use super::{RestoreArgs, inspection, serves_no_keys, standby, without_archive};
use crate::backup::progress_bar;
use crate::points::{find, format_time};
use crate::record;
use crate::store::{Outage, Store};
use anyhow::{anyhow, ensure};
use flotilla_client::{Method, Request};
use flotilla_console::CommandError;
use flotilla_console::failover::Failover;
use flotilla_console::output::{print_line, warn};
use flotilla_console::resume::interruption;
use flotilla_feed::archive::ArchiveError::{Damaged, Forked, Missing, UnknownFormat, Unreadable};
use flotilla_feed::archive::{Archive, ArchiveError, Point};
use flotilla_feed::{End, Limits, Phase, Progress};
use flotilla_protocol::counts::KeyCount;
use flotilla_protocol::status::{ArchiveRole, ClusterStatus};
use indicatif::ProgressBar;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// A standby that still gets new points may overtake a promotion this often.
const CONFLICTS_MAX: u32 = 20;

struct PointRestore<'a> {
    args: &'a RestoreArgs,
    loader: Loader,
    /// The point that it has announced.
    chosen: Option<Point>,
    /// This command has seen the cluster closed, with a loaded file. Such a restore cannot be
    /// canceled, so only then is an open cluster its result, and not that of an earlier one.
    has_begun: bool,
    may_be_closed: bool,
    /// Set once a promotion has waited for the end of the primary.
    silence: Option<Silence>,
}

pub(super) async fn run(args: &RestoreArgs) -> Result<ExitCode, CommandError> {
    let options = &args.archive;
    if options.without_archive {
        let mut nodes = args.connect(args.retry_for).await?;
        let end = without_archive::promote(&mut nodes, args).await?;
        return conclude(args, &mut nodes, (end, 0), None).await;
    }
    let archive = Archive(Store::open(&args.file)?);
    if options.list || args.dry_run && options.at.is_none() {
        return inspection::run(&archive, args).await;
    }
    if args.dry_run {
        let point = find(&archive, options.at).await?;
        let bytes = verify(&archive, &mut archive.plan(None, point).await?).await?;
        print_line(&options.describe("the point is intact:", &(end_of(point), bytes), args.json))?;
        return Ok(ExitCode::SUCCESS);
    }
    let retry_for = if options.follow { Duration::MAX } else { args.retry_for };
    let nodes = args.connect(retry_for).await?;
    let loader = Loader::new(archive, nodes);
    let interruption = interruption()?;
    if options.follow {
        return tokio::select! {
            () = interruption.notified() => Ok(ExitCode::SUCCESS),
            result = standby::run(args, loader) => result,
        };
    }
    let mut restore = PointRestore {
        args,
        loader,
        chosen: None,
        has_begun: false,
        may_be_closed: false,
        silence: None,
    };
    let result = tokio::select! {
        () = interruption.notified() => Err(anyhow!("interrupted")),
        result = restore.run() => result,
    };
    let (point, bytes) = result.map_err(|error| restore.explain(error))?;
    let limits = restore.loader.limits_at(point).await;
    conclude(args, &mut restore.loader.nodes, (end_of(point), bytes), limits.as_ref()).await
}

async fn conclude(
    args: &RestoreArgs,
    nodes: &mut Failover,
    restored: (End, u64),
    limits: Option<&Limits>,
) -> Result<ExitCode, CommandError> {
    if let Err(error) = record::clear(nodes, ArchiveRole::Standby, None).await {
        warn(format!("the cluster is open, but its status may show a standby: {error:#}"));
    }
    args.print_result(&restored, limits).await
}

fn end_of(point: Point) -> End {
    End {
        point: point.time,
        keys: KeyCount { databases: point.keys, internal: 0 },
        positions: Vec::new(),
    }
}

pub(super) fn add_advice(error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref() {
        Some(Missing(_) | Damaged(_) | UnknownFormat(_) | Forked(_) | Unreadable(_)) => {
            anyhow!("{error}; --dry-run lists the points that can be restored")
        }
        _ => error,
    }
}

impl PointRestore<'_> {
    fn explain(&self, error: anyhow::Error) -> anyhow::Error {
        let is_refused = is_conflict(&error) && !self.has_begun;
        let error = add_advice(error);
        let Some(point) = self.chosen.filter(|_| self.may_be_closed && !is_refused) else {
            return error;
        };
        anyhow!(
            "{error:#}; if the restore has begun, clients get 503 until you run it again with \
             --at {}",
            format_time(point.time)
        )
    }

    async fn progress(&mut self) -> anyhow::Result<Option<Progress>> {
        let progress = self.loader.progress().await?;
        self.has_begun |= progress.is_some_and(|own| own.phase != Phase::Done && own.touched > 0);
        Ok(progress)
    }

    /// Returns the point, and the size of the files that were loaded.
    async fn run(&mut self) -> anyhow::Result<(Point, u64)> {
        let mut progress = self.progress().await?;
        self.check_start(progress).await?;
        let mut last_change = Instant::now();
        let mut outage = Outage::default();
        let mut conflicts = 0;
        loop {
            let error = match self.attempt(progress).await {
                Ok(restored) => return Ok(restored),
                Err(error) => error,
            };
            let is_outage = matches!(error.downcast_ref(), Some(ArchiveError::Unavailable(_)));
            if !is_outage && !is_conflict(&error) {
                return Err(self.with_reachable_point(error, progress).await);
            }
            let before = std::mem::replace(&mut progress, self.progress().await?);
            if progress != before {
                last_change = Instant::now();
            }
            if is_outage && self.has_begun && last_change.elapsed() < self.args.retry_for {
                outage.wait(&error).await;
            } else if progress != before && conflicts < CONFLICTS_MAX {
                conflicts += 1;
            } else {
                return Err(error);
            }
        }
    }

    async fn check_start(&mut self, progress: Option<Progress>) -> anyhow::Result<()> {
        let options = &self.args.archive;
        if progress.is_none_or(|own| own.phase != Phase::Loading) {
            return Ok(());
        }
        let ClusterStatus { standby, archives, .. } =
            record::read_status(&mut self.loader.nodes).await?;
        let was_attempted = standby.is_none()
            || archives.iter().any(|own| own.role == ArchiveRole::Standby && own.warning.is_some());
        ensure!(
            standby.is_none() || options.promote,
            "the cluster is a standby: use --follow to keep it one, or --promote to open it"
        );
        ensure!(
            !was_attempted || !options.at.is_some_and(|at| at.is_age),
            "a restore is unfinished, and the age in --at now means a later time: give an \
             exact one, such as the point that the first attempt has printed"
        );
        Ok(())
    }

    async fn with_reachable_point(
        &mut self,
        error: anyhow::Error,
        progress: Option<Progress>,
    ) -> anyhow::Error {
        if let Some(Missing(_) | Damaged(_) | UnknownFormat(_) | Unreadable(_)) =
            error.downcast_ref()
            && self.has_begun
            && let Some(point) = last_reachable(&self.loader.archive, progress).await
            && Some(point) != self.chosen
        {
            // The error must name only one time.
            self.chosen = None;
            let time = format_time(point.time);
            return anyhow!(
                "{error}: wait for that file, restore a later base into a new cluster, or end at \
                 the last reachable point with --at {time}"
            );
        }
        error
    }

    async fn attempt(&mut self, progress: Option<Progress>) -> anyhow::Result<(Point, u64)> {
        let options = &self.args.archive;
        self.wait_for_silence(progress).await?;
        let archive = &self.loader.archive;
        // Only the promotion to the last point must keep up with its standby.
        let mut point = match self.chosen {
            Some(point) if options.at.is_some() || !options.promote => point,
            _ => find(archive, options.at).await?,
        };
        let own = match progress {
            Some(own) if archive.is_source_of(own).await? => Some(own),
            _ => None,
        };
        ensure!(
            own.is_some() || !options.promote,
            "the cluster is not a standby of {}: check --endpoint, or restore without --promote",
            archive.0.name
        );
        if let Some(own) = own
            && own.phase != Phase::Loading
            && (self.has_begun || options.promote)
        {
            point = self.final_point(own, point).await?;
            if own.phase == Phase::Done {
                if options.users {
                    self.loader.restore_settings(point).await?;
                }
                warn("an earlier attempt has already opened the cluster: nothing was loaded now");
                return Ok((point, 0));
            }
        }

        if self.chosen.replace(point) != Some(point) {
            self.announce(point);
            if options.promote && options.at.is_some() {
                self.record_promotion(point).await;
            }
        }
        let archive = &self.loader.archive;
        let mut plan = archive.plan(progress, point).await?;
        let bytes = verify(archive, &mut plan).await?;
        // With the users, the limits of the point replace all caches.
        if !options.users {
            self.loader.check_caches(point).await?;
        }
        if let Some(sizes) = &plan.sizes {
            split_if_empty(&self.loader.nodes, sizes, self.args.shard_bytes_max).await;
        }
        self.may_be_closed = true;
        self.loader.load(&plan, Phase::Loading, &progress_bar(Some(bytes), "restoring")).await?;
        self.has_begun = true;
        if let Some(silence) = self.silence {
            silence.check(&self.loader.archive).await?;
        }
        // Not earlier, because a cluster that refuses the restore must not change.
        if options.users {
            self.loader.restore_settings(point).await?;
        } else {
            self.loader.add_limits(point).await?;
        }
        self.loader.load(&plan.rest(), Phase::Done, &ProgressBar::hidden()).await?;
        Ok((point, bytes))
    }

    /// A promotion that has begun to open the shards must end in any case.
    async fn wait_for_silence(&mut self, progress: Option<Progress>) -> anyhow::Result<()> {
        let options = &self.args.archive;
        let archive = &self.loader.archive;
        if options.promote
            && !options.force
            && self.silence.is_none()
            && let Some(own) = progress.filter(|own| own.phase == Phase::Loading)
            && archive.is_source_of(own).await?
        {
            self.silence = Some(Silence::wait_for(archive, own.loaded_file().unwrap_or(0)).await?);
        }
        Ok(())
    }

    /// Once a shard has opened, the restore must end at that shard's point.
    async fn final_point(&self, progress: Progress, wanted: Point) -> anyhow::Result<Point> {
        let options = &self.args.archive;
        let point = self.loader.archive.final_point(progress).await?;
        let time = format_time(point.time);
        if self.has_begun {
            // The archive may have grown since the first attempt of a promotion.
            ensure!(
                point == wanted || options.promote && options.at.is_none(),
                "another attempt has begun to open the cluster: complete it with --at {time}"
            );
            return Ok(point);
        }
        ensure!(
            point == wanted,
            "the cluster is not a standby: it was already opened at the point {time}; to add the \
             users of that point, run this command with --at {time} --users"
        );
        ensure!(
            point.keys == 0 || !serves_no_keys(self.loader.nodes.client()).await,
            "the cluster is not a standby, and has no keys any more: restore without --promote"
        );
        Ok(point)
    }

    /// Lets the next attempt know of this one. The promotion does not depend on it.
    async fn record_promotion(&self, point: Point) -> Option<()> {
        let nodes = &self.loader.nodes;
        let response =
            nodes.send_once(&Request::new(Method::GET, record::STATUS_PATH)).await.ok()?;
        let archives = ClusterStatus::from_json(&response.body).ok()?.archives;
        let mut standby = archives
            .into_iter()
            .find(|own| own.role == ArchiveRole::Standby && !own.name.is_empty())?;
        standby.warning =
            Some(format!("a promotion has begun, with --at {}", format_time(point.time)));
        nodes.send_once(&record::request(&standby)).await.ok().map(drop)
    }

    fn announce(&self, point: Point) {
        let line =
            format!("restoring the point {} (keys: {})", format_time(point.time), point.keys);
        if self.args.json || print_line(&line).is_err() {
            warn(line);
        }
    }
}
