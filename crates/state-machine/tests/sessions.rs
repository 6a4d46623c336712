//! Sessions and recent removals in the state machine: their rules, and their rows.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use bytes::Bytes;
use flotilla_protocol::request::{Failure, FailureReason, Reply};
use flotilla_protocol::session::{KEPT_BYTES_MAX, SessionStep, Settlement};
use flotilla_protocol::transaction::{
    Decision, Part, Prepare, ShardReply, ShardWrite, TransactionId,
};
use flotilla_state_machine::apply::earlier::in_format;
use flotilla_state_machine::{
    Applier, GroupApplied, GroupApply, MutationBatch, RECORDS_MAX, REMOVALS_MAX, RETENTION_MS,
    ReplicaState,
};
use flotilla_storage::store::layout::{CHECKSUM_BYTES, GENERATION_PREFIX_BYTES, RowKind};
use flotilla_storage::store::{SimulatedStore, StateStore, StoreView};
use flotilla_types::wire::Reader;
use flotilla_types::{
    Change, Check, Edit, Entry, EntryKind, Expected, GroupId, KeptReply, Key, LimitFactor,
    LogIndex, Membership, Mutation, MutationResult, NodeId, Operation, ReplicaId, ReplicaKey,
    RequestId, Rng, Slots, Term, Timestamp, Transaction, Ttl, Version, WriteRefusal, WriteTicket,
};
use std::assert_matches;
use std::ops::ControlFlow;

const REPLICA: ReplicaKey = ReplicaKey { group: GroupId(3), replica: ReplicaId(7) };

struct Shard {
    applier: Applier<SimulatedStore>,
    clock: Timestamp,
    session_bytes: usize,
}

impl Shard {
    fn new() -> Shard {
        let (mut applier, _) = Applier::open(SimulatedStore::new(), Default::default()).unwrap();
        applier.create(REPLICA, ReplicaState::new(Membership::default())).unwrap();
        Shard { applier, clock: Timestamp(1), session_bytes: 0 }
    }

    fn restart(&mut self) {
        self.applier = Applier::open(self.applier.store().clone(), Default::default()).unwrap().0;
    }

    fn version(&self) -> Version {
        self.applier.state(REPLICA).unwrap().version
    }

    fn apply_all(&mut self, entries: &[Bytes], needs_answers: bool) -> GroupApplied {
        let first = self.applier.state(REPLICA).unwrap().applied.0.next();
        let entry = |(index, data): (u64, &Bytes)| Entry {
            index: LogIndex(index),
            term: Term(1),
            kind: EntryKind::Normal,
            data: data.clone(),
        };
        let entries = (first.0..).zip(entries).map(entry).collect();
        let job = GroupApply { replica: REPLICA, entries, memberships: Vec::new(), needs_answers };
        self.applier.apply(vec![job]).unwrap().remove(0)
    }

    /// Restarts afterwards, so each rule must also hold by the rows alone.
    fn apply(&mut self, ticket: Option<WriteTicket>, step: &ShardWrite) -> Reply {
        let mut applied = self.apply_all(&[entry(ticket, step, self.clock)], true);
        self.session_bytes = applied.session_bytes;
        self.restart();
        applied.answers.remove(0).2.remove(0)
    }

    fn increment(&mut self, ticket: WriteTicket) -> Reply {
        self.apply(Some(ticket), &run(vec![change("a", Change::Increment { by: 1 })]))
    }

    fn settle(&mut self, next: WriteTicket) -> Option<Settlement> {
        let step = ShardWrite::Session(SessionStep::Settle { next, numbers: vec![next.number] });
        let Reply::Shard(ShardReply::Settled(mut settled)) = self.apply(None, &step) else {
            panic!("the reply belongs to another step")
        };
        settled.attempts.pop().map(|(_, settlement)| settlement)
    }

    fn result_of(&mut self, ticket: WriteTicket) -> Reply {
        let Some(Settlement::Applied(reply)) = self.settle(ticket) else { panic!("no result") };
        Reply::decode(&mut Reader::new(reply)).unwrap()
    }

    fn is_absent_since(&mut self, name: &str, version: Version) -> bool {
        let checks = vec![Check { key: key(name), expected: Expected::AbsentSince(version) }];
        let transaction = Transaction { checks, ..Transaction::default() };
        let reply = self.apply(None, &ShardWrite::Run(Part { transaction, ..Part::default() }));
        matches!(reply, Reply::Transaction(result) if result.succeeded)
    }

