//! A link that fails in one direction must cause no error, and only a short pause.
//!
//! The link is between the leader of a shard and another node. With more than three nodes, that
//! node has no replica of the shard. Clients use all nodes that can still receive messages.

use super::clients::{Clients, Data, MIXED};
use super::run_cases;
use super::site::Site;
use super::timeline::Timeline;
use crate::networks::Link;
use crate::networks::proxy::Proxy;
use crate::options::RunContext;
use crate::report::Report;
use anyhow::Context;
use flotilla_local_cluster::operator::shard_of;
use flotilla_types::Rng;
use std::collections::HashMap;

#[derive(Clone, Copy, PartialEq)]
enum Failure {
    Firewall,
    Stuck,
}

#[derive(Clone, Copy, PartialEq)]
enum Way {
    ToLeader,
    Back,
    AllToLeader,
}

#[derive(Clone, Copy)]
struct Case(Failure, Way);

const CASES: &[(&str, Case)] = &[
    ("firewall", Case(Failure::Firewall, Way::ToLeader)),
    ("firewall-back", Case(Failure::Firewall, Way::Back)),
    ("firewall-all", Case(Failure::Firewall, Way::AllToLeader)),
    ("stuck", Case(Failure::Stuck, Way::ToLeader)),
    ("stuck-back", Case(Failure::Stuck, Way::Back)),
    ("stuck-all", Case(Failure::Stuck, Way::AllToLeader)),
];

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    run_cases(context, report, CASES, run_case).await
}

async fn run_case(
    context: &RunContext,
    Case(failure, way): Case,
    report: &mut Report,
) -> anyhow::Result<()> {
    let options = &context.options;
    let others = |node| (0..options.nodes).filter(move |other| *other != node);
    let links_to = |to| others(to).map(move |from| Link { from, to });
    let mut site = Site::create(context, options.nodes, &[])?;
    let mut proxies = HashMap::new();
    if failure == Failure::Stuck {
        for link in (0..options.nodes).flat_map(links_to) {
            proxies.insert(link, Proxy::insert(&site.networks, link).await?);
        }
    }
    let view = site.start(options.nodes).await?;
    let mut addresses = site.cluster.redis_addresses();
    // A node may open a link only when it first needs it.
    for address in &addresses {
        Data { keys: 100, ..Data::SMALL }.write(*address).await?;
    }
    let leader = site.cluster.leader_of("key").await?;
    let replicas = &shard_of(&view, "key").context("the key has no shard")?.replicas;
    let has_replica =
        |node: &usize| replicas.iter().any(|replica| replica.node == site.cluster.name(*node));
    let other = others(leader).min_by_key(has_replica).context("there is only one node")?;
    let links = match way {
        Way::ToLeader => vec![Link { from: other, to: leader }],
        Way::Back => vec![Link { from: leader, to: other }],
        Way::AllToLeader => {
            addresses.remove(leader);
            links_to(leader).collect()
        }
    };
    let name = |node| site.cluster.name(node);
    let names = links.iter().map(|link| format!("{} to {}", name(link.from), name(link.to)));
    report.figure("links", names.collect::<Vec<_>>().join(", "));

    let mut timeline = Timeline::start(&site.cluster, leader)?;
    let clients = Clients::start(&addresses, Data::SMALL, MIXED, &mut Rng::new(options.seed));
    for link in links {
        match failure {
            Failure::Firewall => site.networks.block(link)?,
            Failure::Stuck => proxies[&link].stop_delivering(),
        }
    }
    tokio::time::sleep(options.duration).await;
    clients.stop().await.require_service("commands", report);
    timeline.stop(report);
    if failure == Failure::Stuck {
        report
            .require(proxies.values().any(|proxy| proxy.dropped_bytes() > 0), "no link was stuck");
    }
    timeline.check_verdicts(report, |node| way != Way::AllToLeader || node["name"] != name(leader));
    report.add_faults(site.cluster.stop());
    Ok(())
}
