//! Linearizability of each key (Herlihy and Wing, 1990): there is an order of its operations, each
//! between its call and its return, in which all answers are correct.
//!
//! The search is the algorithm of Wing and Gong, with Lowe's cache of visited (operations, state)
//! pairs. These rules make it fast and exclude no valid order:
//! - An operation that changes nothing comes next as soon as its answer is correct.
//! - Writes with a known version come in the order of the versions, so at most one of them can come
//!   next. A version is known from the answer, or from a read of the value, which is unique.
//! - Unknown writes that no read returned can come at any time after their call. Of those with the
//!   same condition, only the first one is tried. They can only delete the key or give it an
//!   unassigned version, so more than two in a row change nothing new.
//!
//! The search does not trust the versions: they must increase, and each value must have one
//! version. The version of an unknown write that no read returned is unassigned until an answer
//! contains it.

use super::Violation;
use crate::clients::history::{Answer, Call, Guard, KeyNumber, Operation, ValueNumber};
use std::collections::BTreeMap;
#[expect(
    clippy::disallowed_types,
    reason = "used only for lookups, in the hottest loop: its order has no effect"
)]
use std::collections::HashSet;

pub(crate) const PROPERTY: &str = "linearizability";

/// Maximum steps per key, far more than any real history needed. A search that reaches it fails.
const STEPS_MAX: u64 = 2_000_000;

/// # Errors
/// The first key without a valid order.
pub fn check(operations: &[Operation]) -> Result<(), Violation> {
    let mut by_key: BTreeMap<KeyNumber, Vec<&Operation>> = BTreeMap::new();
    for operation in operations {
        let is_irrelevant = operation.answer == Answer::NotApplied
            || (operation.call == Call::Get && operation.answer == Answer::Unknown);
        if !is_irrelevant {
            by_key.entry(operation.key).or_default().push(operation);
        }
    }
    by_key.into_iter().try_for_each(|(key, operations)| Search::new(key, operations)?.run())
}

/// The current version of the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Present {
    Absent,
    Known(u64),
    /// The key exists, but no answer has shown its version yet.
    Unassigned,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct State {
    present: Present,
    value: ValueNumber,
    /// The highest version so far.
    last: u64,
}

/// An operation that can come next, and the state after it.
struct Step {
    operation: usize,
    after: State,
}

struct Frame {
    before: State,
    done_before: usize,
    choices: Vec<Step>,
}

struct Search<'a> {
    key: KeyNumber,
    operations: Vec<&'a Operation>,
    /// The order must include the operation: it has an answer, or a read returned its value.
    required: Vec<bool>,
    /// The known versions of puts.
    version: Vec<Option<u64>>,
    /// Puts with known versions, in the order of the versions.
    ordered: Vec<usize>,
    /// Number of done puts in `ordered`.
    next_ordered: usize,
    /// A doubly linked list of the remaining operations, in the order of their calls. The last
    /// element is the head.
    next: Vec<usize>,
    previous: Vec<usize>,
    done: Vec<usize>,
    required_left: usize,
    fingerprint: u128,
    state: State,
}