    /// The rows of sessions and removals, without their prefixes and checksums.
    fn rows(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut rows = Vec::new();
        let visit = &mut |key: &[u8], value: &[u8]| {
            let name = &key[GENERATION_PREFIX_BYTES..];
            if name[0] >= RowKind::Session as u8 {
                rows.push((name.to_vec(), value[CHECKSUM_BYTES..].to_vec()));
            }
            ControlFlow::Continue(())
        };
        self.applier.store().view().unwrap().scan(&[1], &[2], visit).unwrap();
        rows
    }
}

fn entry(ticket: Option<WriteTicket>, step: &ShardWrite, clock: Timestamp) -> Bytes {
    let mut batch = MutationBatch::default();
    batch.set_ticket(ticket);
    assert!(batch.push_step(step));
    batch.finish(clock)
}

fn ticket(number: u64, done: u64) -> WriteTicket {
    WriteTicket { node: NodeId(1), run: 9, group: REPLICA.group, number, done }
}

fn key(name: &str) -> Key {
    Key::new(name.to_owned()).unwrap()
}

fn change(name: &str, change: Change) -> Operation {
    Operation::Write(Mutation::new(key(name), change))
}

fn put(name: &str, length: usize) -> Operation {
    Operation::Write(Mutation::put(key(name), vec![b'1'; length]))
}

fn part(operations: Vec<Operation>) -> Part {
    Part { transaction: Transaction::of(operations), fingerprint: 0, value_bytes_max: u32::MAX }
}

fn run(operations: Vec<Operation>) -> ShardWrite {
    ShardWrite::Run(part(operations))
}

fn come_and_go(name: &str, times: usize) -> Vec<Operation> {
    (0..times).flat_map(|_| [put(name, 1), change(name, Change::Delete)]).collect()
}

fn is_refused(reply: &Reply) -> bool {
    matches!(reply, Reply::Failed(Failure { reason: FailureReason::TicketRefused { .. }, .. }))
}

#[test]
fn settled_attempt_has_its_result_or_never_takes_effect() {
    let mut shard = Shard::new();
    let reply = shard.increment(ticket(2, 1));
    assert_eq!(shard.result_of(ticket(2, 1)), reply);
    assert_eq!(shard.settle(WriteTicket { run: 8, ..ticket(2, 1) }), Some(Settlement::Cancelled));
    assert_eq!(shard.settle(ticket(3, 1)), Some(Settlement::Cancelled));
    assert!(is_refused(&shard.increment(ticket(3, 1))));
    assert!(!is_refused(&shard.increment(ticket(1, 1))), "an earlier attempt is not cancelled");
    assert!(is_refused(&shard.increment(WriteTicket { group: GroupId(4), ..ticket(4, 1) })));
    shard.increment(ticket(6, 6));
    assert!(is_refused(&shard.increment(ticket(5, 1))), "its node has given it up");
}

#[test]
fn results_of_a_silent_node_are_forgotten_and_never_reported_as_cancelled() {
    let mut shard = Shard::new();
    shard.increment(ticket(1, 1));
    for _ in 0..4 {
        assert!(shard.session_bytes > 0);
        shard.apply(None, &ShardWrite::Session(SessionStep::Sweep));
    }
    assert_eq!(shard.session_bytes, 0);
    assert_eq!(shard.settle(ticket(1, 1)), Some(Settlement::Forgotten));
}

#[test]
fn slow_write_does_not_keep_the_results_of_later_ones() {
    let mut shard = Shard::new();
    let replies: Vec<Reply> = (1..=200).map(|number| shard.increment(ticket(number, 1))).collect();
    let result_bytes = shard.session_bytes / replies.len();
    let release = SessionStep::Release { next: ticket(200, 1), open: vec![1, 7] };
    shard.apply(None, &ShardWrite::Session(release));
    assert_eq!(shard.session_bytes, 3 * result_bytes);
    for number in [1, 7, 200] {
        assert_eq!(shard.result_of(ticket(number, 1)), replies[number as usize - 1]);
    }
}

#[test]
fn prepared_call_is_settled_by_the_end_of_its_transaction() {
    for decision in [Decision::Commit { succeeded: true }, Decision::Abort] {
        let mut shard = Shard::new();
        let ticket = ticket(1, 1);
        let kept = KeptReply {
            key: key("a"),
            ticket,
            body: Some("\x01\0\x01\0rest".into()),
            needs_version: true,
            covers_commit: false,
        };
        let part = part(vec![put("a", 1), Operation::Keep(Box::new(kept))]);
        let id = TransactionId { coordinator: NodeId(2), run: 1, number: 1 };
        let prepare = Prepare { id, participants: Vec::new(), part: part.clone(), unused: false };
        shard.apply(None, &ShardWrite::Prepare(prepare));
        assert_eq!(shard.settle(ticket), None);
        shard.apply(None, &ShardWrite::Resolve(id, Some(decision)));
        assert!(is_refused(&shard.apply(None, &ShardWrite::Run(part))));
        if decision == Decision::Abort {
            assert_eq!(shard.settle(ticket), Some(Settlement::Cancelled));
        } else {
            assert_eq!(
                shard.result_of(ticket),
                Reply::Called("\x01\0\x01\x01\x01\0\0\0\0\0\0\0rest".into())
            );
        }
    }
}

