//! `flotilla cluster remove`: removes a node.

use super::task::TaskArgs;
use crate::commands::CommandError;
use clap::Args;
use flotilla_api::http::encode_segment;
use flotilla_client::Method;

#[derive(Args, Debug)]
pub(super) struct RemoveArgs {
    /// The node's name.
    node: String,
    /// The node is dead and never comes back: remove it at once and replace its replicas.
    #[arg(long, conflicts_with = "allow_degraded")]
    force: bool,
    /// Accept fewer replicas than desired, such as to shrink from three nodes to two or one. No
    /// data is lost.
    #[arg(long)]
    allow_degraded: bool,
    #[command(flatten)]
    task: TaskArgs,
}

impl RemoveArgs {
    pub(super) async fn run(self) -> Result<(), CommandError> {
        let path = format!("/v1/cluster/nodes/{}", encode_segment(self.node.as_bytes()));
        let (parameters, done) = match (self.force, self.allow_degraded) {
            (true, _) => (
                "force=true",
                "is removed; its replicas are created again if there are enough nodes. Start a \
                 node on its machine only with --join, or it creates a second cluster",
            ),
            (false, true) => {
                ("allow_degraded=true", "is removed: its data directory can be deleted")
            }
            (false, false) => ("", "is removed: its data directory can be deleted"),
        };
        self.task.run_node_task(Method::DELETE, &path, parameters, done).await
    }
}