impl<'a> Search<'a> {
    fn new(key: KeyNumber, mut operations: Vec<&'a Operation>) -> Result<Search<'a>, Violation> {
        operations.sort_by_key(|o| o.invoked);
        let count = operations.len();
        let writer: BTreeMap<ValueNumber, usize> = operations
            .iter()
            .enumerate()
            .filter_map(
                |(i, o)| if let Call::Put { value, .. } = o.call { Some((value, i)) } else { None },
            )
            .collect();
        let mut version: Vec<Option<u64>> = vec![None; count];
        let wrong =
            |detail: String| Err(Violation::new(PROPERTY, format!("key {}: {detail}", key.0)));
        for (i, operation) in operations.iter().enumerate() {
            let (writer, seen) = match operation.answer {
                Answer::Put { version, .. } => (i, version),
                Answer::Value { version, value } => match writer.get(&value) {
                    Some(writer) => (*writer, version),
                    None => return wrong(format!("no client wrote the value: {operation}")),
                },
                _ => continue,
            };
            match version[writer] {
                Some(known) if known != seen => {
                    return wrong(format!(
                        "one write has versions {known} and {seen}: {}",
                        operations[writer]
                    ));
                }
                _ => version[writer] = Some(seen),
            }
        }
        let mut ordered: Vec<usize> = (0..count).filter(|i| version[*i].is_some()).collect();
        ordered.sort_by_key(|i| version[*i]);
        if let Some(pair) = ordered.windows(2).find(|pair| version[pair[0]] == version[pair[1]]) {
            return wrong(format!(
                "two writes have one version: {} and {}",
                operations[pair[0]], operations[pair[1]]
            ));
        }
        let required: Vec<bool> = (0..count)
            .map(|i| operations[i].answer != Answer::Unknown || version[i].is_some())
            .collect();
        Ok(Search {
            key,
            required_left: required.iter().filter(|r| **r).count(),
            required,
            version,
            ordered,
            next_ordered: 0,
            next: (0..=count).map(|i| if i == count { 0 } else { i + 1 }).collect(),
            previous: (0..=count).map(|i| if i == 0 { count } else { i - 1 }).collect(),
            done: Vec::with_capacity(count),
            fingerprint: 0,
            state: State { present: Present::Absent, value: ValueNumber(0), last: 0 },
            operations,
        })
    }

    fn run(mut self) -> Result<(), Violation> {
        let mut stack: Vec<Frame> = Vec::new();
        #[expect(
            clippy::disallowed_types,
            reason = "used only for lookups: its order has no effect"
        )]
        let mut seen: HashSet<(u128, State, usize)> = HashSet::new();
        let mut furthest = (0, String::new());
        for _ in 0..STEPS_MAX {
            self.take_reads();
            if self.required_left == 0 {
                return Ok(());
            }
            if self.done.len() >= furthest.0 {
                furthest = (self.done.len() + 1, self.describe());
            }
            let optional_in_a_row =
                self.done.iter().rev().take_while(|i| !self.required[**i]).count();
            let fresh = seen.insert((self.fingerprint, self.state, optional_in_a_row));
            let choices = if fresh { self.choices(optional_in_a_row < 2) } else { Vec::new() };
            stack.push(Frame { before: self.state, done_before: self.done.len(), choices });
            loop {
                let Some(frame) = stack.last_mut() else {
                    return Err(Violation::new(
                        PROPERTY,
                        format!("key {}: there is no valid order of {}", self.key.0, furthest.1),
                    ));
                };
                self.state = frame.before;
                let done_before = frame.done_before;
                let step = frame.choices.pop();
                self.undo(done_before);
                if let Some(step) = step {
                    self.take(step.operation);
                    self.state = step.after;
                    break;
                }
                stack.pop();
            }
        }
        Err(Violation::new(
            PROPERTY,
            format!(
                "key {}: the search stopped after {STEPS_MAX} steps at {}",
                self.key.0, furthest.1
            ),
        ))
    }

    fn take(&mut self, operation: usize) {
        let (previous, next) = (self.previous[operation], self.next[operation]);
        self.next[previous] = next;
        self.previous[next] = previous;
        self.done.push(operation);
        self.fingerprint ^= fingerprint(operation);
        self.required_left -= usize::from(self.required[operation]);
        self.next_ordered += usize::from(self.version[operation].is_some());
    }

    fn undo(&mut self, done_count: usize) {
        while self.done.len() > done_count {
            let operation = self.done.pop().expect("there are more than done_count");
            let (previous, next) = (self.previous[operation], self.next[operation]);
            self.next[previous] = operation;
            self.previous[next] = operation;
            self.fingerprint ^= fingerprint(operation);
            self.required_left += usize::from(self.required[operation]);
            self.next_ordered -= usize::from(self.version[operation].is_some());
        }
    }

    /// Operations that can come next: called before the first return of a remaining operation.
    fn candidates(&self) -> Vec<usize> {
        let head = self.operations.len();
        let mut at = self.next[head];
        let mut first_return = None;
        let mut candidates = Vec::new();
        while at != head {
            let operation = self.operations[at];
            if first_return.is_some_and(|returned| operation.invoked > returned) {
                break;
            }
            candidates.push(at);
            if operation.answer != Answer::Unknown
                && let Some(returned) = operation.returned
            {
                first_return = Some(first_return.map_or(returned, |r| std::cmp::min(r, returned)));
            }
            at = self.next[at];
        }
        candidates
    }

    fn take_reads(&mut self) {
        loop {
            let reads: Vec<usize> =
                self.candidates().into_iter().filter(|i| self.is_correct_read(*i)).collect();
            if reads.is_empty() {
                return;
            }
            reads.into_iter().for_each(|i| self.take(i));
        }
    }

    fn is_correct_read(&self, i: usize) -> bool {
        let operation = self.operations[i];
        let present = self.state.present;
        match operation.answer {
            Answer::Value { version, value } => {
                present == Present::Known(version) && self.state.value == value
            }
            Answer::Absent | Answer::Deleted { deleted: false } => present == Present::Absent,
            Answer::GuardFailed { present: None } => {
                present == Present::Absent && guard(operation.call) != Guard::Absent
            }
            Answer::GuardFailed { present: Some(version) } => {
                present == Present::Known(version) && fails(guard(operation.call), version)
            }
            _ => false,
        }
    }

    /// Writes that can come next, the most likely ones last.
    fn choices(&self, allows_optional: bool) -> Vec<Step> {
        let mut steps: Vec<Step> = Vec::new();
        let mut unseen: Vec<(bool, Guard)> = Vec::new();
        for operation in self.candidates() {
            if !self.required[operation] {
                let call = self.operations[operation].call;
                let kind = (matches!(call, Call::Put { .. }), guard(call));
                if !allows_optional || unseen.contains(&kind) {
                    continue;
                }
                unseen.push(kind);
            }
            if let Some(after) = self.after(operation) {
                steps.push(Step { operation, after });
            }
        }
        // Required operations first, and among them the one that returned first.
        steps.sort_by_key(|s| {
            let o = self.operations[s.operation];
            (
                self.required[s.operation],
                std::cmp::Reverse(o.returned.filter(|_| o.answer != Answer::Unknown)),
            )
        });
        steps
    }

    fn after(&self, i: usize) -> Option<State> {
        let operation = self.operations[i];
        let mut state = self.state;
        match (operation.call, operation.answer) {
            (Call::Put { value, guard }, answer @ (Answer::Put { .. } | Answer::Unknown)) => {
                self.apply_guard(guard, &mut state)?;
                if let Answer::Put { created, .. } = answer
                    && created != (state.present == Present::Absent)
                {
                    return None;
                }
                state.value = value;
                match self.version[i] {
                    Some(version) => {
                        if version <= state.last || self.ordered[self.next_ordered] != i {
                            return None;
                        }
                        state.present = Present::Known(version);
                        state.last = version;
                    }
                    // No read returned this value, so it need not be distinguished from others.
                    None => (state.present, state.value) = (Present::Unassigned, ValueNumber(0)),
                }
                Some(state)
            }
            (Call::Delete { guard }, Answer::Deleted { deleted: true } | Answer::Unknown) => {
                self.apply_guard(guard, &mut state)?;
                if state.present == Present::Absent {
                    return None;
                }
                state.present = Present::Absent;
                state.value = ValueNumber(0);
                Some(state)
            }
            // The answer shows an unassigned version.
            (call, Answer::GuardFailed { present: Some(version) })
                if state.present == Present::Unassigned && fails(guard(call), version) =>
            {
                self.assign_version(version, &mut state)?;
                Some(state)
            }
            _ => None,
        }
    }

    fn apply_guard(&self, guard: Guard, state: &mut State) -> Option<()> {
        let holds = match (guard, state.present) {
            (Guard::Always, _)
            | (Guard::Absent, Present::Absent)
            | (Guard::Present, Present::Known(_) | Present::Unassigned) => true,
            (Guard::Version(expected), Present::Known(version)) => expected == version,
            (Guard::Version(expected), Present::Unassigned) => {
                return self.assign_version(expected, state);
            }
            _ => false,
        };
        holds.then_some(())
    }

    fn assign_version(&self, version: u64, state: &mut State) -> Option<()> {
        let taken = self.ordered.binary_search_by_key(&Some(version), |i| self.version[*i]).is_ok();
        if taken || version <= state.last {
            return None;
        }
        state.present = Present::Known(version);
        state.last = version;
        Some(())
    }

    fn describe(&self) -> String {
        let mut text = format!(
            "these, with the key at {:?} after {} operations:",
            self.state,
            self.done.len()
        );
        for i in self.done.iter().rev().take(3).rev() {
            text += &format!("\n    done      {}", self.operations[*i]);
        }
        for i in self.candidates().into_iter().take(12) {
            text += &format!(
                "\n    {} {}",
                if self.required[i] { "required  " } else { "optional  " },
                self.operations[i]
            );
        }
        text
    }
}

