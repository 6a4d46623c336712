//! Tests of the simulation: it is deterministic, ordinary seeds pass and cover each fault and
//! capability, and each planted bug is found by its checker. Campaigns of thousands of seeds run
//! separately (docs/internals/simulation.md).

use flotilla_sim::campaign::{Outcome, Variant, catch_panics, in_parallel, run_seed};
use flotilla_sim::checkers::{self, is_found};
use flotilla_sim::coverage::Coverage;
use flotilla_sim::scenario::{Family, Scenario};
use flotilla_sim::trace::Lines;
use flotilla_types::PlantedFault;
use std::collections::BTreeSet;

/// A planted bug must be found within this many seeds.
const SEEDS_PER_FAULT_MAX: usize = 150;
/// Maximum number of additional ordinary seeds for full coverage.
const MORE_SEEDS_MAX: u64 = 20;
const JOBS: usize = 4;

/// The first seed of the search. It found the bug when this test was written.
fn first_seed(fault: PlantedFault) -> u64 {
    match fault {
        PlantedFault::AbandonedWriteSent => 5,
        PlantedFault::AbortOnSilence => 17,
        PlantedFault::AbsentKeyNotChecked => 29,
        PlantedFault::AcknowledgeBeforeSync => 25,
        PlantedFault::BlocksNotChecked => 5,
        PlantedFault::CancelledTicketAccepted => 3,
        PlantedFault::ChangesAfterPoint => 3,
        PlantedFault::DeleteEarly => 13,
        PlantedFault::DependentCallsDivided => 3,
        PlantedFault::ErrorWithoutChecks => 1,
        PlantedFault::EvictionFromWrongDatabase => 1,
        PlantedFault::EvictionIgnoresVersion => 1,
        PlantedFault::ExpiredKeysKept => 55,
        PlantedFault::ExpiredRowIgnored => 1,
        PlantedFault::FailedSyncMissed => 67,
        PlantedFault::ForeignSlotsNotHidden => 6,
        PlantedFault::ForgottenRemovalsIgnored => 71,
        PlantedFault::ForwardedWriteSentAgain => 4,
        PlantedFault::HeadNotRewritten => 1,
        PlantedFault::HeardPeerTrusted => 9,
        PlantedFault::KeyExpiresWhileLocked => 6,
        PlantedFault::KeyNotReadyAfterFailedTry => 8,
        PlantedFault::LateConfirmationIgnored => 1,
        PlantedFault::LoadsPastPoint => 21,
        PlantedFault::LoneVoterSendsBeforeSync => 44,
        PlantedFault::MarkerAfterRename => 2,
        PlantedFault::MarkerByMigration => 1,
        PlantedFault::MergeForgetsDeletes => 1,
        PlantedFault::MultiNotTracked => 3,
        PlantedFault::NoEffectNotConfirmed => 1,
        PlantedFault::OldRowsKept => 108,
        PlantedFault::OneReading => 86,
        PlantedFault::PageBeforeChanges => 1,
        PlantedFault::PageChecksumIgnored => 1,
        PlantedFault::PreparedIgnored => 124,
        PlantedFault::PreparedTicketIgnored => 3,
        PlantedFault::PurgeBeforeCheckpoint => 1,
        PlantedFault::ReadAnsweredByEarlierRound => 13,
        PlantedFault::ReadFromFormerLeader => 1,
        PlantedFault::ReadOvertakesWrite => 8,
        PlantedFault::RefusedDeleteDeletes => 5,
        PlantedFault::RelayNeedsReplica => 1,
        PlantedFault::ReleaseIgnoresLocks => 24,
        PlantedFault::RemovedKeyAccepted => 1,
        PlantedFault::ResultsNotCopied => 10,
        PlantedFault::RetryIgnoresRecord => 1,
        PlantedFault::SearchChecksOnlyNewValues => 6,
        PlantedFault::SearchComparesResults => 5,
        PlantedFault::SessionNotInCheckpoint => 37,
        PlantedFault::SnapshotSwitchedBeforeDurable => 13,
        PlantedFault::StaleTime => 1,
        PlantedFault::StartNotConfirmed => 10,
        PlantedFault::SweepWithoutCheck => 1,
        PlantedFault::TableNotInSnapshot => 8,
        PlantedFault::TrackersNotClosed => 7,
        PlantedFault::UnsureAsksOneVoter => 3,
        PlantedFault::UnsureNeverVotes => 8,
        PlantedFault::UnsureVotesByOwnLog => 1,
        PlantedFault::VersionNotCopied => 1,
        PlantedFault::VersionOfRemovalNoted => 1,
        PlantedFault::VoteNotPersisted => 7,
        PlantedFault::WatchSkipsToTarget => 5,
        PlantedFault::WatchWithoutList => 1,
        _ => 0,
    }
}

