//! `flotilla restore` of one point of an archive. A promotion is the same: it only begins with a
//! cluster that has most of the files.

use super::loader::{Loader, is_conflict, read_standby, verify};
use super::{RestoreArgs, STALL_TIME_MAX, inspection, standby, without_archive};
use crate::backup::points::{clear_record, format_time, parse_time};
use crate::backup::{describe, progress_bar};
use crate::store::{Outage, Store};
use anyhow::{Context, anyhow, ensure};
use clap::Args;
use flotilla_api::http::parse_duration;
use flotilla_console::CommandError;
use flotilla_console::failover::Failover;
use flotilla_console::output::{print_line, warn};
use flotilla_console::resume::interruption;
use flotilla_feed::archive::{Archive, ArchiveError, Point};
use flotilla_feed::{End, Phase, Progress};
use flotilla_protocol::counts::KeyCount;
use flotilla_protocol::status::ArchiveRole;
use flotilla_types::Timestamp;
use indicatif::ProgressBar;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// A standby that still gets new points may overtake a promotion this often.
const CONFLICTS_MAX: u32 = 20;

#[derive(Args, Debug)]
#[command(next_help_heading = "Archives")]
pub(super) struct ArchiveOptions {
    /// Use the last point at or before this time: 2026-12-29T14:05:00Z, "10m ago", or Unix time in
    /// milliseconds [default: the last point].
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    at: Option<Timestamp>,
    /// Also create the users of that point, with their tokens.
    #[arg(long, conflicts_with = "dry_run")]
    users: bool,
    /// Make the cluster a standby: keep running, and load each new point.
    #[arg(long, conflicts_with_all = ["at", "users", "promote", "dry_run"])]
    follow: bool,
    /// Load only points of at least this age.
    #[arg(long, requires = "follow", value_name = "TIME", value_parser = parse_duration)]
    pub(super) delay: Option<Duration>,
    /// The standby reports a problem if a point is overdue by this much.
    #[arg(long, requires = "follow", value_name = "TIME", default_value = "2m")]
    #[arg(value_parser = parse_duration)]
    pub(super) alert_after: Duration,
    /// Load the remaining files into a standby, and open it to clients. Stop the primary first.
    #[arg(long, conflicts_with = "dry_run")]
    promote: bool,
    /// If the archive is lost: do not read it, and open the standby at the point that it has.
    #[arg(long, requires = "promote", conflicts_with_all = ["at", "users", "follow", "dry_run"])]
    without_archive: bool,
}

impl ArchiveOptions {
    pub(super) fn is_used(&self) -> bool {
        self.at.is_some() || self.users || self.follow || self.promote
    }
}

pub(super) async fn run(args: &RestoreArgs) -> Result<ExitCode, CommandError> {
    let options = &args.archive;
    if options.without_archive {
        let mut nodes = Failover::new(&args.target, STALL_TIME_MAX, args.retry_for).await?;
        let end = without_archive::promote(&mut nodes).await?;
        return conclude(args, &mut nodes, (end, 0)).await;
    }
    let archive = Archive(Store::open(&args.file)?);
    if args.dry_run && options.at.is_none() {
        return inspection::run(&archive, args.json).await;
    }
    if args.dry_run {
        let point = find(&archive, options.at).await?;
        let bytes = verify(&archive, &archive.plan(None, point).await?).await?;
        print_line(&describe("the point is intact:", &(end_of(point), bytes), args.json))?;
        return Ok(ExitCode::SUCCESS);
    }
    let retry_for = if options.follow { Duration::MAX } else { args.retry_for };
    let nodes = Failover::new(&args.target, STALL_TIME_MAX, retry_for).await?;
    let mut loader = Loader { archive, nodes };
    let interruption = interruption()?;
    if options.follow {
        return tokio::select! {
            () = interruption.notified() => Ok(ExitCode::SUCCESS),
            result = standby::run(args, loader) => result,
        };
    }
    let (point, bytes) = tokio::select! {
        () = interruption.notified() => Err(anyhow!(
            "interrupted; if the restore has begun, clients get 503 until you run it again"
        )),
        result = restore(args, &mut loader) => result.map_err(add_advice),
    }?;
    conclude(args, &mut loader.nodes, (end_of(point), bytes)).await
}

async fn conclude(
    args: &RestoreArgs,
    nodes: &mut Failover,
    restored: (End, u64),
) -> Result<ExitCode, CommandError> {
    if let Err(error) = clear_record(nodes, ArchiveRole::Standby).await {
        warn(format!("the cluster is open, but its status may show a standby: {error:#}"));
    }
    args.print_result(&restored)
}

