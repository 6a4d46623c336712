//! Judges the facts. Each check is a pure function.

use super::facts::{Facts, NodeFacts};
use super::{databases, layout, settings, slow_nodes};
use crate::commands::cluster::prefer_leaders;
use crate::commands::cluster::status::insecure_nodes;
use flotilla_client::ClientError;
use flotilla_protocol::health::{HealthLevel, LATE_BACKUP, LATE_STANDBY, SPACE_FOR_COPY};
use flotilla_protocol::status::ShardStatus;
use flotilla_protocol::verdict::Symptom;
use indicatif::{HumanBytes, HumanDuration};
use std::collections::BTreeMap;
use std::time::Duration;

/// Nodes with a larger difference hand over their leaderships.
const CLOCK_SECONDS_MAX: f64 = 1.0;
/// The time of a node or a shard may be this far ahead of the wall clock.
const AHEAD_SECONDS_MAX: f64 = 2.0;
/// The alert `FlotillaLogSyncSlow` has the same limit.
const SYNC_SECONDS_MAX: f64 = 0.1;
/// On a small file system, a fifth of it must be free.
const DISK_FREE_MIN: f64 = (4_u64 << 30) as f64;
/// With a low limit, an eighth of it must be available.
const MEMORY_AVAILABLE_MIN: f64 = (256 << 20) as f64;
/// Large values can exceed the budget for a moment. The alert `FlotillaMemoryHigh` has the same
/// factor.
const BUDGET_FACTOR_MAX: f64 = 1.25;
/// A node needs about 2,000 for its own files. The others are for client connections.
const FILES_MIN: f64 = 4096.0;
/// The alert `FlotillaCertificateExpires` has the same limit. Nodes renew their own certificates
/// earlier.
const CERTIFICATE_SECONDS_MIN: f64 = 7.0 * 86_400.0;
/// A finding names at most this many shards.
const NAMES_MAX: usize = 5;

/// One result of a check.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Finding {
    pub(super) check: &'static str,
    /// The problem, or what is in order.
    pub(super) text: String,
    /// The next step; `None` if there is no problem.
    pub(super) fix: Option<String>,
}