#[test]
fn large_value_is_kept_only_if_the_write_has_removed_it() {
    let mut shard = Shard::new();
    let get = Operation::Get(key("a"));
    let step = run(vec![put("a", KEPT_BYTES_MAX + 1), get.clone()]);
    let earlier = in_format(2, &entry(Some(ticket(1, 1)), &step, shard.clock));
    shard.apply_all(&[earlier], true);
    assert_eq!(shard.settle(ticket(1, 1)), Some(Settlement::AppliedWithoutReply));
    shard.apply(Some(ticket(2, 2)), &step);
    assert_matches!(shard.result_of(ticket(2, 2)), Reply::Transaction(kept) if kept.lacks_values());
    let taken = shard.apply(Some(ticket(3, 3)), &run(vec![get, change("a", Change::Delete)]));
    assert!(taken.value_bytes() > KEPT_BYTES_MAX && shard.result_of(ticket(3, 3)) == taken);
}

#[test]
fn rows_depend_on_neither_batches_nor_restarts_nor_an_entry_that_stops_the_replica() {
    for seed in 0..10 {
        let mut rng = Rng::new(seed);
        let draw = |number: u64| {
            let node = NodeId(rng.below(2));
            let next = WriteTicket { node, ..ticket(number, number.saturating_sub(rng.below(30))) };
            let earlier = vec![number - rng.below(3)];
            let step = match rng.below(8) {
                0 => SessionStep::Release { next, open: earlier },
                1 => SessionStep::Settle { next, numbers: earlier },
                2 => SessionStep::Sweep,
                _ => {
                    let times = 1 << rng.below(10);
                    return entry(Some(next), &run(come_and_go("a", times)), Timestamp(1));
                }
            };
            entry(None, &ShardWrite::Session(step), Timestamp(1))
        };
        let mut entries: Vec<Bytes> = (3..90).map(draw).collect();
        let mut leader = Shard::new();
        for entry in entries.chunks(1) {
            leader.apply_all(entry, true);
        }
        let last = entry(Some(ticket(99, 99)), &run(come_and_go("a", 1)), Timestamp(1));
        entries.push([&last[..], &[u8::MAX]].concat().into());
        let mut follower = Shard::new();
        for batch in entries.chunks(2 + seed as usize) {
            follower.restart();
            follower.apply_all(batch, false);
        }
        assert!(leader.rows() == follower.rows(), "seed {seed}");
    }
}

#[test]
fn entry_and_rows_have_the_documented_bytes() {
    let mut shard = Shard::new();
    let mut batch = MutationBatch::default();
    batch.push_step(&run([come_and_go("a", 1), vec![put("a", 1)]].concat()));
    shard.apply_all(&[in_format(1, &batch.finish(Timestamp(1)))], false);
    assert_eq!(shard.rows(), [], "an entry of format 1 leaves no such rows");
    batch.set_ticket(Some(ticket(5, 4)));
    batch.push(&Mutation::new(key("a"), Change::Delete));
    let entry = in_format(2, &batch.finish(Timestamp(1)));
    let hex = |bytes: &[u8]| -> String { bytes.iter().map(|byte| format!("{byte:02x}")).collect() };
    let ticket = "15 0100000000000000 09000000 03000000 0500000000000000 0400000000000000";
    assert_eq!(
        hex(&entry),
        format!("02 0100000000000000 {ticket} 02 00 0100000061").replace(' ', "")
    );
    shard.apply_all(&[entry], false);
    let rows: Vec<String> = shard.rows().iter().map(|(name, row)| hex(name) + &hex(row)).collect();
    let position = "0000000000000000 0000000000000000 0000";
    let record = "0500000000000000 09000000 03000000 050201";
    let removal = "1f4e961eb632c6e6 0300000000000000";
    let expected = [
        format!("0b 0000000000000001 {position} 0400000000000000 00 {record}"),
        format!("0c 0000000000000000 {position} 01 0600000000000000 {removal}"),
    ];
    assert_eq!(rows, expected.map(|row| row.replace(' ', "")));
}

