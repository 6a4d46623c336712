//! Verdicts: the nodes that leaders and the clients of Sentinels avoid (decision 87).
//!
//! `comparison` finds slow nodes, `failures` those that fail repeatedly, and the [`Judge`] turns
//! their findings into commands. A verdict changes no vote and no replica.

mod comparison;
mod cpu_history;
mod failures;
mod judge;
#[cfg(test)]
mod tests;

pub use judge::{Judge, Sighting};

use crate::{ControlAnswer, RowKey};
use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_protocol::verdict::Finding;
use flotilla_types::{IdMap, NodeId};

/// The part of the control state.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Verdicts {
    is_off: bool,
    records: IdMap<NodeId, Record>,
}

/// A node that has a verdict, or had one lately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
struct Record {
    verdict: Option<Finding>,
    relapses: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum VerdictChange {
    Give(NodeId, Finding),
    Lift(NodeId),
    /// Also forgets its relapses.
    Forget(NodeId),
    /// Off forgets all nodes.
    Switch {
        is_on: bool,
    },
}

impl Verdicts {
    pub fn is_on(&self) -> bool {
        !self.is_off
    }

    pub fn of(&self, node: NodeId) -> Option<Finding> {
        self.records.get(&node)?.verdict
    }

    pub fn avoids(&self, node: NodeId) -> bool {
        self.of(node).is_some()
    }

    pub fn avoided(&self) -> impl Iterator<Item = NodeId> {
        self.records.keys().copied().filter(|node| self.avoids(*node))
    }

    pub(crate) fn apply(&mut self, change: VerdictChange, rows: &mut Vec<RowKey>) -> ControlAnswer {
        let before = self.clone();
        match change {
            VerdictChange::Give(..) if self.is_off => {}
            VerdictChange::Give(node, finding) => {
                let relapses = self.records.get(&node).map_or(0, |record| {
                    record.relapses.saturating_add(record.verdict.is_none().into())
                });
                self.records.insert(node, Record { verdict: Some(finding), relapses });
            }
            VerdictChange::Lift(node) => {
                if let Some(record) = self.records.get_mut(&node) {
                    record.verdict = None;
                }
            }
            VerdictChange::Forget(node) => self.records.retain(|other, _| *other != node),
            VerdictChange::Switch { is_on: true } => self.is_off = false,
            VerdictChange::Switch { is_on: false } => {
                *self = Verdicts { is_off: true, records: IdMap::new() }
            }
        }
        if *self == before {
            return ControlAnswer::Unchanged;
        }
        rows.push(RowKey::Header);
        ControlAnswer::Accepted
    }
}
