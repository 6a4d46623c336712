//! The part of the store that the running step reads and replaces.
//!
//! Nothing but a stop ends a step, because its work would be lost. Copies, drops and checkpoints
//! change the list beside it, and leave its part alone.

use super::choice::{Extent, LEVELS};
use super::plan::Step;

#[derive(Debug, Default)]
pub(in crate::store::engine) struct Claim {
    /// In these levels, the step has all keys from the first to the last one.
    levels: Vec<usize>,
    first_key: Vec<u8>,
    last_key: Vec<u8>,
    /// It has the checkpoints before this run as a whole. So they keep their numbers.
    runs_end: usize,
}

impl Claim {
    pub(super) fn of<T: Extent>(step: &Step<T>) -> Claim {
        let (target, sources, tables) = match step {
            Step::Clean { run, tables } => (*run, *run..*run + 1, Vec::from_iter(tables)),
            Step::Merge { merge, .. } => {
                let sources = merge.source..merge.source + merge.upper.len();
                (merge.target, sources, merge.upper.iter().flatten().chain(&merge.lower).collect())
            }
            _ => return Claim::default(),
        };
        assert!(target <= sources.start, "rows move to older runs");
        let first_key = tables.iter().map(|table| table.first_key()).min();
        let last_key = tables.iter().map(|table| table.last_key()).max();
        Claim {
            levels: [target, sources.start].into_iter().filter(|run| *run < LEVELS).collect(),
            first_key: first_key.expect("a step has tables").to_vec(),
            last_key: last_key.expect("a step has tables").to_vec(),
            runs_end: sources.end,
        }
    }

    /// Whether the step may have any of these keys in this run.
    pub(in crate::store::engine) fn covers(&self, run: usize, first: &[u8], last: &[u8]) -> bool {
        if run >= LEVELS {
            return run < self.runs_end;
        }
        self.levels.contains(&run) && first <= &self.last_key[..] && &self.first_key[..] <= last
    }

    pub(in crate::store::engine) fn has_table(&self, run: usize, table: &impl Extent) -> bool {
        self.covers(run, table.first_key(), table.last_key())
    }

    /// The oldest checkpoint that the step leaves alone, with all later ones.
    pub(super) fn first_free_checkpoint(&self) -> usize {
        self.runs_end.max(LEVELS)
    }

    pub(in crate::store::engine) fn is_empty(&self) -> bool {
        self.runs_end == 0
    }
}