/// The problems with their fixes, and the text if there are none. Without facts, there is neither.
type Judgement = (Vec<(String, String)>, Option<String>);
type Check = (&'static str, fn(&Facts) -> Judgement);

/// Problems that can also be the reason for missing replicas.
const CAUSES: [Check; 8] = [
    ("nodes", nodes),
    ("links", links),
    ("shards", shards),
    ("control group", control_group),
    ("unsure replicas", unsure_replicas),
    ("clocks", clocks),
    ("disk latency", disk_latency),
    ("disk space", disk_space),
];
const OTHERS: [Check; 13] = [
    ("layout", |facts| (Vec::new(), Some(layout::summary(&facts.status)))),
    ("defaults", |facts| (Vec::new(), settings::earlier_defaults(facts))),
    ("leaders", |facts| (Vec::new(), prefer_leaders::summary(&facts.status))),
    ("round trips", |facts| (Vec::new(), slow_nodes::longest_round_trip(&facts.status))),
    ("sentinels", sentinels),
    ("restore points", restore_points),
    ("open files", open_files),
    ("memory", memory),
    ("versions", versions),
    ("certificates", certificates),
    ("security", security),
    ("rebalancing", rebalancing),
    ("stored data", stored_data),
];

/// One finding per problem, and one per check without problems.
pub(super) fn findings(facts: &Facts) -> Vec<Finding> {
    let run = |(check, judge): &Check| {
        let (problems, healthy) = judge(facts);
        if problems.is_empty() {
            return Vec::from_iter(healthy.map(|text| Finding { check, text, fix: None }));
        }
        problems.into_iter().map(|(text, fix)| Finding { check, text, fix: Some(fix) }).collect()
    };
    let mut findings: Vec<Finding> = CAUSES.iter().flat_map(run).collect();
    if findings.iter().all(|finding| finding.fix.is_none()) {
        findings.extend(run(&("replicas", replicas)));
    }
    findings.extend(OTHERS.iter().flat_map(run));
    findings
}

/// Risks that an operator may have accepted, so they do not change the exit code.
pub(super) fn warnings(facts: &Facts) -> Vec<Finding> {
    [plain_clients(facts), second_cluster(facts), unknown_preference(facts)]
        .into_iter()
        .flatten()
        .chain(facts.status.health.critical_zones.iter().map(|zone| critical_zone(zone)))
        .chain(few_copies(facts))
        .chain(layout::overloaded_leader(&facts.status))
        .chain(settings::warnings(facts))
        .chain(databases::warnings(facts))
        .chain(databases::halted_indexes(facts))
        .chain(databases::missing_backup(facts))
        .chain(slow_nodes::warnings(&facts.status))
        .collect()
}

fn few_copies(facts: &Facts) -> Option<Finding> {
    let (nodes, wanted) = (facts.status.members().count(), facts.status.replicas_desired as usize);
    let text = match (nodes, wanted) {
        (2.., 1) => {
            "the cluster is set to one replica, so the loss of any disk loses keys".to_owned()
        }
        (2, _) if flotilla_types::Feature::SecondVoter.is_allowed_at(facts.status.format_level) => {
            "with two nodes, the cluster stops serving while either is down".to_owned()
        }
        (2, _) => "with two nodes, the loss of one disk can lose acknowledged writes".to_owned(),
        (3.., _) if nodes < wanted => {
            format!("shards have at most {nodes} of their {wanted} replicas")
        }
        _ => return None,
    };
    let fix = match wanted {
        1 => "run `flotilla cluster set-replicas 3`".to_owned(),
        _ => format!("start nodes with --join until there are {wanted}"),
    };
    Some(Finding { check: "replicas", text, fix: Some(fix) })
}

fn critical_zone(zone: &str) -> Finding {
    let text = format!("the loss of zone {zone} would stop shards or the control group");
    let fix = "each zone must have less than half of a shard's replicas: start the nodes that are \
               down, add nodes in other zones, or use `flotilla cluster set-replicas 3`";
    Finding { check: "zones", text, fix: Some(fix.to_owned()) }
}

fn unknown_preference(facts: &Facts) -> Option<Finding> {
    let is_known =
        |name: &str| facts.status.members().any(|node| node.name == name || node.zone == name);
    let name = facts.status.prefer_leaders.iter().find(|name| !is_known(name))?;
    let text = format!("leaders prefer {name}, but no member has this name or zone");
    let fix = "run `flotilla cluster prefer-leaders` with other names, or with --none";
    Some(Finding { check: "leaders", text, fix: Some(fix.to_owned()) })
}

fn second_cluster(facts: &Facts) -> Option<Finding> {
    let mut nodes = facts.metrics(["flotilla_address_claimed"]).into_iter();
    let (name, _) = nodes.find(|(_, [is_claimed])| *is_claimed == 1.0 && facts.nodes.len() == 1)?;
    let text = format!("another cluster expects a member at the address of {name}");
    let fix = "if this is a second cluster by mistake, export its keys, stop it, and run \
               `flotilla doctor` on a machine of the first one";
    Some(Finding { check: "nodes", text, fix: Some(fix.to_owned()) })
}

fn sentinels(facts: &Facts) -> Judgement {
    let all = settings::sentinels(facts);
    (Vec::new(), (!all.is_empty()).then(|| all.join(", ")))
}

fn plain_clients(facts: &Facts) -> Option<Finding> {
    // `security` reports the nodes that need no credentials either.
    let open = insecure_nodes(&facts.status);
    let nodes = facts.metrics(["flotilla_plain_clients_allowed"]).into_iter();
    let plain = nodes.filter(|(name, [is_allowed])| *is_allowed == 1.0 && !open.contains(name));
    let names: Vec<&str> = plain.map(|(name, _)| name).collect();
    if names.is_empty() {
        return None;
    }
    let text = format!(
        "clients may connect to {} without TLS: anyone who can read the network sees their \
         credentials and data",
        names.join(", ")
    );
    let fix = "give clients rediss:// or https:// URLs, then restart one node at a time without \
               --insecure";
    Some(Finding { check: "security", text, fix: Some(fix.to_owned()) })
}

impl Facts {
    /// The nodes that responded.
    pub(super) fn responses(&self) -> impl Iterator<Item = (&str, &NodeFacts)> {
        self.nodes
            .iter()
            .filter_map(|(name, response)| Some((name.as_str(), response.as_ref().ok()?)))
    }

    /// Metrics of each node that has all of them.
    fn metrics<const N: usize>(&self, names: [&str; N]) -> Vec<(&str, [f64; N])> {
        let values = |node: &NodeFacts| {
            names.iter().filter_map(|name| node.metrics.get(*name).copied()).collect::<Vec<_>>()
        };
        self.responses()
            .filter_map(|(name, node)| Some((name, values(node).try_into().ok()?)))
            .collect()
    }

    /// Whether a node is connected to another one; `None` if it does not say so.
    fn is_linked(&self, from: &str, to: &str) -> Option<bool> {
        let node = self.nodes.get(from)?.as_ref().ok()?;
        node.metrics.get(&format!("flotilla_link_up{{peer=\"{to}\"}}")).map(|up| *up == 1.0)
    }

    /// A node that only this machine does not reach is not down.
    fn has_down_nodes(&self) -> bool {
        let is_down = |name: &str| self.status.node(name).is_none_or(|node| node.state != "up");
        let is_linked =
            |name| self.nodes.keys().any(|from| self.is_linked(from, name) == Some(true));
        let mut silent = self.nodes.iter().filter(|(_, response)| response.is_err());
        silent.any(|(name, _)| is_down(name) || !is_linked(name))
    }

    /// By node. The metric omits replicas of which the log has no record.
    fn damaged_replicas(&self) -> Vec<(&str, usize)> {
        let mut counts = Vec::new();
        for (name, [count]) in self.metrics(["flotilla_damaged_replicas"]) {
            let replicas = self.status.shards.iter().flat_map(|shard| &shard.replicas);
            let listed = replicas.filter(|replica| replica.damaged && replica.node == name);
            counts.push((name, listed.count().max(count as usize)));
        }
        counts
    }

    fn has_all_leaders(&self) -> bool {
        self.status.shards.iter().all(|shard| shard.leader.is_some()) || self.has_unheard_leaders()
    }

    /// The status names no leader behind a broken link, although requests pass another node.
    fn has_unheard_leaders(&self) -> bool {
        let health = &self.status.health;
        let has_broken_link = !health.unreachable.is_empty()
            || (self.status.authoritative && !links(self).0.is_empty());
        health.level != HealthLevel::Down && has_broken_link
    }
}

impl NodeFacts {
    /// Such as `0.7.0 (format 6)`. `None` while the node starts.
    fn version(&self) -> Option<String> {
        let labels =
            self.metrics.keys().find_map(|series| series.strip_prefix("flotilla_build_info{"))?;
        let mut values = labels.split('"').skip(1).step_by(2);
        Some(format!("{} (format {})", values.next()?, values.next().unwrap_or("unknown")))
    }
}

fn nodes(facts: &Facts) -> Judgement {
    let problem = |(name, response): (&String, &Result<NodeFacts, ClientError>)| match response {
        Ok(node) if node.version().is_some() => None,
        Ok(_) => Some((
            format!("{name} is still starting"),
            "wait until it has read its data; /readyz shows the progress".to_owned(),
        )),
        Err(ClientError::TimedOut { endpoint } | ClientError::HandshakeTimedOut { endpoint }) => {
            Some((
                format!(
                    "{name} accepts connections at {endpoint}, but does not respond: it is frozen \
                     or overloaded"
                ),
                "run `kill -CONT $(pidof flotilla)` on its machine; if this does not help, \
                 restart the node"
                    .to_owned(),
            ))
        }
        // The only node has sent the status.
        Err(error)
            if facts.status.members().count() == 1
                || facts.nodes.keys().any(|other| facts.is_linked(other, name) == Some(true)) =>
        {
            Some((
                format!("{name} runs, but this machine has no access: {error}"),
                format!(
                    "open this port in the firewall, or restart {name} with an --advertise-http \
                     that clients reach"
                ),
            ))
        }
        Err(error) => {
            let time = facts
                .status
                .node(name)
                .and_then(|node| node.down_for_ms)
                .map(Duration::from_millis);
            let state = time.map_or_else(
                || "is down".to_owned(),
                |time| format!("has been down for {}", HumanDuration(time)),
            );
            let removal = match settings::replacement(name, facts) {
                Some(steps) if facts.has_all_leaders() => format!(
                    "; if its data is lost, {steps}; if it never returns, run `flotilla cluster \
                     remove {name} --force`"
                ),
                _ => String::new(),
            };
            Some((
                format!("{name} {state}: {error}"),
                format!("start it again with the same flags{removal}"),
            ))
        }
    };
    // The record of a new key needs a quorum of the control group without that node.
    let new_key = if facts.status.control.voters.len() == 2 {
        "put that file back, or run `flotilla cluster recover` on the other node, and let this one \
         join with an empty data directory"
    } else {
        "start it with --join and a new --join-token"
    };
    let stranger = |name: &String| {
        (
            format!("the address of {name} answers as another cluster, or with another node-key"),
            format!(
                "stop that process, and run `flotilla doctor` again; if only its file node-key was \
                 lost, {new_key}"
            ),
        )
    };
    (
        facts
            .nodes
            .iter()
            .filter_map(problem)
            .chain(facts.strangers.iter().map(stranger))
            .collect(),
        Some(format!("{0} of {0} responding", facts.nodes.len())),
    )
}

fn links(facts: &Facts) -> Judgement {
    let names: Vec<&str> = facts
        .responses()
        .filter(|(_, node)| node.version().is_some())
        .map(|(name, _)| name)
        .collect();
    let pairs: Vec<(&str, &str)> = names
        .iter()
        .enumerate()
        .flat_map(|(at, a)| names[at + 1..].iter().map(|b| (*a, *b)))
        .collect();
    let address =
        |name: &str| facts.status.node(name).and_then(|node| node.peer.clone()).unwrap_or_default();
    let is_broken = |(a, b): &&(&str, &str)| {
        facts.is_linked(a, b) == Some(false) || facts.is_linked(b, a) == Some(false)
    };
    let problem = |(a, b): &(&str, &str)| {
        let verdicts = [a, b].map(|name| facts.status.node(name)?.verdict.as_ref());
        // Links that come and go are not the work of a firewall.
        if let Some(verdict) =
            verdicts.into_iter().flatten().find(|one| one.cause == Symptom::UnsteadyLinks.as_str())
        {
            return (format!("{a} and {b} have lost their link"), verdict.detail.clone());
        }
        let at_a = address(a);
        let at_b = address(b);
        let test = |address: &str| {
            let (host, port) = address.rsplit_once(':').unwrap_or_default();
            format!("`nc -vz {} {port}`", host.trim_matches(['[', ']']))
        };
        (
            format!("{a} ({at_a}) and {b} ({at_b}) cannot connect to each other"),
            format!(
                "open both ports in the firewall, or correct --advertise-peer; test them with {} \
                 on {a} and {} on {b}",
                test(&at_b),
                test(&at_a)
            ),
        )
    };
    let healthy =
        (!pairs.is_empty()).then(|| "all running nodes are connected to each other".to_owned());
    (pairs.iter().filter(is_broken).map(problem).collect(), healthy)
}

fn shards(facts: &Facts) -> Judgement {
    let shards = &facts.status.shards;
    let down: Vec<String> = shards
        .iter()
        .filter(|shard| shard.leader.is_none())
        .map(|shard| shard.id.to_string())
        .collect();
    if !down.is_empty() && facts.has_unheard_leaders() {
        return (Vec::new(), None);
    }
    let problem = || {
        let more = if down.len() > NAMES_MAX { ", ..." } else { "" };
        let names = down[..down.len().min(NAMES_MAX)].join(", ");
        let fix = fix_without_leader(facts);
        (
            format!(
                "{} of {} have no leader and do not serve requests: {names}{more}",
                down.len(),
                shards.len()
            ),
            fix.to_owned(),
        )
    };
    (
        (!down.is_empty()).then(problem).into_iter().collect(),
        Some(match shards.len() {
            1 => "the only one has a leader".to_owned(),
            count => format!("all {count} have a leader"),
        }),
    )
}

fn control_group(facts: &Facts) -> Judgement {
    // Shards without a leader have the same fix.
    if facts.status.authoritative || !facts.has_all_leaders() {
        return (Vec::new(), None);
    }
    let text = "no node reaches its leader, so nodes cannot join and replicas do not move";
    (vec![(text.to_owned(), fix_without_leader(facts).to_owned())], None)
}

fn unsure_replicas(facts: &Facts) -> Judgement {
    let fix = if facts.has_down_nodes() {
        "start the nodes that are down; if they are lost and shards have no leader, run `flotilla \
         cluster recover`"
    } else {
        "they catch up when all other voters have answered; `flotilla cluster status` names those \
         that have not; if shards stay without a leader, see `flotilla cluster recover`"
    };
    let problem = |(name, [count]): (&str, [f64; 1])| {
        let text = format!("{count} replicas on {name} may have lost their last writes");
        (count > 0.0).then(|| (text, fix.to_owned()))
    };
    (facts.metrics(["flotilla_unsure_replicas"]).into_iter().filter_map(problem).collect(), None)
}

/// The step that gives groups a leader. The harmless ones come first.
fn fix_without_leader(facts: &Facts) -> &'static str {
    let (broken_links, _) = links(facts);
    if facts.has_down_nodes() {
        "start the nodes that are down; if their data is lost, run `flotilla cluster recover`"
    } else if facts.responses().any(|(_, node)| node.version().is_none()) {
        "wait until all nodes have started"
    } else if !broken_links.is_empty() {
        "repair the links between the nodes"
    } else if facts.damaged_replicas().iter().any(|(_, count)| *count > 0) {
        "run `flotilla cluster recover`: damaged replicas may have cost the quorum; it shows a \
         plan and changes nothing"
    } else {
        "an election takes a few seconds; after that, `flotilla cluster recover` shows whether a \
         quorum is lost, and changes nothing"
    }
}

