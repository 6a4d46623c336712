//! `flotilla cluster nodes`: lists the nodes.

use super::ShowArgs;
use super::table::{cell, header, table};
use crate::commands::{CommandError, print_json, print_text};
use flotilla_protocol::status::{ClusterStatus, NodeStatus};
use flotilla_types::ByteSize;

pub(super) async fn run(args: ShowArgs) -> Result<(), CommandError> {
    let status = args.target.cluster_status().await?;
    if args.json {
        print_json(&serde_json::to_vec(&status.nodes)?)
    } else {
        print_text(&node_table(&status))
    }
}

pub(super) fn node_table(status: &ClusterStatus) -> String {
    let has_redis = status.nodes.iter().any(|node| node.resp.is_some());
    let has_sentinel = status.nodes.iter().any(|node| node.sentinel.is_some());
    let row = |node: &NodeStatus| {
        let is_drained = node.state == "draining" && node.replicas == 0;
        let mut cells = vec![
            node.name.clone(),
            if is_drained { "drained".to_owned() } else { node.state.to_string() },
            cell(node.http.as_ref()),
            cell(node.peer.as_ref()),
            node.zone.clone(),
            node.replicas.to_string(),
            node.leaders.to_string(),
            ByteSize(node.bytes).to_string(),
        ];
        if has_redis {
            cells.push(cell(node.resp.as_ref()));
        }
        if has_sentinel {
            cells.push(cell(node.sentinel.as_ref()));
        }
        cells
    };
    let mut header =
        header(["NODE", "STATE", "HTTP", "PEER", "ZONE", "REPLICAS", "LEADERS", "BYTES"]);
    if has_redis {
        header.push("REDIS".to_owned());
    }
    if has_sentinel {
        header.push("SENTINEL".to_owned());
    }
    let rows: Vec<Vec<String>> =
        std::iter::once(header).chain(status.nodes.iter().map(row)).collect();
    table(&rows)
}
