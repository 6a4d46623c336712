//! Flips bits and truncates files in the data directory of one node after the other, stopped or
//! running.
//!
//! `flotilla check` must find the damage or show that it is in unused space. No node may serve
//! damaged data, and the node must get its data back from the others. A node that ends is started
//! again. If it asks for `--replace`, it gets that and an empty directory.

mod inflict;
mod judge;

use crate::check::values::{ExpectedKeys, Verdict, verify};
use crate::fault_run::FaultRun;
use crate::progress::log;
use crate::workload::writers::Load;
use anyhow::{Context, bail, ensure};
use flotilla_local_cluster::cluster::{START_TIME_MAX, flags};
use inflict::{Damage, Kind, choose, files_of};
use judge::{Detection, check, judge};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

const DAMAGES_PER_ROUND: usize = 5;
/// How often a node is started until it recovers.
const STARTS_MAX: usize = 4;
/// Longer than a node takes to report a dropped replica.
const COMPLETE_TIME: Duration = Duration::from_millis(1_500);
/// The store splits such a value into several chunks.
const LONG_VALUE_BYTES: usize = 300 << 10;
/// Time for a replica to catch up.
const LAG_MAX: Duration = Duration::from_secs(10);

#[derive(Default)]
struct Counts {
    flips: usize,
    truncations: usize,
    while_running: usize,
    replaced_nodes: usize,
    results: BTreeMap<Detection, usize>,
    /// Last messages of nodes that did not start at once.
    failed_starts: Vec<String>,
    newest: Verdict,
    replicas: Verdict,
    /// Bytes of each node's output that were searched.
    output_read: Vec<usize>,
    replaced_replicas: usize,
}

pub async fn inject(run: &mut FaultRun) -> anyhow::Result<()> {
    let keys = run.options.keys;
    let mut expected = fill(run, "short", keys, 500).await?;
    expected.extend(fill(run, "long", keys / 8, LONG_VALUE_BYTES).await?);
    let expected = Rc::new(expected);
    let mut counts = Counts { output_read: vec![0; run.cluster.size()], ..Counts::default() };
    for round in 0..run.options.rounds {
        let victim = round % run.cluster.size();
        let damages = match round % 4 {
            3 => counts.damage_running(run, victim, &expected).await?,
            _ => counts.damage_stopped(run, victim)?,
        };
        counts.recover(run, victim).await?;
        counts.verify(run, &expected, &(0..run.cluster.size()).collect::<Vec<_>>()).await;
        // A read may have found damage that the start did not find.
        counts.recover(run, victim).await?;
        let damages = damages.iter().map(Damage::to_string).collect::<Vec<_>>().join("; ");
        log(format!("round {round}: {}: {damages}", run.cluster.name(victim)));
        ensure!(
            counts.newest.is_fine() && counts.replicas.is_fine(),
            "wrong values after round {round}: {damages}"
        );
    }
    let report = &mut run.report;
    report.figure("bits flipped", counts.flips);
    report.figure("files truncated", counts.truncations);
    report.figure("damages while the node ran", counts.while_running);
    report.figure("results of flotilla check", &counts.results);
    report.figure("replicas replaced", counts.replaced_replicas);
    report.figure("nodes replaced", counts.replaced_nodes);
    report.figure("starts that failed", &counts.failed_starts);
    report.require(
        counts.results.contains_key(&Detection::Found),
        "flotilla check found none of the damages",
    );
    report.require(
        run.options.rounds < 4 || counts.while_running > 0,
        "no file of a running node was damaged",
    );
    counts.newest.report("newest values under damage", report);
    counts.replicas.report("values of each replica under damage", report);
    Ok(())
}

/// Writes keys that no client writes again.
async fn fill(
    run: &FaultRun,
    name: &'static str,
    keys: u64,
    value_bytes: usize,
) -> anyhow::Result<ExpectedKeys> {
    let load = Load { name: name.into(), value_bytes, ..Load::new(run.cluster.addresses()) };
    Ok(load.fill(keys, run.options.settle_time_max).await?.expected)
}

impl Counts {
    fn damage_stopped(&mut self, run: &mut FaultRun, victim: usize) -> anyhow::Result<Vec<Damage>> {
        run.cluster.stop_one(victim);
        let directory = run.cluster.spec(victim).data_dir.clone();
        let mut before = check(run.cluster.binary(), &directory)?;
        let mut damages = Vec::new();
        for _ in 0..DAMAGES_PER_ROUND {
            let Some(damage) =
                choose(&mut run.rng, &before.files, &before.damaged_files(), &damages)
            else {
                break;
            };
            damage.inflict()?;
            self.count(&damage);
            let after = check(run.cluster.binary(), &directory)?;
            match judge(&damage, &before, &after) {
                Some(result) => *self.results.entry(result).or_default() += 1,
                None => run.report.faults.push(format!(
                    "flotilla check missed {damage}; it printed {:?}",
                    after.findings
                )),
            }
            if damage.target.file.ends_with("flotilla-data") {
                // With the marker of another release, no other file is checked.
                judge::repair_marker(&directory)?;
            } else {
                // Damage hides how much of a file is used.
                before.findings = after.findings;
            }
            damages.push(damage);
        }
        Ok(damages)
    }

