//! A process of `flotilla backup --follow` or `flotilla restore --follow`, and its events.

use crate::cluster::START_TIME_MAX;
use crate::polling::poll;
use crate::{NodeProcess, spawn_bound};
use anyhow::{Context, bail};
use serde_json::Value;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, UNIX_EPOCH};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Dropping it kills the process.
#[derive(Debug)]
pub struct Follower {
    command: Command,
    process: NodeProcess,
    output: PathBuf,
    errors: PathBuf,
}

/// Unix time, which also names restore points.
pub fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

impl Follower {
    /// Adds `--json` to the command. Its output goes to two files whose paths begin with `stem`.
    pub fn start(mut command: Command, stem: &Path) -> anyhow::Result<Follower> {
        let output = stem.with_extension("output");
        let errors = stem.with_extension("errors");
        command.arg("--json").stdin(Stdio::null());
        command.stdout(File::create(&output)?).stderr(File::create(&errors)?);
        let process = NodeProcess { child: spawn_bound(&mut command)? };
        Ok(Follower { command, process, output, errors })
    }

    pub fn id(&self) -> u32 {
        self.process.id()
    }

    /// Fails if the process has ended already.
    pub fn kill(&mut self) -> anyhow::Result<()> {
        self.check_running()?;
        self.process.kill();
        Ok(())
    }

    /// The earlier events remain.
    pub fn restart(&mut self) -> anyhow::Result<()> {
        self.process = NodeProcess { child: spawn_bound(&mut self.command)? };
        Ok(())
    }

    /// The process must still run, and must exit with 0 after SIGTERM.
    pub async fn stop(&mut self) -> anyhow::Result<()> {
        self.check_running()?;
        self.process.signal(libc::SIGTERM);
        self.wait_for_success().await
    }

    pub async fn wait_for_success(&mut self) -> anyhow::Result<()> {
        if self.wait_for_exit().await?.success() { Ok(()) } else { self.check_running() }
    }

    pub async fn wait_for_exit(&mut self) -> anyhow::Result<ExitStatus> {
        let status = async || self.process.ended()?.context("the command still runs");
        poll(START_TIME_MAX, POLL_INTERVAL, status).await.with_context(|| self.errors())
    }

    pub fn check_running(&mut self) -> anyhow::Result<()> {
        let Some(status) = self.process.ended()? else { return Ok(()) };
        let arguments = Vec::from_iter(self.command.get_args());
        bail!("{arguments:?} ended ({status}): {}", self.errors())
    }

    pub fn errors(&self) -> String {
        fs::read_to_string(&self.errors).unwrap_or_default()
    }

    pub fn events(&self, name: &str) -> anyhow::Result<Vec<Value>> {
        let text = fs::read_to_string(&self.output)?;
        let lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        let mut events = lines.map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
        events.retain(|event| event["event"] == name);
        Ok(events)
    }

    /// The times of the points that it has stored or loaded.
    pub fn points(&self) -> anyhow::Result<Vec<u64>> {
        self.events("point")?.iter().map(point_ms).collect()
    }

    /// It parses only the last lines, because a long run polls it beside timed requests.
    fn first_point_after(&self, time_ms: u64) -> anyhow::Result<Option<u64>> {
        let text = fs::read_to_string(&self.output)?;
        let mut first = None;
        for line in text.split_inclusive('\n').rev().filter(|line| line.ends_with('\n')) {
            let event: Value = serde_json::from_str(line)?;
            if event["event"] != "point" {
                continue;
            }
            match point_ms(&event)? {
                point if point > time_ms => first = Some(point),
                _ => break,
            }
        }
        Ok(first)
    }

    /// Waits for a point that has all writes up to now, and returns its time.
    pub async fn catch_up(&mut self, time_max: Duration) -> anyhow::Result<u64> {
        let start_ms = now_ms();
        let probe = async || {
            if let Err(error) = self.check_running() {
                return Ok(Err(error));
            }
            let point = self.first_point_after(start_ms)?;
            let name = self.output.display();
            point.map(Ok).with_context(|| format!("{name} has no new point: {}", self.errors()))
        };
        poll(time_max, POLL_INTERVAL, probe).await?
    }
}

/// The time in an event, or in the result of a restore.
pub fn point_ms(document: &Value) -> anyhow::Result<u64> {
    document["restore_point_ms"].as_u64().with_context(|| format!("no point in {document}"))
}

/// The times in the output of `restore --dry-run --json`.
pub fn listed_points(listing: &Value) -> anyhow::Result<Vec<u64>> {
    listing["points"].as_array().context("no list of points")?.iter().map(point_ms).collect()
}
