//! The offline check accepts the rows that an applier writes, and finds each missing, changed or
//! additional row.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use bytes::Bytes;
use flotilla_state_machine::maintenance::check::RowCheck;
use flotilla_state_machine::{
    Applier, GroupApply, MutationBatch, ReplicaState, StateMachineFaults,
};
use flotilla_storage::store::layout::{self, CHUNK_BYTES};
use flotilla_storage::store::{SimulatedStore, StateStore, StoreView};
use flotilla_types::{
    Change, Entry, EntryKind, GroupId, Key, LogIndex, Member, Membership, Mutation, NodeId,
    ReplicaId, ReplicaKey, RequestId, Term, Timestamp, Ttl,
};
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::Duration;

const REPLICA: ReplicaKey = ReplicaKey { group: GroupId(3), replica: ReplicaId(7) };

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// Short, long and expiring values, a stored result, overwritten and deleted keys, and a second
/// replica that was removed.
fn rows() -> Rows {
    let store = SimulatedStore::new();
    let (mut applier, _) = Applier::open(store.clone(), StateMachineFaults::default()).unwrap();
    let membership = Membership::of_voters([Member { replica: REPLICA.replica, node: NodeId(9) }]);
    let gone = ReplicaKey { group: GroupId(4), replica: ReplicaId(8) };
    for replica in [REPLICA, gone] {
        applier.create(replica, ReplicaState::new(membership.clone())).unwrap();
    }
    let key = |name: &str| Key::new(name.to_owned()).unwrap();
    let long = vec![7; 3 * CHUNK_BYTES + 5];
    let entry = |index, clock, mutations: &[Mutation]| {
        let mut batch = MutationBatch::default();
        assert!(mutations.iter().all(|mutation| batch.push(mutation)));
        Entry {
            index: LogIndex(index),
            term: Term(1),
            kind: EntryKind::Normal,
            data: batch.finish(Timestamp(clock)),
        }
    };
    let first = [
        Mutation::put(key("long"), long.clone()),
        Mutation::put(key("longer"), long.clone()),
        Mutation::put(key("short"), "value"),
        Mutation::put_with_ttl(key("brief"), "value", Ttl::For(Duration::from_secs(5))),
        Mutation {
            request_id: Some(RequestId(5)),
            ..Mutation::new(key("sum"), Change::Increment { by: 3 })
        },
    ];
    let fill = |index| entry(index, 1000, &first);
    let after = [
        Mutation::put(key("longer"), long[..CHUNK_BYTES].to_vec()),
        Mutation::new(key("short"), Change::Delete),
    ];
    let after = entry(2, 2000, &after);
    let group = |replica, entries| GroupApply {
        replica,
        entries,
        memberships: vec![],
        needs_answers: false,
    };
    applier.apply(vec![group(REPLICA, vec![fill(1), after]), group(gone, vec![fill(1)])]).unwrap();
    applier.destroy(gone).unwrap();
    let mut rows = Rows::new();
    let visit = &mut |key: &[u8], value: &[u8]| {
        rows.insert(key.to_vec(), value.to_vec());
        ControlFlow::Continue(())
    };
    store.view().unwrap().scan(&[0], &[9], visit).unwrap();
    rows
}

fn findings(rows: &Rows) -> Vec<String> {
    let (mut check, mut found) = (RowCheck::default(), Vec::new());
    let mut say = |_, what| found.push(what);
    for (key, value) in rows {
        check.take(key, value, &mut say);
    }
    let checked = check.finish(&mut say);
    assert_eq!(checked.rows, rows.len() as u64);
    found
}

/// The check cannot count stored results, because they may be deleted at any time.
fn is_counted(key: &[u8]) -> bool {
    key[0] != layout::TABLE_DATA
        || ![layout::RowKind::Idempotency as u8, layout::RowKind::Removals as u8]
            .contains(&key[layout::GENERATION_PREFIX_BYTES])
}

#[test]
fn applied_rows_are_valid() {
    let rows = rows();
    assert_eq!(findings(&rows), Vec::<String>::new());
    assert!(rows.len() > 20, "{}", rows.len());
}

#[test]
fn missing_or_changed_row_is_found() {
    let whole = rows();
    let ours = |key: &&Vec<u8>| {
        key.starts_with(&layout::data_prefix(REPLICA, 1))
            || key.starts_with(&layout::state_key(REPLICA))
    };
    for key in whole.keys().filter(ours) {
        let mut rows = whole.clone();
        rows.get_mut(key).unwrap()[0] ^= 1;
        assert!(!findings(&rows).is_empty(), "changed: {}", key.escape_ascii());
        rows.remove(key);
        assert_eq!(!findings(&rows).is_empty(), is_counted(key), "removed: {}", key.escape_ascii());
    }
}

#[test]
fn additional_row_is_found() {
    let whole = rows();
    let put = |key: Vec<u8>, relative: &dyn Fn(&[u8]) -> Vec<u8>, body: &[u8]| {
        let mut rows = whole.clone();
        rows.insert(key.clone(), layout::seal(&relative(&key), body).to_vec());
        findings(&rows)
    };
    let behind = |key: &[u8]| key[layout::GENERATION_PREFIX_BYTES..].to_vec();
    let mut body = vec![0];
    body.extend_from_slice(&Bytes::from_static(&[1, 0, 0, 0, 0, 0, 0, 0, b'v']));
    assert!(
        put(layout::key_row(REPLICA, 1, b"made up"), &behind, &body)[0]
            .contains("the state counts")
    );
    assert!(
        put(layout::key_row(REPLICA, 2, b"made up"), &behind, &body)[0]
            .contains("neither current nor listed")
    );
    assert!(
        put(layout::dead_key(REPLICA, 1).to_vec(), &|key| key.to_vec(), &[])[0]
            .contains("both current and dead")
    );
    assert!(put(vec![9, 9], &|key| key.to_vec(), &[])[0].contains("unknown row"));
}
