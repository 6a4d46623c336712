//! Runs the lock table of one key through all orders of prepares, decisions, applies and changes of
//! leader. The model of the coordinator assumes what this one checks: a prepared transaction makes
//! readers wait.

use super::locks::{Holder, Locks};
use flotilla_protocol::transaction::{Part, Prepare, TransactionId};
use flotilla_types::{Instant, Key, NodeId, Operation, Transaction};
use std::collections::VecDeque;

const STEPS_MAX: usize = 10;
const STEPS: [Step; 6] = [
    Step::Prepare,
    Step::Decide(0),
    Step::Decide(1),
    Step::Apply,
    Step::Depose(0),
    Step::Depose(1),
];

#[derive(Clone, Copy, Debug)]
enum Step {
    Prepare,
    /// Counted back from the last transaction.
    Decide(u64),
    Apply,
    /// Only so many entries of the log survive. Then the same replica leads again.
    Depose(usize),
}

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    ReadPassesDecision,
    DecisionOutlivesTerm,
}

enum Entry {
    Prepare(u64),
    Resolve(u64),
}

#[derive(Default)]
struct Shard {
    locks: Locks,
    last_number: u64,
    log: VecDeque<Entry>,
    /// According to the state machine.
    prepared: Option<u64>,
    has_refused: bool,
}

fn key() -> Key {
    Key::new("k").expect("a key")
}

fn id(number: u64) -> TransactionId {
    TransactionId { coordinator: NodeId(1), run: 1, number }
}

fn prepare(number: u64) -> Prepare {
    let transaction = Transaction::of(vec![Operation::Get(key())]);
    let part = Part { transaction, fingerprint: Default::default(), value_bytes_max: 0 };
    Prepare { id: id(number), participants: Vec::new(), part, unused: false }
}

impl Shard {
    /// `None` if the step is impossible, or changes nothing.
    fn take(&mut self, step: Step, bug: Option<Bug>) -> Option<()> {
        match step {
            Step::Prepare if self.locks.holder_for_write(&key()).is_none() => {
                self.last_number += 1;
                self.locks.lock(&prepare(self.last_number), Instant::ZERO);
                self.log.push_back(Entry::Prepare(self.last_number));
            }
            Step::Decide(age)
                if self.locks.note_ending(id(self.last_number.checked_sub(age)?)) =>
            {
                self.log.push_back(Entry::Resolve(self.last_number - age));
            }
            Step::Apply => self.apply()?,
            Step::Depose(kept) if self.log.len() >= kept.max(1) => {
                if bug != Some(Bug::DecisionOutlivesTerm) {
                    self.locks.drop_proposed();
                }
                self.log.truncate(kept);
                self.apply();
            }
            _ => return None,
        }
        Some(())
    }

    fn apply(&mut self) -> Option<()> {
        match self.log.pop_front()? {
            Entry::Prepare(number) => {
                self.has_refused |= self.prepared.replace(number).is_some();
                self.locks.note_prepared(&prepare(number), None, Instant::ZERO);
            }
            Entry::Resolve(number) => {
                self.prepared.take_if(|prepared| *prepared == number);
                self.locks.update(id(number), None, None, Instant::ZERO);
            }
        }
        Some(())
    }

    fn is_safe(&self, bug: Option<Bug>) -> bool {
        let holder = match bug {
            Some(Bug::ReadPassesDecision) => self.locks.holder_for_write(&key()),
            _ => self.locks.holder(&key()),
        };
        let get_waits = matches!(holder, Some(Holder { is_prepared: true, .. }));
        !self.has_refused && get_waits == self.prepared.is_some()
    }
}

fn find_violation(steps: Vec<Step>, bug: Option<Bug>) -> Option<Vec<Step>> {
    let mut shard = Shard::default();
    steps.iter().try_for_each(|step| shard.take(*step, bug))?;
    if !shard.is_safe(bug) {
        return Some(steps);
    }
    let mut next = STEPS.iter().filter(|_| steps.len() < STEPS_MAX);
    next.find_map(|step| find_violation([&steps[..], &[*step]].concat(), bug))
}

#[test]
fn reads_wait_for_each_prepared_transaction_and_no_write_meets_a_lock() {
    let found = find_violation(Vec::new(), None);
    assert!(found.is_none(), "{found:?}");
    for bug in [Bug::ReadPassesDecision, Bug::DecisionOutlivesTerm] {
        assert!(find_violation(Vec::new(), Some(bug)).is_some());
    }
}

#[test]
fn one_prepare_passes_a_decision() {
    let mut shard = Shard::default();
    for step in [Step::Prepare, Step::Apply, Step::Decide(0), Step::Prepare] {
        assert!(shard.take(step, None).is_some(), "{step:?}");
    }
    assert!(shard.take(Step::Prepare, None).is_none());
}
