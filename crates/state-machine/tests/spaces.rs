//! Keys in all spaces and values of all types: their bytes, garbage markers, expiry,
//! snapshots and the offline check.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_protocol::counts::{KeyCount, Size};
use flotilla_protocol::request::Reply;
use flotilla_protocol::transaction::{Part, ShardWrite};
use flotilla_protocol::watch::{Filter, Spaces};
use flotilla_state_machine::apply::earlier::in_format;
use flotilla_state_machine::maintenance::check::RowCheck;
use flotilla_state_machine::read::key::get_at;
use flotilla_state_machine::{
    Applier, GroupApplied, GroupApply, MutationBatch, ReplicaState, SnapshotReader,
};
use flotilla_storage::store::layout::{self, CHECKSUM_BYTES, CHUNK_BYTES, GENERATION_PREFIX_BYTES};
use flotilla_storage::store::{SimulatedStore, StateStore, StoreView};
use flotilla_types::{
    Change, Check, Condition, Edit, Entry, EntryKind, Expected, FieldTimes, GroupId, Key, KeyHead,
    KeyRange, Lifetime, Membership, Mutation, MutationResult, Operation, Pages, ReplicaId,
    ReplicaKey, Rng, Slot, Space, Tag, Term, Timestamp, Transaction, Ttl, ValueType, Version,
    WriteRefusal,
};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::ControlFlow;
use xxhash_rust::xxh3::xxh3_64_with_seed;

const REPLICA: ReplicaKey = ReplicaKey { group: GroupId(3), replica: ReplicaId(7) };
const HASH: Tag = Tag::of(ValueType::Hash);
const LARGE_LIST: Tag = Tag { value_type: ValueType::List, has_pages: true };
const PAGES: Pages = Pages { id: 5, slot: Slot(258) };

pub(crate) struct Shard {
    applier: Applier<SimulatedStore>,
    pub(crate) clock: Timestamp,
}

impl Shard {
    pub(crate) fn new() -> Shard {
        let (mut applier, _) = Applier::open(SimulatedStore::new(), Default::default()).unwrap();
        applier.create(REPLICA, ReplicaState::new(Membership::default())).unwrap();
        Shard { applier, clock: Timestamp(1) }
    }

    pub(crate) fn state(&self) -> &ReplicaState {
        self.applier.state(REPLICA).unwrap()
    }

    pub(crate) fn apply(&mut self, fill: impl FnOnce(&mut MutationBatch) -> bool) -> GroupApplied {
        let mut batch = MutationBatch::default();
        assert!(fill(&mut batch));
        self.apply_entry(batch.finish(self.clock))
    }

    fn apply_entry(&mut self, data: Bytes) -> GroupApplied {
        let index = self.state().applied.0.next();
        let entries = vec![Entry { index, term: Term(1), kind: EntryKind::Normal, data }];
        let job =
            GroupApply { replica: REPLICA, entries, memberships: Vec::new(), needs_answers: true };
        let applied = self.applier.apply(vec![job]).unwrap().remove(0);
        assert_eq!(applied.stopped, None);
        applied
    }

    pub(crate) fn write(&mut self, mutation: &Mutation) -> GroupApplied {
        self.apply(|batch| batch.push(mutation))
    }

    fn transact(&mut self, checks: Vec<Check>, mutation: &Mutation) -> GroupApplied {
        let transaction =
            Transaction { checks, ..Transaction::of(vec![Operation::Write(mutation.clone())]) };
        self.apply(|batch| {
            batch.push_step(&ShardWrite::Run(Part { transaction, ..Part::default() }))
        })
    }

    pub(crate) fn get(&self, key: &Key) -> Option<(Tag, Bytes)> {
        let found = get_at(self.applier.store(), self.state().row_prefix(REPLICA), key, self.clock);
        found.unwrap().map(|(head, value)| (head.tag, value))
    }