fn guard(call: Call) -> Guard {
    match call {
        Call::Get | Call::Increment { .. } | Call::PutWithTtl { .. } => Guard::Always,
        Call::Put { guard, .. } | Call::Delete { guard } => guard,
    }
}

/// Whether the condition is false for a key with this version.
fn fails(guard: Guard, present: u64) -> bool {
    match guard {
        Guard::Always | Guard::Present => false,
        Guard::Absent => true,
        Guard::Version(expected) => expected != present,
    }
}

/// A random number per operation. The XOR of the done operations identifies their set.
fn fingerprint(operation: usize) -> u128 {
    let mut rng = flotilla_types::Rng::new(operation as u64 ^ 0x6f70_6572_6174_696f);
    (u128::from(rng.next_u64()) << 64) | u128::from(rng.next_u64())
}

#[cfg(test)]
mod tests {
    use super::super::sample::{absent, delete, get, lost_put, op, put};
    use super::*;
    use crate::clients::history::Moment;

    fn holds(operations: &[Operation]) -> bool {
        check(operations).is_ok()
    }

    #[test]
    fn ordinary_history_is_valid() {
        assert!(holds(&[
            absent(0, 1),
            put(1, 5, true, 2, 6),
            put(2, 7, false, 3, 8),
            get(2, 7, 4, 9),
            delete(true, 10, 11),
            absent(12, 13)
        ]));
    }

