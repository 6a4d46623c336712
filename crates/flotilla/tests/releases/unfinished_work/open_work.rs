//! Finds the unfinished work in the files of a cluster, by replaying its logs in memory.

use crate::cluster::TestCluster;
use flotilla_protocol::migration::Phase;
use flotilla_state_machine::transaction::open::OpenTransaction;
use flotilla_state_machine::{Applier, GroupApply, ReplicaState, StateMachineFaults};
use flotilla_storage::disk::FileDisk;
use flotilla_storage::log::{self, Recovered};
use flotilla_storage::store::layout::{self, RowKind, RowPrefix};
use flotilla_storage::store::{ClosedStore, SimulatedStore, StateStore, WriteBatch};
use flotilla_storage::verify::Silent;
use flotilla_types::{Entry, EntryKind, GroupId, Purpose, ReplicaKey, Space, Timestamp};
use std::path::Path;

/// The time of an upgrade that waits for an operator.
const HELD: Timestamp = Timestamp(u64::MAX);
/// The checksum, the tag, the version and the deadline.
const EMPTY_RECEIPT_BYTES: usize = 21;

/// As of the entries that a majority has.
#[derive(Debug, Default)]
pub(crate) struct OpenWork {
    pub(crate) format_level: u32,
    /// The level that a held upgrade would reach.
    pub(crate) held_level: Option<u32>,
    /// The parts of transactions that lock their keys.
    pub(crate) prepared: usize,
    /// The targets of splits that have some rows, while their source still serves these.
    pub(crate) copying: usize,
    /// The sources of splits that have released their slots, and still have all rows.
    pub(crate) released: usize,
    pub(crate) has_ended_split: bool,
    /// The receipts with the reply of a call.
    pub(crate) receipts: usize,
    /// The keys of the receipts that cancel a call. They live for a year.
    pub(crate) empty_receipts: Vec<Vec<u8>>,
}

/// The state and the rows of one replica.
struct Replica {
    key: ReplicaKey,
    state: ReplicaState,
    store: SimulatedStore,
}

impl OpenWork {
    /// The nodes must be stopped or frozen. This changes no file.
    pub(crate) fn find(cluster: &TestCluster) -> OpenWork {
        let logs = Vec::from_iter(cluster.nodes.specs().map(|spec| read_log(&spec.data_dir)));
        let mut replicas = Vec::new();
        for (spec, log) in cluster.nodes.specs().zip(&logs) {
            replicas.extend(replay(&spec.data_dir, log, &logs));
        }
        // The most recent replica stands for its group.
        replicas.sort_by_key(|replica| (replica.key.group, replica.state.applied.0));
        replicas.reverse();
        replicas.dedup_by_key(|replica| replica.key.group);

        let mut work = OpenWork::default();
        for replica in &replicas {
            work.add_state(&replica.state, &replicas);
            work.add_receipts(replica);
        }
        work
    }

    pub(crate) fn has_transaction_and_splits(&self) -> bool {
        self.prepared > 0 && self.copying > 0 && self.released > 0
    }

    fn add_state(&mut self, state: &ReplicaState, all: &[Replica]) {
        if let Some(control) = &state.control {
            self.format_level = control.format_level;
            self.has_ended_split = control.layout.ended.iter().any(|count| *count > 0);
            let held = control.upgrade.filter(|upgrade| upgrade.at == HELD);
            self.held_level = held.map(|upgrade| upgrade.level);
        }
        for (_, transaction) in state.transactions.iter() {
            self.prepared += usize::from(matches!(transaction, OpenTransaction::Prepared { .. }));
        }
        match &state.ownership.phase {
            Phase::Receiving(split, _) if state.keys > 0 => {
                let sends = |other: &Replica| other.state.ownership.phase == Phase::Sending(*split);
                self.copying += usize::from(all.iter().any(sends));
            }
            Phase::Released(_) => self.released += 1,
            _ => {}
        }
    }

    fn add_receipts(&mut self, replica: &Replica) {
        let RowPrefix { under, generation } = replica.state.row_prefix(replica.key);
        let start = [Space::INTERNAL.number(), Purpose::Receipt as u8];
        let prefix = layout::data_row(under, generation, RowKind::SpaceKey, &start);
        for (key, value) in replica.store.rows() {
            match key.strip_prefix(&prefix[..]) {
                Some(name) if value.len() == EMPTY_RECEIPT_BYTES => {
                    self.empty_receipts.push(name.to_vec());
                }
                Some(_) => self.receipts += 1,
                None => {}
            }
        }
    }
}

fn read_log(data_dir: &Path) -> Recovered {
    let report = log::verify(&FileDisk::read_only(data_dir.join("log")), &mut Silent);
    report.recovered.expect("an intact log")
}

fn read_store(data_dir: &Path) -> SimulatedStore {
    let files = ClosedStore::read(&data_dir.join("store")).expect("an intact store");
    let mut batch = WriteBatch::default();
    for row in files.rows(&[layout::TABLE_STATE], &[layout::TABLE_DEAD + 1]) {
        let (key, value) = row.expect("an intact row");
        batch.put(key.to_vec().into(), value.to_vec().into());
    }
    let store = SimulatedStore::new();
    store.write(batch).expect("no limit");
    store
}

/// The replicas of one node, after the entries that a majority of `logs` has.
fn replay(data_dir: &Path, log: &Recovered, logs: &[Recovered]) -> Vec<Replica> {
    let store = read_store(data_dir);
    let (mut applier, _) =
        Applier::open(store.clone(), StateMachineFaults::default()).expect("intact rows");
    let mut replicas = Vec::new();
    for (&key, logged) in &log.replicas {
        if applier.state(key).is_none() && !logged.first_state.is_empty() {
            let first = ReplicaState::decode_with_control(logged.first_state.clone());
            applier.create(key, first.expect("a known format")).expect("no limit");
        }
        let Some(state) = applier.state(key) else { continue };
        let is_committed = |entry: &&Entry| 2 * copies(entry, key.group, logs) > logs.len();
        let last = logged.entries.iter().rfind(is_committed).map(|entry| entry.index);
        let mut entries = logged.entries.clone();
        entries.retain(|entry| Some(entry.index) <= last);
        // No case depends on the members.
        let changes = entries.iter().filter(|entry| entry.kind == EntryKind::Membership);
        let memberships = changes.map(|entry| (entry.index, state.membership.clone())).collect();
        let job = GroupApply { replica: key, entries, memberships, needs_answers: false };
        applier.apply(vec![job]).expect("known entries");
        let state = applier.state(key).expect("it was there").clone();
        replicas.push(Replica { key, state, store: store.clone() });
    }
    replicas
}

fn copies(entry: &Entry, group: GroupId, logs: &[Recovered]) -> usize {
    let replicas = logs.iter().flat_map(|log| &log.replicas);
    let of_group = replicas.filter(|(key, _)| key.group == group);
    of_group.filter(|(_, replica)| replica.entries.contains(entry)).count()
}
