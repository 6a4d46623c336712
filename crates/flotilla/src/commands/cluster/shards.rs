//! `flotilla cluster shards`: lists the shards.

use super::ShowArgs;
use super::table::{cell, header, table};
use crate::commands::{CommandError, print_json, print_text};
use flotilla_protocol::status::{ClusterStatus, ReplicaStatus, ShardStatus};
use indicatif::HumanBytes;

pub(super) async fn run(args: ShowArgs) -> Result<(), CommandError> {
    let status = args.target.cluster_status().await?;
    if args.json {
        print_json(&serde_json::to_vec(&status.shards)?)
    } else {
        print_text(&shard_table(&status))
    }
}

pub(super) fn shard_table(status: &ClusterStatus) -> String {
    let replica = |replica: &ReplicaStatus| match &*replica.role {
        "voter" => replica.node.clone(),
        role => format!("{} ({role})", replica.node),
    };
    let row = |shard: &ShardStatus| {
        let [first, last] = shard.slots;
        let replicas: Vec<String> = shard.replicas.iter().map(replica).collect();
        let leader = shard.leader.clone().unwrap_or_else(|| "none".to_owned());
        // Without a report of a leader, 0 stands for an unknown size.
        let is_known = shard.bytes > 0 || shard.scrub.is_some();
        let bytes = cell(is_known.then_some(HumanBytes(shard.bytes)));
        let load = cell(shard.load);
        vec![
            shard.id.to_string(),
            format!("{first}-{last}"),
            bytes,
            load,
            leader,
            shard.term.to_string(),
            replicas.join(", "),
        ]
    };
    let header = header(["SHARD", "SLOTS", "DATA", "LOAD", "LEADER", "TERM", "REPLICAS"]);
    let rows: Vec<Vec<String>> =
        std::iter::once(header).chain(status.shards.iter().map(row)).collect();
    table(&rows)
}
