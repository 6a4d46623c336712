//! The sessions of a shard: for each node, the results of the writes that it may still wait for
//! (decision 62). `router::sessions` is the side of that node.
//!
//! Invariant: an attempt that has taken effect has a result here, unless its number is below `done`
//! or its node has released it. The simulation checks that as `jobs` and `honest outcomes`.

mod apply;
mod keeping;
mod session;

use crate::format::row_queue::RowQueue;
use crate::format::rows::RowWriter;
use flotilla_storage::store::layout::{GENERATION_PREFIX_BYTES, RowKind, RowPrefix};
use flotilla_storage::store::{StoreError, StoreView};
use flotilla_types::{IdMap, NodeId};
use session::Session;

#[derive(Debug, Default)]
pub(crate) struct SessionTable {
    sessions: IdMap<NodeId, Session>,
    /// The sessions that the current entry has changed, with their earlier sizes.
    changed: Vec<(NodeId, usize)>,
    /// The sessions whose rows are out of date.
    unwritten: Vec<NodeId>,
    bytes: usize,
}

impl SessionTable {
    pub(crate) fn read(view: &impl StoreView, rows: RowPrefix) -> Result<SessionTable, StoreError> {
        let mut table = SessionTable::default();
        for (node, queue) in RowQueue::read_all(view, rows, RowKind::Session)? {
            table.bytes += queue.content().len();
            table.sessions.insert(NodeId(node), Session::of(queue));
        }
        Ok(table)
    }

    /// The size of all records.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn end_entry(&mut self) {
        for (node, bytes_before) in self.changed.drain(..) {
            let session = self.sessions.get_mut(&node).expect("sessions are never removed");
            session.end_entry();
            self.bytes = self.bytes + session.bytes() - bytes_before;
            if !self.unwritten.contains(&node) {
                self.unwritten.push(node);
            }
        }
    }

    /// The replica stops before the current entry, so only the rows must be right afterwards.
    pub(crate) fn roll_back(&mut self) {
        self.changed.clear();
        for session in self.sessions.values_mut() {
            session.roll_back();
        }
    }

    pub(crate) fn write(&mut self, writer: &mut RowWriter, prefix: &[u8; GENERATION_PREFIX_BYTES]) {
        for node in self.unwritten.drain(..) {
            let session = self.sessions.get_mut(&node).expect("sessions are never removed");
            session.write(writer, prefix, node);
        }
    }

    fn change(&mut self, node: NodeId) -> &mut Session {
        let session = self.sessions.entry(node).or_default();
        if self.changed.iter().all(|(other, _)| *other != node) {
            self.changed.push((node, session.bytes()));
        }
        session
    }

    fn sweep(&mut self) {
        let used = self.sessions.iter().filter(|(_, session)| session.records().next().is_some());
        let nodes: Vec<NodeId> = used.map(|(node, _)| *node).collect();
        for node in nodes {
            self.change(node).sweep();
        }
    }
}
