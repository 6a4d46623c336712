//! `flotilla cluster set-shards`: changes the minimum number of shards.

use super::migrations;
use super::task::TaskArgs;
use crate::commands::{CommandError, print_line};
use anyhow::anyhow;
use clap::Args;
use flotilla_client::{Method, Request, Response};
use flotilla_protocol::status::ClusterStatus;
use flotilla_types::SLOT_COUNT;

const PATH: &str = "/v1/cluster/set-shards";

#[derive(Args, Debug)]
pub(super) struct SetShardsArgs {
    /// The new minimum, from 1 to 16384. With 1, a cluster is compact while each node has all data:
    /// its shards merge, and one node leads them all.
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(SLOT_COUNT)))]
    count: u32,
    #[command(flatten)]
    task: TaskArgs,
}

impl SetShardsArgs {
    pub(super) async fn run(self) -> Result<(), CommandError> {
        migrations::follow(&self.task, async |show| self.wait(show).await).await?;
        if self.task.json {
            return Ok(());
        }
        let verb = if self.task.dry_run { "would be" } else { "is now" };
        print_line(&format!("its minimum {verb} {}", self.count))
    }

    async fn wait(
        &self,
        show: &mut dyn FnMut(&Response),
    ) -> Result<Option<Response>, CommandError> {
        let TaskArgs { dry_run, no_wait, .. } = self.task;
        let count = self.count;
        let request = Request::new(Method::POST, format!("{PATH}?count={count}&dry_run={dry_run}"));
        // Repeating the request itself would undo the later choice of another operator.
        let poll = format!("count={count}&dry_run=true");
        loop {
            let response = self.task.target.send_with_retries(&request).await?;
            if response.status != 202 || dry_run || no_wait {
                return Ok(Some(response));
            }
            show(&response);
            let last = self.task.repeat_until_interrupted(Method::POST, PATH, &poll, &mut *show);
            let Some(last) = last.await? else { return Ok(None) };
            let task = migrations::parse(&last)?;
            if task.shards_min != count {
                let other = task.shards_min;
                return Err(anyhow!("another command has changed the minimum to {other}").into());
            }
            // Otherwise a shard has split meanwhile, and the request must cover the new one too.
            if task.migrations.is_empty() && task.shards_total == task.shards_planned {
                return Ok(Some(last));
            }
        }
    }
}

/// The minimum, and whether the cluster is compact.
pub(crate) fn summary(status: &ClusterStatus) -> String {
    let leaders = status.members().filter(|node| node.leaders > 0);
    let leaders = Vec::from_iter(leaders.map(|node| node.name.as_str()));
    match (status.shards_min, &leaders[..]) {
        (_, []) if status.compact => "the cluster is compact, but no node leads now".to_owned(),
        (_, [name]) if status.compact => format!("the cluster is compact: {name} is its leader"),
        _ if status.compact => "the cluster is compact: its leaders are gathering".to_owned(),
        (1, _) => "the cluster keeps at least 1 shard, and is not compact".to_owned(),
        (count, _) => format!("the cluster keeps at least {count} shards"),
    }
}
