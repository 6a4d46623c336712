//! A real state machine with one index, whose steps the test takes itself.

use bytes::Bytes;
use flotilla_node::IndexTuning;
use flotilla_node::store_worker::ViewRows;
use flotilla_protocol::databases::DatabaseStep;
use flotilla_protocol::restore::{RestoreState, RestoreStep};
use flotilla_protocol::transaction::ShardWrite;
use flotilla_protocol::watch::Position;
use flotilla_search::oracle::{self, Found};
use flotilla_search::{
    Answer, Changes, Definition, Edition, Output, Scale, Scan, Step, Task, Work, audit,
    next_updates,
};
use flotilla_state_machine::maintenance::check::RowCheck;
use flotilla_state_machine::{Applier, GroupApply, MutationBatch, ReplicaState, SnapshotReader};
use flotilla_storage::store::{SimulatedStore, StateStore, StoreView};
use flotilla_types::index::{IndexId, IndexStep, ShardIndex};
use flotilla_types::{
    Change, Edit, Entry, EntryKind, GroupId, Key, Lifetime, Member, Membership, Mutation, NodeId,
    ReplicaId, ReplicaKey, Slots, Space, Tag, Term, Timestamp, ValueType,
};
use std::collections::BTreeMap;
use std::ops::ControlFlow;

pub(super) const REPLICA: ReplicaKey = ReplicaKey { group: GroupId(3), replica: ReplicaId(7) };
pub(super) const ID: IndexId = IndexId(1);
/// The shard has no rows for it, so its searches read the prefixes.
pub(super) const WITHOUT_ROWS: IndexId = IndexId(0);

pub(super) type Row = (Vec<u8>, Vec<u8>);

pub(super) struct Shard {
    applier: Applier<SimulatedStore>,
    definition: Vec<Bytes>,
    pub(super) scale: Scale,
}

pub(super) fn words(line: &str) -> Vec<Bytes> {
    line.split(' ').map(|word| word.to_owned().into()).collect()
}

pub(super) fn store(key: &str, document: &str) -> Mutation {
    let edit =
        Edit::store(Tag::of(ValueType::Json), &[], &document.to_owned().into(), Lifetime::Clear);
    Mutation::edit(Key::new(key.to_owned()).unwrap(), edit)
}

pub(super) fn delete(key: &str) -> Mutation {
    Mutation::new(Key::new(key.to_owned()).unwrap(), Change::Delete)
}

/// What `flotilla check` says about these rows.
pub(super) fn findings(rows: &[Row]) -> Vec<String> {
    let mut check = RowCheck::default();
    let mut found = Vec::new();
    for (key, value) in rows {
        check.take(key, value, &mut |_, what| found.push(what));
    }
    check.finish(&mut |_, what| found.push(what));
    found
}

impl Shard {
    /// It gets the index with [`Shard::add_index`].
    pub(super) fn new(schema: &str) -> Shard {
        let (mut applier, _) = Applier::open(SimulatedStore::new(), Default::default()).unwrap();
        let members = Membership::of_voters([Member { replica: REPLICA.replica, node: NodeId(1) }]);
        applier.create(REPLICA, ReplicaState::new(members)).unwrap();
        let definition = words(&format!("ON JSON PREFIX 1 d SCHEMA {schema}"));
        let mut shard = Shard { applier, definition, scale: Scale::default() };
        shard.apply(|batch| batch.push_step(&ShardWrite::Database(DatabaseStep::Fence(0))));
        shard
    }

    pub(super) fn state(&self) -> &ReplicaState {
        self.applier.state(REPLICA).unwrap()
    }

    pub(super) fn index(&self) -> (u32, &ShardIndex) {
        self.state().indexes.find(ID).unwrap()
    }

    fn apply(&mut self, fill: impl FnOnce(&mut MutationBatch) -> bool) {
        let mut batch = MutationBatch::default();
        assert!(fill(&mut batch));
        let (index, data) = (self.state().applied.0.next(), batch.finish(Timestamp(1)));
        let entries = vec![Entry { index, term: Term(1), kind: EntryKind::Normal, data }];
        let job =
            GroupApply { replica: REPLICA, entries, memberships: Vec::new(), needs_answers: false };
        assert_eq!(self.applier.apply(vec![job]).unwrap()[0].stopped, None);
    }

    pub(super) fn write(&mut self, mutations: impl IntoIterator<Item = Mutation>) {
        for chunk in Vec::from_iter(mutations).chunks(1_000) {
            self.apply(|batch| chunk.iter().all(|mutation| batch.push(mutation)));
        }
    }

    pub(super) fn take(&mut self, step: IndexStep) {
        self.apply(|batch| batch.push_step(&ShardWrite::Index(step)));
    }

