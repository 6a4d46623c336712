//! `flotilla-sim`: runs seeds of the simulation and reports failures.
#![expect(
    clippy::disallowed_methods,
    reason = "measures the duration of campaigns; simulated runs have their own clocks"
)]

use clap::{Parser, Subcommand};
use flotilla_sim::campaign::{Outcome, Variant, catch_panics, run_seed, run_seeds, shares};
use flotilla_sim::checkers::{is_found, planted};
use flotilla_sim::coverage::{Coverage, SEEDS_MIN};
use flotilla_sim::families::moves::{self, Case};
use flotilla_sim::fleet::{FleetSize, incidents, resharding, scale};
use flotilla_sim::scenario::Family;
use flotilla_sim::trace::Lines;
use flotilla_sim::traffic::{self, Traffic};
use flotilla_types::PlantedFault;
use std::io::{IsTerminal, Write};
use std::ops::Range;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Simulate clusters with faults. The seed decides each run.
#[derive(Parser)]
#[command(name = "flotilla-sim", args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    /// Run these seeds, without B
    #[arg(long, value_name = "A..B", value_parser = parse_range, default_value = "0..100")]
    #[arg(conflicts_with = "seed")]
    seeds: Range<u64>,
    /// Run only this seed
    #[arg(long)]
    seed: Option<u64>,
    /// Number of seeds that run at the same time [default: number of cores]
    #[arg(long)]
    jobs: Option<usize>,
    /// Plant this bug in the nodes, and fail if no seed finds it. Scrubs must repair row-lost and
    /// row-changed in every seed
    #[arg(long, value_parser = parse_fault)]
    plant: Option<PlantedFault>,
    /// Run only this kind of scenario
    #[arg(long, value_parser = parse_family)]
    family: Option<Family>,
    /// Use this number of machines and shards in every seed. Large clusters are slow
    #[arg(long, num_args = 2, value_names = ["MACHINES", "SHARDS"])]
    size: Option<Vec<u32>>,
    /// Disable scrubs
    #[arg(long)]
    without_scrubs: bool,
    /// Keep the leaders spread, also in the seeds that are compact or have a preferred node
    #[arg(long)]
    without_preference: bool,
    /// Print every event
    #[arg(long, requires = "seed")]
    trace: bool,
    /// Continue after a failure
    #[arg(long)]
    keep_going: bool,
}

