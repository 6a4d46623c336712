//! `flotilla cluster leader`: moves a shard's leadership to another node.

use super::task::TaskArgs;
use crate::commands::{CommandError, print_json, print_line};
use anyhow::Context;
use clap::Args;
use flotilla_api::http::encode_segment;
use flotilla_client::{Method, Request, Response};
use flotilla_protocol::admin::LeaderTask;

#[derive(Args, Debug)]
pub(super) struct LeaderArgs {
    /// The shard's number.
    shard: String,
    /// The new leader; by default, any other node with a replica.
    #[arg(long)]
    to: Option<String>,
    #[command(flatten)]
    task: TaskArgs,
}

impl LeaderArgs {
    pub(super) async fn run(self) -> Result<(), CommandError> {
        let LeaderArgs { shard, to, task } = self;
        let path = format!("/v1/shards/{}/leader", encode_segment(shard.as_bytes()));
        let to = match to {
            // Without a name, each request would choose another node.
            None if !task.dry_run => {
                let dry_run = Request::new(Method::POST, format!("{path}?dry_run=true"));
                Some(parse(&task.target.send_with_retries(&dry_run).await?)?.to)
            }
            to => to,
        };
        let parameters =
            to.map_or_else(String::new, |to| format!("to={}", encode_segment(to.as_bytes())));
        let response = task.repeat(Method::POST, &path, &parameters, |_| ()).await?;
        if task.json {
            return print_json(&response.body);
        }
        let LeaderTask { shard, to, .. } = parse(&response)?;
        print_line(&match response.status {
            _ if task.dry_run => format!("{to} would lead {shard}"),
            202 => format!("transferring the leadership of {shard} to {to}"),
            _ => format!("{to} leads {shard}"),
        })
    }
}

fn parse(response: &Response) -> anyhow::Result<LeaderTask> {
    serde_json::from_slice(&response.body).context("invalid response")
}
