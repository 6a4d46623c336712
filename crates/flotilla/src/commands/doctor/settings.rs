//! Compares the settings and listeners of the nodes. A cluster works in spite of each of these
//! findings, so they are warnings.

use super::facts::{Facts, NodeFacts};
use super::findings::Finding;
use crate::commands::serve::next_steps::sudo;
use flotilla_api::printable::shell_word;
use flotilla_config::{SHARED_SETTINGS, shared_flags};
use flotilla_types::Feature;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;

const SENTINEL: &str = "advertise-sentinel";
/// A replaced token counts as in use for this long after a request.
const OLD_TOKEN_MINUTES: f64 = 10.0;

impl NodeFacts {
    fn values_of(&self, setting: &str) -> impl Iterator<Item = &str> + use<'_> {
        let start = format!("flotilla_setting_info{{name=\"{setting}\",value=\"");
        self.metrics.keys().filter_map(move |series| series.strip_circumfix(&start, "\"}"))
    }

    fn setting(&self, name: &str) -> Option<&str> {
        self.values_of(name).next()
    }

    /// The settings that a node takes when it joins. A cluster from 0.7 has none.
    fn stored_settings(&self) -> Vec<(&'static str, String)> {
        let stored = |name| Some((name, shell_word(self.setting(&format!("stored-{name}"))?)));
        SHARED_SETTINGS.iter().filter_map(|(name, _)| stored(*name)).collect()
    }
}

pub(super) fn warnings(facts: &Facts) -> Vec<Finding> {
    let differences = SHARED_SETTINGS.iter().filter_map(|(name, _)| difference(name, facts));
    differences
        .chain(lone_listeners(facts))
        .chain(outdated_tokens(facts))
        .chain(old_tokens_in_use(facts))
        .chain(full_nodes(facts))
        .collect()
}

/// Each as `n1 at HOST:PORT`.
pub(super) fn sentinels(facts: &Facts) -> Vec<String> {
    let describe =
        |(name, node): (&str, &NodeFacts)| Some(format!("{name} at {}", node.setting(SENTINEL)?));
    facts.responses().filter_map(describe).collect()
}

/// How a cluster from 0.7 gets the defaults of a new one. It is free to keep its own.
pub(super) fn earlier_defaults(facts: &Facts) -> Option<String> {
    if !Feature::ClientSettings.is_allowed_at(facts.status.format_level) {
        return None;
    }
    // A node reports no setting while it starts.
    let started = facts.responses().filter(|(_, node)| node.setting("scripts").is_some());
    let nodes = Vec::from_iter(started.map(|(_, node)| node));
    if !nodes.first()?.stored_settings().is_empty() {
        return None;
    }
    let lack = |name: &str| nodes.iter().all(|node| node.setting(name).is_none());
    let differ = |name: &str, new: &str| nodes.iter().any(|node| node.setting(name) != Some(new));
    let flags = [
        (lack("resp-cluster"), "--resp-addr HOST:6379"),
        (lack(SENTINEL), "--sentinel-addr HOST:26379"),
        (differ("strict-ping", "true"), "--strict-ping"),
        (differ("resp-cluster", "false"), "--resp-cluster=false"),
    ];
    let flags = Vec::from_iter(flags.iter().filter(|(is_due, _)| *is_due).map(|(_, flag)| *flag));
    if flags.is_empty() {
        return None;
    }
    Some(format!(
        "the cluster keeps those of 0.7; for those of a new one, see \
         docs/operations/upgrade.md, and restart each node once with `{}`",
        flags.join(" ")
    ))
}

fn difference(setting: &str, facts: &Facts) -> Option<Finding> {
    let mut by_value: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (name, node) in facts.responses() {
        if let Some(value) = node.setting(setting) {
            by_value.entry(value).or_default().push(name);
        }
    }
    let describe = |(value, names): (&&str, &Vec<&str>)| format!("{value} on {}", names.join(", "));
    let text =
        format!("--{setting} is {}", Vec::from_iter(by_value.iter().map(describe)).join("; "));
    if by_value.len() < 2 {
        return None;
    }
    // While a cluster is being secured, most nodes may still be open.
    let desired = match setting {
        "insecure" => Some("false"),
        "require-credentials" => Some("true"),
        _ => usual_value(setting, facts),
    };
    let step = match desired {
        Some(desired) => {
            by_value.remove(desired);
            let others = by_value.into_values().flatten().collect::<Vec<_>>().join(", ");
            format!("restart {others} with `--{setting}={}`", shell_word(desired))
        }
        None => "give them the same value".to_owned(),
    };
    Some(Finding { check: "settings", text, fix: Some(format!("while all nodes are up, {step}")) })
}

/// The value that more than half of the responding nodes have.
fn usual_value<'a>(setting: &str, facts: &'a Facts) -> Option<&'a str> {
    let values = Vec::from_iter(facts.responses().filter_map(|(_, node)| node.setting(setting)));
    let count = |value: &str| values.iter().filter(|other| **other == value).count();
    values.iter().copied().find(|value| 2 * count(value) > values.len())
}