#[derive(Subcommand)]
enum Command {
    /// Kill nodes in each phase of a replica move
    Moves {
        /// Run every phase and set of victims with each of these seeds
        #[arg(long, value_name = "A..B", value_parser = parse_range, default_value = "0..4")]
        seeds: Range<u64>,
        /// Number of cases that run at the same time [default: number of cores]
        #[arg(long)]
        jobs: Option<usize>,
        /// Plant this bug in the nodes, and fail if no case finds it
        #[arg(long, value_parser = parse_fault)]
        plant: Option<PlantedFault>,
        /// Run only this phase, named as in the table
        #[arg(long)]
        phase: Option<String>,
        /// Kill only these nodes: S (source), T (target), C (leader of the control group), L
        /// (leader of the shard)
        #[arg(long)]
        victims: Option<String>,
        /// Print every event of one case
        #[arg(long, requires_all = ["phase", "victims"])]
        trace: bool,
    },
    /// Run the planner with many modelled nodes that join, leave and fail
    Fleet {
        /// Number of nodes
        #[arg(long, default_value_t = 100)]
        nodes: u64,
        /// Number of zones
        #[arg(long, default_value_t = 10)]
        zones: u64,
        /// Number of shards
        #[arg(long, default_value_t = 4096)]
        shards: u32,
        /// Begin balanced; then lose a node, double, and lose a zone
        #[arg(long)]
        double: bool,
        /// Run these seeds
        #[arg(long, value_name = "A..B", value_parser = parse_range, default_value = "0..1")]
        seeds: Range<u64>,
    },
    /// Count what idle nodes send, and the bytes for one change of the control state
    Traffic {
        /// Sizes of the clusters. Ratios refer to the first one
        #[arg(default_values_t = [6, 24, 96])]
        #[arg(value_parser = clap::value_parser!(u32).range(3..=1000))]
        nodes: Vec<u32>,
        /// Run this seed
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
    /// Run the rules for splits and merges with modelled nodes
    Resharding {
        /// Run only the scenarios whose names contain this text
        #[arg(default_value = "")]
        filter: String,
        /// Run these seeds
        #[arg(long, value_name = "A..B", value_parser = parse_range, default_value = "0..1")]
        seeds: Range<u64>,
    },
}

fn parse_range(text: &str) -> Result<Range<u64>, String> {
    let wrong = || format!("{text:?} is not a range of seeds: write it as 0..2000");
    let (from, to) = text.split_once("..").ok_or_else(wrong)?;
    match (from.parse(), to.parse()) {
        (Ok(from), Ok(to)) if from < to => Ok(from..to),
        _ => Err(wrong()),
    }
}

fn parse_fault(text: &str) -> Result<PlantedFault, String> {
    let names = || PlantedFault::ALL.map(PlantedFault::name).join(", ");
    PlantedFault::ALL
        .into_iter()
        .find(|fault| fault.name() == text)
        .ok_or_else(|| format!("unknown bug: expected one of {}", names()))
}

fn parse_family(text: &str) -> Result<Family, String> {
    let names = || Family::ALL.map(Family::name).join(", ");
    Family::ALL
        .into_iter()
        .find(|family| family.name() == text)
        .ok_or_else(|| format!("unknown family: expected one of {}", names()))
}

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    catch_panics();
    match arguments.command {
        Some(Command::Moves { seeds, jobs, plant, phase, victims, trace }) => {
            return run_moves(
                seeds,
                jobs,
                plant,
                (phase, victims),
                if trace { Lines::Printed } else { Lines::Dropped },
            );
        }
        Some(Command::Fleet { nodes, zones, shards, double, seeds }) => {
            let script = if double { scale::run } else { incidents::run };
            return run_fleet(script, seeds, FleetSize { nodes, zones, shards });
        }
        Some(Command::Resharding { filter, seeds }) => return run_resharding(seeds, &filter),
        Some(Command::Traffic { nodes, seed }) => return run_traffic(&nodes, seed),
        None => {}
    }
    let size =
        arguments.size.as_deref().and_then(|size| Some((*size.first()? as usize, *size.get(1)?)));
    let variant = Variant {
        plant: arguments.plant,
        family: arguments.family,
        without_scrubs: arguments.without_scrubs,
        without_preference: arguments.without_preference,
        size,
    };
    if let Some(seed) = arguments.seed {
        let outcome =
            run_seed(seed, variant, if arguments.trace { Lines::Printed } else { Lines::Dropped });
        println!("{}", describe(&outcome));
        println!("trace {:016x}, {} events", outcome.trace, outcome.events);
        return exit_code(variant, &[outcome]);
    }
    let jobs = arguments
        .jobs
        .unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from));
    let began = Instant::now();
    let done = AtomicU64::new(0);
    let total = arguments.seeds.end - arguments.seeds.start;
    let outcomes = run_seeds(arguments.seeds, variant, jobs, |outcome| {
        let done = done.fetch_add(1, Ordering::Relaxed) + 1;
        if outcome.violation.is_some() {
            eprintln!("\r{}", describe(outcome));
        }
        if std::io::stderr().is_terminal() {
            eprint!(
                "\r{done} of {total} seeds, {:.1} per second ",
                done as f64 / began.elapsed().as_secs_f64()
            );
            let _ = std::io::stderr().flush();
        }
        arguments.keep_going || !is_failure(outcome, variant)
    });
    summarize(&outcomes, began.elapsed().as_secs_f64());
    exit_code(variant, &outcomes)
}

