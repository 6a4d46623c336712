//! The flags of a continuous backup.

use crate::record::parse_name;
use clap::Args;
use flotilla_api::http::parse_duration;
use flotilla_feed::Backup;
use flotilla_types::ByteSize;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Args, Debug)]
#[command(next_help_heading = "Continuous backup")]
pub(crate) struct FollowOptions {
    /// Keep running, and add restore points to an archive.
    #[arg(long, group = "recorded")]
    pub(crate) follow: bool,
    /// The time between restore points, from 100ms to 1h.
    #[arg(long, requires = "follow", value_name = "TIME", default_value = "10s")]
    #[arg(value_parser = parse_interval)]
    pub(crate) interval: Duration,
    /// How often to store all keys again, at least. A restore loads the changes since then.
    #[arg(long, requires = "follow", value_name = "TIME", default_value = "1d")]
    #[arg(value_parser = parse_positive)]
    pub(crate) base_every: Duration,
    /// Delete the files that only older points need, such as 14d [default: delete nothing].
    #[arg(long, requires = "follow", value_name = "TIME", value_parser = parse_positive)]
    pub(crate) keep: Option<Duration>,
    /// The cluster reports a problem if a point is overdue by this much.
    #[arg(long, requires = "follow", value_name = "TIME", default_value = "2m")]
    #[arg(value_parser = parse_duration)]
    pub(crate) alert_after: Duration,
    /// Where files wait while the target is slow or down [default: $TMPDIR, or /tmp].
    #[arg(long, requires = "follow", value_name = "DIR")]
    pub(crate) spool_dir: Option<PathBuf>,
    /// How much may wait there.
    #[arg(long, requires = "follow", value_name = "SIZE", default_value = "1GiB")]
    pub(crate) spool_bytes: ByteSize,
    /// Accept a store without If-None-Match, where a second writer can damage the archive.
    #[arg(long, requires = "follow")]
    pub(crate) allow_unconditional_writes: bool,
    /// How many files each check opens in turn [default: 16 in S3, all in a directory].
    #[arg(long, requires = "follow", value_name = "COUNT")]
    #[arg(conflicts_with_all = ["new_base", "unfollow"])]
    pub(crate) check_files: Option<usize>,
    /// The name of the archive in the cluster's status [default: its URL or path].
    #[arg(long, requires = "recorded", value_parser = parse_name)]
    pub(crate) name: Option<String>,
    /// Only ask the running backup of this archive for a base, and wait for it.
    #[arg(long, conflicts_with_all = ["recorded", "keep", "name", "interval", "base_every"])]
    pub(crate) new_base: bool,
    /// Only tell the cluster that a continuous backup has ended, so that it raises no alert.
    /// Without FILE or --name, all have ended.
    #[arg(long, group = "recorded")]
    pub(crate) unfollow: bool,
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