/// What the cluster itself reports, such as missing replicas.
fn replicas(facts: &Facts) -> Judgement {
    let health = &facts.status.health;
    let problems = if health.level == HealthLevel::Ok { [].iter() } else { health.problems.iter() };
    let own = problems.filter(|problem| {
        !is_late_point(problem) && !slow_nodes::is_verdict(problem, &facts.status)
    });
    (own.map(|problem| split_problem(problem)).collect(), Some(health.summary.clone()))
}

fn restore_points(facts: &Facts) -> Judgement {
    let late = facts.status.health.problems.iter().filter(|problem| is_late_point(problem));
    (late.map(|problem| split_problem(problem)).collect(), None)
}

fn is_late_point(problem: &str) -> bool {
    problem.starts_with(LATE_BACKUP) || problem.starts_with(LATE_STANDBY)
}

/// Separates a problem of the status from its fix.
pub(super) fn split_problem(problem: &str) -> (String, String) {
    let (text, fix) = problem
        .split_once(": ")
        .unwrap_or((problem, "run `flotilla doctor` again in a few seconds"));
    (text.to_owned(), fix.to_owned())
}

fn clocks(facts: &Facts) -> Judgement {
    let (mut problems, healthy) = wall_clocks(facts);
    let ahead = |metric| {
        let nodes = facts.metrics([metric]).into_iter();
        nodes
            .filter(|(_, [seconds])| *seconds > AHEAD_SECONDS_MAX)
            .map(|(name, [seconds])| (name, HumanDuration(Duration::from_secs(seconds as u64))))
    };
    for (name, time) in ahead("flotilla_time_ahead_seconds") {
        let text = format!("the time that {name} uses is {time} ahead of its wall clock");
        let fix = "correct the clocks of a majority of the nodes; the time follows them after 5 s";
        problems.push((text, fix.to_owned()));
    }
    for (name, time) in ahead("flotilla_shard_clock_ahead_seconds") {
        let text = format!(
            "the clock of a shard that {name} leads is {time} ahead, after a jump of the wall \
             clocks: TTLs work, but reported expiry times are late by that much"
        );
        let fix = "it catches up by 14 minutes per day, at the latest after a restart of each \
                   node; to reset it, restore a backup into a new cluster";
        problems.push((text, fix.to_owned()));
    }
    (problems, healthy)
}