fn run_moves(
    seeds: Range<u64>,
    jobs: Option<usize>,
    plant: Option<PlantedFault>,
    (phase, victims): (Option<String>, Option<String>),
    lines: Lines,
) -> ExitCode {
    let letters = |case: &Case| {
        case.victims.iter().map(|participant| participant.letter()).collect::<String>()
    };
    let chosen = |case: &Case| {
        phase.as_ref().is_none_or(|name| case.phase.name() == *name)
            && victims.as_ref().is_none_or(|chosen| letters(case) == *chosen)
    };
    let cases: Vec<Case> =
        moves::cases(&moves::victim_sets(), seeds).into_iter().filter(chosen).collect();
    if cases.is_empty() {
        eprintln!("no case has this phase and these victims: check --phase and --victims");
        return ExitCode::FAILURE;
    }
    let jobs = jobs.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from));
    let began = Instant::now();
    let replay = |case: &Case| {
        format!(
            "moves --phase '{}' --victims {} --seeds {}..{}",
            case.phase.name(),
            letters(case),
            case.seed,
            case.seed + 1
        )
    };
    let outcomes = match lines {
        Lines::Dropped => moves::run_cases(&cases, plant, jobs, |outcome| {
            if let Some(violation) = &outcome.violation {
                eprintln!(
                    "{}: FAILED: {violation}\nreplay: cargo xtask sim {}",
                    outcome.case.phase.name(),
                    replay(&outcome.case)
                );
            }
        }),
        lines => cases.iter().map(|case| moves::run_case(case, plant, lines)).collect(),
    };
    println!("{}\n", moves::table(&outcomes));
    let failed = outcomes.iter().filter(|outcome| outcome.violation.is_some()).count();
    let mut recovered: Vec<Duration> = outcomes.iter().map(|outcome| outcome.recovered).collect();
    recovered.sort();
    let at = |part: usize| {
        recovered
            .get((recovered.len() * part / 100).min(recovered.len().max(1) - 1))
            .copied()
            .unwrap_or_default()
    };
    println!(
        "{} cases, of which {} killed {} machines; {failed} failed; recovered after {:.1} s \
         (median), {:.1} s (maximum); took {:.1} s",
        outcomes.len(),
        outcomes.iter().filter(|outcome| outcome.died > 0).count(),
        outcomes.iter().map(|outcome| outcome.died).sum::<usize>(),
        at(50).as_secs_f64(),
        at(100).as_secs_f64(),
        began.elapsed().as_secs_f64()
    );
    let is_success = match plant {
        Some(fault) => outcomes.iter().any(|outcome| is_found(fault, outcome.violation.as_ref())),
        None => failed == 0,
    };
    if is_success { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn run_traffic(sizes: &[u32], seed: u64) -> ExitCode {
    println!("       median idle node, per second                   busiest node   control change");
    println!("nodes       messages          bytes         frames      messages/s   bytes per node");
    let mut first = None;
    for nodes in sizes {
        let Traffic { median, max, change_bytes_per_node } = match traffic::measure(*nodes, seed) {
            Ok(traffic) => traffic,
            Err(detail) => {
                eprintln!("{nodes} nodes FAILED: {detail}");
                return ExitCode::FAILURE;
            }
        };
        let first = *first.get_or_insert(median);
        let cell = |rate: f64, base: f64| format!("{rate:.0} ({:.2})", rate / base);
        println!(
            "{nodes:>5}{:>15}{:>15}{:>15}{:>16.0}{change_bytes_per_node:>17}",
            cell(median.messages, first.messages),
            cell(median.bytes, first.bytes),
            cell(median.frames, first.frames),
            max.messages
        );
    }
    ExitCode::SUCCESS
}

fn run_resharding(seeds: Range<u64>, filter: &str) -> ExitCode {
    let mut code = ExitCode::SUCCESS;
    for (name, scenario) in
        resharding::SCENARIOS.into_iter().filter(|(name, _)| name.contains(filter))
    {
        for seed in seeds.clone() {
            print!("{name:<16}seed {seed}");
            for figure in scenario(seed) {
                print!(", {}: {}", figure.0, (figure.1 * 100.0).round() / 100.0);
                if !figure.is_met() {
                    print!(" (FAILED: expected {:?})", figure.2);
                    code = ExitCode::FAILURE;
                }
            }
            println!();
        }
    }
    code
}

fn run_fleet(script: incidents::Script, seeds: Range<u64>, size: FleetSize) -> ExitCode {
    for seed in seeds {
        let began = Instant::now();
        let mut last = began;
        println!(
            "seed {seed}: {} nodes in {} zones, {} shards",
            size.nodes, size.zones, size.shards
        );
        println!(
            "{:<12}{:>6}{:>8}{:>8}{:>7}{:>9}{:>16}{:>17}{:>7}{:>10}",
            "",
            "nodes",
            "moved",
            "minimum",
            "ratio",
            "time",
            "replicas max-min",
            "leaders max-min",
            "plans",
            "each"
        );
        let result = script(seed, size, &mut |result| {
            let ratio = result
                .moved_min
                .filter(|least| *least > 0)
                .map(|least| format!("{:.3}", result.moved as f64 / least as f64));
            let each = last.elapsed().as_secs_f64() * 1_000.0 / result.plans.max(1) as f64;
            last = Instant::now();
            println!(
                "{:<12}{:>6}{:>8}{:>8}{:>7}{:>7} s{:>16}{:>17}{:>7}{:>7.1} ms",
                result.incident.describe(),
                result.nodes,
                result.moved,
                result.moved_min.map_or_default(|least| least.to_string()),
                ratio.unwrap_or_default(),
                result.took.as_secs(),
                result.replicas_spread,
                result.leaders_spread,
                result.plans,
                each
            );
        });
        println!("{:.1} s", began.elapsed().as_secs_f64());
        if let Err(detail) = result {
            eprintln!("seed {seed} FAILED: {detail}");
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}

/// The planted bug that a checker must find. Scrubs must find and repair the others in every seed.
fn fault_to_find(variant: Variant) -> Option<PlantedFault> {
    variant.plant.filter(|fault| variant.without_scrubs || !fault.is_to_be_healed())
}

/// Whether the seed failed. With a planted bug, the bug's checker must have found it, and the seed
/// must pass without the bug.
fn is_failure(outcome: &Outcome, variant: Variant) -> bool {
    let Some(fault) = fault_to_find(variant) else { return outcome.violation.is_some() };
    let without =
        Variant { plant: None, family: Some(outcome.family), without_preference: true, ..variant };
    is_found(fault, outcome.violation.as_ref())
        && run_seed(outcome.seed, without, Lines::Dropped).violation.is_none()
}

fn describe(outcome: &Outcome) -> String {
    let Outcome { seed, family, acknowledged, operations, simulated, .. } = outcome;
    let result = outcome.violation.as_ref().map_or_else(
        || "passed".to_owned(),
        |violation| {
            format!(
                "FAILED: {violation}\nreplay: cargo xtask sim --seed {seed} --family {}",
                family.name()
            )
        },
    );
    format!(
        "seed {seed} ({family:?}): {acknowledged} of {operations} operations acknowledged in \
         {simulated} s: {result}"
    )
}

fn summarize(outcomes: &[Outcome], seconds: f64) {
    let coverage = Coverage::of(outcomes.iter().map(|outcome| &outcome.coverage));
    let sum = |of: fn(&Outcome) -> u64| outcomes.iter().map(of).sum::<u64>();
    let failed = outcomes.iter().filter(|outcome| outcome.violation.is_some()).count();
    println!("\n{}\n", coverage.table());
    let missing: Vec<String> = coverage
        .missing()
        .iter()
        .map(|(fault, capability)| format!("{fault:?} x {capability:?}"))
        .collect();
    if !missing.is_empty() {
        println!("never occurred together: {}", missing.join(", "));
    }
    println!("{}", shares(outcomes));
    println!(
        "{} seeds, {failed} failed; {} operations acknowledged of {}, {} simulated seconds in \
         {seconds:.1} s",
        outcomes.len(),
        sum(|o| o.acknowledged),
        sum(|o| o.operations),
        sum(|o| o.simulated.0 / 1_000_000_000),
    );
}

fn exit_code(variant: Variant, outcomes: &[Outcome]) -> ExitCode {
    let failed: Vec<u64> = outcomes
        .iter()
        .filter(|outcome| is_failure(outcome, variant))
        .map(|outcome| outcome.seed)
        .collect();
    match (fault_to_find(variant), failed.first()) {
        (Some(fault), None) => {
            eprintln!(
                "the checker of {} did not find the planted bug {}",
                planted(fault).1,
                fault.name()
            );
            ExitCode::FAILURE
        }
        (Some(fault), Some(seed)) => {
            println!(
                "the checker of {} found the planted bug {} in seed {seed}",
                planted(fault).1,
                fault.name()
            );
            ExitCode::SUCCESS
        }
        (None, Some(_)) => {
            eprintln!("failed seeds: {failed:?}");
            ExitCode::FAILURE
        }
        (None, None) => check_coverage(variant, outcomes),
    }
}

/// A large campaign without options must have covered all faults and capabilities.
fn check_coverage(variant: Variant, outcomes: &[Outcome]) -> ExitCode {
    let absent = Coverage::of(outcomes.iter().map(|outcome| &outcome.coverage)).absent();
    if absent.is_empty() || variant != Variant::default() || outcomes.len() < SEEDS_MIN {
        return ExitCode::SUCCESS;
    }
    eprintln!("never occurred in {} seeds: {}", outcomes.len(), absent.join(", "));
    ExitCode::FAILURE
}
