//! `flotilla cluster status`: shows the health, the nodes, the indexes, and the moves and
//! migrations in progress.

use super::ShowArgs;
use super::indexes::index_table;
use super::migrations::migration_table;
use super::nodes::node_table;
use super::table::{cell, short_table};
use crate::commands::{CommandError, print, print_json};
use anyhow::Context;
use clap::Args;
use flotilla_api::printable::{self, escape_controls};
use flotilla_backup::backup::time_ahead;
use flotilla_config::loopback::is_loopback;
use flotilla_protocol::databases::DatabaseStatus;
use flotilla_protocol::status::{
    ArchiveRole, ArchiveStatus, ClusterStatus, HotSlot, MoveStatus, UpgradeStatus,
};
use flotilla_types::ByteSize;
use indicatif::{HumanBytes, HumanDuration};
use std::io::IsTerminal;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// Moves the cursor to the top left corner and clears the rest (ECMA-48: CUP, ED).
const CLEAR_SCREEN: &str = "\x1b[H\x1b[J";

#[derive(Args, Debug)]
pub(super) struct StatusArgs {
    /// Refresh every second until Ctrl-C.
    #[arg(long)]
    watch: bool,
    #[command(flatten)]
    show: ShowArgs,
}

impl StatusArgs {
    pub(super) async fn run(self) -> Result<(), CommandError> {
        let ShowArgs { json, target } = self.show;
        let client = target.client();
        if !self.watch {
            let body = client.get("/v1/cluster").await?;
            return if json {
                print_json(&body)
            } else {
                print(text(&parse(&body)?, &target.databases().await).as_bytes())
            };
        }
        let clear = if std::io::stdout().is_terminal() && !json { CLEAR_SCREEN } else { "" };
        let mut last = String::new();
        loop {
            match client.get("/v1/cluster").await {
                Ok(body) if json => print_json(&body)?,
                Ok(body) => {
                    last = text(&parse(&body)?, &target.databases().await);
                    print(format!("{clear}{last}\n").as_bytes())?;
                }
                // The cluster may respond again later.
                Err(error) => {
                    let reason = printable::message(&format!("{:#}", anyhow::Error::from(error)));
                    print(format!("{clear}{last}no response: {reason}\n").as_bytes())?;
                }
            }
            tokio::time::sleep(WATCH_INTERVAL).await;
        }
    }
}

fn parse(body: &[u8]) -> anyhow::Result<ClusterStatus> {
    ClusterStatus::from_json(body).context("invalid response")
}

/// The members that anyone on the network can use.
pub(crate) fn insecure_nodes(status: &ClusterStatus) -> Vec<&str> {
    let open = status
        .members()
        .filter(|node| node.plain_links && !node.peer.as_deref().is_some_and(is_loopback));
    open.map(|node| node.name.as_str()).collect()
}

fn text(status: &ClusterStatus, databases: &[DatabaseStatus]) -> String {
    let health = &status.health;
    let mut lines = vec![
        format!("cluster {}", status.cluster_id),
        format!("{}: {}", health.level, health.summary),
    ];
    lines.extend(health.problems.iter().map(|problem| format!("- {problem}")));
    lines.extend(databases.iter().filter(|one| one.is_full()).map(
        |DatabaseStatus { db, .. }| {
            format!(
                "database {db} has reached its quota, and refuses new data: see `flotilla db list`"
            )
        },
    ));
    let verdicts = status.members().filter_map(|node| node.verdict.as_ref());
    lines.extend(verdicts.filter(|one| !one.is_sick()).map(|distant| distant.detail.clone()));
    if !status.authoritative {
        lines.push(format!(
            "{} cannot reach the leader of the control group; this is its local view",
            status.seen_by
        ));
    }
    lines.push(super::set_shards::summary(status));
    lines.extend(super::prefer_leaders::summary(status));
    if let Some(upgrade) = &status.upgrade {
        lines.push(upgrade_line(upgrade));
        lines.extend(removal_lines(upgrade, status));
    }
    if status.continuous_backup.is_none() {
        lines.extend(status.last_backup_ms.map(backup_line));
    }
    lines.extend(archive_lines(status));
    if status.rotating_ca {
        lines.push(
            "the old certificate authority is still valid: retire it with `flotilla cluster \
             rotate-ca --finish`"
                .to_owned(),
        );
    }
    let open = insecure_nodes(status);
    if !open.is_empty() {
        lines.push(format!(
            "warning: anyone on the network has full access, because of --insecure on {}",
            open.join(", ")
        ));
    }
    if status.rebalancing.paused {
        lines.push(
            "rebalancing is paused: resume it with `flotilla cluster rebalance resume`".to_owned(),
        );
    }
    if status.rebalancing.throttled {
        let rate = ByteSize(status.rebalancing.bytes_per_second);
        lines.push(format!(
            "each node sends moving replicas at {rate}/s: change it with `flotilla cluster \
             rebalance limit`"
        ));
    }
    if status.shards_planned > status.shards_total {
        let verb = if status.migrations.is_empty() { "wait to split" } else { "are splitting" };
        lines.push(format!(
            "shards {verb}: {} now, {} planned",
            status.shards_total, status.shards_planned
        ));
    }
    lines.extend(status.hot_slots.iter().flat_map(hot_slot_lines));
    let mut parts = vec![
        lines.iter().map(|line| escape_controls(line) + "\n").collect(),
        node_table(status),
        index_table(&status.indexes),
        move_table(status),
        migration_table(&status.migrations),
    ];
    parts.retain(|part| !part.is_empty());
    parts.join("\n")
}

fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

fn backup_line(point_ms: u64) -> String {
    format!("last backup: {}", age(point_ms))
}

fn age(point_ms: u64) -> String {
    if let Some(ahead) = time_ahead(point_ms) {
        return format!("age unknown, because it is dated {ahead} in the future");
    }
    let age = now().saturating_sub(Duration::from_millis(point_ms));
    format!("{} ago", HumanDuration(age))
}

fn upgrade_line(upgrade: &UpgradeStatus) -> String {
    match upgrade
        .earlier_release_until_ms
        .map(|until| Duration::from_millis(until).saturating_sub(now()))
    {
        _ if !upgrade.waits_for.is_empty() => {
            format!("the upgrade waits for {}", upgrade.waits_for.join(", "))
        }
        Some(left) => format!(
            "nodes can return to the earlier release for {}: end the upgrade now with `flotilla \
             cluster finish-upgrade`",
            HumanDuration(left)
        ),
        None => "nodes can return to the earlier release: end the upgrade with `flotilla cluster \
                 finish-upgrade`"
            .to_owned(),
    }
}

/// The dead members that hold up the upgrade, and how to remove each.
fn removal_lines(upgrade: &UpgradeStatus, status: &ClusterStatus) -> Vec<String> {
    let dead = status.members().filter(|node| node.state == "down" && node.replicas == 0);
    let names = dead.map(|node| &node.name).filter(|name| upgrade.waits_for.contains(name));
    let line = |name| {
        format!("- {name} is down without replicas: `flotilla cluster remove {name} --force`")
    };
    names.map(line).collect()
}

/// The moves that have sent the most bytes.
fn move_table(status: &ClusterStatus) -> String {
    let row = |m: &MoveStatus| {
        vec![
            m.shard.map_or_else(|| "control".to_owned(), |shard| shard.to_string()),
            cell(m.from.as_ref()),
            cell(m.to.as_ref()),
            m.phase.clone(),
            cell(m.bytes_done.map(HumanBytes)),
            HumanBytes(m.bytes_total).to_string(),
            cell(m.eta_ms.map(|ms| HumanDuration(Duration::from_millis(ms)))),
        ]
    };
    let mut moves: Vec<&MoveStatus> = status.moves.iter().collect();
    moves.sort_by_key(|m| std::cmp::Reverse(m.bytes_done));
    short_table(["MOVE", "FROM", "TO", "PHASE", "SENT", "OF", "LEFT"], moves.into_iter().map(row))
}

fn hot_slot_lines(HotSlot { slot, shard, by, percent, hottest_keys }: &HotSlot) -> Vec<String> {
    let mut lines = vec![format!(
        "hot slot {slot} has {percent}% of the {by} of {shard} and cannot be split: use more keys \
         or hash tags"
    )];
    for key in hottest_keys {
        let database =
            if key.db == 0 { String::new() } else { format!(", in database {}", key.db) };
        let name = printable::escape(&key.name());
        let rest = if key.truncated { "..." } else { "" };
        lines.push(format!("{:>5}% of its load{database}: {name}{rest}", key.percent));
    }
    lines
}