fn wall_clocks(facts: &Facts) -> Judgement {
    let mut clocks: Vec<((f64, f64), &str)> =
        facts.responses().filter_map(|(name, node)| Some((node.clock?, name))).collect();
    clocks.sort_by(|a, b| a.0.0.total_cmp(&b.0.0));
    if clocks.len() < 2 {
        return (Vec::new(), None);
    }
    // As the nodes do: of an even number of clocks, the earlier one of the two in the middle
    // counts.
    let ((median, median_error), reference) = clocks[(clocks.len() - 1) / 2];
    let problem = |&((ahead, error), name): &((f64, f64), &str)| {
        let difference = ahead - median;
        let direction = if difference > 0.0 { "ahead of" } else { "behind" };
        let place = if clocks.len() == 2 { "both machines" } else { "its machine" };
        (difference.abs() - error - median_error > CLOCK_SECONDS_MAX).then(|| {
            (
                format!(
                    "the clock of {name} is {:.1} s {direction} that of {reference}",
                    difference.abs()
                ),
                format!("run `timedatectl set-ntp true` on {place}"),
            )
        })
    };
    let latest = clocks.iter().map(|((ahead, error), _)| ahead + error).fold(f64::MIN, f64::max);
    let earliest = clocks.iter().map(|((ahead, error), _)| ahead - error).fold(f64::MAX, f64::min);
    let healthy = format!("differ by at most {:.0} ms", ((latest - earliest) * 1e3).ceil());
    (clocks.iter().filter_map(problem).collect(), Some(healthy))
}

