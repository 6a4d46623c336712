//! Kills nodes that take part in moves of replicas: the source, the target, the leader of the
//! control group, or several at once, in every phase of a move. The cluster must complete or undo
//! each move in limited time.

use crate::fault_run::FaultRun;
use crate::progress::log;
use crate::report::Summary;
use anyhow::Context;
use flotilla_local_cluster::operator::spread;
use flotilla_protocol::status::{ClusterStatus, MoveStatus, ShardStatus};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Time to wait for the intended phase. Then a move in any phase will do.
const PHASE_TIME_MAX: Duration = Duration::from_millis(1_500);
/// Time to wait for any move.
const MOVE_TIME_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Intended phases, in turn. Kills hit the longer phases without that.
const PHASES: [&str; 4] = ["catching-up", "switching", "removing", "adding"];

/// The part that a node has in a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Source,
    Target,
    ControlLeader,
}

use Role::{ControlLeader, Source, Target};

const VICTIMS: [(&str, &[Role]); 7] = [
    ("source", &[Source]),
    ("target", &[Target]),
    ("control leader", &[ControlLeader]),
    ("source and target", &[Source, Target]),
    ("source and control leader", &[Source, ControlLeader]),
    ("target and control leader", &[Target, ControlLeader]),
    ("source, target and control leader", &[Source, Target, ControlLeader]),
];

/// The kills of one set of victims.
#[derive(Default, Serialize)]
struct Kills {
    rounds: usize,
    /// Moves of the victims when they were killed, by phase.
    phases: BTreeMap<String, usize>,
    balanced_s_worst: f64,
}

pub async fn inject(run: &mut FaultRun) -> anyhow::Result<()> {
    let (mut kills_by_set, mut times) = (BTreeMap::<_, Kills>::new(), Vec::new());
    let time_max = run.options.settle_time_max;
    for round in 0..run.options.rounds {
        let (set, roles) = VICTIMS[round % VICTIMS.len()];
        let step = DrainRequest {
            node: run.cluster.name(round / 2 % run.cluster.size()).to_owned(),
            is_drain: round % 2 == 0,
        };
        step.request(run).await?;
        let hit = choose_victims(run, PHASES[round % PHASES.len()], roles).await?;
        let nodes: Vec<usize> = (0..run.cluster.size())
            .filter(|node| hit.victims.contains(run.cluster.name(*node)))
            .collect();
        run.cluster.kill(&nodes);
        for node in nodes {
            tokio::time::sleep(Duration::from_millis(run.rng.between(200, 1_500))).await;
            run.cluster.launch(node)?;
        }

        let started = Instant::now();
        let balanced = run.operator.wait_until(time_max, |view| step.is_done(view)).await;
        balanced.with_context(|| {
            format!(
                "round {round}, {}, killed {set}: {:?} {:?}",
                step.path(),
                hit.victims,
                hit.phases
            )
        })?;
        let seconds = started.elapsed().as_secs_f64();
        log(format!("round {round}: killed {set}, balanced after {seconds:.1} s"));
        times.push(seconds);
        let kills = kills_by_set.entry(set).or_default();
        kills.rounds += 1;
        kills.balanced_s_worst = kills.balanced_s_worst.max(seconds);
        hit.phases
            .into_iter()
            .for_each(|(phase, count)| *kills.phases.entry(phase).or_default() += count);
    }
    for node in 0..run.cluster.size() {
        DrainRequest { node: run.cluster.name(node).to_owned(), is_drain: false }
            .request(run)
            .await?;
    }
    for (set, kills) in kills_by_set {
        run.report.require(
            !kills.phases.is_empty(),
            format!("no move was in progress when its {set} was killed"),
        );
        run.report.figure(format!("killed {set}"), kills);
    }
    run.report.figure("time until balanced, s", Summary::of(times));
    Ok(())
}

/// A drain moves replicas away from a node. Undoing it moves replicas back.
struct DrainRequest {
    node: String,
    is_drain: bool,
}

impl DrainRequest {
    fn path(&self) -> String {
        format!(
            "/v1/cluster/nodes/{}/drain{}",
            self.node,
            if self.is_drain { "" } else { "?undo=true" }
        )
    }

