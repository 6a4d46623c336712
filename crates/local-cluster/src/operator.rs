//! Requests of an operator to a cluster with faults: they are repeated at other nodes, and wait for
//! their effect.

use crate::polling::poll;
use anyhow::{Context, bail, ensure};
use flotilla_api::Token;
use flotilla_client::{NodeClient, Response};
use flotilla_protocol::status::{ClusterStatus, NodeStatus, ShardStatus};
use flotilla_types::Slot;
use std::net::SocketAddr;
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
pub const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone, Debug)]
pub struct Operator {
    addresses: Vec<SocketAddr>,
    /// Node of the next request.
    next: usize,
    token: Option<Token>,
}

impl Operator {
    pub fn new(addresses: Vec<SocketAddr>, token: Option<Token>) -> Operator {
        Operator { addresses, next: 0, token }
    }

    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Sends a request to each node in turn until one can answer it. The request must be safe to
    /// repeat.
    pub async fn send(&mut self, method: &str, path: &str) -> anyhow::Result<Response> {
        let mut last = String::new();
        let path = format!(
            "{path}{}timeout={}ms",
            if path.contains('?') { '&' } else { '?' },
            REQUEST_TIMEOUT.as_millis()
        );
        for _ in 0..self.addresses.len() {
            let client =
                NodeClient::new(self.addresses[self.next % self.addresses.len()], REQUEST_TIMEOUT);
            match client.with_token(self.token.clone()).exchange(method, &path, b"").await {
                Ok(response) if !matches!(response.status, 500 | 503 | 504) => return Ok(response),
                Ok(response) => last = response.error_text(),
                Err(error) => last = error.to_string(),
            }
            self.next += 1;
        }
        bail!("{method} {path}: {last}")
    }

    /// Repeats a request until its response has one of these statuses.
    pub async fn send_until(
        &mut self,
        method: &str,
        path: &str,
        statuses: &[u16],
        time_max: Duration,
    ) -> anyhow::Result<Response> {
        let probe = async || {
            let response = self.send(method, path).await?;
            ensure!(
                statuses.contains(&response.status),
                "{method} {path}: {}",
                response.error_text()
            );
            Ok(response)
        };
        poll(time_max, POLL_INTERVAL, probe).await
    }

    pub async fn view(&mut self) -> anyhow::Result<ClusterStatus> {
        let response = self.send("GET", "/v1/cluster").await?;
        ClusterStatus::from_json(&response.body).context("parsing the response of /v1/cluster")
    }

    pub async fn wait_until(
        &mut self,
        time_max: Duration,
        holds: impl Fn(&ClusterStatus) -> bool,
    ) -> anyhow::Result<ClusterStatus> {
        let probe = async || {
            let view = self.view().await?;
            ensure!(holds(&view), describe(&view));
            Ok(view)
        };
        poll(time_max, POLL_INTERVAL, probe).await
    }

    /// Waits until no replica moves and all nodes have equal shares of replicas and leaders.
    /// With `prefer-leaders`, the leaders must be on the preferred nodes instead, and in a compact
    /// cluster on one node.
    pub async fn wait_balanced(
        &mut self,
        nodes: usize,
        time_max: Duration,
    ) -> anyhow::Result<ClusterStatus> {
        let is_balanced = |view: &ClusterStatus| {
            let is_even =
                |count| spread(view, count).is_some_and(|(fewest, most)| most - fewest <= 1);
            let has_damage = view.members().any(|node| {
                matches!(node.degraded.as_deref(), Some("damaged-store" | "stuck-store"))
            });
            let are_leaders_placed = if view.compact {
                let leaders = view.members().filter(|node| node.leaders > 0);
                leaders.count() == 1 && view.shards_led_elsewhere() == 0
            } else if view.prefer_leaders.is_empty() {
                is_even(|node| node.leaders)
            } else {
                view.shards_led_elsewhere() == 0
            };
            view.members().count() == nodes
                && view.is_settled()
                && is_even(|node| node.replicas)
                && (has_damage || are_leaders_placed)
        };
        self.wait_until(time_max, is_balanced).await.context("the cluster is not balanced")
    }
}

pub fn shard_of<'a>(view: &'a ClusterStatus, key: &str) -> Option<&'a ShardStatus> {
    let Slot(slot) = Slot::of(key.as_bytes());
    view.shards.iter().find(|shard| (shard.slots[0]..=shard.slots[1]).contains(&slot))
}

/// The request that halves a shard. It names the slot, so it is safe to repeat.
pub fn split_path(shard: &ShardStatus) -> String {
    format!("/v1/shards/{}/split?slot={}", shard.id.0, shard.slots[0].midpoint(shard.slots[1] + 1))
}

/// The request that merges the narrowest two neighbors.
pub fn merge_path(view: &ClusterStatus) -> Option<String> {
    let pair = view.shards.windows(2).min_by_key(|pair| pair[1].slots[1] - pair[0].slots[0])?;
    Some(format!("/v1/shards/{}/merge?with={}", pair[0].id.0, pair[1].id.0))
}

/// The smallest and the largest count of any node.
pub fn spread(view: &ClusterStatus, count: fn(&NodeStatus) -> u64) -> Option<(u64, u64)> {
    let counts: Vec<u64> = view.members().map(count).collect();
    Some((*counts.iter().min()?, *counts.iter().max()?))
}

fn describe(view: &ClusterStatus) -> String {
    let node = |node: &NodeStatus| {
        format!(
            "{} {} with {} replicas, {} leaders",
            node.name, node.state, node.replicas, node.leaders
        )
    };
    let nodes: Vec<String> = view.members().map(node).collect();
    let moves: Vec<_> = view.moves.iter().take(6).collect();
    format!(
        "{}; {}; moves: {moves:?}; migrations: {:?}",
        view.health,
        nodes.join(", "),
        view.migrations
    )
}
