//! The limits on the work of the store, and its checkpoints. The leader has a real state machine.

use super::{TestShards, accepted};
use crate::fixtures::{SHARD, START, at, members};
use crate::store_worker::StoreWorker;
use crate::turn::LocalRequest;
use crate::turn::effect::{ReplyTo, StoreJob, Waiter};
use crate::turn::event::StoreEvent;
use flotilla_protocol::keyspace::even_range;
use flotilla_protocol::request::{FailureReason, Reply, Request};
use flotilla_protocol::transaction::{Part, ShardWrite};
use flotilla_state_machine::{GroupApply, MutationBatch, ReplicaState};
use flotilla_storage::store::{CheckpointAdvice, SimulatedStore};
use flotilla_types::{
    DeadlineRule, Edit, Entry, EntryKind, GroupId, IdMap, Key, LogIndex, Membership, Mutation,
    NodeId, Operation, Outcome, ReplicaKey, RequestId, Timestamp, Transaction,
};
use std::collections::VecDeque;

const MIB: usize = 1 << 20;
const OTHER: ReplicaKey = ReplicaKey { group: GroupId(SHARD.group.0 + 1), ..SHARD };

struct Leader {
    test: TestShards,
    worker: StoreWorker<SimulatedStore>,
}

impl Leader {
    fn new() -> Leader {
        Leader { test: TestShards::leading(1, 64 * MIB), worker: worker() }
    }

    /// Sends a write `count` times. Returns the number of new entries.
    fn send(&mut self, mutation: &Mutation, count: u64) -> u64 {
        let before = self.test.shard().group.last_index();
        for ticket in 0..count {
            self.test.serve(ticket, SHARD.group, Request::Write(mutation.clone()), 10);
        }
        self.test.turn();
        self.test.shard().group.last_index().0 - before.0
    }

    /// Commits and applies all entries.
    fn apply(&mut self) {
        let last = self.test.shard().group.last_index();
        self.test.handle_raft(SHARD.group, accepted(2, last.0));
        self.test.turn();
        let entries = self.test.shard().group.entries_after(START.0).expect("none is purged");
        let run = GroupApply { entries, ..run_of(SHARD, 0, &[]) };
        let applied = self.worker.run(StoreJob::Apply(vec![run])).expect("a result");
        self.handle(applied);
    }

    fn write(&mut self, mutation: &Mutation) {
        assert_eq!(self.send(mutation, 1), 1);
        self.apply();
    }

    fn handle(&mut self, event: StoreEvent) {
        self.test.shards.handle_store(event, &self.test.cx, &mut self.test.turn);
    }

    /// Whether a checkpoint begins at this time. It ends at once.
    fn checkpoints_at(&mut self, seconds: u64) -> bool {
        let test = self.test.at(seconds);
        test.shards.store.checkpoints.begin_if_due(
            &test.shards.store.disk,
            &test.cx,
            &mut test.turn,
        );
        let has_begun = test.flush().store.iter().any(|job| matches!(job, StoreJob::Persist));
        self.handle(StoreEvent::Persisted(IdMap::new()));
        has_begun
    }

    /// The number of requests that were refused as not applied because of overload.
    fn take_refused(&mut self) -> usize {
        let is_refused = |reply: &Reply| {
            let Reply::Failed(failure) = reply else { return false };
            failure.reason == FailureReason::Overloaded && failure.outcome == Outcome::NotApplied
        };
        self.test.flush().replies.iter().filter(|(_, reply)| is_refused(reply)).count()
    }
}

fn worker() -> StoreWorker<SimulatedStore> {
    let (mut worker, _) = StoreWorker::open(SimulatedStore::new(), None).expect("no faults");
    for replica in [SHARD, OTHER] {
        let state =
            ReplicaState { applied: START, ..ReplicaState::new(Membership::of_voters(members())) };
        worker.run(StoreJob::Create { replica, state: Box::new(state) });
    }
    worker
}

/// One entry for each mutation, after `earlier` other entries.
fn run_of(replica: ReplicaKey, earlier: u64, mutations: &[Mutation]) -> GroupApply {
    let entry = |(index, mutation)| {
        let mut batch = MutationBatch::default();
        batch.push(mutation);
        let data = batch.finish(Timestamp(1));
        Entry { index: LogIndex(index), term: START.1, kind: EntryKind::Normal, data }
    };
    let entries = (START.0.0 + earlier + 1..).zip(mutations).map(entry).collect();
    GroupApply { replica, entries, memberships: Vec::new(), needs_answers: true }
}

fn put(key: &'static str, bytes: usize) -> Mutation {
    Mutation::put(Key::new(key).expect("short"), vec![b'1'; bytes])
}

