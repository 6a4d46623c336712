//! Builds the earlier releases from the Git history, and tests upgrades from their real binaries.

use anyhow::{Context, Result, ensure};
use std::fs;
use std::path::Path;
use std::process::Command;

/// One commit for each set of formats: 0.1, and 0.2.0 to 0.7.0.
const RELEASES: [&str; 7] =
    ["29d5a4b", "438c30b", "36f85de", "b2853739", "b3ed19fe", "b6ecd648", "08267bd4"];

/// `filter` selects tests by the start of their path.
pub(crate) fn run(filter: &str) -> Result<()> {
    let root =
        Path::new(env!("CARGO_MANIFEST_DIR")).parent().context("xtask is in the workspace")?;
    let releases = root.join("target/releases");
    for commit in RELEASES {
        build(root, commit, &releases.join(commit))?;
    }
    execute(
        Command::new("cargo")
            .args(["test", "--workspace", "--test", "end_to_end"])
            .arg(format!("earlier_binaries::{filter}"))
            // One test only waits for scrubs, and the others mostly wait for disks and elections.
            .args(["--", "--ignored", "--nocapture", "--test-threads=5"])
            .env("EARLIER_RELEASES", releases),
    )
}

/// Puts the source of a commit and its binary into `dir`.
fn build(root: &Path, commit: &str, dir: &Path) -> Result<()> {
    if dir.join("flotilla").exists() {
        return Ok(());
    }
    fs::create_dir_all(dir)?;
    let archive = dir.with_extension("tar");
    execute(Command::new("git").args(["archive", commit, "-o"]).arg(&archive).current_dir(root))?;
    execute(Command::new("tar").arg("-xf").arg(&archive).current_dir(dir))?;
    execute(
        Command::new("cargo")
            .args(["build", "--locked", "--target-dir", "target"])
            .current_dir(dir),
    )?;
    fs::rename(dir.join("target/debug/flotilla"), dir.join("flotilla"))?;
    Ok(fs::remove_dir_all(dir.join("target"))?)
}

fn execute(command: &mut Command) -> Result<()> {
    let status = command.status().with_context(|| format!("cannot run {command:?}"))?;
    ensure!(status.success(), "{command:?} failed");
    Ok(())
}