#[test]
fn same_seed_gives_same_trace() {
    let [first, second] = [(); 2].map(|()| run_seed(17, Variant::default(), Lines::Kept));
    assert!(!first.lines.is_empty());
    assert_eq!(first.lines.iter().zip(&second.lines).find(|(a, b)| a != b), None);
    assert_eq!(
        (first.trace, first.events, first.lines.len()),
        (second.trace, second.events, second.lines.len())
    );
}

#[test]
#[ignore = "long"]
fn scripts_and_executors_repeat_their_trace() {
    let calls = Variant { family: Some(Family::Calls), ..Variant::default() };
    let [first, second] = [(); 2].map(|()| pass(0, calls));
    assert_eq!((first.trace, first.events), (second.trace, second.events));
}

#[test]
#[ignore = "long"]
fn one_seed_of_each_family_passes() {
    catch_panics();
    map_in_parallel(&Family::ALL, |family| {
        pass(1, Variant { family: Some(family), ..Variant::default() })
    });
}

fn pass(seed: u64, variant: Variant) -> Outcome {
    let outcome = run_seed(seed, variant, Lines::Dropped);
    assert_eq!(outcome.violation, None, "seed {seed} of {}, {variant:?}", outcome.family.name());
    outcome
}

/// Finds a planted bug. Returns the family and the seed, which must pass without the bug.
fn find(fault: PlantedFault) -> (Family, u64) {
    let planted = Variant { plant: Some(fault), without_scrubs: true, ..Variant::default() };
    let mut seeds = (first_seed(fault)..).take(SEEDS_PER_FAULT_MAX);
    let seed = seeds
        .find(|seed| is_found(fault, run_seed(*seed, planted, Lines::Dropped).violation.as_ref()));
    let seed = seed.unwrap_or_else(|| {
        panic!("the checker of {} does not find {}", checkers::planted(fault).1, fault.name())
    });
    println!("seed {seed} finds {}", fault.name());
    if fault.is_to_be_healed() {
        pass(seed, Variant { without_scrubs: false, ..planted });
    }
    (checkers::planted(fault).0, seed)
}

fn map_in_parallel<T: Copy + Sync, U: Send>(items: &[T], run: impl Fn(T) -> U + Sync) -> Vec<U> {
    in_parallel(0..items.len() as u64, JOBS, |number| run(items[number as usize]), |_| true)
}

#[test]
#[ignore = "long"]
fn proof_of_planted_bugs_and_of_the_coverage_of_ordinary_seeds() {
    catch_panics();
    // Seeds rarely show these bugs. Scripted scenarios find them.
    let scripted = [
        PlantedFault::RunIgnored,
        PlantedFault::LateWriteAccepted,
        PlantedFault::WorkOutlivesSender,
        PlantedFault::BatchOutlivesClient,
        PlantedFault::ReservationsOutOfOrder,
        PlantedFault::CommitWaitsWithReservation,
        PlantedFault::DeleteBeforeAnswer,
        PlantedFault::ResultsForgottenSilently,
        PlantedFault::ReseedUnderOldReplicaId,
        PlantedFault::ExpiredEntriesNotHidden,
        PlantedFault::StepIgnoresSerial,
        PlantedFault::SyncReportedOutOfOrder,
        PlantedFault::NoEffectIgnoresUnapplied,
        // Sessions hide these two. The model of the coordinator finds them.
        PlantedFault::LatePrepare,
        PlantedFault::ResendPrepare,
    ];
    let faults = PlantedFault::ALL.into_iter().filter(|one| !scripted.contains(one));
    let mut found = map_in_parallel(&Vec::from_iter(faults), find);
    // The only bug of this family is a scripted one.
    found.push((Family::Wipes, 0));
    // Many bugs share their family and their seed.
    found.sort_by_key(|(family, seed)| (family.name(), *seed));
    found.dedup();
    let mut outcomes = map_in_parallel(&found, |(family, seed)| {
        pass(seed, Variant { family: Some(family), ..Variant::default() })
    });
    let families: BTreeSet<String> = outcomes.iter().map(|outcome| outcome.family.name()).collect();
    assert_eq!(families.len(), Family::ALL.len(), "only {families:?} ran");
    let has_run = |seed| found.contains(&(Scenario::draw(seed, None, None).family, seed));
    let mut seeds = (0..MORE_SEEDS_MAX).filter(|seed| !has_run(*seed));
    loop {
        let coverage = Coverage::of(outcomes.iter().map(|outcome| &outcome.coverage));
        if coverage.absent().is_empty() {
            return;
        }
        let seed = seeds.next().unwrap_or_else(|| {
            panic!("never occurred: {}\n{}", coverage.absent().join(", "), coverage.table())
        });
        outcomes.push(pass(seed, Variant::default()));
    }
}