#[test]
fn absent_key_counts_as_written_exactly_if_it_had_a_later_row() {
    let mut shard = Shard::new();
    let until = |name, at| {
        change(name, Change::Put { value: "v".into(), ttl: Some(Ttl::Until(Timestamp(at))) })
    };
    shard.apply(None, &run(vec![until("expired before", 5)]));
    shard.clock = Timestamp(5);
    let watched_at = shard.version();
    let touch = change("touched", Change::Edit(Box::new(Edit::Touch)));
    shard.apply(
        None,
        &run(vec![change("expired before", Change::Expire), until("expired", 9), touch]),
    );
    shard.apply(None, &run(come_and_go("removed", 1)));
    shard.clock = Timestamp(9);
    for name in ["expired", "touched", "removed"] {
        assert!(!shard.is_absent_since(name, watched_at), "{name}");
        assert!(shard.is_absent_since(name, shard.version()), "{name}");
    }
    shard.apply(None, &run(come_and_go("other", REMOVALS_MAX - 2)));
    assert!(shard.is_absent_since("expired before", watched_at));
    shard.apply(None, &run(come_and_go("other", 2)));
    assert!(!shard.is_absent_since("removed", watched_at), "its removal is forgotten");
}

fn batch_of_only_shard() -> MutationBatch {
    let mut batch = MutationBatch::default();
    batch.set_limit_factor(LimitFactor::of(Slots::ALL));
    batch
}

#[test]
fn only_shard_remembers_the_removals_of_six_until_its_factor_falls() {
    let wide_entry = |step: ShardWrite| {
        let mut batch = batch_of_only_shard();
        assert!(batch.push_step(&step));
        batch.finish(Timestamp(1))
    };
    let [mut leader, mut follower] = [Shard::new(), Shard::new()];
    let watched_at = leader.version();
    let checks = vec![Check { key: key("never"), expected: Expected::AbsentSince(watched_at) }];
    let transaction = Transaction { checks, ..Transaction::default() };
    let check = ShardWrite::Run(Part { transaction, ..Part::default() });
    let narrow_check = entry(None, &check, Timestamp(1));
    let entries = [
        wide_entry(run(come_and_go("other", 6 * REMOVALS_MAX))),
        wide_entry(check),
        narrow_check.clone(),
        narrow_check,
    ];
    let mut succeeded = Vec::new();
    for entry in entries.chunks(1) {
        let reply = leader.apply_all(entry, true).answers.remove(0).2.remove(0);
        succeeded.push(matches!(reply, Reply::Transaction(result) if result.succeeded));
        leader.restart();
    }
    assert_eq!(succeeded, [true, true, true, false]);
    follower.apply_all(&entries, false);
    assert!(leader.rows() == follower.rows());
}

/// Six shards sustain six times 290 per second.
#[test]
#[ignore = "long"]
fn only_shard_sustains_the_idempotency_keys_of_six() {
    const PER_ENTRY: u64 = 870;
    let mut shard = Shard::new();
    let mut next_id = 0;
    let mut refusals_at = |clock_ms: u64| {
        let mut batch = batch_of_only_shard();
        for _ in 0..PER_ENTRY {
            next_id += 1;
            let request_id = Some(RequestId(next_id));
            assert!(
                batch.push(&Mutation { request_id, ..Mutation::new(key("a"), Change::Delete) })
            );
        }
        let replies =
            shard.apply_all(&[batch.finish(Timestamp(clock_ms))], true).answers.remove(0).2;
        let full = Reply::Written(MutationResult::Refused(WriteRefusal::TableFull));
        replies.iter().filter(|reply| **reply == full).count()
    };
    let end_ms = RETENTION_MS + 60_000;
    for clock_ms in (0..=end_ms).step_by(500) {
        assert_eq!(refusals_at(clock_ms), 0, "at {clock_ms} ms");
    }
    let spare = 6 * RECORDS_MAX as u64 - PER_ENTRY * RETENTION_MS / 500;
    assert!((0..spare / PER_ENTRY + 2).any(|_| refusals_at(end_ms) > 0), "it has no limit");
}

#[test]
fn new_deadline_keeps_no_large_value() {
    let mut shard = Shard::new();
    shard.apply(None, &run(vec![put("a", KEPT_BYTES_MAX + 1)]));
    let persist = Change::Edit(Box::new(Edit::SetDeadline { ttl: None, rules: Vec::new() }));
    let mut batch = MutationBatch::default();
    batch.set_ticket(Some(ticket(1, 1)));
    batch.push_step(&run(vec![Operation::Get(key("a")), change("a", persist)]));
    let entry = batch.finish(Timestamp(1));
    assert!(shard.apply_all(&[entry], false).session_bytes < 100);
    assert_matches!(shard.result_of(ticket(1, 1)), Reply::Transaction(kept) if kept.lacks_values());
}