    #[test]
    fn stale_read_is_found() {
        assert!(!holds(&[put(1, 1, true, 0, 1), put(2, 2, false, 2, 3), get(1, 1, 4, 5)]));
        assert!(!holds(&[put(1, 1, true, 0, 1), absent(2, 3)]));
        assert!(!holds(&[put(1, 1, true, 0, 1), delete(true, 2, 3), get(1, 1, 4, 5)]));
    }

    #[test]
    fn read_after_newer_read_must_not_be_older() {
        let slow = put(2, 2, false, 2, 100);
        assert!(holds(&[put(1, 1, true, 0, 1), slow, get(1, 1, 3, 4), get(2, 2, 5, 6)]));
        assert!(!holds(&[put(1, 1, true, 0, 1), slow, get(2, 2, 3, 4), get(1, 1, 5, 6)]));
    }

    #[test]
    fn unknown_write_takes_effect_late_or_never_but_once() {
        let base = [put(1, 1, true, 0, 1), lost_put(9, 2, 3)];
        let with = |more: &[Operation]| holds(&[&base[..], more].concat());
        assert!(with(&[get(1, 1, 4, 5)]));
        assert!(with(&[get(1, 1, 4, 5), get(9, 2, 6, 7)]));
        assert!(with(&[put(2, 3, false, 4, 5), get(2, 3, 6, 7)]));
        assert!(
            !with(&[get(9, 2, 4, 5), put(2, 3, false, 6, 7), get(9, 4, 8, 9)]),
            "it cannot take effect twice"
        );
        assert!(!with(&[get(9, 2, 4, 5), get(1, 1, 6, 7)]), "it cannot disappear");
    }

