//! `flotilla cluster split`: splits one shard, or all of them until there are enough.

use super::migrations;
use super::task::TaskArgs;
use crate::commands::CommandError;
use anyhow::Context;
use clap::Args;
use flotilla_api::http::encode_segment;
use flotilla_client::{Method, Request};

#[derive(Args, Debug)]
pub(super) struct SplitArgs {
    /// The shard's number.
    shard: Option<String>,
    /// The first slot of the new shard; by default, the middle one.
    #[arg(long)]
    slot: Option<u16>,
    /// Split all shards evenly, and keep at least this many. 0 removes this minimum.
    #[arg(long, conflicts_with_all = ["shard", "slot"])]
    total: Option<u32>,
    #[command(flatten)]
    task: TaskArgs,
}

impl SplitArgs {
    pub(super) async fn run(self) -> Result<(), CommandError> {
        let SplitArgs { shard, slot, total, task } = self;
        if let Some(total) = total {
            return migrations::run(&task, "/v1/cluster/split", &format!("total={total}")).await;
        }
        let shard = shard.ok_or_else(|| {
            CommandError::Usage(
                "expected a shard or --total: see `flotilla cluster shards`".to_owned(),
            )
        })?;
        let path = format!("/v1/shards/{}/split", encode_segment(shard.as_bytes()));
        let slot = match slot {
            Some(slot) => slot,
            // Without a slot, a repeated request would split the shard again.
            None => {
                let dry_run = Request::new(Method::POST, format!("{path}?dry_run=true"));
                let plan = task.target.send_with_retries(&dry_run).await?;
                migrations::parse(&plan)?
                    .migrations
                    .first()
                    .context("invalid response: no split is planned")?
                    .slots[0]
            }
        };
        migrations::run(&task, &path, &format!("slot={slot}")).await
    }
}
