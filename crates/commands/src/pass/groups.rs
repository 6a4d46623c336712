//! Joins the calls of a pass that share a row.

use super::overlay::CallNumber;

const CALLS_MAX: usize = 1000;
/// A single call may have more.
const BYTES_MAX: usize = 1 << 20;

/// Describes one call, or a whole group.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Load {
    pub(super) calls: usize,
    pub(super) bytes: usize,
    pub(super) adds_data: bool,
    pub(super) adds_first: bool,
    pub(super) takes_data: bool,
    pub(super) has_units: bool,
    /// Whether it has taken an unknown key for absent, or an absent watched key for unwritten.
    pub(super) has_guessed: bool,
    /// Whether it has run before.
    pub(super) is_repeated: bool,
}

/// Disjoint sets. The first call of a group is its root, and has its load.
#[derive(Default)]
pub(super) struct Groups {
    pub(super) joins_all: bool,
    parents: Vec<CallNumber>,
    loads: Vec<Load>,
    /// The groups of the call that is being added. The field saves an allocation.
    roots: Vec<CallNumber>,
}

impl Groups {
    /// Adds a call that shares rows with `others`. Returns false if it must wait for their commit.
    pub(super) fn try_add(&mut self, load: Load, others: impl Iterator<Item = CallNumber>) -> bool {
        self.roots.clear();
        let first_call = self.parents.first().copied().filter(|_| self.joins_all);
        for other in others.chain(first_call) {
            let root = self.root(other);
            if !self.roots.contains(&root) {
                self.roots.push(root);
            }
        }
        let mut sum = load;
        let mut has_sure_group = false;
        for other in self.roots.iter().map(|root| self.loads[*root]) {
            sum.calls += other.calls;
            sum.bytes += other.bytes;
            sum.adds_data |= other.adds_data;
            sum.adds_first |= other.adds_first;
            sum.takes_data |= other.takes_data;
            sum.has_units |= other.has_units;
            sum.has_guessed |= other.has_guessed;
            sum.is_repeated |= other.is_repeated;
            has_sure_group |= other.is_repeated && !other.has_guessed;
        }
        let is_full = sum.calls > CALLS_MAX || (sum.calls > 1 && sum.bytes > BYTES_MAX);
        // The wrong guesses of ever new calls would otherwise repeat the old ones without end.
        if is_full || (has_sure_group && sum.has_guessed) {
            return false;
        }
        let first = self.roots.iter().copied().min().unwrap_or(self.parents.len());
        self.parents.push(first);
        self.loads.push(load);
        self.loads[first] = sum;
        for root in &self.roots {
            self.parents[*root] = first;
        }
        true
    }

    fn root(&self, mut call: CallNumber) -> CallNumber {
        while self.parents[call] != call {
            call = self.parents[call];
        }
        call
    }

    /// Returns the number of each call's group, and the load of each group.
    pub(super) fn finish(self) -> (Vec<usize>, Vec<Load>) {
        let mut numbers = self.parents;
        let mut loads = Vec::new();
        for call in 0..numbers.len() {
            let parent = numbers[call];
            if parent == call {
                numbers[call] = loads.len();
                loads.push(self.loads[call]);
            } else {
                numbers[call] = numbers[parent];
            }
        }
        (numbers, loads)
    }
}