fn archive_lines(status: &ClusterStatus) -> Vec<String> {
    let line = |ArchiveStatus { role, name, point, warning, .. }| {
        let title = if role == ArchiveRole::Backup { "continuous backup" } else { "standby" };
        let mut line = match point.point_ms {
            0 => format!("{title}: no point yet"),
            ms => format!("{title}: last point {}", age(ms)),
        };
        line.extend((!name.is_empty()).then(|| format!(" ({name})")));
        line.extend(warning.map(|warning| format!("; {warning}")));
        line
    };
    status.archives.iter().cloned().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::super::shards::shard_table;
    use super::*;

    #[test]
    fn backup_from_the_future_is_not_recent() {
        let now_ms = now().as_millis() as u64;
        assert_eq!(backup_line(now_ms - 7_200_000), "last backup: 2 hours ago");
        assert!(backup_line(now_ms + 7_200_000).ends_with("dated 2 hours in the future"));
    }

    #[test]
    fn status_of_contract_is_printed() {
        let status: ClusterStatus = serde_json::from_str(
            r#"{"cluster_id":"c1","replicas_wanted":3,"shards_total":1,"control":{"leader":"n1",
              "voters":["n1"]},
            "nodes":[{"name":"n1","id":"1","http":"127.0.0.1:7070","peer":"127.0.0.1:7071",
              "resp":null,"zone":"a","plain_links":true,"state":"up","replicas":1,"leaders":1,
              "bytes":2048},
                     {"name":"n2","id":"2","http":"127.0.0.1:7072","peer":null,"resp":null,
                       "zone":"b","plain_links":true,"state":"up","replicas":1,"leaders":0,
                       "bytes":0}],
            "shards":[{"id":0,"slots":[0,16383],"bytes":512,"load":70,"leader":null,"term":4,
              "replicas":[{"node":"n1","role":"voter"},{"node":"n2","role":"learner"}]}],
            "moves":[{"shard":0,"from":null,"to":"n2","phase":"catching-up","bytes_done":512,
              "bytes_total":2048,"eta_ms":3000}],
            "migrations":[{"source":0,"target":1,"slots":[8192,16383],"rule":"size",
              "phase":"copying","bytes_done":1,"bytes_total":2,"waits_for":"a leader"}],
            "hot_slots":[{"slot":9,"shard":0,"by":"load","percent":80,
              "hottest_keys":[{"key_b64":"G/8=","db":2,"truncated":true,"percent":60}]}],
            "upgrade":{"earlier_release_until_ms":null,"waits_for":["n2"]},
            "rebalancing":{"paused":true,"bytes_per_second":1048576,"throttled":true},
            "health":{"level":"degraded","can_lose_nodes":0,
                      "summary":"2 nodes, 1 shard: cannot lose another node",
                      "problems":["n2 does not answer"],
                      "unreachable":[],"shards_incomplete":1},
            "seen_by":"n1","authoritative":true,"new_field":{"x":true}}"#,
        )
        .expect("the response of the contract");
        let mut replaced = status.clone();
        (replaced.nodes[1].state, replaced.nodes[1].replicas) = ("down".into(), 0);
        let advice = "\n- n2 is down without replicas: `flotilla cluster remove n2 --force`\n";
        assert!(text(&replaced, &[]).contains(advice) && !text(&status, &[]).contains(advice));
        let text = text(&status, &[]);
        assert!(
            text.contains(
                "degraded: 2 nodes, 1 shard: cannot lose another node\n- n2 does not answer\n"
            ),
            "{text}"
        );
        assert!(
            text.contains(
                "rebalancing is paused: resume it with `flotilla cluster rebalance resume`"
            ),
            "{text}"
        );
        assert!(text.contains("--insecure on n2\n"), "{text}");
        assert!(
            text.contains("at 1MiB/s") && text.contains("the upgrade waits for n2\n"),
            "{text}"
        );
        assert!(
            text.contains(
                "MOVE  FROM  TO  PHASE        SENT   OF        LEFT\ns0    -     n2  catching-up  \
                 512 B  2.00 KiB  3 seconds"
            ),
            "{text}"
        );
        assert!(
            text.contains(
                "n1    up     127.0.0.1:7070  127.0.0.1:7071  a     1         1        2KiB"
            ),
            "{text}"
        );
        assert!(
            text.contains("8192-16383  s0    s1  size  waits for a leader  1 B     2 B  -\n"),
            "{text}"
        );
        assert!(text.contains("hot slot 9 has 80% of the load of s0"), "{text}");
        assert!(text.contains("\n   60% of its load, in database 2: \\x1b\\xff...\n"), "{text}");
        assert_eq!(
            shard_table(&status),
            "SHARD  SLOTS    DATA   LOAD  LEADER  TERM  REPLICAS\ns0     0-16383  512 B  70    \
             none    4     n1, n2 (learner)\n"
        );
    }
}