fn disk_latency(facts: &Facts) -> Judgement {
    let nodes = facts.metrics(["flotilla_log_sync_recent_seconds"]);
    let problem = |(name, [time]): &(&str, [f64; 1])| {
        let text = format!("{name} needs {:.0} ms to sync its log", time * 1e3);
        let fix = format!(
            "run `iostat -x 1` on {name} to see what uses its disk, or move its data directory to \
             a faster one"
        );
        (*time > SYNC_SECONDS_MAX).then_some((text, fix))
    };
    let slowest = nodes.iter().map(|(_, [time])| *time).reduce(f64::max);
    let healthy =
        slowest.map(|time| format!("a log sync takes at most {:.1} ms on average", time * 1e3));
    (nodes.iter().filter_map(problem).collect(), healthy)
}

fn disk_space(facts: &Facts) -> Judgement {
    let nodes = facts.metrics(["flotilla_disk_free_bytes", "flotilla_disk_total_bytes"]);
    let reported = facts.status.health.problems.iter();
    let copies: Vec<&String> = reported.filter(|text| text.contains(SPACE_FOR_COPY)).collect();
    // Another node would not help a replica that waits for its copy.
    let awaits_copy =
        |name: &str| copies.iter().any(|text| text.starts_with(&format!("{name} lacks ")));
    let problem = |(name, [free, total]): &(&str, [f64; 2])| {
        let text = format!(
            "{name} has {} of {} free",
            HumanBytes(*free as u64),
            HumanBytes(*total as u64)
        );
        let mut fix =
            "delete other files, enlarge the file system, or start another node with --join"
                .to_owned();
        fix.extend(databases::advice_for_disk(facts));
        (*free < DISK_FREE_MIN.min(total / 5.0) && !awaits_copy(name)).then_some((text, fix))
    };
    let of_copies = copies.iter().map(|text| split_problem(text));
    (
        of_copies.chain(nodes.iter().filter_map(problem)).collect(),
        least(&nodes).map(|free| format!("at least {} free", HumanBytes(free as u64))),
    )
}

