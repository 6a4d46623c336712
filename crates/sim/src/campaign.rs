//! Runs one seed or many seeds, and returns the results.

use crate::checkers::Violation;
use crate::clients::history::Moment;
use crate::coverage::{Capability, Coverage};
use crate::families::compact::{self, Growth};
use crate::families::{preference, upgrade};
use crate::scenario::{Family, Scenario};
use crate::trace::Lines;
use crate::world::{SimEvent, World};
use flotilla_types::PlantedFault;
use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    pub seed: u64,
    pub family: Family,
    /// Added to each round trip between two nodes.
    pub round_trip: Duration,
    pub growth: Growth,
    pub violation: Option<Violation>,
    /// Number of successful operations.
    pub acknowledged: u64,
    /// Number of all operations.
    pub operations: u64,
    /// The simulated time.
    pub simulated: Moment,
    /// Number of events in the trace.
    pub events: u64,
    /// The hash of the trace.
    pub trace: u64,
    pub coverage: Coverage,
    /// The lines of the trace, if they were kept.
    pub lines: Vec<String>,
}

/// Options of a run besides the seed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Variant {
    /// A bug that is planted in the nodes.
    pub plant: Option<PlantedFault>,
    /// `None`: the seed selects it.
    pub family: Option<Family>,
    pub without_scrubs: bool,
    /// Leaders stay spread, whatever the seed.
    pub without_preference: bool,
    /// Number of machines and shards. `None`: the seed selects them.
    pub size: Option<(usize, u32)>,
}

thread_local! {
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
    static RUNNING: Cell<bool> = const { Cell::new(false) };
}

/// Makes a panic during a run a violation of that run, instead of printing it.
pub fn catch_panics() {
    let before = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        if !RUNNING.get() || cfg!(panic = "abort") {
            return before(info);
        }
        // Only frames of this workspace, and only if RUST_BACKTRACE is set.
        let stack = std::backtrace::Backtrace::capture().to_string();
        let ours = stack.lines().filter(|line| line.contains("crates/")).map(str::trim);
        let text = std::iter::once(info.to_string().as_str())
            .chain(ours)
            .collect::<Vec<_>>()
            .join("\n    ");
        PANIC.with(|panic| *panic.borrow_mut() = Some(text));
    }));
}

/// Runs a part of a simulation. A panic is a violation.
pub(crate) fn guarded(run: impl FnOnce() -> Option<Violation>) -> Option<Violation> {
    RUNNING.set(true);
    let result = catch_unwind(AssertUnwindSafe(run));
    RUNNING.set(false);
    result.unwrap_or_else(|_| {
        let text = PANIC
            .with(|panic| panic.borrow_mut().take())
            .unwrap_or_else(|| "unknown panic".to_owned());
        Some(Violation::new("no panic", text))
    })
}

pub fn run_seed(seed: u64, variant: Variant, lines: Lines) -> Outcome {
    let mut scenario = Scenario::draw(seed, variant.plant, variant.family);
    // Scrubs repair the damage that a checker must find.
    if variant.without_scrubs || variant.plant.is_some_and(|fault| !fault.is_to_be_healed()) {
        scenario.node.scrub_bytes_per_second = 0;
    }
    if let Some((hosts, shards)) = variant.size {
        scenario.hosts = hosts;
        scenario.shards = shards;
        scenario.replicas = 3;
        scenario.grows = hosts > 1;
    }
    let family = scenario.family;
    let may_be_compact = variant.size.is_none() && !variant.without_preference;
    let is_compact = may_be_compact && compact::adapt(seed, &mut scenario);
    let preferred = preference::draw_names(seed, &scenario).filter(|_| !variant.without_preference);
    let upgrade_time = upgrade::draw_time(seed, &scenario);
    let mut world = World::new(seed, scenario, lines);
    if let Some(time) = upgrade_time {
        world.schedule(time, SimEvent::Upgrade);
    }
    if let Some(names) = preferred {
        world.prefer_leaders(names);
    }
    if is_compact {
        world.grow_compact_cluster();
    }
    let violation = guarded(|| world.run());
    let calls = world.calls.take().unwrap_or_default();
    Outcome {
        seed,
        family,
        round_trip: world.scenario.round_trip,
        growth: world.growth,
        violation,
        acknowledged: world.history.acknowledged() + calls.acknowledged.get(),
        operations: world.history.operations().len() as u64 + calls.sent.get(),
        simulated: world.now,
        events: world.trace.count(),
        trace: world.trace.hash(),
        coverage: world.coverage.clone(),
        lines: world.trace.lines().to_vec(),
    }
}

/// Runs seeds on several threads. `done` gets each result and returns whether to continue. The
/// results are in the order of the seeds.
pub fn run_seeds(
    seeds: Range<u64>,
    variant: Variant,
    jobs: usize,
    done: impl Fn(&Outcome) -> bool + Sync,
) -> Vec<Outcome> {
    in_parallel(seeds, jobs, |seed| run_seed(seed, variant, Lines::Dropped), done)
}

/// The shares of the runs that have done what users do, and those of the families.
pub fn shares(outcomes: &[Outcome]) -> String {
    let share = |counts: &dyn Fn(&Outcome) -> bool| {
        let count = outcomes.iter().filter(|outcome| counts(outcome)).count();
        format!("{:.1} %", 100.0 * count as f64 / outcomes.len() as f64)
    };
    let is_distant =
        |run: &Outcome| !run.round_trip.is_zero() && run.coverage.has_used(Capability::Promise);
    let families = Family::ALL
        .map(|family| format!("{} {}", family.name(), share(&|run| run.family == family)));
    format!(
        "families: {}\n\
         with Redis clients: {}; also with distance and the checker of availability: {}; \
         also with clients of Sentinels: {}\n\
         with a compact cluster that grew: {}",
        families.join(", "),
        share(&|run| run.coverage.has_used(Capability::Call)),
        share(&is_distant),
        share(&|run| is_distant(run) && run.coverage.has_used(Capability::Sentinel)),
        share(&|run| run.growth == Growth::Grown),
    )
}

pub fn in_parallel<T: Send>(
    seeds: Range<u64>,
    jobs: usize,
    run: impl Fn(u64) -> T + Sync,
    done: impl Fn(&T) -> bool + Sync,
) -> Vec<T> {
    let next = AtomicU64::new(seeds.start);
    let outcomes = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end {
                        return;
                    }
                    let outcome = run(seed);
                    let continues = done(&outcome);
                    outcomes
                        .lock()
                        .expect("no thread panics while it has the lock")
                        .push((seed, outcome));
                    if !continues {
                        next.store(seeds.end, Ordering::Relaxed);
                    }
                }
            });
        }
    });
    let mut outcomes = outcomes.into_inner().expect("no thread panics while it has the lock");
    outcomes.sort_by_key(|(seed, _)| *seed);
    outcomes.into_iter().map(|(_, outcome)| outcome).collect()
}
