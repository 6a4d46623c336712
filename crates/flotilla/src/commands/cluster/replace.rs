//! `flotilla cluster replace`: removes a node after another one has joined.
//!
//! The new node has the fewest replicas, so the cluster moves those of the old node there.

use super::task::TaskArgs;
use crate::commands::CommandError;
use anyhow::anyhow;
use clap::Args;
use flotilla_api::http::encode_segment;
use flotilla_client::Method;

#[derive(Args, Debug)]
pub(super) struct ReplaceArgs {
    /// The node to remove, dead or alive.
    old: String,
    /// The node that takes its place. It must have joined already.
    new: String,
    #[command(flatten)]
    task: TaskArgs,
}

impl ReplaceArgs {
    pub(super) async fn run(self) -> Result<(), CommandError> {
        let ReplaceArgs { old, new, task } = self;
        if old == new {
            return Err(CommandError::Usage(format!(
                "{old} cannot replace itself: first start the new node under another name"
            )));
        }
        let status = task.target.cluster_status().await?;
        let state = |name: &str| {
            status.node(name).map(|node| &*node.state).ok_or_else(|| anyhow!("unknown node {name}"))
        };
        let old_state = state(&old)?;
        let new_state = state(&new)?;
        if !matches!(new_state, "up" | "joining") {
            return Err(anyhow!(
                "{new} is {new_state} and cannot receive replicas: start it with --join first"
            )
            .into());
        }
        let path = format!("/v1/cluster/nodes/{}", encode_segment(old.as_bytes()));
        let parameters = if old_state == "down" { "force=true" } else { "" };
        let done = format!("is removed; {new} and the other nodes have its replicas");
        task.run_node_task(Method::DELETE, &path, parameters, &done).await
    }
}