    async fn request(&self, run: &mut FaultRun) -> anyhow::Result<()> {
        run.operator
            .send_until("POST", &self.path(), &[200, 202], run.options.settle_time_max)
            .await?;
        Ok(())
    }

    fn is_done(&self, view: &ClusterStatus) -> bool {
        if !self.is_drain {
            // Leaders move more slowly. The end of the run waits for them.
            return view.is_settled()
                && spread(view, |node| node.replicas)
                    .is_some_and(|(fewest, most)| most - fewest <= 1);
        }
        let is_complete = |shard: &ShardStatus| {
            shard.leader.is_some()
                && shard.replicas.len() == view.replicas_desired as usize
                && shard.replicas.iter().all(|r| r.role == "voter")
        };
        view.moves.is_empty()
            && view.migrations.is_empty()
            && view
                .node(&self.node)
                .is_some_and(|node| node.state == "draining" && node.replicas == 0)
            && view.members().all(|node| node.name == self.node || node.state == "up")
            && view.shards.len() == view.shards_total as usize
            && view.shards.iter().all(is_complete)
    }
}

struct Hit {
    victims: BTreeSet<String>,
    /// Moves of the victims that are in progress, by phase.
    phases: BTreeMap<String, usize>,
}

/// Waits for a move that has all the roles, if possible in this phase.
async fn choose_victims(run: &mut FaultRun, phase: &str, roles: &[Role]) -> anyhow::Result<Hit> {
    let began = Instant::now();
    loop {
        let view = run.operator.view().await?;
        let has_role = |one: &MoveStatus, role: &Role| match role {
            Source => one.from.is_some(),
            Target => one.to.is_some(),
            ControlLeader => true,
        };
        let mut moves: Vec<&MoveStatus> =
            view.moves.iter().filter(|one| one.phase != "waiting").collect();
        moves.retain(|one| roles.iter().all(|role| has_role(one, role)));
        if began.elapsed() < PHASE_TIME_MAX {
            moves.retain(|one| one.phase == phase);
        }
        if let Some(one) = run.rng.pick(&moves) {
            return Ok(hit(&view.moves, view.control.leader.as_ref(), one, roles));
        }
        if began.elapsed() > MOVE_TIME_MAX {
            let leader = view.control.leader.context("the control group has no leader")?;
            return Ok(Hit { victims: [leader].into(), phases: BTreeMap::new() });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn hit(
    moves: &[MoveStatus],
    control_leader: Option<&String>,
    chosen: &MoveStatus,
    roles: &[Role],
) -> Hit {
    let name = |role: &Role| match role {
        Source => chosen.from.clone(),
        Target => chosen.to.clone(),
        ControlLeader => control_leader.cloned(),
    };
    let victims: BTreeSet<String> = roles.iter().filter_map(name).collect();
    let mut phases = BTreeMap::new();
    for one in moves.iter().filter(|one| one.phase != "waiting") {
        // The control leader takes part in every move.
        if one.from.iter().chain(&one.to).chain(control_leader).any(|node| victims.contains(node)) {
            *phases.entry(one.phase.clone()).or_default() += 1;
        }
    }
    Hit { victims, phases }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hit_counts_moves_of_its_victims() {
        let one = |from: &str, to: &str, phase: &str| MoveStatus {
            shard: None,
            from: Some(from.into()),
            to: Some(to.into()),
            phase: phase.into(),
            bytes_done: None,
            bytes_total: 0,
            eta_ms: None,
        };
        let moves = [
            one("n1", "n2", "switching"),
            one("n1", "n3", "waiting"),
            one("n4", "n2", "adding"),
            one("n4", "n5", "removing"),
        ];
        let hit = |roles: &[Role]| {
            let hit = hit(&moves, Some(&"n5".into()), &moves[0], roles);
            (
                hit.victims.into_iter().collect::<Vec<_>>().join(" "),
                hit.phases.values().sum::<usize>(),
            )
        };
        assert_eq!(hit(&[Source]), ("n1".into(), 1));
        assert_eq!(hit(&[Target]), ("n2".into(), 2));
        assert_eq!(hit(&[ControlLeader]), ("n5".into(), 3));
        assert_eq!(hit(&[Source, Target]), ("n1 n2".into(), 2));
    }
}