    async fn damage_running(
        &mut self,
        run: &mut FaultRun,
        victim: usize,
        expected: &Rc<ExpectedKeys>,
    ) -> anyhow::Result<Vec<Damage>> {
        let files = files_of(&run.cluster.spec(victim).data_dir)?;
        let mut damages = Vec::new();
        for _ in 0..DAMAGES_PER_ROUND {
            let Some(damage) = choose(&mut run.rng, &files, &[], &damages) else { break };
            // The node may have removed the file.
            if damage.inflict().is_ok() {
                self.count(&damage);
                self.while_running += 1;
                damages.push(damage);
            }
        }
        // The node may end because of its damage, but it must not serve wrong values.
        for stale in [false, true] {
            let verdict = verify(&[run.cluster.spec(victim).http], None, expected, stale).await;
            run.report.require(
                verdict.lost + verdict.wrong == 0,
                format!("a damaged node served wrong values: {verdict:?}"),
            );
        }
        let others: Vec<usize> = (0..run.cluster.size()).filter(|node| *node != victim).collect();
        self.verify(run, expected, &others).await;
        run.cluster.stop_one(victim);
        judge::repair_marker(&run.cluster.spec(victim).data_dir)?;
        Ok(damages)
    }

    fn count(&mut self, damage: &Damage) {
        match damage.kind {
            Kind::Flip { .. } => self.flips += 1,
            Kind::Truncate => self.truncations += 1,
        }
    }

    async fn verify(&mut self, run: &FaultRun, expected: &Rc<ExpectedKeys>, nodes: &[usize]) {
        let addresses: Vec<_> = nodes.iter().map(|node| run.cluster.spec(*node).http).collect();
        self.newest.add(verify(&addresses, None, expected, false).await);
        let began = Instant::now();
        loop {
            let verdict = verify(&addresses, None, expected, true).await;
            // A replica that was just replaced may lag, but it never has a wrong value.
            if verdict.is_fine() || verdict.wrong > 0 || began.elapsed() > LAG_MAX {
                return self.replicas.add(verdict);
            }
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
    }

    /// Starts the node until it continues to run, and waits until all groups have all their voters
    /// again.
    async fn recover(&mut self, run: &mut FaultRun, victim: usize) -> anyhow::Result<()> {
        let name = run.cluster.name(victim).to_owned();
        for attempt in 1..=STARTS_MAX {
            if attempt > 1 || !run.cluster.has_process(victim) {
                run.cluster.launch(victim)?;
            }
            let recovered = match run.cluster.wait_ready(victim).await {
                Ok(()) => wait_complete(run, victim).await,
                Err(error) => Err(error),
            };
            let output = std::fs::read(&run.cluster.spec(victim).output)?;
            let new =
                String::from_utf8_lossy(&output[self.output_read[victim].min(output.len())..])
                    .into_owned();
            self.output_read[victim] = output.len();
            self.replaced_replicas += new.matches(" is damaged ").count();
            ensure!(!new.contains("panicked"), "{name} panicked: {new}");
            let Err(error) = recovered else {
                run.cluster.spec_mut(victim).flags.retain(|flag| flag != "--replace");
                return Ok(());
            };
            ensure!(run.cluster.has_ended(victim), "{name} runs but does not recover: {error:#}");
            let last = new
                .lines()
                .rfind(|line| line.starts_with("flotilla: "))
                .unwrap_or("nothing")
                .to_owned();
            if last.contains("--replace") {
                self.replaced_nodes += 1;
                let others = run.cluster.addresses_without(victim);
                let spec = run.cluster.spec_mut(victim);
                spec.join = others;
                spec.flags.extend(flags(&["--replace"]));
                std::fs::remove_dir_all(&spec.data_dir)
                    .with_context(|| format!("removing {}", spec.data_dir.display()))?;
            }
            self.failed_starts.push(last);
        }
        bail!("{name} did not recover in {STARTS_MAX} starts: {:?}", self.failed_starts.last())
    }
}

/// Waits until every group, also the control group, has had all its voters for some time. Fails if
/// the damaged node ends.
async fn wait_complete(run: &mut FaultRun, victim: usize) -> anyhow::Result<()> {
    let (deadline, mut since) = (Instant::now() + START_TIME_MAX, None);
    loop {
        ensure!(!run.cluster.has_ended(victim), "the node has ended");
        if let Ok(settled) =
            tokio::time::timeout(Duration::from_secs(2), run.cluster.wait_settled()).await
        {
            settled?;
        } else if Instant::now() < deadline {
            since = None;
            continue;
        }
        let view = run.operator.view().await?;
        if view.control.voters.len() < run.cluster.size() || !view.moves.is_empty() {
            since = None;
        } else if since.get_or_insert_with(Instant::now).elapsed() > COMPLETE_TIME {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "some groups lack voters after {START_TIME_MAX:?}: {:?} {:?}",
            view.control,
            view.moves
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
