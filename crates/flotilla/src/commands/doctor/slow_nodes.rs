//! The verdicts of the cluster, and the round trips between its nodes.

use super::findings::{Finding, split_problem};
use flotilla_protocol::probes::{Micros, ROUND_TRIP_FLOOR, SLOW_FACTOR};
use flotilla_protocol::status::{ClusterStatus, NodeStatus};

/// Nodes measure a little more than the 500 ms that a network may take.
const ROUND_TRIP_MAX: Micros = Micros(550_000);

pub(super) fn is_verdict(problem: &str, status: &ClusterStatus) -> bool {
    status.members().filter_map(|node| node.verdict.as_ref()).any(|one| one.detail == problem)
}

pub(super) fn longest_round_trip(status: &ClusterStatus) -> Option<String> {
    slowest_link(status, |_| true).map(|(_, text)| text)
}

/// The cluster works in all these cases.
pub(super) fn warnings(status: &ClusterStatus) -> Vec<Finding> {
    let mut warnings = Vec::new();
    for verdict in status.members().filter_map(|node| node.verdict.as_ref()) {
        let (text, fix) = split_problem(&verdict.detail);
        warnings.push(Finding { check: "slow nodes", text, fix: Some(fix) });
    }
    let too_long = slowest_link(status, |_| true).filter(|(time, _)| *time > ROUND_TRIP_MAX);
    let has_odd_link = |node: &NodeStatus| {
        node.probes.is_some_and(|probes| {
            let usual = Micros::of(probes.round_trip.duration() * SLOW_FACTOR);
            probes.round_trip_max > usual.max(ROUND_TRIP_FLOOR)
        })
    };
    let (link, fix) = match too_long {
        Some(link) => {
            (Some(link), "above 500 ms, commands may time out: move the nodes closer together")
        }
        None => (
            slowest_link(status, has_odd_link),
            "their other links are much quicker: check the network between these two",
        ),
    };
    let fix = Some(fix.to_owned());
    warnings.extend(link.map(|(_, text)| Finding { check: "round trips", text, fix }));
    warnings
}

/// Among those whose ends both match.
fn slowest_link(
    status: &ClusterStatus,
    matches: impl Fn(&NodeStatus) -> bool,
) -> Option<(Micros, String)> {
    let nodes = || status.members().filter(|node| matches(node));
    let links = nodes().filter_map(|node| {
        let probes = node.probes?;
        let other = nodes().find(|other| Some(other.id) == probes.farthest)?;
        Some((probes.round_trip_max, &node.name, &other.name))
    });
    let (time, a, b) = links.max()?;
    Some((time, format!("up to {time}, between {} and {}", a.min(b), a.max(b))))
}