fn open_files(facts: &Facts) -> Judgement {
    let nodes = facts.metrics(["process_max_fds", "process_open_fds"]);
    let problem = |(name, [limit, open]): &(&str, [f64; 2])| {
        let text = format!("{name} may open {limit} files and has opened {open}");
        let fix = format!(
            "restart {name} after `ulimit -n 65536`, or with LimitNOFILE=65536 in its systemd unit"
        );
        (*limit < FILES_MIN || *open > limit * 0.8).then_some((text, fix))
    };
    (
        nodes.iter().filter_map(problem).collect(),
        least(&nodes).map(|limit| format!("each node may open at least {limit}")),
    )
}

fn memory(facts: &Facts) -> Judgement {
    let problems =
        facts.responses().filter_map(|(name, node)| memory_problem(name, node)).collect();
    let Some(available) = least(&facts.metrics(["flotilla_memory_available_bytes"])) else {
        return (problems, None);
    };
    let available = format!("at least {} available", HumanBytes(available as u64));
    let uses = facts.responses().filter_map(|(name, node)| memory_use(name, node));
    let healthy = match uses.max_by(|a, b| a.of_budget.total_cmp(&b.of_budget)) {
        Some(highest) => format!("{available}; {}", highest.text),
        None => available,
    };
    (problems, Some(healthy))
}

