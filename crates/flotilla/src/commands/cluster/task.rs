//! Tasks that the cluster performs for an operator, such as draining a node.
//!
//! A command repeats its request until the task is done, and shows the progress on a terminal. If
//! the command is interrupted, the cluster continues the task.

use crate::commands::{CommandError, Target, print_json, print_line, print_text};
use anyhow::Context;
use clap::Args;
use flotilla_client::{ClientError, Method, Request, Response, Retry};
use flotilla_console::output::warn;
use flotilla_console::resume::interruption;
use flotilla_protocol::admin::{NodeTask, PlannedChange};
use indicatif::{HumanBytes, HumanDuration, ProgressBar, ProgressDrawTarget, ProgressStyle};
use std::io::IsTerminal;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Limits the time without a response after the cluster has accepted the task.
const SILENCE_TIME_MAX: Duration = Duration::from_secs(30);

#[derive(Args, Debug)]
pub(super) struct TaskArgs {
    /// Show what would happen and change nothing.
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Return at once and let the cluster finish the task.
    #[arg(long)]
    pub(super) no_wait: bool,
    /// Print the JSON of the HTTP API.
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    pub(super) target: Target,
}

impl TaskArgs {
    /// Drains or removes a node. `done` completes the sentence that starts with the name of the
    /// node.
    pub(super) async fn run_node_task(
        self,
        method: Method,
        path: &str,
        parameters: &str,
        done: &str,
    ) -> Result<(), CommandError> {
        let mut progress = Progress::new(self.progress_bar("{bar:40} {pos}/{len} replicas  {msg}"));
        let response = self
            .repeat_until_interrupted(method, path, parameters, |response| progress.show(response))
            .await;
        progress.bar.finish_and_clear();
        let response = response?.context(
            "interrupted: the cluster continues; run the command again to see the progress",
        )?;
        if self.json {
            return print_json(&response.body);
        }
        let task: NodeTask = serde_json::from_slice(&response.body).context("invalid response")?;
        for warning in task.warnings.iter().filter(|warning| !progress.warnings.contains(warning)) {
            warn(warning);
        }
        if self.dry_run {
            return print_text(&plan_text(&task.plan.unwrap_or_default()));
        }
        print_line(&match response.status {
            202 => format!(
                "{} {}: {} replicas left; run the command again to see the progress",
                task.state, task.node, task.replicas_left
            ),
            _ => format!("{} {done}", task.node),
        })
    }

    /// It is only visible on a terminal.
    pub(super) fn progress_bar(&self, template: &str) -> ProgressBar {
        let is_visible = !self.json && !self.dry_run && std::io::stderr().is_terminal();
        let target =
            if is_visible { ProgressDrawTarget::stderr() } else { ProgressDrawTarget::hidden() };
        ProgressBar::with_draw_target(Some(0), target)
            .with_style(ProgressStyle::with_template(template).expect("a valid template"))
    }

    /// Like [`TaskArgs::repeat`], but returns `None` after Ctrl-C.
    pub(super) async fn repeat_until_interrupted(
        &self,
        method: Method,
        path: &str,
        parameters: &str,
        show: impl FnMut(&Response),
    ) -> Result<Option<Response>, CommandError> {
        let interruption = interruption()?;
        tokio::select! {
            biased;
            () = interruption.notified() => Ok(None),
            response = self.repeat(method, path, parameters, show) => Ok(Some(response?)),
        }
    }

    /// Sends the request once, or until the response is not 202. Calls `show` with each 202.
    pub(super) async fn repeat(
        &self,
        method: Method,
        path: &str,
        parameters: &str,
        mut show: impl FnMut(&Response),
    ) -> Result<Response, ClientError> {
        let dry_run = if self.dry_run { "dry_run=true&" } else { "" };
        let request = Request::new(method, format!("{path}?{dry_run}{parameters}"));
        // The request names the desired state, so repeating it is safe.
        let mut response = self.target.send_with_retries(&request).await?;
        while response.status == 202 && !self.no_wait && !self.dry_run {
            show(&response);
            tokio::time::sleep(POLL_INTERVAL).await;
            let retry = Retry::new(SILENCE_TIME_MAX);
            response = retry.send(&self.target.client(), &request).await?.into_success()?;
        }
        Ok(response)
    }
}

/// The result of a dry run.
pub(super) fn plan_text(plan: &[PlannedChange]) -> String {
    let bytes: u64 = plan.iter().map(|planned| planned.bytes).sum();
    let mut text = match plan.len() {
        0 => "nothing would move\n".to_owned(),
        count => format!("{count} changes, about {} to copy:\n", HumanBytes(bytes)),
    };
    for planned in plan {
        let group = planned.shard.map_or_else(|| "control".to_owned(), |shard| shard.to_string());
        let steps = [("add", &planned.to), ("remove", &planned.from)];
        let steps = steps.iter().filter(|(_, nodes)| !nodes.is_empty());
        let steps =
            Vec::from_iter(steps.map(|(verb, nodes)| format!("{verb} {}", nodes.join(", "))));
        text += &format!("{group:>7}  {}  {}\n", steps.join("; "), HumanBytes(planned.bytes));
    }
    text
}

/// The progress bar of a node task.
struct Progress {
    bar: ProgressBar,
    /// When `replicas_max` was seen.
    start: Instant,
    replicas_max: u64,
    /// The warnings that were printed.
    warnings: Vec<String>,
}

impl Progress {
    fn new(bar: ProgressBar) -> Progress {
        Progress { bar, start: Instant::now(), replicas_max: 0, warnings: Vec::new() }
    }

    fn show(&mut self, response: &Response) {
        let Ok(task) = serde_json::from_slice::<NodeTask>(&response.body) else { return };
        if task.replicas_left > self.replicas_max {
            self.replicas_max = task.replicas_left;
            self.start = Instant::now();
        }
        for warning in &task.warnings {
            if !self.warnings.contains(warning) {
                self.bar.suspend(|| warn(warning));
                self.warnings.push(warning.clone());
            }
        }
        let moved = self.replicas_max - task.replicas_left;
        self.bar.set_length(self.replicas_max);
        self.bar.set_position(moved);
        let time_left = self
            .start
            .elapsed()
            .checked_div(moved as u32)
            .map(|each| each * task.replicas_left as u32);
        let time_left =
            time_left.map_or_else(String::new, |time| format!(", {} left", HumanDuration(time)));
        self.bar.set_message(format!("{}{time_left}", HumanBytes(task.bytes_left)));
    }
}
