//! Checks recorded requests with the checkers of the simulator.

use crate::report::Report;
use flotilla_sim::checkers::durability::{self, Survivors};
use flotilla_sim::checkers::exactly_once::{self, Counters};
use flotilla_sim::checkers::{expiry, honest_outcomes, linearizability, versions};
use flotilla_sim::clients::history::{Answer, Operation};
use flotilla_sim::clients::workload::Workload;
use std::time::Duration;

/// `survivors` and `counters` are the values after the last request.
pub fn check(
    operations: &[Operation],
    survivors: &Survivors,
    counters: &Counters,
    late_max: Duration,
    report: &mut Report,
) {
    // Keys that neither expire nor count.
    let lasting: Vec<Operation> = operations
        .iter()
        .copied()
        .filter(|operation| Workload::is_permanent(operation.key))
        .collect();
    let results = [
        exactly_once::check_answers(operations),
        exactly_once::check_totals(operations, counters),
        expiry::check_never_back(operations),
        expiry::check_not_early(operations),
        expiry::check_not_late(operations, late_max),
        versions::check(operations),
        honest_outcomes::check(operations, survivors),
        durability::check(&lasting, survivors),
        linearizability::check(&lasting),
    ];
    report.add_faults(
        results
            .into_iter()
            .filter_map(Result::err)
            .map(|violation| violation.to_string())
            .collect(),
    );
    let is_found = with_stale_read(&lasting)
        .is_some_and(|operations| linearizability::check(&operations).is_err());
    report.require(is_found, "the linearizability checker did not find a planted stale read");
}

/// Replaces the result of a late read with an older version, as if the store had lost a write.
/// `None` if no read is suitable.
fn with_stale_read(operations: &[Operation]) -> Option<Vec<Operation>> {
    let version = |operation: &Operation| match operation.answer {
        Answer::Value { version, .. } => Some(version),
        _ => None,
    };
    for late in (operations.len() / 2..operations.len()).rev() {
        let read = &operations[late];
        let Some(newest) = version(read) else { continue };
        let same_key = || operations[..late].iter().filter(|operation| operation.key == read.key);
        // Another read returned the newest version before this one began, so the older version is
        // certainly stale.
        let is_known = same_key().any(|other| {
            version(other) == Some(newest) && other.returned.is_some_and(|at| at < read.invoked)
        });
        let old = same_key().find(|old| version(old).is_some_and(|version| version < newest));
        if let Some(old) = old.filter(|_| is_known) {
            let mut changed = operations.to_vec();
            changed[late].answer = old.answer;
            return Some(changed);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_sim::clients::history::{Call, Guard, History, KeyNumber, Moment, ValueNumber};

    #[test]
    fn stale_read_is_found() {
        let mut history = History::default();
        let mut add = |call, answer, from| {
            let operation = history.invoke(0, KeyNumber(0), call, Moment(from));
            history.answer(operation, answer, Moment(from + 1));
        };
        let put = |value| Call::Put { value: ValueNumber(value), guard: Guard::Always };
        let read = |version| Answer::Value { version, value: ValueNumber(version) };
        add(put(1), Answer::Put { version: 1, created: true }, 0);
        add(Call::Get, read(1), 10);
        add(put(2), Answer::Put { version: 2, created: false }, 20);
        add(Call::Get, read(2), 30);
        add(put(9), Answer::Unknown, 40);
        add(Call::Get, read(2), 50);
        let survivors = Survivors::from([(KeyNumber(0), (2, ValueNumber(2)))]);
        let mut report = Report::default();
        check(history.operations(), &survivors, &Counters::new(), Duration::ZERO, &mut report);
        assert!(report.is_fine(), "{}", report.text());
        check(
            &with_stale_read(history.operations()).expect("a suitable read"),
            &survivors,
            &Counters::new(),
            Duration::ZERO,
            &mut report,
        );
        assert!(!report.is_fine());
    }
}
