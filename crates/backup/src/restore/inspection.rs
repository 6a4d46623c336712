//! `flotilla restore --dry-run` and `--list` of an archive: its points, gaps and damaged files.

use super::RestoreArgs;
use crate::backup::progress_bar;
use crate::points::{format_time, point_json};
use crate::store::Store;
use anyhow::anyhow;
use flotilla_console::CommandError;
use flotilla_console::output::print_line;
use flotilla_feed::archive::{Archive, Inspection, Point};
use flotilla_types::{Space, Timestamp};
use indicatif::ProgressBar;
use indicatif::{HumanBytes, HumanCount};
use serde_json::json;
use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

const PROBLEMS_MAX: usize = 20;

pub(super) async fn run(
    archive: &Archive<Store>,
    args: &RestoreArgs,
) -> Result<ExitCode, CommandError> {
    let options = &args.archive;
    let found = if options.list {
        let times =
            options.since.unwrap_or_default()..=options.until.unwrap_or(Timestamp(u64::MAX));
        if times.is_empty() {
            return Err(CommandError::Usage("--since is later than --until".to_owned()));
        }
        let bar = ProgressBar::new_spinner().with_message("listing");
        bar.enable_steady_tick(Duration::from_millis(200));
        archive.overview(times).await?
    } else {
        let bar = progress_bar(None, "verifying");
        archive.inspect(|bytes| bar.inc(bytes)).await?
    };
    let text = || format!("{}\n{}", to_text(&found), summary(&found, options.list));
    print_line(&if args.json { to_json(&found) } else { text() })?;
    let name = &archive.0.name;
    match found.problems.first() {
        Some(first) => Err(anyhow!("only the listed points can be restored: {first}").into()),
        None if found.points.is_empty() && options.until.is_some() => {
            Err(anyhow!("{name} has no restore point before --until").into())
        }
        None if found.points.is_empty() => Err(anyhow!("{name} has no restore point").into()),
        None => Ok(ExitCode::SUCCESS),
    }
}

fn to_json(found: &Inspection) -> String {
    let gaps = found.gaps.iter().map(|[from, to]| json!({"from_ms": from.0, "to_ms": to.0}));
    let document = json!({
        "points": Vec::from_iter(found.points.iter().map(point_json)),
        "gaps": Vec::from_iter(gaps),
        "problems": Vec::from_iter(found.problems.iter().map(ToString::to_string)),
        "files": found.files,
        "unread_files": found.unread_files,
        "bytes": found.bytes,
    });
    document.to_string()
}

/// The files of the last points before most keys vanish: the reader is probably looking for one of
/// these. `FLUSHALL` is not atomic, so the decline can take several points.
fn peaks(points: &[Point], keys_min: u64, keys_of: impl Fn(&Point) -> u64) -> Vec<u64> {
    let has_halved =
        |from, to| keys_of(from) >= keys_min && keys_of(to) < keys_of(from).div_ceil(2);
    let declines = points.chunk_by(|before, after| keys_of(after) <= keys_of(before));
    let mut files: Vec<u64> = declines
        .filter(|decline| has_halved(&decline[0], &decline[decline.len() - 1]))
        .filter_map(|decline| decline.iter().rfind(|point| keys_of(point) == keys_of(&decline[0])))
        .map(|point| point.file)
        .collect();
    // Writers can interrupt the decline, so the highest point before it counts too.
    let Some(mut top) = points.first() else { return files };
    for point in points {
        files.extend(has_halved(top, point).then_some(top.file));
        if has_halved(top, point) || keys_of(point) >= keys_of(top) {
            top = point;
        }
    }
    files
}

/// The total, and its parts if the archive has several databases.
fn describe_keys(point: &Point, databases: &[Space]) -> String {
    let total = HumanCount(point.keys);
    if databases.len() < 2 || point.keys_by_database.is_none() {
        return total.to_string();
    }
    let part = |one: &Space| format!("db {}: {}", one.number(), HumanCount(point.keys_of(*one)));
    format!("{total} ({})", Vec::from_iter(databases.iter().map(part)).join("; "))
}

/// A day has thousands of points, so a line shows a range of them.
fn to_text(found: &Inspection) -> String {
    let is_gap = |before: &Point, after: &Point| found.gaps.contains(&[before.time, after.time]);
    let has_keys = |one: &Space| found.points.iter().any(|point| point.keys_of(*one) > 0);
    let databases = Vec::from_iter(Space::databases().filter(has_keys));
    let mut ends = BTreeSet::from_iter(peaks(&found.points, 1, |point| point.keys));
    for database in &databases {
        ends.extend(peaks(&found.points, Point::NOTABLE_KEYS_MIN, |point| {
            point.keys_of(*database)
        }));
    }
    let ranges = found.points.chunk_by(|before, after| {
        !is_gap(before, after) && !ends.contains(&before.file) && !before.differs_greatly(*after)
    });
    let mut lines = vec![format!("{:24}  {:24}  {:>7}  KEYS AT THE END", "FROM", "TO", "POINTS")];
    let mut previous = None;
    for range in ranges {
        let first = &range[0];
        let last = &range[range.len() - 1];
        let from = format_time(first.time);
        if let Some(previous) = previous.replace(last)
            && is_gap(previous, first)
        {
            lines.push(format!("{}  {from}  {:>7}", format_time(previous.time), "gap"));
        }
        let to = format_time(last.time);
        let count = match found.unread_files {
            0 => range.len().to_string(),
            _ => format!("~{}", last.file - first.file + 1),
        };
        lines.push(format!("{from}  {to}  {count:>7}  {}", describe_keys(last, &databases)));
    }
    lines.extend(found.problems.iter().take(PROBLEMS_MAX).map(ToString::to_string));
    if found.problems.len() > PROBLEMS_MAX {
        lines.push(format!("--json lists all {} problems", found.problems.len()));
    }
    lines.join("\n")
}

fn summary(found: &Inspection, is_overview: bool) -> String {
    let files = HumanCount(found.files);
    match found.unread_files {
        _ if !is_overview => format!("intact files: {files} ({})", HumanBytes(found.bytes)),
        0 => "not verified: use --dry-run with --at for that".to_owned(),
        unread => format!(
            "sampled {files} of {} files, and verified none; a short event may be missing, so \
             look closer with --since and --until",
            HumanCount(found.files + unread)
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_ends_before_a_slow_flush_begins() {
        let point = |(file, keys)| Point {
            file,
            keys,
            time: Default::default(),
            base: Default::default(),
            keys_by_database: None,
        };
        let points = (1..).zip([90, 85, 100, 100, 80, 81, 60, 40, 0, 5]).map(point).collect();
        let text = to_text(&Inspection { points, ..Inspection::default() });
        assert!(text.lines().nth(1).unwrap().ends_with(" 4  100"), "{text}");
    }
}
