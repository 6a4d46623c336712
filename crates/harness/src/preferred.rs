//! Makes one node the preferred leader of all its shards.

use anyhow::Context;
use flotilla_local_cluster::cluster::Cluster;
use flotilla_protocol::status::{ClusterStatus, ShardStatus};
use std::time::Duration;

pub async fn gather_leaders(
    cluster: &Cluster,
    node: usize,
    time_max: Duration,
) -> anyhow::Result<()> {
    let name = cluster.name(node);
    let path = format!("/v1/cluster/prefer-leaders?names={name}");
    cluster.operator().send_until("POST", &path, &[200], time_max).await?;
    let is_in_place = |shard: &ShardStatus| {
        shard.leader.as_deref() == Some(name)
            || shard.replicas.iter().all(|replica| replica.node != name)
    };
    let leads_all = |view: &ClusterStatus| view.is_settled() && view.shards.iter().all(is_in_place);
    let view = cluster.operator().wait_until(time_max, leads_all).await;
    view.context("the preferred node does not lead its shards").map(drop)
}
