//! Runs the programs in `crates/harness/apps`, which use real Redis libraries.

use crate::options::RunContext;
use anyhow::{Context, ensure};
use flotilla_local_cluster::polling::wait_for;
use flotilla_local_cluster::spawn_bound;
use rustix::process::{Pid, Signal, kill_process_group};
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

const ERROR_LINES_MAX: usize = 30;

/// Killed with its children when dropped.
pub struct App {
    process: Child,
    output: PathBuf,
    errors: PathBuf,
}

impl App {
    /// `line` is a file and its arguments. The program gets the servers in `REDIS_URL`, separated
    /// by commas, and the directory of the run in `RUN_DIRECTORY`.
    pub fn start(context: &RunContext, line: &str, servers: &[SocketAddr]) -> anyhow::Result<App> {
        let urls: Vec<_> = servers.iter().map(|server| format!("redis://{server}")).collect();
        App::start_with(context, line, &[("REDIS_URL", urls.join(","))])
    }

    /// The same with other variables instead of `REDIS_URL`.
    pub fn start_with(
        context: &RunContext,
        line: &str,
        variables: &[(&str, String)],
    ) -> anyhow::Result<App> {
        let apps = match &context.options.apps {
            Some(directory) => std::path::absolute(directory)?,
            None => Path::new(env!("CARGO_MANIFEST_DIR")).join("apps"),
        };
        ensure!(apps.join("node_modules").exists(), "run {}/install first", apps.display());
        let words: Vec<&str> = line.split(' ').collect();
        let mut command = match words[0].rsplit('.').next() {
            Some("py") if words[0].starts_with("search/") => {
                Command::new(apps.join("search/.venv/bin/python"))
            }
            Some("py") => Command::new(apps.join(".venv/bin/python")),
            Some("rb") => Command::new("ruby"),
            _ => Command::new("node"),
        };
        let name = line.replace(['/', ' '], "-");
        let output = context.directory.join(format!("{name}.output"));
        let errors = context.directory.join(format!("{name}.errors"));
        command.args(words).current_dir(apps).envs(variables.iter().cloned());
        command.env("RUN_DIRECTORY", std::path::absolute(&context.directory)?);
        command.stdin(Stdio::piped()).stdout(File::create(&output)?).stderr(File::create(&errors)?);
        let process = spawn_bound(&mut command).with_context(|| format!("starting {line}"))?;
        Ok(App { process, output, errors })
    }

    pub fn close_input(&mut self) {
        self.process.stdin = None;
    }

    pub fn has_ended(&mut self) -> bool {
        !matches!(self.process.try_wait(), Ok(None))
    }

    /// The complete lines that the program has printed.
    pub fn output(&self) -> anyhow::Result<String> {
        let mut text = fs::read_to_string(&self.output)?;
        text.truncate(text.rfind('\n').unwrap_or(0));
        Ok(text)
    }

    pub fn last_errors(&self) -> String {
        let text = fs::read_to_string(&self.errors).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(ERROR_LINES_MAX)..].join("\n")
    }

    /// Waits until the program has succeeded. Returns its last line.
    pub async fn finish(mut self, time_max: Duration) -> anyhow::Result<String> {
        let ended = wait_for("the end of the program", time_max, async || self.has_ended()).await;
        ended.with_context(|| self.last_errors())?;
        let status = self.process.wait()?;
        ensure!(status.success(), "{status}\n{}", self.last_errors());
        Ok(self.output()?.lines().last().context("the program printed no result")?.to_owned())
    }
}

impl Drop for App {
    fn drop(&mut self) {
        if !self.has_ended() {
            // Our child leads the group, and keeps its id until we wait for it.
            let _ = kill_process_group(Pid::from_child(&self.process), Signal::KILL);
            let _ = self.process.wait();
        }
    }
}
