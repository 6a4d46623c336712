//! All nodes that have the control state of an epoch have the same state, so each copy equals the
//! control leader's. The check runs after each turn of each node.

use super::Violation;
use flotilla_control::ControlState;
use flotilla_types::{ClusterId, IdMap, NodeId};
use std::collections::BTreeMap;

pub(crate) const PROPERTY: &str = "control copies";

#[derive(Debug, Default)]
pub struct ControlCopies {
    /// The first node that reached each epoch, and its state.
    first: BTreeMap<(ClusterId, u64), (NodeId, ControlState)>,
    /// The epoch at which each node was last checked.
    checked: IdMap<NodeId, u64>,
}

impl ControlCopies {
    /// # Errors
    /// If another node had a different state at this epoch.
    pub fn observe(&mut self, node: NodeId, state: &ControlState) -> Result<(), Violation> {
        let epoch = state.epoch;
        if self.checked.insert(node, epoch) == Some(epoch) {
            return Ok(());
        }
        let entry = self.first.entry((state.cluster, epoch));
        let (other, expected) = entry.or_insert_with(|| (node, state.clone()));
        if state == expected {
            return Ok(());
        }
        let mut rows = state.row_keys().chain(expected.row_keys());
        let row = rows.find(|row| state.encode_row(*row) != expected.encode_row(*row));
        let names = [state.name_of(node), expected.name_of(*other)].join(" and ");
        Err(Violation::new(PROPERTY, format!("{names} differ at epoch {epoch}, in {row:?}")))
    }
}
