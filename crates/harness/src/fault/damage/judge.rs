//! Compares the output of `flotilla check` with the damage.

use super::inflict::{Damage, Kind, Target};
use anyhow::{Context, ensure};
use flotilla_local_cluster::flotilla_command;
use flotilla_protocol::request::Formats;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// How `flotilla check` handled a damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Detection {
    Found,
    /// Reported as an unfinished last write.
    Noted,
    /// In space that is not used.
    Unused,
    /// The marker has no checksum, and is now a valid one of an earlier format level.
    EarlierLevel,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Checked {
    pub(super) files: Vec<Target>,
    pub(super) findings: Vec<Finding>,
}

#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
pub(super) struct Finding {
    kind: String,
    file: PathBuf,
    from: u64,
    to: u64,
    what: String,
}

pub(super) fn check(binary: &Path, directory: &Path) -> anyhow::Result<Checked> {
    let output =
        flotilla_command(binary).args(["check", "--json", "--data-dir"]).arg(directory).output()?;
    let text = String::from_utf8(output.stdout)?;
    let mut checked = Checked::default();
    for line in text.lines() {
        let value: serde_json::Value = serde_json::from_str(line)
            .with_context(|| format!("parsing a line of flotilla check: {line}"))?;
        match value["kind"].as_str() {
            Some("file") => checked.files.push(serde_json::from_value(value)?),
            Some("damage" | "note" | "unreadable") => {
                checked.findings.push(serde_json::from_value(value)?)
            }
            _ => {}
        }
    }
    let has_damage = checked.findings.iter().any(|finding| finding.kind != "note");
    let errors = String::from_utf8_lossy(&output.stderr);
    let is_expected = output.status.code() == Some(i32::from(has_damage)) && errors.is_empty();
    ensure!(is_expected, "flotilla check ended with {} and printed: {text}{errors}", output.status);
    Ok(checked)
}

impl Checked {
    pub(super) fn damaged_files(&self) -> Vec<&Path> {
        self.findings.iter().map(|finding| finding.file.as_path()).collect()
    }
}

/// Returns `None` if the check missed the damage.
pub(super) fn judge(damage: &Damage, before: &Checked, after: &Checked) -> Option<Detection> {
    let Target { file, bytes_used, .. } = &damage.target;
    let is_truncation = damage.kind == Kind::Truncate;
    let is_log = file.extension().is_some_and(|extension| extension == "log");
    // If the store cannot be opened, the finding names its directory.
    let is_about = |finding: &&&Finding| match finding.file == *file {
        true => finding.from <= damage.offset || is_truncation,
        false => file.starts_with(&finding.file),
    };
    let new: Vec<&Finding> =
        after.findings.iter().filter(|finding| !before.findings.contains(finding)).collect();
    let has = |kind: &str| new.iter().filter(is_about).any(|finding| finding.kind == kind);
    // With another digit, the marker is that of another release.
    if has("damage") || (has("unreadable") && file.ends_with("flotilla-data")) {
        return Some(Detection::Found);
    }
    if file.ends_with("flotilla-data")
        && let Ok(text) = std::fs::read_to_string(file)
        && (1..Formats::SUPPORTED.max).any(|level| text == marker(level))
    {
        return Some(Detection::EarlierLevel);
    }
    if has("note") {
        // The checksums of its sectors tell damage of the log from an unfinished write.
        return (!is_log).then_some(Detection::Noted);
    }
    (damage.offset >= *bytes_used).then_some(Detection::Unused)
}

/// Writes the marker file again, as `flotilla check` advises. No other node has its content.
pub(super) fn repair_marker(directory: &Path) -> anyhow::Result<()> {
    std::fs::write(directory.join("flotilla-data"), marker(Formats::SUPPORTED.max))
        .context("writing the marker file")
}

fn marker(level: u32) -> String {
    format!("flotilla data-dir, format {level}\n")
}
