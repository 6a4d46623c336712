//! Short versions of `flotilla-sim moves` and `flotilla-sim fleet` (docs/internals/simulation.md).

use flotilla_sim::campaign::catch_panics;
use flotilla_sim::checkers::is_found;
use flotilla_sim::families::move_kill::{Participant, Phase};
use flotilla_sim::families::moves::{Case, cases, run_case, run_cases, table};
use flotilla_sim::fleet::{FleetSize, incidents, resharding};
use flotilla_sim::trace::Lines;
use flotilla_types::PlantedFault;

/// Kills each participant alone, and all together.
#[test]
#[ignore = "long"]
fn move_finishes_or_is_undone_after_deaths_in_each_phase() {
    catch_panics();
    let mut sets: Vec<Vec<Participant>> =
        Participant::ALL.into_iter().map(|participant| vec![participant]).collect();
    sets.push(Participant::ALL.to_vec());
    let outcomes = run_cases(&cases(&sets, 1..2), None, 2, |_| {});
    let failed: Vec<String> = outcomes
        .iter()
        .filter_map(|o| Some(format!("{:?}: {}", o.case, o.violation.as_ref()?)))
        .collect();
    assert!(failed.is_empty(), "{}\n{}", failed.join("\n"), table(&outcomes));
    assert!(
        outcomes.iter().all(|outcome| outcome.died > 0),
        "a case killed no node:\n{}",
        table(&outcomes)
    );
    assert_eq!(outcomes.len(), Phase::ALL.len() * sets.len());
}

#[test]
#[ignore = "long"]
fn switch_to_unsynced_snapshot_is_found_if_target_dies() {
    catch_panics();
    let fault = PlantedFault::SnapshotSwitchedBeforeDurable;
    let case = |seed| Case { phase: Phase::Installed, victims: vec![Participant::Target], seed };
    let found = (0..12).find(|seed| {
        is_found(fault, run_case(&case(*seed), Some(fault), Lines::Dropped).violation.as_ref())
    });
    let seed = found.expect("the planted bug is found");
    assert_eq!(
        run_case(&case(seed), None, Lines::Dropped).violation,
        None,
        "seed {seed} passes without it"
    );
}

#[test]
#[ignore = "long"]
fn fleet_splits_and_merges_within_limits() {
    for (name, scenario) in resharding::SCENARIOS {
        scenario(0).iter().for_each(|figure| assert!(figure.is_met(), "{name}: {figure:?}"));
    }
}

#[test]
#[ignore = "long"]
fn fleet_converges_after_each_incident() {
    for seed in 0..2 {
        let mut count = 0;
        let result =
            incidents::run(seed, FleetSize { nodes: 16, zones: 4, shards: 96 }, &mut |_| {
                count += 1
            });
        assert_eq!(result, Ok(()), "seed {seed}");
        assert_eq!(count, incidents::Incident::ALL.len(), "seed {seed}");
    }
}
