//! Checks the rules of a migration in every reachable state of a model: a range with two keys
//! migrates there and back.
//!
//! The model allows more than the program does. A step that was ever due can arrive at any later
//! time, and a source can release at any time. A history can expire, and a shard can be recovered
//! from any of its earlier states or from nothing. A damaged target can abort after the release;
//! that counts as a recovery. It assumes that serials never repeat, and that a recovery and an undo
//! skip all used versions. It has no sizes, transactions or watches.

use std::collections::BTreeMap;

const KEYS: u8 = 2;
/// Shard 0 is the source of the first migration, shard 1 of the second. Each restart adds 2. Odd
/// epochs are for recoveries.
const NUMBERS: [u8; 2] = [2, 10];
const VERSION_MARGIN: u8 = 16;

type Key = u8;
type Position = u8;
/// The version of each key; 0: it does not exist.
type Rows = [u8; KEYS as usize];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Bug {
    OpenWithoutRelease,
    CleanBeforeEnd,
    SerialIgnored,
    EarlierMigrationAccepted,
    PageSurvivesRecovery,
    ReportSurvivesRecovery,
    RecoveredSourceServes,
    VersionNotCopied,
    OldRowsKept,
    AbortCountsAsOpen,
    UndoKeepsVersion,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    #[default]
    Idle,
    Sending,
    Released(Position),
    Receiving(Key, Position),
    Cleaning(Key),
    Aborted,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    #[default]
    Planned,
    Copying,
    Cleaning,
    Ended,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum PageEnd {
    Copied(Key, Position),
    Open { position: u8, expected: Rows },
    Restart,
    Abort,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Page([Option<u8>; KEYS as usize], PageEnd);

/// The part of a shard that a recovery uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Replica {
    phase: Phase,
    rows: Rows,
    owns: bool,
    number: u8,
    released: u8,
    wants_slots_back: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Shard {
    own: Replica,
    /// A replica that has stopped following.
    old: Option<Replica>,
    /// In flight, with the present serial. Pages with other serials have no effect, so the model
    /// drops them.
    page: Option<Page>,
    version: u8,
    history_start: u8,
    history: Vec<(Position, Key, u8)>,
    /// The rows that clients must see. Only the checks use them.
    expected: Rows,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    source: usize,
    numbers: [u8; 2],
    stage: Stage,
    writes_left: u8,
    recoveries_left: u8,
    last_written: u8,
    /// The report that ends the stage, if it was sent with the present epochs: whether the shard
    /// names the release.
    report: Option<bool>,
    shards: [Shard; 2],
}

impl Shard {
    fn enter(&mut self, phase: Phase, bug: Option<Bug>) {
        (self.own.phase, self.page) =
            (phase, self.page.filter(|_| bug == Some(Bug::SerialIgnored)));
    }

    fn set_slots(&mut self, owns: bool, after: u8) {
        (self.own.owns, self.own.released, self.version) =
            (owns, self.own.number, self.version.max(after) + 1);
    }

    fn begin(&mut self, number: u8, is_source: bool, bug: Option<Bug>) {
        (self.own.number, self.own.wants_slots_back) = (number, false);
        self.enter(if is_source { Phase::Sending } else { Phase::Receiving(0, 0) }, bug);
    }

    fn undo(&mut self, unused_version: u8, bug: Option<Bug>) {
        if matches!(self.own.phase, Phase::Released(_)) {
            (self.own.owns, self.own.released) = (true, 0);
            self.version =
                if bug == Some(Bug::UndoKeepsVersion) { self.version } else { unused_version };
        }
        self.enter(
            if self.own.phase == Phase::Sending { Phase::Idle } else { Phase::Cleaning(0) },
            bug,
        );
    }

    fn expire(&mut self) {
        (self.history_start, self.history) = (self.version, Vec::new());
    }

    /// The results of `Replica::read_page` for all budgets. Listed rows can be newer than the
    /// position.
    fn pages(&self, target: Replica, bug: Option<Bug>) -> Vec<Page> {
        let is_released = self.own.released == target.number;
        let serves =
            is_released || (self.own.phase, self.own.number) == (Phase::Sending, target.number);
        let (Phase::Receiving(listed, position), true) = (target.phase, serves) else {
            return Vec::new();
        };
        if is_released && self.own.wants_slots_back {
            return vec![Page(Default::default(), PageEnd::Abort)];
        }
        let is_final =
            is_released && !matches!(self.own.phase, Phase::Released(at) if position < at);
        let after = if is_final || listed == 0 { self.version } else { position };
        if !(self.history_start..=self.version).contains(&after) {
            return vec![Page(Default::default(), PageEnd::Restart)];
        }
        let page = |end: u8, listed_next: u8| {
            let change = |key| {
                self.history
                    .iter()
                    .rfind(|change| (after + 1..=end).contains(&change.0) && change.1 == key)
            };
            let row = |key| {
                Some(self.own.rows[usize::from(key)]).filter(|row| *row > 0 && key < listed_next)
            };
            let changes = [0, 1].map(|key| {
                if key < listed { change(key).map(|change| change.2) } else { row(key) }
            });
            let opens = (end, listed_next) == (self.version, KEYS)
                && (is_released || bug == Some(Bug::OpenWithoutRelease));
            Page(
                changes,
                if opens {
                    PageEnd::Open { position: end, expected: self.expected }
                } else {
                    PageEnd::Copied(listed_next, end)
                },
            )
        };
        (after..=self.version)
            .flat_map(|end| (listed.max(1)..=KEYS).map(move |listed| page(end, listed)))
            .collect()
    }

    /// Like `EntryApplier::load_page`.
    fn load(&mut self, Page(changes, end): Page, bug: Option<Bug>) {
        self.own.rows = [0, 1].map(|key| changes[key].unwrap_or(self.own.rows[key]));
        let phase = match end {
            _ if !matches!(self.own.phase, Phase::Receiving(..)) => self.own.phase,
            PageEnd::Copied(listed, position) => Phase::Receiving(listed, position),
            PageEnd::Open { position, expected } => {
                self.set_slots(true, if bug == Some(Bug::VersionNotCopied) { 0 } else { position });
                self.expected = expected;
                Phase::Idle
            }
            PageEnd::Abort => Phase::Aborted,
            PageEnd::Restart if bug == Some(Bug::OldRowsKept) => Phase::Receiving(0, 0),
            PageEnd::Restart => {
                self.own.number -= 1;
                Phase::Cleaning(0)
            }
        };
        self.enter(phase, bug);
    }
}

impl State {
    fn unused_version(&self) -> u8 {
        (self.shards[0].version.max(self.shards[1].version) + 1).next_multiple_of(VERSION_MARGIN)
    }

    /// Like `Ownership::after_recovery`.
    fn recover(&mut self, at: usize, kept: Replica, bug: Option<Bug>) {
        let (number, is_source, is_assigned) =
            (self.numbers[self.source], at == self.source, self.stage >= Stage::Cleaning);
        let version = self.unused_version();
        let unclean = Replica {
            owns: is_source != is_assigned,
            released: 0,
            phase: Phase::Cleaning(0),
            wants_slots_back: false,
            ..kept
        };
        let own = match is_assigned {
            false if kept.number == number && matches!(kept.phase, Phase::Released(_)) => {
                Replica { wants_slots_back: true, ..kept }
            }
            false
                if kept.number == number
                    && (kept.phase != Phase::Sending
                        || bug == Some(Bug::RecoveredSourceServes)) =>
            {
                kept
            }
            false if is_source => {
                let wants_slots_back = kept != Replica::default();
                Replica {
                    owns: false,
                    number,
                    released: number,
                    phase: Phase::Released(version),
                    wants_slots_back,
                    ..unclean
                }
            }
            false => Replica { number, phase: Phase::Aborted, ..unclean },
            true if kept.phase == Phase::Idle && kept.owns == unclean.owns => {
                Replica { number: number + 1, ..kept }
            }
            true => Replica { number: number + 1, ..unclean },
        };
        let page = self.shards[at].page.filter(|_| bug == Some(Bug::PageSurvivesRecovery));
        self.shards[at] = Shard {
            own,
            page,
            version,
            history_start: version,
            expected: own.rows,
            ..Shard::default()
        };
        self.report.take_if(|_| bug != Some(Bug::ReportSurvivesRecovery));
        self.recoveries_left -= 1;
    }

    fn write(&mut self, at: usize, key: u8, is_put: bool) {
        let shard = &mut self.shards[at];
        shard.version += 1;
        let row = if is_put { shard.version } else { 0 };
        (shard.own.rows[usize::from(key)], shard.expected[usize::from(key)]) = (row, row);
        shard.history.push((shard.version, key, row));
        (self.last_written, self.writes_left) = (shard.version, self.writes_left - 1);
    }

    /// Drops histories that no target reads, and sends the report if it is due.
    fn normalize(&mut self) {
        self.shards
            .iter_mut()
            .filter(|shard| !matches!(shard.own.phase, Phase::Sending | Phase::Released(_)))
            .for_each(Shard::expire);
        let own = self.shards
            [if self.stage == Stage::Copying { 1 - self.source } else { self.source }]
        .own;
        if matches!(own.phase, Phase::Idle | Phase::Aborted)
            && own.number >= self.numbers[self.source]
        {
            self.report.get_or_insert(own.released == own.number);
        }
    }

    fn next(&self, bug: Option<Bug>) -> Vec<State> {
        let mut next = Vec::new();
        let mut step = |change: &dyn Fn(&mut State)| {
            let mut state = self.clone();
            change(&mut state);
            state.normalize();
            next.extend(Some(state).filter(|state| state != self));
        };
        let has_reached =
            |number: u8, stage: Stage| (self.numbers[self.source], self.stage) >= (number, stage);
        let may_lag = self.shards.iter().filter(|shard| shard.old.is_some()).count()
            < self.recoveries_left.into();
        for (at, &Shard { own, old, page, .. }) in self.shards.iter().enumerate() {
            for key in (0..KEYS).filter(|_| own.owns && self.writes_left > 0) {
                [true, false]
                    .into_iter()
                    .for_each(|is_put| step(&|state| state.write(at, key, is_put)));
            }
            old.or(may_lag.then(Replica::default))
                .into_iter()
                .for_each(|kept| step(&|state| state.recover(at, kept, bug)));
            let number = self.numbers[self.source];
            let may_abort = match own.phase {
                Phase::Idle | Phase::Cleaning(_) => own.number < number,
                phase => matches!(phase, Phase::Receiving(..)),
            };
            if may_abort
                && at != self.source
                && self.shards[self.source].own.released == number
                && may_lag
            {
                step(&|state| {
                    (state.shards[at].own.number, state.recoveries_left) =
                        (number, self.recoveries_left - 1);
                    state.shards[at].enter(Phase::Aborted, bug);
                });
            }
            let mut step =
                |change: &dyn Fn(&mut Shard)| step(&|state| change(&mut state.shards[at]));
            step(&Shard::expire);
            step(&|shard| shard.old = old.or(may_lag.then_some(own)));
            match page {
                Some(page) => step(&|shard| shard.load(page, bug)),
                None => self.shards[1 - at]
                    .pages(own, bug)
                    .into_iter()
                    .for_each(|page| step(&|shard| shard.page = Some(page))),
            }
            step(&|shard| shard.page = None);
            let is_new = |number| {
                number > own.number
                    || (number < own.number && bug == Some(Bug::EarlierMigrationAccepted))
            };
            let numbers = (0..2).flat_map(|source| {
                (NUMBERS[source]..=self.numbers[source])
                    .step_by(2)
                    .map(move |number| (source, number))
            });
            for (source, number) in numbers
                .filter(|(_, number)| has_reached(*number, Stage::Copying) && is_new(*number))
            {
                match own.phase {
                    Phase::Idle => step(&|shard| shard.begin(number, source == at, bug)),
                    Phase::Receiving(..) | Phase::Cleaning(_) => {}
                    _ => step(&|shard| shard.undo(self.unused_version(), bug)),
                }
            }
            match own.phase {
                Phase::Sending => step(&|shard| {
                    shard.set_slots(false, 0);
                    shard.enter(Phase::Released(shard.version), bug);
                }),
                Phase::Released(_)
                    if (has_reached(own.number, Stage::Cleaning)
                        && self.numbers.contains(&own.number))
                        || bug == Some(Bug::CleanBeforeEnd) =>
                {
                    step(&|shard| shard.enter(Phase::Cleaning(0), bug));
                }
                Phase::Cleaning(key) => step(&|shard| {
                    shard.own.rows[usize::from(key)] *= u8::from(own.owns);
                    shard.enter(
                        if key + 1 < KEYS { Phase::Cleaning(key + 1) } else { Phase::Idle },
                        bug,
                    );
                }),
                _ => {}
            }
        }
        let (source, stage) = match self.stage {
            Stage::Planned => (self.source, Stage::Copying),
            Stage::Copying if self.report == Some(false) && bug != Some(Bug::AbortCountsAsOpen) => {
                step(&|state| {
                    (state.numbers[self.source], state.stage, state.report) =
                        (self.numbers[self.source] + 2, Stage::Planned, None)
                });
                return next;
            }
            Stage::Copying if self.report.is_some() => (self.source, Stage::Cleaning),
            Stage::Cleaning if self.report.is_some() => (self.source, Stage::Ended),
            Stage::Ended if self.source == 0 => (1, Stage::Planned),
            _ => return next,
        };
        step(&|state| (state.source, state.stage, state.report) = (source, stage, None));
        next
    }

    fn violation(&self) -> Option<&'static str> {
        let any = |is_wrong: &dyn Fn(&Shard) -> bool| self.shards.iter().any(is_wrong);
        let checks = [
            ("two owners", self.shards.iter().all(|shard| shard.own.owns)),
            ("wrong rows", any(&|shard| shard.own.owns && shard.own.rows != shard.expected)),
            ("versions fall", any(&|shard| shard.own.owns && shard.version < self.last_written)),
            (
                "foreign rows",
                any(&|Shard { own, .. }| {
                    own.phase == Phase::Idle && !own.owns && own.rows != Rows::default()
                }),
            ),
            ("no owner", self.stage >= Stage::Cleaning && !self.shards[1 - self.source].own.owns),
        ];
        checks.into_iter().find_map(|(name, is_violated)| is_violated.then_some(name))
    }
}

/// Returns the number of states, or a state that is not safe or cannot end without another
/// recovery.
fn search(
    writes_left: u8,
    recoveries_left: u8,
    bug: Option<Bug>,
) -> Result<usize, (&'static str, Box<State>)> {
    let own = Replica { owns: true, rows: [1, 2], ..Replica::default() };
    let shards =
        [Shard { own, version: 2, expected: own.rows, ..Shard::default() }, Shard::default()];
    let mut states = vec![State {
        shards,
        numbers: NUMBERS,
        writes_left,
        recoveries_left,
        last_written: 2,
        ..State::default()
    }];
    let (mut indexes, mut predecessors) =
        (BTreeMap::from([(states[0].clone(), 0)]), vec![Some(Vec::new())]);
    for at in 0.. {
        let Some(state) = states.get(at).cloned() else { break };
        if let Some(name) = state.violation() {
            return Err((name, Box::new(state)));
        }
        for after in state.next(bug) {
            let from = (after.recoveries_left == state.recoveries_left).then_some(at);
            let to = *indexes.entry(after).or_insert_with_key(|after| {
                states.push(after.clone());
                predecessors.push(None);
                states.len() - 1
            });
            predecessors[to].get_or_insert_default().extend(from);
        }
    }
    let has_ended = |state: &State| {
        (state.source, state.stage, state.shards[0].own.phase) == (1, Stage::Ended, Phase::Idle)
    };
    let mut can_end: Vec<usize> = (0..states.len()).filter(|at| has_ended(&states[*at])).collect();
    while let Some(at) = can_end.pop() {
        can_end.extend(predecessors[at].take().into_iter().flatten());
    }
    predecessors
        .iter()
        .position(Option::is_some)
        .map_or(Ok(states.len()), |at| Err(("stuck", Box::new(states[at].clone()))))
}

#[test]
#[ignore = "long"]
fn every_reachable_state_is_safe_and_can_end() {
    for (writes, recoveries) in [(3, 0), (1, 2)] {
        println!(
            "{writes} writes, {recoveries} recoveries: {} states",
            search(writes, recoveries, None).expect("no violation")
        );
    }
}

#[test]
fn each_rule_is_needed() {
    use Bug::*;
    let plain = [
        OpenWithoutRelease,
        CleanBeforeEnd,
        SerialIgnored,
        EarlierMigrationAccepted,
        VersionNotCopied,
        OldRowsKept,
    ];
    let after_recovery = [
        PageSurvivesRecovery,
        ReportSurvivesRecovery,
        RecoveredSourceServes,
        AbortCountsAsOpen,
        UndoKeepsVersion,
    ];
    for bug in plain.into_iter().chain(after_recovery) {
        assert!(search(1, after_recovery.contains(&bug).into(), Some(bug)).is_err(), "{bug:?}");
    }
}
