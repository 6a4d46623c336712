//! Asks every node for its metrics and its view of the cluster.

use crate::commands::Target;
use anyhow::Context;
use flotilla_client::{Client, ClientError, Endpoint};
use flotilla_protocol::status::ClusterStatus;
use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};
use tokio::task::JoinSet;

/// What the nodes of a cluster report.
#[derive(Debug)]
pub(super) struct Facts {
    /// As the leader of the control group sees the cluster. If no node reaches it, as one of them
    /// does.
    pub(super) status: ClusterStatus,
    /// The members by name, with their responses.
    pub(super) nodes: BTreeMap<String, Result<NodeFacts, ClientError>>,
    /// The members whose address answers as another cluster. They are not in `nodes`.
    pub(super) strangers: Vec<String>,
}

#[derive(Debug, Default)]
pub(super) struct NodeFacts {
    /// The values of `/metrics`, by name and labels.
    pub(super) metrics: BTreeMap<String, f64>,
    /// How many seconds its clock is ahead of this machine's, and how inexact this is.
    pub(super) clock: Option<(f64, f64)>,
}

impl Facts {
    /// # Errors
    /// If no endpoint responds.
    pub(super) async fn collect(target: &Target) -> anyhow::Result<Facts> {
        let first = target.cluster_status().await;
        let mut views = vec![first.context("cannot get the status of the cluster")?];
        let mut nodes = BTreeMap::new();
        let mut strangers = Vec::new();
        // The local token is valid only on its own node.
        let member = target
            .local_node()
            .and_then(|node| if target.token.is_none() { node.as_member() } else { None });
        // A view may be old, so others can have more members.
        loop {
            let members = views
                .iter()
                .flat_map(ClusterStatus::members)
                .filter(|node| !nodes.contains_key(&node.name));
            let scheme = if member.is_some() || target.endpoints().iter().any(Endpoint::is_tls) {
                "https"
            } else {
                "http"
            };
            let endpoints = members.filter_map(|node| {
                Some((
                    node.name.clone(),
                    format!("{scheme}://{}", node.http.as_ref()?).parse().ok()?,
                ))
            });
            let unknown: BTreeMap<String, Endpoint> = endpoints.collect();
            if unknown.is_empty() {
                break;
            }
            let mut requests = JoinSet::new();
            for (name, endpoint) in unknown {
                let client =
                    Client::new(vec![endpoint.with_token(target.token.clone())], target.timeout);
                let client =
                    client.with_authorities(member.clone().or_else(|| target.authorities()));
                requests.spawn_local(async move { (name, ask(&client).await) });
            }
            for (name, (facts, view)) in requests.join_all().await {
                if view.as_ref().is_some_and(|view| view.cluster_id != views[0].cluster_id) {
                    strangers.push(name.clone());
                } else {
                    views.extend(view);
                }
                nodes.insert(name, facts);
            }
        }
        let best = views.iter().position(|view| view.authoritative).unwrap_or(0);
        let mut status = views.swap_remove(best);
        // Without the leader of the control group, a node knows only the leaders of its own shards.
        for shard in status.shards.iter_mut().filter(|shard| shard.leader.is_none()) {
            shard.leader = views.iter().find_map(|view| {
                view.shards.iter().find(|seen| seen.id == shard.id)?.leader.clone()
            });
        }
        // With TLS, only the members can tell.
        for name in nodes.keys() {
            let start = format!("the address of {name} answers as another cluster");
            if !strangers.contains(name)
                && status.health.problems.iter().any(|text| text.starts_with(&start))
            {
                strangers.push(name.clone());
            }
        }
        nodes.retain(|name, _| status.node(name).is_some() && !strangers.contains(name));
        Ok(Facts { status, nodes, strangers })
    }
}

async fn ask(client: &Client) -> (Result<NodeFacts, ClientError>, Option<ClusterStatus>) {
    let asked = SystemTime::now();
    let metrics = match client.get("/metrics").await {
        Ok(body) => parse(&String::from_utf8_lossy(&body)),
        Err(error) => return (Err(error), None),
    };
    let half_trip = asked.elapsed().unwrap_or_default().as_secs_f64() / 2.0;
    let here = asked.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64() + half_trip;
    let clock = metrics.get("flotilla_clock_seconds").map(|there| (there - here, half_trip));
    let body = client.get("/v1/cluster").await.unwrap_or_default();
    (Ok(NodeFacts { metrics, clock }), ClusterStatus::from_json(&body).ok())
}

/// Reads the text format of Prometheus.
fn parse(text: &str) -> BTreeMap<String, f64> {
    let samples =
        text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.rsplit_once(' '));
    samples.filter_map(|(series, value)| Some((series.to_owned(), value.parse().ok()?))).collect()
}
