//! Checks that the last point has its files, and tells the cluster.

use super::{Follower, State};
use crate::backup::BackupArgs;
use crate::record::{self, RECORD_INTERVAL, late_after_ms, name_of, read_status};
use anyhow::anyhow;
use flotilla_console::CommandError;
use flotilla_console::failover::{Failover, SILENCE_MAX};
use flotilla_console::output::{print_line, warn};
use flotilla_feed::archive::{ArchiveError, NeededFiles, Point};
use flotilla_protocol::status::{ArchiveRole, ArchiveStatus, PointStatus};
use flotilla_types::Timestamp;
use std::process::ExitCode;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(1);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// An archive with few files and frequent points is checked more often.
const CHECK_TIME_PER_FILE: Duration = Duration::from_millis(100);

pub(crate) async fn unfollow(args: &BackupArgs) -> Result<ExitCode, CommandError> {
    let mut nodes = Failover::new(&args.target, SILENCE_MAX, args.retry_for).await?;
    let name = args.following.name.clone().or(args.file.as_deref().map(name_of));
    let mut role = ArchiveRole::Backup;
    if let Some(name) = &name {
        // A standby with a point needs its record for the promotion.
        let is_meant = |own: &ArchiveStatus| own.name == *name && own.point.loaded.is_none();
        let found = read_status(&mut nodes).await?.archives.into_iter().find(is_meant);
        role = found
            .ok_or_else(|| anyhow!("no backup is named {name}: see `flotilla cluster status`"))?
            .role;
    }
    record::clear(&mut nodes, role, name.as_deref()).await?;
    let what = name.map_or("a continuous backup".to_owned(), |name| format!("points of {name}"));
    let text = format!("the cluster no longer expects {what}");
    print_line(if args.json { "{}" } else { &text })?;
    Ok(ExitCode::SUCCESS)
}

impl Follower<'_> {
    pub(super) async fn check_files(&self) {
        let pause_max =
            self.archive.0.bucket().map_or(CHECK_INTERVAL_MAX, |_| NeededFiles::REMOTE_INTERVAL);
        let mut checked = self.wait_for_point(|_, _| true).await.point;
        loop {
            let by_files = CHECK_TIME_PER_FILE * (checked.file - checked.base.after) as u32;
            let pause = by_files.max(3 * self.args.following.interval).min(pause_max);
            let is_repaired =
                |point: Point, state: &State| state.damage.is_some() && point.base != checked.base;
            let _ = tokio::join!(
                sleep(CHECK_INTERVAL_MIN),
                timeout(pause, self.wait_for_point(is_repaired))
            );
            checked = self.wait_for_point(|_, _| true).await.point;
            self.check(checked).await;
        }
    }

    pub(super) async fn check(&self, point: Point) {
        let usual =
            if self.archive.0.bucket().is_some() { NeededFiles::REMOTE_READS } else { usize::MAX };
        let reads_max = self.args.following.check_files.unwrap_or(usual);
        let requested = self.read_requests(point).await.unwrap_or(0);
        let result = self.needed.check(&self.archive, point, reads_max).await;
        if let Err(ArchiveError::Missing(_)) = result {
            self.archive.0.renew_marker().await;
        }
        self.state.send_modify(|state| {
            state.base_wanted_after = state.base_wanted_after.max(requested);
            let has_failed = state.failed_check.take().is_some();
            match result {
                Ok(()) if state.damage.take().is_some() => {
                    warn("the last point can be restored again")
                }
                Ok(()) => {}
                Err(ArchiveError::Unavailable(error)) => {
                    let text =
                        state.failed_check.insert(format!("the files are not checked: {error}"));
                    if !has_failed {
                        warn(text);
                    }
                }
                // Retention may have deleted the file meanwhile.
                Err(_) if state.stored.is_some_and(|last| last.point.base != point.base) => {}
                Err(error) => {
                    if state.damage.as_ref() != Some(&error) {
                        warn(format!(
                            "{error}, so the last point cannot be restored: taking a base"
                        ));
                    }
                    if state.damage.replace(error).is_none() {
                        state.repairs = 0;
                    }
                    state.base_wanted_after = state.base_wanted_after.max(point.base.after + 1);
                }
            }
        });
    }

    pub(super) async fn record_points(&self) {
        let mut nodes = self.nodes.fork();
        let mut states = self.state.subscribe();
        let mut recorded = None;
        let mut may_have_unnamed = true;
        while states.changed().await.is_ok() {
            let status = self.status(&states.borrow_and_update(), recorded.as_ref());
            let Some(status) = status.filter(|status| Some(status) != recorded.as_ref()) else {
                continue;
            };
            match nodes.send(&record::request(&status)).await {
                Ok(_) => nodes.note_progress(),
                Err(error) => warn(format!("the cluster's status lacks a stored point: {error:#}")),
            }
            recorded = Some(status);
            if may_have_unnamed {
                may_have_unnamed = self.clear_unnamed(&mut nodes).await.is_err();
            }
            sleep(RECORD_INTERVAL).await;
        }
    }

    /// The cluster may have stored a record without a name, which would be late permanently. It may
    /// also be that of another archive.
    async fn clear_unnamed(&self, nodes: &mut Failover) -> anyhow::Result<()> {
        let archives = read_status(nodes).await?.archives;
        let Some(unnamed) =
            archives.iter().find(|own| own.role == ArchiveRole::Backup && own.name.is_empty())
        else {
            return Ok(());
        };
        let time = Timestamp(unnamed.point.point_ms);
        match self.archive.find_point(time).await {
            Ok(Some(point)) if point.time == time => {
                record::clear(nodes, ArchiveRole::Backup, Some("")).await
            }
            Err(error @ ArchiveError::Unavailable(_)) => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// A damaged archive is late at once, and its point does not advance.
    fn status(&self, state: &State, recorded: Option<&ArchiveStatus>) -> Option<ArchiveStatus> {
        let point = state.stored?.point;
        let options = &self.args.following;
        let (point_ms, late_after_ms) = match state.damage {
            Some(_) => {
                let ms = recorded.map_or(point.time.0, |last| last.point.point_ms);
                (ms, ms)
            }
            None => {
                (point.time.0, late_after_ms(point.time, options.interval + options.alert_after))
            }
        };
        let warnings = [
            state.damage.as_ref().map(ToString::to_string),
            state.failed_check.clone(),
            state.failed_deletion.clone(),
            self.overdue_base(point),
        ];
        Some(ArchiveStatus {
            role: ArchiveRole::Backup,
            name: self.name.clone(),
            point: PointStatus { point_ms, late_after_ms, loaded: None },
            base_ms: Some(point.base.time.0),
            warning: warnings.into_iter().flatten().next(),
        })
    }
}