fn memory_problem(name: &str, node: &NodeFacts) -> Option<(String, String)> {
    if let Some(used) = memory_use(name, node)
        && used.of_budget > BUDGET_FACTOR_MAX
    {
        let fix = "remove settings such as --store-cache-bytes, or raise --memory-bytes";
        return Some((used.text, fix.to_owned()));
    }
    let available = *node.metrics.get("flotilla_memory_available_bytes")?;
    let limit = node.metrics.get("flotilla_memory_limit_bytes").unwrap_or(&f64::INFINITY);
    if available >= MEMORY_AVAILABLE_MIN.min(limit / 8.0) {
        return None;
    }
    let available = HumanBytes(available as u64);
    let text = format!("the machine or container of {name} has {available} available");
    let fix = "stop other programs there, or restart the node with a smaller --memory-bytes";
    Some((text, fix.to_owned()))
}

struct MemoryUse {
    of_budget: f64,
    text: String,
}

/// `None` while the node starts.
fn memory_use(name: &str, node: &NodeFacts) -> Option<MemoryUse> {
    let heap = *node.metrics.get("flotilla_memory_heap_bytes")?;
    let budget = *node.metrics.get("flotilla_memory_budget_bytes")?;
    let part_of = |(series, bytes): (&String, &f64)| {
        let part = series.strip_circumfix("flotilla_memory_bytes{part=\"", "\"}")?;
        Some((*bytes as u64, part.replace('_', " ")))
    };
    let mut parts: Vec<_> = node.metrics.iter().filter_map(part_of).collect();
    parts.sort_unstable();
    let describe = |(bytes, part): &(u64, String)| format!("{part} {}", HumanBytes(*bytes));
    let largest: Vec<String> = parts.iter().rev().take(3).map(describe).collect();
    let text = format!(
        "{name} uses {} of its budget of {} ({})",
        HumanBytes(heap as u64),
        HumanBytes(budget as u64),
        largest.join(", ")
    );
    Some(MemoryUse { of_budget: heap / budget, text })
}