    /// Returns the next deadline.
    fn expire(&mut self) -> Option<Timestamp> {
        let found = self.applier.find_expired(REPLICA, self.clock).unwrap().unwrap();
        let mut expiries = found.keys.into_iter().map(|key| Mutation::new(key, Change::Expire));
        self.apply(|batch| expiries.all(|mutation| batch.push(&mutation)));
        found.next
    }

    pub(crate) fn rows(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut rows = Vec::new();
        let visit = &mut |key: &[u8], value: &[u8]| {
            rows.push((key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        };
        self.applier.store().view().unwrap().scan(&[0], &[9], visit).unwrap();
        rows
    }

    /// Without the state row.
    pub(crate) fn data_rows(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut rows = self.rows();
        rows.retain(|(key, _)| key[..] != layout::state_key(REPLICA)[..]);
        rows
    }

    pub(crate) fn store(&self) -> &SimulatedStore {
        self.applier.store()
    }

    pub(crate) fn copy_by_snapshot(&self) -> Shard {
        let view = self.applier.store().view().unwrap();
        let mut reader = SnapshotReader::open(view, REPLICA).unwrap().unwrap();
        let mut copy = Shard { clock: self.clock, ..Shard::new() };
        copy.applier.begin_install(REPLICA, 2).unwrap();
        while let Some(chunk) = reader.next_chunk(1_000).unwrap() {
            copy.applier.install_rows(REPLICA, 2, chunk).unwrap();
        }
        copy.applier.finish_install(REPLICA, 2, reader.state().clone()).unwrap();
        copy
    }
}

pub(crate) fn findings(rows: &[(Vec<u8>, Vec<u8>)]) -> Vec<String> {
    let mut check = RowCheck::default();
    let mut found = Vec::new();
    for (key, value) in rows {
        check.take(key, value, &mut |_, what| found.push(what));
    }
    check.finish(&mut |_, what| found.push(what));
    found
}

pub(crate) fn key(space: u8) -> Key {
    Key::in_space(Space::decode(space).unwrap(), "k").unwrap()
}

fn until(deadline: u64) -> Lifetime {
    Lifetime::Set(Ttl::Until(Timestamp(deadline)))
}

fn store(key: Key, tag: Tag, value: &[u8], lifetime: Lifetime) -> Mutation {
    Mutation::edit(key, Edit::store(tag, b"", &Bytes::copy_from_slice(value), lifetime))
}

fn assert_encoding<T: BorshSerialize + BorshDeserialize + PartialEq + Debug>(
    value: T,
    bytes: &[u8],
) {
    assert_eq!(borsh::to_vec(&value).unwrap(), bytes, "{value:?}");
    assert_eq!(borsh::from_slice::<T>(bytes).unwrap(), value);
    assert!((0..bytes.len()).all(|length| borsh::from_slice::<T>(&bytes[..length]).is_err()));
}

#[test]
fn spaces_and_types_take_only_bytes_that_were_zero() {
    for space in [0, 3, 16] {
        assert_encoding(key(space), &[1, 0, 0, space, b'k']);
        assert_encoding(KeyRange::all(key(space).space()), &[0, 0, 0, space, 0]);
        assert_encoding(Filter::of_key(&key(space)), &[1, 0, 0, space, b'k', 1, 1]);
    }
    assert!(borsh::from_slice::<Key>(&[1, 0, 0, 17, b'k']).is_err());
    assert_encoding(Filter::all(Spaces::Databases), &[0, 0, 0, 254, 0, 0]);
    assert_encoding(Filter::all(Spaces::All), &[0, 0, 0, 255, 0, 0]);
    for (tag, byte) in [(Tag::STRING, 0), (LARGE_LIST, 10)] {
        let head = KeyHead::of_value(Version(7), tag, b"v", None);
        assert_encoding(head, &[7, 0, 0, 0, 0, 0, 0, byte, 1, 0, 0, 0, 0, 0, 0, 0, 0]);
    }
}

#[test]
fn counts_edits_and_pages_keep_their_encoding() {
    let [one, two] = [1u64, 2].map(u64::to_le_bytes);
    assert_encoding(KeyCount { databases: 2, internal: 0 }, &two);
    assert_encoding(KeyCount { databases: 2, internal: 1 }, &[[255; 8], one, two].concat());
    let mut size = Size { keys: 1, bytes: 2, ..Size::default() };
    assert_encoding(size, &[one, two].concat());
    size.spaces.add(key(3).space(), 1);
    assert_encoding(size, &[&i64::MIN.to_le_bytes()[..], &[1, 3], &one, &one, &two].concat());

    let edit = Edit::store(HASH, b"abcd", &"axcd".into(), Lifetime::Clear);
    assert_encoding(edit, b"\x04\x01\x01\0\0\0\x01\0\0\0x\x02\0\0\0\x01");
    let detach = Mutation {
        condition: Condition::ALWAYS.and_string(),
        ..Mutation::edit(key(3), Edit::Detach)
    };
    assert_encoding(detach, b"\x08\0\0\0\x13\x30\x01\0\0\x03k\x05");

    let id = &5u128.to_le_bytes()[..];
    assert_eq!(PAGES.encode()[..], [id, &[2, 1]].concat());
    assert_eq!(PAGES.key(9).as_bytes(), [&[1, 1, 2], id, &9u64.to_be_bytes()].concat());
    assert_eq!(PAGES.marker(Slot(7)).as_bytes(), [&[2, 0, 7], id].concat());
    assert_eq!(Pages::of_key(&PAGES.key(9)), Some((PAGES, 9)));
    assert_eq!(PAGES.range().slot(), Some(PAGES.slot));
}

#[test]
fn rows_keep_their_encoding_and_the_check_misses_none() {
    let mut shard = Shard::new();
    let replay = |shard: &mut Shard, mutation: Mutation| {
        let mut batch = MutationBatch::default();
        assert!(batch.push(&mutation));
        shard.apply_entry(in_format(1, &batch.finish(shard.clock)));
    };
    replay(&mut shard, Mutation::put(key(0), "v"));
    assert_eq!(shard.state().encode()[0], 3, "database 0 needs no new format");
    replay(&mut shard, store(key(3), HASH, &vec![7; CHUNK_BYTES], until(9)));
    assert!(shard.state().encode().starts_with(b"\x05\x01\x03\x01\0\0\0\0\0\0\0\x03"));
    let rows = shard.rows();
    let expected: [(&[u8], &[u8]); 4] = [
        (b"\x01k", b"\0\x01\0\0\0\0\0\0\0v"),
        (b"\x08\x03k", b"\x13\x02\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0\0\0\x01\0\x01\0\0\0"),
        (b"\x09\x03k\0\0\0\0", b"\x02\0\0\0\0\0\0\0\x07"),
        (b"\x0a\0\0\0\0\0\0\0\x09\x03k", b"\0\0\x01\0"),
    ];
    assert_eq!(findings(&rows), [""; 0]);
    for (at, (key, start)) in (1..).zip(expected) {
        let mut others = rows.clone();
        let row = others.remove(at);
        assert_eq!(&row.0[GENERATION_PREFIX_BYTES..], key);
        assert!(row.1[CHECKSUM_BYTES..].starts_with(start), "row {at}");
        assert!(!findings(&others).is_empty(), "row {at}");
    }
}

#[test]
fn marker_is_written_exactly_if_pages_lose_their_head() {
    let head = |pages: Pages| store(key(3), LARGE_LIST, &pages.encode(), Lifetime::Clear);
    let change = |change| Mutation::new(key(3), change);
    let set_deadline = |ttl| Mutation::edit(key(3), Edit::SetDeadline { ttl, rules: Vec::new() });
    // The head expires at 9.
    for (clock, mutation, leaves_marker) in [
        (1, change(Change::Delete), true),
        (1, Mutation::put(key(3), PAGES.encode().to_vec()), true),
        (1, head(Pages { id: 6, ..PAGES }), true),
        (1, set_deadline(Some(Ttl::Until(Timestamp(1)))), true),
        (9, change(Change::Expire), true),
        (9, change(Change::Increment { by: 1 }), true),
        (1, change(Change::Expire), false),
        (1, set_deadline(None), false),
        (9, head(PAGES), false),
        (1, Mutation::edit(key(3), Edit::Detach), false),
        (1, Mutation::new(key(0), Change::Delete), false),
    ] {
        for (padding, is_transaction) in [(0, false), (0, true), (20_000, false), (20_000, true)] {
            let mut shard = Shard::new();
            let value = [&PAGES.encode()[..], &vec![0; padding]].concat();
            shard.write(&store(key(3), LARGE_LIST, &value, until(9)));
            shard.clock = Timestamp(clock);
            let applied = if is_transaction {
                shard.transact(Vec::new(), &mutation)
            } else {
                shard.write(&mutation)
            };
            let marker = shard
                .get(&PAGES.marker(key(3).slot()))
                .and_then(|(_, value)| Pages::decode(&value));
            assert_eq!(marker, leaves_marker.then_some(PAGES), "{mutation:?} at {clock}");
            assert_eq!(applied.has_new_marker, leaves_marker);
            assert_eq!(findings(&shard.rows()), [""; 0]);
        }
    }
}

#[test]
fn writes_for_strings_leave_a_collection_alone() {
    let mut shard = Shard::new();
    shard.write(&store(key(0), HASH, b"1", Lifetime::Clear));
    let delete = Mutation::new(key(0), Change::Delete);
    for mutation in [
        Mutation::new(key(0), Change::Increment { by: 1 }),
        Mutation::edit(key(0), Edit::AddFloat("1".into())),
        Mutation::edit(
            key(0),
            Edit::Splice { offset: None, bytes: "x".into(), value_bytes_max: 9 },
        ),
        Mutation { condition: Condition::IF_PRESENT.and_string(), ..delete.clone() },
    ] {
        let refused = Reply::Written(MutationResult::Refused(WriteRefusal::WrongType));
        assert_eq!(shard.write(&mutation).answers[0].2, [refused]);
    }
    shard.transact(vec![Check { key: key(0), expected: Expected::Value("1".into()) }], &delete);
    // It needs more bytes than the old value has.
    shard.write(&Mutation::edit(key(0), Edit::store(HASH, b"11", &"1x1".into(), Lifetime::Keep)));
    assert_eq!(shard.get(&key(0)), Some((HASH, "1".into())));
}

#[test]
fn equal_names_in_different_spaces_follow_a_model() {
    let keys = [0, 1, 15, 16].map(key);
    let mut rng = Rng::new(1);
    let mut shard = Shard::new();
    let mut model = BTreeMap::<Key, (Bytes, u64)>::new();
    for clock in 2..300 {
        shard.clock = Timestamp(clock);
        let key = &keys[rng.below(4) as usize];
        let old = model.remove(key).map_or_default(|(value, _)| value);
        let mut value = old.to_vec();
        let start = rng.below(old.len() as u64 + 1) as usize;
        let end = start + rng.below((old.len() - start) as u64 + 1) as usize;
        value.splice(start..end, vec![clock as u8; [0, 1, 70, 20_000][rng.below(4) as usize]]);
        let value = Bytes::from(value);
        let deadline = clock - 1 + rng.below(15);
        shard.write(&Mutation::edit(key.clone(), Edit::store(HASH, &old, &value, until(deadline))));
        model.insert(key.clone(), (value, deadline));
        if rng.chance(1, 3) {
            model.retain(|_, (_, deadline)| *deadline > clock);
            assert_eq!(
                shard.expire(),
                model.values().map(|(_, deadline)| Timestamp(*deadline)).min()
            );
        }
        if rng.chance(1, 30) {
            shard = shard.copy_by_snapshot();
            assert_eq!(findings(&shard.rows()), [""; 0]);
        }
        assert_eq!(shard.state().keys, model.len() as u64);
        let counts = model.keys().map(Key::space).filter(|space| !space.is_default());
        assert!(shard.state().spaces.iter().eq(counts.map(|space| (space, 1))));
        for key in &keys {
            let live = model.get(key).filter(|(_, deadline)| *deadline > clock);
            assert!(
                shard.get(key) == live.map(|(value, _)| (HASH, value.clone())),
                "{key:?} at {clock}"
            );
        }
    }
}

#[test]
fn marker_of_detached_pages_wakes_the_sweeper() {
    let mut shard = Shard::new();
    let marker = PAGES.detached_marker(9);
    assert!(shard.transact(Vec::new(), &Mutation::put(marker.clone(), "pages")).has_new_marker);
    assert_eq!(findings(&shard.rows()), [""; 0]);
    assert!(!shard.write(&Mutation::new(marker, Change::Delete)).has_new_marker);
}

fn store_expiring_hash(key: Key, due: u64, end: Option<u64>) -> Mutation {
    let times = FieldTimes::new(Timestamp(due), end.map(Timestamp)).encode();
    store(key, HASH, &[&[FieldTimes::HEAD_FORMAT][..], &times].concat(), Lifetime::Clear)
}

fn due_hashes(shard: &mut Shard, clock: u64) -> Vec<Key> {
    shard.applier.find_expired(REPLICA, Timestamp(clock)).unwrap().unwrap().hashes
}

#[test]
fn hash_is_due_until_it_is_written_and_expires_with_its_last_field() {
    let mut shard = Shard::new();
    let applied = shard.write(&store_expiring_hash(key(3), 10, Some(900)));
    assert_eq!(applied.deadline, Some(Timestamp(10)));
    let mut shard = shard.copy_by_snapshot();
    let mut rows = shard.rows();
    assert!(findings(&rows).is_empty());
    rows.retain(|(key, _)| !key.ends_with(b"\x0d\0\0\0\0\0\0\0\x0a\x03k"));
    assert_eq!(findings(&rows), ["the index of deadlines does not match the keys"]);

    for (clock, count) in [(9, 0), (10, 1), (109, 0), (110, 1), (309, 0), (310, 1)] {
        assert_eq!(due_hashes(&mut shard, clock), vec![key(3); count], "{clock}");
    }
    shard.write(&store_expiring_hash(key(3), 900, Some(900)));
    shard.clock = Timestamp(900);
    assert_eq!((due_hashes(&mut shard, 900), shard.get(&key(3))), (vec![], None));
    let runs = shard.write(&Mutation::new(key(3), Change::Expire)).changes.unwrap();
    assert!(runs[0].expand(&runs[0].changes().next().unwrap(), true).is_expiry_of_fields());
    assert!(shard.expire().is_none() && findings(&shard.rows()).is_empty());
}

#[test]
fn backlog_of_due_hashes_is_found_in_parts() {
    let mut shard = Shard::new();
    for number in 0..100 {
        shard.write(&store_expiring_hash(Key::new(format!("{number:02000}")).unwrap(), 10, None));
    }
    for count in [31, 31, 31, 7, 0] {
        let found = due_hashes(&mut shard, 10);
        assert_eq!(found.len(), count);
        for key in found {
            shard.write(&Mutation::new(key, Change::Delete));
        }
    }
    assert!(findings(&shard.rows()).is_empty());
}

#[test]
fn digest_covers_the_checksum_of_a_page_from_format_5() {
    let value = Bytes::from(vec![7; 100]);
    let page = PAGES.key(1);
    for (format, key, has_value) in [(3, &page, true), (5, &page, false), (5, &key(1), true)] {
        let mut shard = Shard::new();
        let mut batch = MutationBatch::default();
        batch.push(&Mutation::put(key.clone(), value.clone()));
        shard.apply_entry(in_format(format, &batch.finish(shard.clock)));
        let (row_key, row) = shard.rows().into_iter().find(|row| row.1.ends_with(&value)).unwrap();
        let covered = if has_value { &row[..] } else { &row[..CHECKSUM_BYTES] };
        let entry = xxh3_64_with_seed([1u64, 1].map(u64::to_le_bytes).as_flattened(), 0);
        let digested = [&row_key[GENERATION_PREFIX_BYTES..], covered].concat();
        assert_eq!(shard.state().hash, xxh3_64_with_seed(&digested, entry), "format {format}");
    }
}