fn lone_listeners(facts: &Facts) -> Vec<Finding> {
    let members: Vec<_> = facts.status.members().collect();
    let redis = members.iter().filter_map(|node| Some((&*node.name, node.resp.as_deref()?)));
    let mut listeners = vec![("a Redis port", "resp", Vec::from_iter(redis))];
    if facts.responses().count() == members.len() {
        let found =
            facts.responses().filter_map(|(name, node)| Some((name, node.setting(SENTINEL)?)));
        listeners.push(("a Sentinel", "sentinel", found.collect()));
    }
    let mut findings = Vec::new();
    for (kind, flag, found) in listeners {
        if let [(name, address)] = found[..]
            && members.len() > 1
        {
            let text = format!("only {name} has {kind}, so its clients fail with that node");
            let fix = match address.parse::<SocketAddrV4>() {
                Ok(address) if !address.ip().is_loopback() => {
                    let port = address.port();
                    format!("restart each other node with `--{flag}-addr 0.0.0.0:{port}`")
                }
                _ => format!("restart each other node with its own --{flag}-addr"),
            };
            findings.push(Finding { check: "listeners", text, fix: Some(fix) });
        }
    }
    findings
}

fn outdated_tokens(facts: &Facts) -> impl Iterator<Item = Finding> {
    let users = facts.responses().flat_map(|(_, node)| node.values_of("outdated-first-user"));
    BTreeSet::from_iter(users).into_iter().map(|user| Finding {
        check: "users",
        text: format!("the token of {user} in --first-users is not that user's"),
        fix: Some(format!(
            "store the user's token there; if it is lost, `flotilla user rotate {}` prints a new \
             one",
            shell_word(user)
        )),
    })
}

fn old_tokens_in_use(facts: &Facts) -> impl Iterator<Item = Finding> {
    let metrics = facts.responses().flat_map(|(_, node)| &node.metrics);
    let recent = metrics.filter(|(_, seconds)| **seconds < OLD_TOKEN_MINUTES * 60.0);
    let users = recent.filter_map(|(series, _)| {
        series.strip_circumfix("flotilla_old_token_idle_seconds{user=\"", "\"}")
    });
    BTreeSet::from_iter(users).into_iter().map(|user| Finding {
        check: "users",
        text: format!("an old token of {user} was used in the last {OLD_TOKEN_MINUTES} minutes"),
        fix: Some(
            "give its clients the new token, and let them reconnect; `flotilla user list` shows \
             whether the old one still works, and CLIENT LIST marks it with old-token=1"
                .to_owned(),
        ),
    })
}

fn full_nodes(facts: &Facts) -> impl Iterator<Item = Finding> {
    let is_full = |node: &NodeFacts| node.metrics.get("flotilla_connections_free") == Some(&0.0);
    facts.responses().filter(move |(_, node)| is_full(node)).map(|(name, _)| Finding {
        check: "listeners",
        text: format!("{name} refuses new clients, because all its connections are in use"),
        fix: Some(
            "close leaked ones with CLIENT LIST and CLIENT KILL, or raise --http-connections-max"
                .to_owned(),
        ),
    })
}

/// The status lacks the Sentinel of a node that has not reported since the others have started. On
/// a shared host, the port of another node does not tell it.
fn likely_sentinel(redis: &str, model: &NodeFacts) -> Option<String> {
    let (host, _) = redis.rsplit_once(':')?;
    let (other_host, port) = model.setting(SENTINEL)?.rsplit_once(':')?;
    (other_host != host).then(|| format!("{host}:{port}"))
}

/// How to start a node in the place of a lost one, with the settings of the others.
pub(super) fn replacement(name: &str, facts: &Facts) -> Option<String> {
    let lost = facts.status.node(name)?;
    let (other, model) = facts.responses().find(|(other, _)| *other != name)?;
    let seed = facts.status.node(other)?.http.as_ref()?;
    let mut words = vec![format!("{}flotilla serve", sudo())];
    let mut add = |flag: &str, value: &str| words.push(format!("--{flag} {}", shell_word(value)));
    add("name", name);
    add("http-addr", lost.http.as_ref()?);
    add("peer-addr", lost.peer.as_ref()?);
    if !["", "default"].contains(&lost.zone.as_str()) {
        add("zone", &lost.zone);
    }
    let sentinel = lost.sentinel.clone().or_else(|| likely_sentinel(lost.resp.as_ref()?, model));
    for (flag, address) in [("resp-addr", &lost.resp), ("sentinel-addr", &sentinel)] {
        if let Some(address) = address {
            add(flag, address);
        }
    }
    let has_sentinel = sentinel.is_some();
    let stored = model.stored_settings();
    // In such a cluster, the node would open the ports that it did not have.
    if !stored.is_empty() && lost.resp.is_none() {
        add("resp-addr", "none");
    } else if !stored.is_empty() && !has_sentinel && model.setting(SENTINEL).is_none() {
        add("sentinel-addr", "none");
    }
    add("join", seed);
    let names = SHARED_SETTINGS.iter().map(|(name, _)| *name);
    let names = names.filter(|name| has_sentinel || !name.starts_with("sentinel"));
    let values = names.filter_map(|name| Some((name, shell_word(usual_value(name, facts)?))));
    words.extend(shared_flags(&Vec::from_iter(values), &stored));
    let command = words.join(" ") + " --replace";
    let steps = if lost.plain_links {
        format!("run `{command}`")
    } else {
        let command = format!("{command} --join-token TOKEN");
        format!("get a TOKEN with `flotilla cluster join-token`, and run `{command}`")
    };
    let lacks_sentinel = !has_sentinel && lost.resp.is_some() && model.setting(SENTINEL).is_some();
    let missing = if lacks_sentinel { "its --sentinel-addr and " } else { "" };
    Some(format!(
        "{steps} on its machine, with {missing}an empty data directory (for a service, or a node \
         with further settings, add the name and the flags for joining to those instead)"
    ))
}