fn edit(key: &'static str, edit: Edit) -> Mutation {
    Mutation::edit(Key::new(key).expect("short"), edit)
}

fn splice(key: &'static str, offset: u32) -> Mutation {
    edit(key, Edit::Splice { offset: Some(offset), bytes: "x".into(), value_bytes_max: u32::MAX })
}

#[test]
fn apply_job_ends_at_its_limit_and_lets_other_shards_pass() {
    let set_deadline = |rules| edit("big", Edit::SetDeadline { ttl: None, rules });
    let only_reads = set_deadline(vec![DeadlineRule::IfSet]);
    let long_sum = edit("sum", Edit::AddFloat("1e4000".into()));
    for costly in [splice("big", 0), set_deadline(Vec::new()), only_reads, long_sum] {
        let jobs = || {
            let apply = |run| StoreJob::Apply(vec![run]);
            VecDeque::from([
                apply(run_of(SHARD, 0, &[put("big", MIB), costly.clone(), costly.clone()])),
                apply(run_of(SHARD, 3, std::slice::from_ref(&costly))),
                apply(run_of(OTHER, 0, &[put("small", 1)])),
                StoreJob::FindExpired { replica: SHARD, clock: Timestamp(1), is_read_only: false },
            ])
        };
        let mut limited = worker();
        let mut queue = jobs();
        let mut applied = Vec::new();
        while let Some(job) = queue.pop_front() {
            let event = limited.run_some(job, MIB as u64 / 2, &mut queue);
            let Some(StoreEvent::Applied(groups)) = event else { break };
            applied.extend(groups.iter().map(|group| (group.replica, group.answers.len())));
        }
        assert_eq!(applied, [SHARD, OTHER, SHARD, SHARD, SHARD].map(|replica| (replica, 1)));
        let mut unlimited = worker();
        for job in jobs() {
            unlimited.run(job);
        }
        assert!(limited.store().rows() == unlimited.store().rows(), "{costly:?}");
    }
}

#[test]
fn surplus_rewrites_of_a_large_value_wait_while_other_writes_pass() {
    let mut leader = Leader::new();
    leader.write(&put("big", 8 * MIB));
    assert_eq!(leader.send(&splice("big", 0), 100), 4);
    assert_eq!(leader.send(&put("other", 1), 1), 1);
    assert_eq!(leader.send(&splice("small", 0), 100), 100);
    leader.apply();
    assert_eq!(leader.send(&splice("big", 0), 0), 4, "the next ones follow");
    for seconds in [0, 5] {
        let test = leader.test.at(seconds);
        test.shards.expire_requests(&test.cx, &mut test.turn);
    }
    assert_eq!(leader.take_refused(), 92);
}

#[test]
fn rewrites_of_unknown_values_are_limited_in_number() {
    let mut leader = Leader::new();
    assert_eq!(leader.send(&splice("unknown", 0), 300), 256);
    leader.apply();
    assert_eq!(leader.send(&splice("unknown", 0), 0), 44);
    let of_key = |number: u64| Mutation {
        key: Key::new(number.to_string()).expect("short"),
        ..splice("any", 0)
    };
    let others: u64 = (0..2_000).map(|number| leader.send(&of_key(number), 1)).sum();
    assert_eq!(44 + others, 6 * 256, "it has all slots");
}

#[test]
fn shard_that_has_shrunk_accepts_new_idempotency_keys() {
    let mut leader = Leader::new();
    leader.test.cx.config.memory.idempotency_bytes = 512 * MIB;
    let sixth = even_range(0, 6);
    let mut keys = (0..1_000).map(|number| Key::new(number.to_string()).expect("short"));
    let key = keys.find(|key| sixth.has_key(key)).expect("a sixth of them");
    leader.write(&Mutation::put(key.clone(), vec![0; 60_000]));
    let results_of = |leader: &mut Leader, ids: std::ops::Range<u64>| {
        for id in ids {
            let read = Transaction::of(vec![Operation::Get(key.clone())]);
            let transaction = Transaction { request_id: Some(RequestId(id.into())), ..read };
            let part = Part { transaction, fingerprint: 7, value_bytes_max: 1 << 16 };
            let request = Request::WriteShard(SHARD.group, ShardWrite::Run(part).into());
            leader.test.serve(id, SHARD.group, request, 10);
        }
        leader.test.turn();
        leader.apply();
        let replies = leader.test.flush().replies;
        replies.iter().filter(|(_, reply)| matches!(reply, Reply::Transaction(_))).count()
    };
    assert_eq!(results_of(&mut leader, 0..600), 600);
    assert!(leader.test.shard().applied().idempotency().result_bytes > 32 * MIB);
    leader.test.cx.control.shards_min = 6;
    assert_eq!(leader.test.shards.replicas[&SHARD.group].slots(&leader.test.cx), sixth);
    assert_eq!(results_of(&mut leader, 600..610), 10);
}

