//! Shows the progress of splits and merges.

use super::table::{cell, short_table};
use super::task::TaskArgs;
use crate::commands::{CommandError, print_json, print_line};
use anyhow::Context;
use flotilla_client::{Method, Response};
use flotilla_console::output::warn;
use flotilla_protocol::admin::ReshardTask;
use flotilla_protocol::status::MigrationStatus;
use indicatif::{HumanBytes, HumanDuration};
use std::collections::BTreeSet;
use std::time::Duration;

/// Requests a split or a merge, and waits for its end.
pub(super) async fn run(task: &TaskArgs, path: &str, parameters: &str) -> Result<(), CommandError> {
    follow(task, async |show| {
        task.repeat_until_interrupted(Method::POST, path, parameters, show).await
    })
    .await
}

/// `wait` shows each response but the last one, which it returns unless it is interrupted.
pub(super) async fn follow(
    task: &TaskArgs,
    wait: impl AsyncFnOnce(&mut dyn FnMut(&Response)) -> Result<Option<Response>, CommandError>,
) -> Result<(), CommandError> {
    let bar = task.progress_bar("{msg}");
    let mut moved = Vec::new();
    let mut is_accepted = false;
    let mut printed = BTreeSet::new();
    let mut warn_once = |warnings: Vec<String>| {
        for warning in warnings.into_iter().filter(|one| printed.insert(one.clone())) {
            bar.suspend(|| warn(warning));
        }
    };
    let mut show = |response: &Response| {
        if let Ok(ReshardTask { shards_total, shards_planned, migrations, warnings, .. }) =
            parse(response)
        {
            warn_once(warnings);
            is_accepted = !task.dry_run;
            for MigrationStatus { slots, source, target, .. } in &migrations {
                if !moved.contains(&(*slots, *source, *target)) {
                    moved.push((*slots, *source, *target));
                }
            }
            bar.set_message(format!(
                "{}{} now, {shards_planned} planned",
                migration_table(&migrations),
                shards(shards_total)
            ));
        }
    };
    let response = wait(&mut show).await;
    bar.finish_and_clear();
    let response = response?.context(if is_accepted {
        "interrupted: the cluster continues; `flotilla cluster status` shows the progress"
    } else if task.dry_run {
        "interrupted; nothing was changed"
    } else {
        "interrupted before the cluster answered, so it may not have begun: run the command again"
    })?;
    if task.json {
        return print_json(&response.body);
    }
    for ([first, last], source, target) in moved {
        print_line(&format!("slots {first}-{last} moved from {source} to {target}"))?;
    }
    let ReshardTask { shards_total, shards_planned, migrations, warnings, .. } = parse(&response)?;
    warn_once(warnings);
    let verb = if task.dry_run { "would" } else { "will" };
    for MigrationStatus { source, target, slots: [first, last], bytes_total, .. } in migrations {
        print_line(&format!(
            "slots {first}-{last} {verb} move from {source} to {target}, about {} to copy",
            HumanBytes(bytes_total)
        ))?;
    }
    print_line(&match response.status {
        200 if !task.dry_run => format!("the cluster has {}", shards(shards_total)),
        _ => format!("the cluster {verb} have {}", shards(shards_planned)),
    })
}

pub(super) fn parse(response: &Response) -> anyhow::Result<ReshardTask> {
    serde_json::from_slice(&response.body).context("invalid response")
}

fn shards(count: u32) -> String {
    format!("{count} shard{}", if count == 1 { "" } else { "s" })
}

pub(super) fn migration_table(migrations: &[MigrationStatus]) -> String {
    let row = |m: &MigrationStatus| {
        vec![
            format!("{}-{}", m.slots[0], m.slots[1]),
            m.source.to_string(),
            m.target.to_string(),
            m.rule.to_string(),
            m.waits_for
                .as_ref()
                .map_or_else(|| m.phase.to_string(), |reason| format!("waits for {reason}")),
            HumanBytes(m.bytes_done).to_string(),
            HumanBytes(m.bytes_total).to_string(),
            cell(m.eta_ms.map(|ms| HumanDuration(Duration::from_millis(ms)))),
        ]
    };
    short_table(
        ["SLOTS", "FROM", "TO", "RULE", "PHASE", "COPIED", "OF", "LEFT"],
        migrations.iter().map(row),
    )
}
