//! The state machine on a disk with little space.

use bytes::Bytes;
use flotilla_state_machine::{
    Applier, ChunkError, InstallError, ReplicaState, SnapshotReader, StateMachineFaults,
};
use flotilla_storage::store::simulated::SimulatedView;
use flotilla_storage::store::{
    RecentStore, SimulatedStore, StateStore, StoreError, StoreView, WriteBatch, layout,
};
use flotilla_types::{GroupId, Member, Membership, NodeId, ReplicaId, ReplicaKey};
use std::assert_matches;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

const REPLICA: ReplicaKey = ReplicaKey { group: GroupId(3), replica: ReplicaId(1) };

/// A store whose disk has this many free bytes.
#[derive(Clone)]
struct SmallStore {
    store: SimulatedStore,
    free: Arc<AtomicUsize>,
    /// The bytes that [`StateStore::release_reserve`] frees.
    reserve: Arc<AtomicUsize>,
    is_persist_due: Arc<AtomicBool>,
    is_merging: Arc<AtomicBool>,
}

impl StateStore for SmallStore {
    type View = SimulatedView;

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.store.get(key)
    }

    fn write(&self, batch: WriteBatch) -> Result<(), StoreError> {
        let bytes: usize = batch
            .writes()
            .iter()
            .map(|row| row.key.len() + row.value.as_ref().map_or(0, Bytes::len))
            .sum();
        self.free.store(self.free.load(SeqCst).saturating_sub(bytes), SeqCst);
        self.store.write(batch)
    }

    fn persist(&self) -> Result<(), StoreError> {
        self.store.persist()
    }

    fn view(&self) -> Result<SimulatedView, StoreError> {
        self.store.view()
    }

    fn disk_bytes(&self) -> u64 {
        self.store.disk_bytes()
    }

    fn has_room(&self, bytes: usize) -> bool {
        self.free.load(SeqCst) >= bytes
    }

    fn release_reserve(&self) {
        self.free.fetch_add(self.reserve.swap(0, SeqCst), SeqCst);
    }

    fn has_tables_within(&self, _prefix: &[u8]) -> bool {
        self.reserve.load(SeqCst) > 0
    }

    fn ask_merge_for_tables(&self, _prefix: &[u8]) -> bool {
        self.is_merging.load(SeqCst)
    }

    fn is_persist_due(&self) -> bool {
        self.is_persist_due.load(SeqCst)
    }
}

fn store(free: usize) -> SmallStore {
    SmallStore {
        store: SimulatedStore::new(),
        free: Arc::new(AtomicUsize::new(free)),
        reserve: Arc::default(),
        is_persist_due: Arc::default(),
        is_merging: Arc::default(),
    }
}

fn applier<S: StateStore>(store: S) -> Applier<S> {
    let (mut applier, _) =
        Applier::open(store, StateMachineFaults::default()).expect("an empty store");
    let members = Membership::of_voters([Member { replica: ReplicaId(1), node: NodeId(9) }]);
    applier.create(REPLICA, ReplicaState::new(members)).expect("there is space");
    applier
}

#[test]
fn deleted_rows_do_not_fill_the_memory() {
    let store = store(usize::MAX);
    let mut applier = applier(store.clone());
    let mut batch = WriteBatch::default();
    (0..9u8).for_each(|row| {
        batch.put(layout::key_row(REPLICA, 1, &[row]).into(), Bytes::from_static(b"value"))
    });
    store.write(batch).expect("there is space");
    applier.destroy(REPLICA).expect("there is space");
    let count = || {
        let mut rows = 0;
        let prefix = layout::data_prefix(REPLICA, 1);
        let visit = &mut |_: &[u8], _: &[u8]| {
            rows += 1;
            ControlFlow::Continue(())
        };
        store
            .view()
            .expect("a view")
            .scan(&prefix, &layout::prefix_end(&prefix), visit)
            .expect("rows");
        rows
    };
    // The disk has no space for a checkpoint.
    store.is_persist_due.store(true, SeqCst);
    assert!(applier.sweep(4).expect("no fault") && count() == 9);
    store.is_persist_due.store(false, SeqCst);
    // After that merge, its tables can be dropped whole.
    store.is_merging.store(true, SeqCst);
    assert!(!applier.sweep(4).expect("no fault") && count() == 9);
    store.is_merging.store(false, SeqCst);
    assert!(applier.sweep(4).expect("no fault") && count() == 5);
}

#[test]
fn removal_of_a_large_replica_gets_the_reserve_of_a_full_disk() {
    for (free, keeps_reserve) in [(0, false), (4 << 10, false), (8 << 20, true)] {
        let disk = store(1 << 20);
        let store = RecentStore::new(disk.clone());
        let mut applier = applier(store.clone());
        store.persist().expect("there is space");
        disk.free.store(free, SeqCst);
        disk.reserve.store(1 << 20, SeqCst);
        applier.destroy(REPLICA).expect("there is memory");
        assert!(applier.sweep(4).expect("no fault"), "it waits for the checkpoint");
        assert_eq!(disk.reserve.load(SeqCst) > 0, keeps_reserve, "with {free} free bytes");
        store.persist().expect("there is space now");
    }
}

/// Raft has accepted the snapshot by then, so a refusal would end the node.
#[test]
fn switch_to_a_snapshot_gets_the_reserve_of_a_full_disk() {
    for (free, keeps_reserve) in [(0, false), (8 << 20, true)] {
        let view = applier(SimulatedStore::new()).store().view().expect("a view");
        let mut reader = SnapshotReader::open(view, REPLICA).expect("valid").expect("a replica");
        let disk = store(8 << 20);
        let mut target = applier(RecentStore::new(disk.clone()));
        target.begin_install(REPLICA, 2).expect("there is space");
        while let Some(chunk) = reader.next_chunk(1 << 20).expect("valid") {
            target.install_rows(REPLICA, 2, chunk).expect("there is space");
        }
        disk.free.store(free, SeqCst);
        disk.reserve.store(1 << 20, SeqCst);
        target.finish_install(REPLICA, 2, reader.state().clone()).expect("there is a reserve");
        assert_eq!(disk.reserve.load(SeqCst) > 0, keeps_reserve, "with {free} free bytes");
    }
}

/// The rows of a running checkpoint will need space too.
#[test]
fn snapshot_is_refused_beside_a_checkpoint_that_fills_the_disk() {
    let mut source = applier(SimulatedStore::new());
    let other = ReplicaKey { replica: ReplicaId(2), ..REPLICA };
    let mut reader = SnapshotReader::open(source.store().view().expect("a view"), REPLICA)
        .expect("valid")
        .expect("a replica");
    let chunk = reader.next_chunk(1 << 20).expect("valid").expect("the first chunk");
    source.destroy(REPLICA).expect("there is space");

    let disk = store(30 << 10);
    let store = RecentStore::new(disk.clone());
    let mut target = applier(store.clone());
    let mut batch = WriteBatch::default();
    batch.put("\x01other".into(), vec![1; 28 << 10].into());
    store.write(batch).expect("memory");
    let checkpoint = store.begin_persist().expect("there is space");
    disk.free.store(28 << 10, SeqCst);
    target
        .create(
            other,
            ReplicaState::new(Membership::of_voters([Member {
                replica: other.replica,
                node: NodeId(9),
            }])),
        )
        .expect("memory");
    target.begin_install(other, 2).expect("memory");
    let installed = target.install_rows(other, 2, chunk);
    assert_matches!(installed, Err(InstallError::Refused { source: ChunkError::DiskFull, .. }));
    checkpoint().expect("there was space");
}
