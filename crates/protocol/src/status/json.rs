//! Reads the status that a node of any release sends.
//!
//! | Node | `health` | `health_report` |
//! |---|---|---|
//! | 0.2 or later | an object | |
//! | with `--api 0.1` | a list of problems | the object |
//! | 0.1 | a list of problems | |

use super::{ClusterStatus, ShardStatus};
use crate::health::{Health, HealthLevel};
use serde_json::{Map, Value, json};

impl ClusterStatus {
    /// Parses the response of `GET /v1/cluster`.
    ///
    /// # Errors
    /// If it is not a status.
    pub fn from_json(json: &[u8]) -> serde_json::Result<ClusterStatus> {
        let mut fields: Map<String, Value> = serde_json::from_slice(json)?;
        if let Some(report) = fields.remove("health_report").filter(Value::is_object) {
            fields.insert("health".to_owned(), report);
        }
        let Some(health) = fields.get_mut("health").filter(|health| health.is_array()) else {
            return serde_json::from_value(fields.into());
        };
        *health = serde_json::to_value(Health {
            level: HealthLevel::Ok,
            can_lose_nodes: 0,
            critical_zones: Vec::new(),
            summary: String::new(),
            problems: serde_json::from_value(health.take())?,
            unreachable: Vec::new(),
            shards_incomplete: 0,
        })?;
        // The status of 0.1 does not show whether rebalancing is paused or limited.
        let unrestricted = json!({"paused": false, "bytes_per_second": 0, "throttled": false});
        fields.entry("rebalancing").or_insert(unrestricted);
        let mut status: ClusterStatus = serde_json::from_value(fields.into())?;
        // 0.1 has no TLS.
        for node in &mut status.nodes {
            node.plain_links = true;
        }
        status.derive_health();
        Ok(status)
    }

    /// Completes the list of problems of 0.1 from the nodes and shards.
    fn derive_health(&mut self) {
        let members = self.members().count();
        let desired = members.min(self.replicas_desired as usize);
        let mut incomplete = 0;
        let mut can_lose_nodes = members;
        for shard in &self.shards {
            let running = voters(shard).filter(|node| self.is_running(node)).count();
            let quorum = voters(shard).count() / 2 + 1;
            incomplete += usize::from(running < desired);
            can_lose_nodes = can_lose_nodes.min(running.saturating_sub(quorum));
        }
        // 0.1 also lists advice for a cluster of one or two nodes, in which nothing has failed.
        let advice = usize::from(members < 3);
        self.health.level = if self.shards.iter().any(|shard| shard.leader.is_none()) {
            HealthLevel::Down
        } else if self.health.problems.len() > advice {
            HealthLevel::Degraded
        } else {
            HealthLevel::Ok
        };
        self.health.can_lose_nodes = can_lose_nodes;
        self.health.shards_incomplete = incomplete;
        let running = self.members().filter(|node| self.is_running(&node.name)).count();
        self.health.summary = format!("{running} of {members} nodes running, on release 0.1");
    }

    fn is_running(&self, name: &str) -> bool {
        self.members().any(|node| node.name == name && node.state != "down")
    }
}

pub(super) fn voters(shard: &ShardStatus) -> impl Iterator<Item = &str> {
    let voters = shard.replicas.iter().filter(|replica| replica.role == "voter");
    voters.map(|replica| replica.node.as_str())
}