    pub(super) fn start_restore(&mut self) {
        let expected = Position::of(self.state().version);
        let state = RestoreState { backup: 1, began: Timestamp(1), block: 0, point: None };
        self.apply(|batch| {
            batch.push_step(&ShardWrite::Restore(RestoreStep::Start { expected, state }))
        });
    }

    pub(super) fn definition(&self, id: IndexId) -> Definition {
        Definition::new(id, Space::DEFAULT, "i".into(), self.definition.clone()).unwrap()
    }

    pub(super) fn add_index(&mut self, id: IndexId) {
        let index = self.definition(id);
        self.take(IndexStep::Add(vec![(index.scope(), index.encode())]));
    }

    fn view(&self) -> ViewRows {
        let view = self.applier.view_shard(REPLICA, Slots::ALL).unwrap().unwrap().unwrap();
        ViewRows::new(view, IndexTuning { scale: self.scale, fault: None })
    }

    /// `None` if the indexer has nothing to do.
    pub(super) fn next_step(&self, work: Work) -> Option<IndexStep> {
        let updates = next_updates(&self.view(), &|_| work).unwrap();
        (!updates.is_empty()).then_some(IndexStep::Update { reader: REPLICA.replica, updates })
    }

    /// Returns the number of steps.
    pub(super) fn catch_up(&mut self, work: Work) -> usize {
        let mut is_done = |_: &usize| self.next_step(work).map(|step| self.take(step)).is_none();
        (0..1_000).find(&mut is_done).expect("the indexer ends")
    }

    pub(super) fn restart(&mut self) {
        self.applier = Applier::open(self.applier.store().clone(), Default::default()).unwrap().0;
    }

    pub(super) fn replace_by_snapshot(&mut self) {
        let view = self.applier.store().view().unwrap();
        let mut reader = SnapshotReader::open(view, REPLICA).unwrap().unwrap();
        let (mut copy, _) = Applier::open(SimulatedStore::new(), Default::default()).unwrap();
        copy.create(REPLICA, ReplicaState::new(Membership::default())).unwrap();
        copy.begin_install(REPLICA, 2).unwrap();
        while let Some(chunk) = reader.next_chunk(10_000).unwrap() {
            copy.install_rows(REPLICA, 2, chunk).unwrap();
        }
        copy.finish_install(REPLICA, 2, reader.state().clone()).unwrap();
        self.applier = copy;
    }

    pub(super) fn rows(&self) -> Vec<Row> {
        let mut rows = Vec::new();
        let visit = &mut |key: &[u8], value: &[u8]| {
            rows.push((key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        };
        self.applier.store().view().unwrap().scan(&[0], &[9], visit).unwrap();
        rows
    }

    #[track_caller]
    pub(super) fn verify(&self) {
        assert_eq!(audit(&self.view()).unwrap(), None);
        assert_eq!(findings(&self.rows()), [""; 0]);
        let state = self.state();
        assert_eq!(state.tally.unwrap().bytes[0], state.bytes + state.indexes.bytes());
    }

    fn task(&self, index: IndexId, search: &[Bytes], output: Output) -> Task {
        Task {
            edition: Edition::Current,
            index,
            database: Space::DEFAULT,
            definition: self.definition.clone(),
            search: search.to_vec(),
            step: Step::Scan(Scan { output, ..Scan::default() }),
            pages: BTreeMap::new(),
        }
    }

    /// The result must be that of the oracle. Also returns the rows that the search has read.
    #[track_caller]
    pub(super) fn search(&self, index: IndexId, words: &[Bytes]) -> (Found, u64) {
        let task = self.task(index, words, Output::Statistics);
        assert_eq!(oracle::compare(&self.view(), &task), Ok(true));
        let rows = self.view();
        (oracle::run_steps(&rows, &task, true).unwrap().unwrap(), rows.rows_read())
    }

    /// The documents and the rejected ones, whether one of those is named, and the rows read.
    pub(super) fn count(&self, index: IndexId) -> ((u64, u64, bool), u64) {
        let rows = self.view();
        let mut sums = (0, 0, false);
        let mut task = self.task(index, &words("* LIMIT 0 0"), Output::Counts);
        for _ in 0..10_000 {
            let answer = task.run(&rows, Changes::default()).unwrap();
            let Answer::Scanned(one) = answer else { panic!("{answer:?}") };
            sums = (sums.0 + one.matches, sums.1 + one.rejected, sums.2 || one.rejection.is_some());
            if one.next.is_none() {
                return (sums, rows.rows_read());
            }
            task.step =
                Step::Scan(Scan { from: one.next, output: Output::Counts, ..Scan::default() });
        }
        panic!("the count does not end");
    }
}
