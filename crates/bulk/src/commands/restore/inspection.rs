//! `flotilla restore --dry-run` of an archive: its points, gaps and damaged files.

use crate::CommandError;
use crate::commands::backup::points::{format_time, point_json};
use crate::commands::backup::progress_bar;
use crate::output::print_line;
use crate::store::Store;
use anyhow::anyhow;
use flotilla_feed::archive::{Archive, Inspection, Point};
use indicatif::{HumanBytes, HumanCount};
use serde_json::json;
use std::process::ExitCode;

pub(super) async fn run(archive: &Archive<Store>, json: bool) -> Result<ExitCode, CommandError> {
    let bar = progress_bar(None, "verifying");
    let found = archive.inspect(|bytes| bar.inc(bytes)).await?;
    drop(bar);
    print_line(&if json { to_json(&found) } else { to_text(&found) })?;
    let name = &archive.0.name;
    match found.problems.first() {
        Some(first) => Err(anyhow!("only the listed points can be restored: {first}").into()),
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
        "bytes": found.bytes,
    });
    document.to_string()
}

/// A day has thousands of points, so a line shows a range of them. A range also ends where most
/// keys vanish: the reader is probably looking for that moment.
fn to_text(found: &Inspection) -> String {
    let is_gap = |before: &Point, after: &Point| found.gaps.contains(&[before.time, after.time]);
    let ranges = found
        .points
        .chunk_by(|before, after| !is_gap(before, after) && after.keys >= before.keys.div_ceil(2));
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
        lines.push(format!("{from}  {to}  {:>7}  {}", range.len(), HumanCount(last.keys)));
    }
    lines.extend(found.problems.iter().map(ToString::to_string));
    lines.push(format!("intact files: {} ({})", HumanCount(found.files), HumanBytes(found.bytes)));
    lines.join("\n")
}