    #[test]
    fn unknown_write_without_reads_explains_other_answers() {
        let lost = lost_put(9, 0, 1);
        assert!(holds(&[lost, put(1, 5, false, 2, 3)]), "the unknown write was replaced");
        assert!(!holds(&[put(1, 5, false, 2, 3)]));
        let refused = |present| {
            op(
                Call::Put { value: ValueNumber(3), guard: Guard::Absent },
                Answer::GuardFailed { present },
                2,
                3,
            )
        };
        assert!(holds(&[lost, refused(Some(4))]));
        assert!(!holds(&[lost, refused(None)]));
        assert!(!holds(&[
            lost,
            refused(Some(4)),
            op(Call::Delete { guard: Guard::Version(5) }, Answer::Deleted { deleted: true }, 4, 5)
        ]));
    }

    #[test]
    fn conditions_are_checked() {
        let swap = |value, from, to, version| {
            op(
                Call::Put { value: ValueNumber(value), guard: Guard::Version(from) },
                Answer::Put { version: to, created: false },
                version,
                version + 1,
            )
        };
        assert!(holds(&[put(1, 1, true, 0, 1), swap(2, 1, 2, 2), swap(3, 2, 3, 4)]));
        assert!(
            !holds(&[put(1, 1, true, 0, 1), swap(2, 1, 2, 2), swap(3, 1, 3, 2)]),
            "two writers cannot both replace version 1"
        );
    }

    #[test]
    fn invalid_versions_are_found() {
        assert!(!holds(&[put(1, 5, true, 0, 1), put(2, 4, false, 2, 3)]), "they must increase");
        assert!(!holds(&[put(1, 5, true, 0, 9), put(2, 5, false, 0, 9)]), "they must differ");
        assert!(!holds(&[put(1, 5, true, 0, 1), get(1, 6, 2, 3)]), "a write has one version");
        assert!(!holds(&[get(1, 6, 2, 3)]), "a client must have written it");
    }

    #[test]
    fn dead_end_is_left_without_trying_all_unknown_writes() {
        let mut operations =
            vec![put(1, 1, true, 0, 1), put(2, 2, false, 2, 3), get(1, 1, 500, 501)];
        for (i, guard) in
            (10..310).zip([Guard::Always, Guard::Absent, Guard::Present].into_iter().cycle())
        {
            operations.extend(
                [Call::Put { value: ValueNumber(i), guard }, Call::Delete { guard }]
                    .map(|call| op(call, Answer::Unknown, i, i)),
            );
        }
        assert!(
            check(&operations)
                .is_err_and(|violation| violation.to_string().contains("no valid order"))
        );
    }

    #[test]
    fn many_unknown_writes_are_searched_quickly() {
        let mut operations = vec![put(1, 1, true, 0, 1)];
        for i in 0..60 {
            operations.push(lost_put(100 + i, 2 + i, 3 + i));
            operations.push(Operation {
                returned: None,
                ..op(Call::Delete { guard: Guard::Always }, Answer::Unknown, 2 + i, 0)
            });
        }
        for i in 0..300 {
            operations.push(Operation {
                invoked: Moment(1000 + 10 * i),
                ..put(1000 + i, 1000 + i, i % 7 == 3, 0, 1010 + 10 * i)
            });
        }
        assert!(holds(&operations));
    }
}
