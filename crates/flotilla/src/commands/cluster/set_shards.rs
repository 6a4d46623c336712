//! `flotilla cluster set-shards`: changes the minimum number of shards.

use super::migrations;
use super::task::TaskArgs;
use crate::commands::CommandError;
use clap::Args;
use flotilla_protocol::status::ClusterStatus;
use flotilla_types::SLOT_COUNT;

#[derive(Args, Debug)]
pub(super) struct SetShardsArgs {
    /// With 1, a cluster is compact while it has no more nodes than replicas: its shards merge, and
    /// one node leads them all.
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(SLOT_COUNT)))]
    count: u32,
    #[command(flatten)]
    task: TaskArgs,
}

impl SetShardsArgs {
    pub(super) async fn run(self) -> Result<(), CommandError> {
        let parameters = format!("count={}", self.count);
        migrations::run(&self.task, "/v1/cluster/set-shards", &parameters).await
    }
}

/// The minimum, and whether the cluster is compact. Earlier releases report neither.
pub(crate) fn summary(status: &ClusterStatus) -> Option<String> {
    Some(match status.shards_min {
        0 => return None,
        _ if status.compact => {
            "the cluster is compact: it keeps at least 1 shard, and one node leads all".to_owned()
        }
        1 => "the cluster keeps at least 1 shard".to_owned(),
        count => format!("the cluster keeps at least {count} shards"),
    })
}
