//! `flotilla-harness RUN` prints the report of a run. It exits with 1 if the store violated a
//! guarantee or a measurement missed its target.
#![allow(clippy::disallowed_methods, reason = "needs clocks, files and processes")]

use anyhow::{Context, bail};
use flotilla_harness::options::RunContext;
use flotilla_harness::programs::flotilla_binary;
use flotilla_harness::runs::parse;
use std::process::ExitCode;
use tokio::signal::unix::{SignalKind, signal};

fn main() -> anyhow::Result<ExitCode> {
    let (run, options) = parse(std::env::args().skip(1).collect())?;
    let temporary = tempfile::Builder::new()
        .prefix("flotilla-harness-")
        .tempdir()
        .context("creating a temporary directory")?;
    let directory = options.dir.clone().unwrap_or_else(|| temporary.path().to_owned());
    std::fs::create_dir_all(&directory)
        .with_context(|| format!("creating {}", directory.display()))?;
    let binary = options.binary.clone().map_or_else(flotilla_binary, Ok)?;
    let context = RunContext { binary, directory, options };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    // After an interrupt, destructors must still remove nodes, networks and disks.
    let report = tokio::task::LocalSet::new().block_on(&runtime, async {
        let mut terminate = signal(SignalKind::terminate())?;
        tokio::select! {
            report = run.execute(&context) => report,
            _ = tokio::signal::ctrl_c() => bail!("interrupted"),
            _ = terminate.recv() => bail!("interrupted"),
        }
    })?;
    println!(
        "{}",
        if context.options.json { format!("{:#}", report.json()) } else { report.text() }
    );
    Ok(if report.is_fine() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