fn end_of(point: Point) -> End {
    End {
        point: point.time,
        keys: KeyCount { databases: point.keys, internal: 0 },
        positions: Vec::new(),
    }
}

pub(super) fn add_advice(error: anyhow::Error) -> anyhow::Error {
    use ArchiveError::{Damaged, Forked, Missing, UnknownFormat};
    match error.downcast_ref() {
        Some(Missing(_) | Damaged(_) | UnknownFormat(_) | Forked(_)) => {
            anyhow!("{error}; --dry-run lists the points that can be restored")
        }
        _ => error,
    }
}

async fn find(archive: &Archive<Store>, at: Option<Timestamp>) -> anyhow::Result<Point> {
    let point = archive.find_point(at.unwrap_or(Timestamp(u64::MAX))).await?;
    let name = &archive.0.name;
    point.with_context(|| match at.map(format_time) {
        Some(at) => format!("{name} has no restore point at or before {at}: see --dry-run"),
        None => format!("{name} is not a backup, and has no restore point"),
    })
}

/// Returns the point, and the size of the files that were loaded.
async fn restore(args: &RestoreArgs, loader: &mut Loader) -> anyhow::Result<(Point, u64)> {
    let mut progress = loader.progress().await?;
    let is_loading = progress.is_some_and(|progress| progress.phase == Phase::Loading);
    if is_loading && !args.archive.promote {
        ensure!(
            read_standby(&mut loader.nodes).await?.is_none(),
            "the cluster is a standby: use --follow to keep it one, or --promote to open it"
        );
    }
    // Only then does an open cluster mean that the work is done.
    let mut has_begun = progress.is_some_and(|progress| progress.phase != Phase::Done);
    let mut last_change = Instant::now();
    let mut outage = Outage::default();
    let mut conflicts = 0;
    loop {
        let error = match attempt(&args.archive, loader, progress, has_begun).await {
            Ok(restored) => return Ok(restored),
            Err(error) => error,
        };
        let is_outage = matches!(error.downcast_ref(), Some(ArchiveError::Unavailable(_)));
        if !is_outage && !is_conflict(&error) {
            return Err(error);
        }
        let before = std::mem::replace(&mut progress, loader.progress().await?);
        if progress != before {
            has_begun = true;
            last_change = Instant::now();
        }
        if is_outage && has_begun && last_change.elapsed() < args.retry_for {
            outage.wait(&error).await;
        } else if progress != before && conflicts < CONFLICTS_MAX {
            conflicts += 1;
        } else {
            return Err(error);
        }
    }
}

async fn attempt(
    options: &ArchiveOptions,
    loader: &mut Loader,
    progress: Option<Progress>,
    has_begun: bool,
) -> anyhow::Result<(Point, u64)> {
    let archive = &loader.archive;
    let mut point = find(archive, options.at).await?;
    let own = match progress {
        Some(own) if archive.is_source_of(own, point).await? => Some(own),
        _ => None,
    };
    ensure!(
        own.is_some() || !options.promote,
        "the cluster is not a standby of {}: check --endpoint, or restore without --promote",
        archive.0.name
    );
    // Once a shard has opened, the restore must end at that shard's point.
    let has_final_point = |progress: &Progress| match progress.phase {
        Phase::Loading => false,
        Phase::Opening => true,
        Phase::Done => has_begun || options.promote,
    };
    if let Some(own) = own.filter(has_final_point) {
        let chosen = archive.final_point(own).await?;
        ensure!(
            has_begun || chosen == point,
            "the cluster is not a standby: it was already opened at the point {0}; to add the \
             users of that point, run this command with --at {0} --users",
            format_time(chosen.time)
        );
        ensure!(chosen.file <= point.file, ArchiveError::Passed);
        point = chosen;
        if own.phase == Phase::Done {
            if options.users {
                loader.create_users(point).await?;
            }
            warn("an earlier attempt has already opened the cluster");
            return Ok((point, 0));
        }
    }
    let plan = archive.plan(progress, point).await?;
    let bytes = verify(archive, &plan).await?;
    loader.load(&plan, Phase::Loading, &progress_bar(Some(bytes), "restoring")).await?;
    // Not earlier, because a cluster that refuses the restore must not change.
    if options.users {
        loader.create_users(point).await?;
    }
    loader.load(&plan.rest(), Phase::Done, &ProgressBar::hidden()).await?;
    Ok((point, bytes))
}
