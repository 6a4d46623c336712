//! Splits and merges shards in turn, and kills the leader of the source, the target or the control
//! group in each phase. Each migration must end without an operator. Gaps must not be longer than
//! after kills outside a migration.
//!
//! The phase of a kill is the one that the status showed just before. Leaders report with a delay,
//! so the shards can be a step ahead.

use crate::fault_run::FaultRun;
use crate::node_client::metric;
use crate::progress::log;
use crate::report::Summary;
use anyhow::Context;
use flotilla_local_cluster::operator::{merge_path, split_path};
use flotilla_local_cluster::polling::wait_for;
use flotilla_protocol::status::ClusterStatus;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const PHASES: [&str; 4] = ["planned", "copying", "switching", "cleaning"];
const ROLES: [Role; 3] = [Role::Source, Role::Target, Role::Control];
/// Bar: gaps relative to those outside a migration. It exceeds 1 because election timeouts are
/// random.
const GAP_FACTOR_MAX: f64 = 1.5;
/// By then, the responses that were in flight at a kill have arrived.
const IN_FLIGHT_TIME: Duration = Duration::from_millis(100);

/// The group whose leader is killed.
#[derive(Clone, Copy, Debug)]
enum Role {
    Source,
    Target,
    Control,
}

pub async fn inject(run: &mut FaultRun) -> anyhow::Result<()> {
    let (mut kills, mut during, mut outside) =
        (BTreeMap::<_, BTreeMap<_, usize>>::new(), Vec::new(), Vec::new());
    let time_max = run.options.settle_time_max;
    let mut view = run.operator.view().await?;
    for round in 0..run.options.rounds {
        // 24 rounds have all combinations.
        let (role, phase) = (ROLES[round % ROLES.len()], round / 2 % PHASES.len());
        let (kind, path, shards) = match round % 2 {
            0 => ("split", run.rng.pick(&view.shards).map(split_path), view.shards_total + 1),
            _ => ("merge", merge_path(&view), view.shards_total - 1),
        };
        let migrated = migrated_bytes(run).await?;
        run.operator
            .send_until(
                "POST",
                &path.context("the cluster has too few shards")?,
                &[200, 202],
                time_max,
            )
            .await?;
        if let Some((victim, phase)) = choose_victim(run, role, phase, &migrated).await? {
            let gap = kill(run, &victim).await?;
            log(format!(
                "round {round}: {kind}, {phase}: killed {victim} ({role:?}), longest gap {gap:.0} \
                 ms"
            ));
            during.push(gap);
            *kills
                .entry(format!("{kind}, kills of the {role:?} leader").to_lowercase())
                .or_default()
                .entry(phase)
                .or_default() += 1;
        }
        let is_done = |view: &ClusterStatus| view.is_settled() && view.shards_total == shards;
        view = run
            .operator
            .wait_until(time_max, is_done)
            .await
            .with_context(|| format!("round {round}: the {kind} does not end"))?;
        // As many kills outside a migration: the longest gap grows with their number.
        let victim = run
            .rng
            .pick(&view.shards)
            .and_then(|shard| shard.leader.clone())
            .expect("settled shards have leaders");
        outside.push(kill(run, &victim).await?);
    }
    let (report, during, outside) = (&mut run.report, Summary::of(during), Summary::of(outside));
    report.require(
        2 * during.count > run.options.rounds,
        format!("only {} kills hit a migration", during.count),
    );
    for phase in PHASES {
        report.bar(
            kills.values().any(|phases| phases.contains_key(phase)),
            format!("a kill hits the phase {phase}"),
        );
    }
    kills.into_iter().for_each(|(name, phases)| report.figure(name, phases));
    report.figure("longest gap of each kill during a migration, ms", during);
    report.figure("longest gap of each kill outside a migration, ms", outside);
    let is_similar = during.median <= GAP_FACTOR_MAX * outside.median
        && during.worst <= GAP_FACTOR_MAX * outside.worst;
    report.bar(
        is_similar,
        format!("gaps during a migration are at most {GAP_FACTOR_MAX} times as long as others"),
    );
    Ok(())
}

/// Waits for this phase or a later one. Returns the node and the phase, or `None` if the migration
/// has ended.
///
/// `migrated` is the result of [`migrated_bytes`] before the migration.
async fn choose_victim(
    run: &mut FaultRun,
    role: Role,
    phase: usize,
    migrated: &[u64],
) -> anyhow::Result<Option<(String, String)>> {
    let (mut leader, mut hit, time_max) = (None, None, run.options.settle_time_max);
    let is_decided = async || {
        let now = migrated_bytes(run).await.unwrap_or_default();
        let copier = now
            .iter()
            .zip(migrated)
            .position(|(now, before)| now > before)
            .map(|node| run.cluster.name(node).to_owned());
        let Some(view) = run.operator.view().await.ok().filter(|view| view.authoritative) else {
            return false;
        };
        let Some(migration) = view.migrations.first() else { return true };
        let has_phase = PHASES[phase..].contains(&&*migration.phase)
            && (migration.phase != "copying" || copier.is_some());
        // The status omits shards without slots: the source at the end of a merge, and the target
        // at the start of a split.
        let listed = |id| view.shards.iter().find(|shard| shard.id == id)?.leader.clone();
        let preferred = || {
            view.members().min_by_key(|node| (node.leaders, node.id)).map(|node| node.name.clone())
        };
        leader = match role {
            Role::Source => listed(migration.source).or(leader.take()),
            Role::Target => listed(migration.target).or(copier).or_else(preferred),
            Role::Control => view.control.leader.clone(),
        };
        hit = leader.clone().filter(|_| has_phase).map(|node| (node, migration.phase.to_string()));
        hit.is_some()
    };
    wait_for(&format!("the phase {}", PHASES[phase]), time_max, is_decided).await?;
    Ok(hit)
}

/// The bytes that each node has copied as the leader of a target.
async fn migrated_bytes(run: &FaultRun) -> anyhow::Result<Vec<u64>> {
    let mut bytes = Vec::new();
    for address in run.cluster.addresses() {
        bytes.push(metric(address, "flotilla_migrated_bytes_total").await?);
    }
    Ok(bytes)
}

/// Kills a node, and starts it again when the others serve all clients. Returns the longest gap of
/// any client in milliseconds.
async fn kill(run: &mut FaultRun, name: &str) -> anyhow::Result<f64> {
    let victim = (0..run.cluster.size())
        .find(|node| run.cluster.name(*node) == name)
        .context("the status names an unknown node")?;
    let killed = Instant::now();
    run.cluster.kill(&[victim]);
    tokio::time::sleep(IN_FLIGHT_TIME).await;
    let (since, time_max) = (Instant::now(), run.options.settle_time_max);
    wait_for("writes to all shards after a kill", time_max, async || {
        run.writers.are_served_since(since)
    })
    .await?;
    run.cluster.launch(victim)?;
    run.cluster.wait_ready(victim).await?;
    run.operator
        .wait_until(time_max, ClusterStatus::is_settled)
        .await
        .with_context(|| format!("killed {name}"))?;
    Ok(Summary::of(run.writers.gaps_ms(killed, Instant::now())).worst)
}
