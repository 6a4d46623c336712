//! Other programs: the `flotilla` binary, and commands that need root.

use anyhow::{Context, ensure};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The `flotilla` binary of the same build profile, or the one that `FLOTILLA_BINARY` names.
pub fn flotilla_binary() -> anyhow::Result<PathBuf> {
    if let Some(path) = std::env::var_os("FLOTILLA_BINARY") {
        return Ok(path.into());
    }
    let this = std::env::current_exe().context("finding this program")?;
    let directory = profile_directory(&this).context("the program has no directory")?;
    // There, `cargo test --workspace` has just built it. Cargo would build it again with other
    // features.
    if std::env::var_os("CI").is_none() {
        build(directory)?;
    }
    let binary = directory.join("flotilla");
    ensure!(binary.is_file(), "{} does not exist: run cargo build -p flotilla", binary.display());
    Ok(binary)
}

/// A test is in `PROFILE/build/PACKAGE/HASH/out`, and the harness itself in `PROFILE`.
fn profile_directory(program: &Path) -> Option<&Path> {
    let directory = program.parent()?;
    match directory.ancestors().nth(3) {
        Some(build) if directory.ends_with("out") && build.ends_with("build") => build.parent(),
        _ => Some(directory),
    }
}

/// Cargo knows whether the binary is current. On a machine without Cargo, the existing binary is
/// used.
fn build(directory: &Path) -> anyhow::Result<()> {
    let target = directory.parent().context("a build directory is in target")?;
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command
        .args(["build", "--quiet", "--workspace", "--bin", "flotilla", "--target-dir"])
        .arg(target);
    if !directory.ends_with("debug") {
        command.arg("--profile").args(directory.file_name());
    }
    if let Ok(status) = command.current_dir(env!("CARGO_MANIFEST_DIR")).status() {
        ensure!(status.success(), "building flotilla failed");
    }
    Ok(())
}

/// Runs a command that must succeed.
pub fn run(program: &str, arguments: &[&str]) -> anyhow::Result<()> {
    output(program, arguments).map(drop)
}

/// Runs a command that must succeed, and returns its trimmed output.
pub fn output(program: &str, arguments: &[&str]) -> anyhow::Result<String> {
    let output = Command::new(program)
        .args(arguments)
        .output()
        .with_context(|| format!("running {program}"))?;
    ensure!(
        output.status.success(),
        "{program} {}: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Compiles a C library that replaces functions of libc (`LD_PRELOAD`).
pub fn compile_library(directory: &Path, name: &str, source: &str) -> anyhow::Result<PathBuf> {
    let (file, library) =
        (directory.join(format!("{name}.c")), directory.join(format!("{name}.so")));
    std::fs::write(&file, source)?;
    run("cc", &["-shared", "-fPIC", "-o", &library.to_string_lossy(), &file.to_string_lossy()])?;
    Ok(library)
}
