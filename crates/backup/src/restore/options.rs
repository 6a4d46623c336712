//! The flags of `flotilla restore` for archives, and `--users`.

use crate::backup::describe;
use crate::points::{At, parse_at, parse_time};
use crate::record::parse_name;
use clap::Args;
use flotilla_api::http::parse_duration;
use flotilla_feed::End;
use flotilla_types::Timestamp;
use std::time::Duration;

/// Clap ignores `requires` if the required flag conflicts with another one that is given.
const NOT_WITH_LIST: [&str; 6] = ["at", "users", "follow", "promote", "dry_run", "single"];
const NOT_WITH_FOLLOW: [&str; 6] = ["at", "users", "list", "promote", "dry_run", "single"];

#[derive(Args, Debug)]
#[command(next_help_heading = "Archives")]
pub(super) struct ArchiveOptions {
    /// Use the last point at or before this time: 2026-12-29T14:05:00Z, "10m ago", or Unix time in
    /// milliseconds [default: the last point].
    #[arg(long, value_name = "TIME", value_parser = parse_at)]
    pub(super) at: Option<At>,
    /// Only list the ranges of points. Unlike --dry-run, this reads few files, and verifies none.
    #[arg(long, conflicts_with_all = NOT_WITH_LIST)]
    pub(super) list: bool,
    /// List the points from this time on.
    #[arg(long, requires = "list", value_name = "TIME", value_parser = parse_time)]
    #[arg(conflicts_with_all = NOT_WITH_LIST)]
    pub(super) since: Option<Timestamp>,
    /// List the points up to this time.
    #[arg(long, requires = "list", value_name = "TIME", value_parser = parse_time)]
    #[arg(conflicts_with_all = NOT_WITH_LIST)]
    pub(super) until: Option<Timestamp>,
    /// If a bucket has both under this name: use the archive, not the single backup.
    #[arg(long)]
    archive: bool,
    /// Also create the users of the backup, with their tokens and passwords, and replace the limits
    /// that databases already have.
    #[arg(long, conflicts_with = "dry_run", help_heading = None)]
    pub(super) users: bool,
    /// Make the cluster a standby: keep running, and load each new point.
    #[arg(long, conflicts_with_all = NOT_WITH_FOLLOW)]
    pub(super) follow: bool,
    /// The name of the standby's archive in the cluster's status [default: its URL or path].
    #[arg(long, requires = "follow", value_parser = parse_name)]
    #[arg(conflicts_with_all = NOT_WITH_FOLLOW)]
    pub(super) name: Option<String>,
    /// Load only points that the archive has had for this long.
    #[arg(long, requires = "follow", value_name = "TIME", value_parser = parse_duration)]
    #[arg(conflicts_with_all = NOT_WITH_FOLLOW)]
    pub(super) delay: Option<Duration>,
    /// The standby reports a problem if a point is overdue by this much.
    #[arg(long, requires = "follow", value_name = "TIME", default_value = "2m")]
    #[arg(value_parser = parse_duration)]
    #[arg(conflicts_with = "list")]
    pub(super) alert_after: Duration,
    /// Load the remaining files into a standby, and open it to clients. Stop the primary first:
    /// this waits until the archive is silent, and fails if a new point arrives.
    #[arg(long, conflicts_with = "dry_run")]
    pub(super) promote: bool,
    /// Promote at once, even if the primary runs. Both clusters then accept writes.
    #[arg(long, requires = "promote")]
    #[arg(conflicts_with_all = ["follow", "dry_run", "list", "single"])]
    pub(super) force: bool,
    /// If the archive is lost: load nothing more, and open the standby at the point that it has.
    #[arg(long, requires = "promote")]
    #[arg(conflicts_with_all = ["at", "users", "follow", "dry_run", "list", "single"])]
    pub(super) without_archive: bool,
}

impl ArchiveOptions {
    pub(super) fn is_used(&self) -> bool {
        self.at.is_some() || self.follow || self.promote || self.list || self.archive
    }

    /// Adds how long before `--at` the point is.
    pub(super) fn describe(&self, what: &str, result: &(End, u64), json: bool) -> String {
        let text = describe(what, result, json);
        match self.at.map(|at| at.time.0.saturating_sub(result.0.point.0)) {
            Some(ms) if json => text.replacen('{', &format!("{{\"before_at_ms\":{ms},"), 1),
            Some(ms @ 1..) => {
                format!("{text}, {:?} before the requested time", Duration::from_millis(ms))
            }
            _ => text,
        }
    }
}
