//! `flotilla cluster drain`: moves all replicas off a node.

use super::task::TaskArgs;
use crate::commands::CommandError;
use clap::Args;
use flotilla_api::http::encode_segment;
use flotilla_client::Method;

#[derive(Args, Debug)]
pub(super) struct DrainArgs {
    /// The node's name.
    node: String,
    /// Cancel a drain or a removal in progress.
    #[arg(long)]
    undo: bool,
    #[command(flatten)]
    task: TaskArgs,
}

impl DrainArgs {
    pub(super) async fn run(self) -> Result<(), CommandError> {
        let path = format!("/v1/cluster/nodes/{}/drain", encode_segment(self.node.as_bytes()));
        let (parameters, done) = if self.undo {
            ("undo=true", "receives its share of replicas again")
        } else {
            ("", "is drained and stays in the cluster")
        };
        self.task.run_node_task(Method::POST, &path, parameters, done).await
    }
}
