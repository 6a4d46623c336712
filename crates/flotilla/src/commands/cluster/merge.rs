//! `flotilla cluster merge`: merges two shards with adjacent slots.

use super::migrations;
use super::task::TaskArgs;
use crate::commands::CommandError;
use clap::Args;
use flotilla_api::http::encode_segment;

#[derive(Args, Debug)]
pub(super) struct MergeArgs {
    /// The shard's number.
    shard: String,
    /// The shard before or after it in `flotilla cluster shards`.
    neighbor: String,
    #[command(flatten)]
    task: TaskArgs,
}

impl MergeArgs {
    pub(super) async fn run(self) -> Result<(), CommandError> {
        let [shard, neighbor] = [self.shard, self.neighbor].map(|id| encode_segment(id.as_bytes()));
        migrations::run(
            &self.task,
            &format!("/v1/shards/{shard}/merge"),
            &format!("with={neighbor}"),
        )
        .await
    }
}
