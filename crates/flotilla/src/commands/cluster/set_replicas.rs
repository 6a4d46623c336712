//! `flotilla cluster set-replicas`: changes the number of replicas of each shard.

use super::task::{TaskArgs, plan_text};
use crate::commands::{CommandError, print_json, print_line, print_text};
use anyhow::{Context, anyhow};
use clap::Args;
use flotilla_client::{Method, Request, Response};
use flotilla_console::output::warn;
use flotilla_console::question::{can_ask, confirm};
use flotilla_protocol::admin::{REPLICA_COUNTS, ReplicasTask};
use std::collections::BTreeSet;

const PATH: &str = "/v1/cluster/set-replicas";

#[derive(Args, Debug)]
pub(super) struct SetReplicasArgs {
    /// 1, 3, 5 or 7. Three replicas survive the loss of one node, and five the loss of two.
    #[arg(value_parser = parse_count)]
    count: u32,
    /// Do not ask before the number is lowered.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    task: TaskArgs,
}

fn parse_count(text: &str) -> Result<u32, &'static str> {
    let count = text.parse().ok().filter(|count| REPLICA_COUNTS.contains(count));
    count.ok_or("expected 1, 3, 5 or 7")
}

impl SetReplicasArgs {
    pub(super) async fn run(self) -> Result<(), CommandError> {
        let force = self.yes || self.ask_if_lower().await?;
        let TaskArgs { dry_run, no_wait, .. } = self.task;
        let target = format!("{PATH}?count={}&force={force}&dry_run={dry_run}", self.count);
        let mut response =
            self.task.target.send_with_retries(&Request::new(Method::POST, target)).await?;
        let bar = self.task.progress_bar("{bar:40} {pos}/{len} groups");
        let mut printed = BTreeSet::new();
        let mut show = |response: &Response| {
            let Ok(task) = serde_json::from_slice::<ReplicasTask>(&response.body) else { return };
            for warning in task.warnings.iter().filter(|one| printed.insert(one.to_string())) {
                bar.suspend(|| warn(warning));
            }
            let total = bar.length().unwrap_or(0).max(task.groups_left);
            bar.set_length(total);
            bar.set_position(total - task.groups_left);
        };
        if response.status == 202 && !dry_run && !no_wait {
            // Repeating the request itself would undo the later choice of another operator.
            let poll = format!("count={}&dry_run=true", self.count);
            let last =
                self.task.repeat_until_interrupted(Method::POST, PATH, &poll, &mut show).await;
            bar.finish_and_clear();
            response = last?.context(
                "interrupted: the cluster continues; run the command again to see the progress",
            )?;
        }
        let task: ReplicasTask =
            serde_json::from_slice(&response.body).context("invalid response")?;
        if task.plan.is_some() && !dry_run {
            return Err(anyhow!("another command has changed the number of replicas again").into());
        }
        if self.task.json {
            return print_json(&response.body);
        }
        bar.finish_and_clear();
        show(&response);
        match task.plan {
            Some(plan) => {
                let lost = plan.iter().map(|one| one.from.len().saturating_sub(one.to.len()));
                if let count @ 1.. = lost.sum::<usize>() {
                    print_line(&format!("replicas that would be deleted: {count}"))?;
                }
                print_text(&plan_text(&plan))
            }
            None => print_line(&summary(&task)),
        }
    }

    /// Returns whether the user has agreed. Without a terminal, the cluster refuses instead.
    async fn ask_if_lower(&self) -> anyhow::Result<bool> {
        if self.task.dry_run || !can_ask() {
            return Ok(false);
        }
        let present = self.task.target.cluster_status().await?.replicas_desired;
        if self.count >= present {
            return Ok(false);
        }
        let effect = match self.count / 2 {
            0 => "the loss of any disk then loses keys".to_owned(),
            losses => format!("the failure of {} nodes can then stop shards", losses + 1),
        };
        confirm(&format!("this deletes copies of all keys, and {effect}"))?;
        Ok(true)
    }
}

fn summary(task: &ReplicasTask) -> String {
    match *task {
        ReplicasTask { groups_left: left @ 1.., .. } => {
            format!("groups left to change: {left}; run the command again to see the progress")
        }
        ReplicasTask { replicas_wanted: 1, .. } => "each shard has 1 replica".to_owned(),
        ReplicasTask { replicas_wanted: wanted, replicas_possible: count, .. }
            if count < wanted =>
        {
            format!("each shard has {count} of {wanted} replicas, and gets the rest as nodes join")
        }
        ReplicasTask { replicas_wanted: count, .. } => format!("each shard has {count} replicas"),
    }
}