fn versions(facts: &Facts) -> Judgement {
    let mut versions: BTreeMap<Vec<u64>, (String, Vec<&str>)> = BTreeMap::new();
    for (name, version) in
        facts.responses().filter_map(|(name, node)| Some((name, node.version()?)))
    {
        // 0.10 is newer than 0.9.
        let numbers = version
            .split(|c: char| !c.is_ascii_digit())
            .filter_map(|number| number.parse().ok())
            .collect();
        versions.entry(numbers).or_insert((version, Vec::new())).1.push(name);
    }
    let texts: Vec<String> = versions
        .values()
        .map(|(version, nodes)| format!("{version} on {}", nodes.join(", ")))
        .collect();
    let Some((_, (newest, _))) = versions.pop_last() else { return (Vec::new(), None) };
    let old: Vec<&str> = versions.into_values().flat_map(|(_, nodes)| nodes).collect();
    let fix = format!("install {newest} on {}, and restart one node at a time", old.join(", "));
    (
        (!old.is_empty()).then(|| (texts.join("; "), fix)).into_iter().collect(),
        Some(format!("all nodes run {newest}")),
    )
}

fn rebalancing(facts: &Facts) -> Judgement {
    let problem = || ("paused".to_owned(), "run `flotilla cluster rebalance resume`".to_owned());
    (facts.status.rebalancing.paused.then(problem).into_iter().collect(), Some("on".to_owned()))
}

fn certificates(facts: &Facts) -> Judgement {
    let nodes = facts.metrics(["flotilla_certificate_remaining_seconds"]);
    let problem = |(name, [seconds]): &(&str, [f64; 1])| {
        let text = match *seconds {
            0.0 => format!("the certificate of {name} has expired"),
            seconds => format!(
                "the certificate of {name} expires in {}",
                HumanDuration(Duration::from_secs_f64(seconds))
            ),
        };
        let fix = format!(
            "replace the files of --tls-cert and --tls-key on {name}; it reads them again without \
             a restart"
        );
        (*seconds < CERTIFICATE_SECONDS_MIN).then_some((text, fix))
    };
    (
        nodes.iter().filter_map(problem).collect(),
        least(&nodes).map(|_| "none expires within a week".to_owned()),
    )
}

fn security(facts: &Facts) -> Judgement {
    let open = insecure_nodes(&facts.status).join(", ");
    let fix = "give clients tokens or passwords, then restart one node at a time: without \
               --insecure if they use TLS, or else with --require-credentials";
    let problem = (!open.is_empty()).then(|| {
        (
            format!("anyone on the network has full access through {open}, at least over HTTP"),
            fix.to_owned(),
        )
    });
    let is_closed = plain_clients(facts).is_none();
    (
        problem.into_iter().collect(),
        is_closed.then(|| "clients on the network need TLS and credentials".to_owned()),
    )
}

fn stored_data(facts: &Facts) -> Judgement {
    let nodes = facts.damaged_replicas();
    let is_damaged_pair = |shard: &ShardStatus| {
        let voters = || shard.replicas.iter().filter(|replica| replica.role == "voter");
        voters().count() == 2 && voters().any(|replica| replica.damaged)
    };
    let next = if facts.has_down_nodes() {
        "start the nodes that are down"
    } else if !facts.has_all_leaders() || !facts.status.authoritative {
        "first give all groups a leader, as described above"
    } else if facts.status.shards.iter().any(is_damaged_pair) {
        "one of two voters is not replaced automatically: run `flotilla cluster recover`"
    } else {
        "if no other node has it, run `flotilla export --skip-damaged`, or restore a backup"
    };
    let problem = |(name, count): &(&str, usize)| {
        let text = format!(
            "{name} has {count} damaged replicas, which are replaced when the other nodes have \
             their data"
        );
        let fix = format!(
            "{next}; to find the damaged files, stop {name} and run `flotilla check --data-dir DIR`"
        );
        (*count > 0).then_some((text, fix))
    };
    let healthy = match nodes.len() {
        0 => None,
        count if count == facts.nodes.len() => Some("no damaged replicas".to_owned()),
        _ => Some("no damaged replicas on the nodes that respond".to_owned()),
    };
    (nodes.iter().filter_map(problem).collect(), healthy)
}

/// The lowest first value.
fn least<const N: usize>(nodes: &[(&str, [f64; N])]) -> Option<f64> {
    nodes.iter().map(|(_, values)| values[0]).reduce(f64::min)
}