#[test]
fn rewrites_count_towards_a_checkpoint() {
    let mut leader = Leader::new();
    leader.test.cx.config.memory.checkpoint_bytes = MIB / 2;
    leader.write(&put("big", MIB / 4));
    assert!(!leader.checkpoints_at(0));
    leader.send(&splice("big", 0), 32);
    leader.apply();
    assert!(leader.checkpoints_at(0));
    assert!(!leader.checkpoints_at(1));
}

#[test]
fn freed_space_and_slow_scans_cause_a_checkpoint_soon() {
    let mut leader = Leader::new();
    leader.write(&put("big", 5 * MIB));
    assert!(!leader.checkpoints_at(100));
    leader.write(&put("big", 0));
    assert!(leader.checkpoints_at(100));
    leader.handle(StoreEvent::Advice(CheckpointAdvice {
        speeds_up_scans: true,
        ..Default::default()
    }));
    assert!(!leader.checkpoints_at(101));
    assert!(leader.checkpoints_at(120));
}

#[test]
fn waiting_rewrites_are_limited_in_size() {
    let mut leader = Leader::new();
    let large = splice("new", 8 << 20);
    assert_eq!(leader.send(&large, 4), 4);
    let test = &mut leader.test;
    test.cx.config.memory.waiting_bytes = 8;
    for id in 0..2 {
        let waiter = Waiter::new(ReplyTo::Peer { node: NodeId(2), id }, at(8).instant);
        let request = Request::Write(large.clone());
        let local = LocalRequest { group: SHARD.group, waiter, request, confirmed_by: None };
        test.shards.serve(local, &test.cx, &mut test.turn);
    }
    test.flush();
    assert_eq!(test.turn.stats.refused, 1);
}

#[test]
fn entries_in_a_checkpoint_of_the_store_do_not_count_for_the_next_one() {
    let mut leader = Leader::new();
    let bytes = leader.test.cx.config.memory.checkpoint_bytes;
    leader.test.shards.store.checkpoints.note_applied(bytes / 2);
    leader.handle(StoreEvent::CheckpointBegun);
    leader.test.shards.store.checkpoints.note_applied(bytes - 1);
    leader.handle(StoreEvent::Persisted(IdMap::new()));
    assert!(!leader.checkpoints_at(1));
    leader.test.shards.store.checkpoints.note_applied(1);
    assert!(leader.checkpoints_at(1));
}

#[test]
fn checkpoint_begins_earlier_by_the_advised_lead() {
    let mut leader = Leader::new();
    let bytes = leader.test.cx.config.memory.checkpoint_bytes;
    leader.test.shards.store.checkpoints.note_applied(bytes - 10_000);
    assert!(!leader.checkpoints_at(1));
    leader
        .handle(StoreEvent::Advice(CheckpointAdvice { lead_bytes: 10_000, ..Default::default() }));
    assert!(leader.checkpoints_at(1));
}

#[test]
fn log_grows_only_into_space_that_writes_and_caches_do_not_need() {
    let Leader { mut test, .. } = Leader::new();
    test.cx.config.memory = crate::MemoryBudget::of(614 << 20);
    let mut kept_mib = |free_mib: u64, cache_mib: u64, may_log_grow| {
        let limit =
            flotilla_protocol::databases::Limit { bytes_max: cache_mib << 20, is_cache: true };
        test.cx.control.databases.limits.insert(flotilla_types::Space::default(), limit);
        test.cx.config.may_log_grow = may_log_grow;
        test.shards.note_free_bytes(Some(free_mib << 20));
        test.shards.store.disk.kept_bytes_max(&test.cx) >> 20
    };
    assert_eq!([9_000, 2_400, 1_400, 300].map(|free| kept_mib(free, 0, true)), [460, 400, 128, 50]);
    assert_eq!([kept_mib(9_000, 2_000, true), kept_mib(9_000, 0, false)], [128; 2]);
}

#[test]
fn idle_node_purges_its_long_log_when_the_spare_space_is_taken() {
    let mut leader = Leader::new();
    assert!(!leader.checkpoints_at(100));
    leader.test.shards.store.checkpoints.note_kept(1 << 30);
    assert!(leader.checkpoints_at(100) && !leader.checkpoints_at(200));
}
