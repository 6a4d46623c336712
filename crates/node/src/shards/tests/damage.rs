//! Damaged, hidden and recovered replicas (decisions 17 and 19).

use super::*;
use crate::shards::repair::damage::Repairs;
use crate::store_worker::StoreWorker;
use crate::turn::FollowUp;
use crate::turn::effect::StoreJob;
use flotilla_control::{ControlCommand, GroupRecovery};
use flotilla_protocol::request::{FailureReason, Reply};
use flotilla_state_machine::{
    GroupApply, MutationBatch, RecoveryJob, ScrubMark, ScrubStep, StopReason,
};
use flotilla_storage::log::LogRecord;
use flotilla_storage::store::SimulatedStore;
use flotilla_types::{Entry, EntryKind, Mutation, Timestamp};

/// The replica that a recovery makes.
const RECOVERED: ReplicaKey = ReplicaKey { replica: ReplicaId(9), ..SHARD };

impl TestShards {
    /// Ends a turn. Returns the replicas whose rows it deletes and creates, and the number of its
    /// log job.
    fn store_jobs(&mut self) -> (Vec<ReplicaKey>, Vec<ReplicaKey>, Option<u64>) {
        let effects = self.flush();
        let mut deleted = Vec::new();
        let mut created = Vec::new();
        for job in effects.store {
            match job {
                StoreJob::Destroy { replica } => deleted.push(replica),
                StoreJob::Create { replica, .. } => created.push(replica),
                _ => {}
            }
        }
        (deleted, created, effects.log.map(|job| job.number))
    }

    /// Another node sends a message to a replica of this one.
    fn ensure_replica(&mut self, key: ReplicaKey) -> bool {
        self.shards.ensure_replica(key, NodeId(2), &self.cx, &mut self.turn)
    }

    fn confirm_control(&mut self) {
        self.shards.replace_hidden_replicas(&self.cx, &mut self.turn);
    }

    /// Applies a command to the control state.
    fn control_after(&self, command: &ControlCommand) -> ControlState {
        let mut control = self.cx.control.clone();
        control.apply(command);
        control
    }

    /// Recovers the shard on this node, from a replica here or empty. Returns whether the store
    /// gets the job.
    fn recover(&mut self, from: Option<ReplicaId>) -> bool {
        let mut control = self.cx.control.clone();
        let record = control.groups.get_mut(&SHARD.group).expect("genesis creates it");
        let member = |replica| Member { replica, node: NodeId(1) };
        record.voters = vec![member(RECOVERED.replica)];
        record.leaving = from.map(member).into_iter().collect();
        record.recovery = Some(GroupRecovery { voter: RECOVERED.replica, from });
        control.epoch += 1;
        control.next_replica = 10;
        self.adopt(control);
        self.begin_recoveries()
    }

    fn begin_recoveries(&mut self) -> bool {
        self.shards.begin_recoveries(&self.cx, &mut self.turn);
        self.flush().store.iter().any(|job| matches!(job, StoreJob::Recover(_)))
    }
}

#[test]
fn replica_that_damage_may_hide_is_not_created_again() {
    let key = ReplicaKey { group: GroupId(1), replica: ReplicaId(2) };
    let of_control_state = |may_hide_replicas| {
        let mut test = TestShards::empty(may_hide_replicas);
        test.record().voters = vec![Member { replica: ReplicaId(2), node: NodeId(1) }];
        test
    };
    assert!(of_control_state(false).ensure_replica(key));

    let mut damaged = of_control_state(true);
    assert!(!damaged.ensure_replica(key));
    assert!(
        damaged.shards.repairs.tombstones().is_empty(),
        "the present members are not known yet"
    );
    damaged.confirm_control();
    assert!(!damaged.ensure_replica(key));
    assert!(
        damaged.shards.repairs.has_tombstone(key) && damaged.shards.repairs.is_damaged(key),
        "its replacement is requested"
    );
    // A replica that is created after the confirmation was never here.
    damaged.shards.repairs = Default::default();
    assert!(damaged.ensure_replica(key));
}

#[test]
fn damaged_replica_keeps_its_rows_until_its_group_runs_without_it() {
    let mut test = TestShards::leading(1, 1 << 20);
    test.shards.stop_replica(
        SHARD,
        &StopReason::Damaged("a flipped bit".to_owned()),
        &mut test.turn,
    );
    assert!(
        !test.shards.replicas.contains_key(&SHARD.group)
            && test.shards.repairs.tombstones().is_empty()
    );
    assert_eq!(test.store_jobs().0, []);

    let replaced = test.control_after(&ControlCommand::ReseedReplica {
        group: SHARD.group,
        replica: SHARD.replica,
    });
    test.adopt(replaced);
    assert!(test.shards.repairs.has_tombstone(SHARD), "it never votes again");
    let (deleted, _, job) = test.store_jobs();
    test.sync_log(job.expect("a tombstone"));
    assert_eq!((deleted, test.store_jobs().0), (vec![], vec![]), "the new replica has no data yet");

    let expected_epoch = test.record().epoch;
    let left = ControlCommand::ConfirmLeft {
        group: SHARD.group,
        expected_epoch,
        replicas: vec![SHARD.replica],
    };
    let without = test.control_after(&left);
    test.adopt(without);
    assert_eq!(test.store_jobs().0, [SHARD]);
}

#[test]
fn rows_are_deleted_after_the_tombstone_is_on_disk() {
    let mut test = TestShards::leading(1, 1 << 20);
    let mut control = test.cx.control.clone();
    control.groups.get_mut(&SHARD.group).expect("genesis creates it").voters =
        members()[1..].to_vec();
    control.next_replica = 9;
    test.adopt(control.clone());
    test.adopt(control);
    let (deleted, _, job) = test.store_jobs();
    assert_eq!(deleted, [], "after a crash, the rows must be there");
    test.sync_log(job.expect("a tombstone"));
    assert_eq!(test.store_jobs().0, [SHARD]);
}

#[test]
fn rows_of_replica_without_log_records_are_kept() {
    let stored = |index| ReplicaState {
        applied: (LogIndex(index), Term(1)),
        ..ReplicaState::new(Membership::of_voters([members()[0]]))
    };
    let found = |recovered: Recovered, index: u64| {
        let mut test = TestShards::start(
            recovered,
            [(SHARD, Ok(stored(index)))].into(),
            NodeConfig::default(),
        );
        let deleted = test.store_jobs().0;
        (
            deleted,
            test.shards.repairs.has_tombstone(SHARD),
            test.shards.repairs.remains(SHARD).is_some(),
        )
    };
    assert_eq!(
        found(Recovered::default(), START.0.0),
        (vec![SHARD], false, false),
        "the store was faster than the log"
    );
    assert_eq!(found(Recovered::default(), 9), (vec![], true, true));
    let hidden = || Recovered { may_hide_replicas: true, ..Recovered::default() };
    assert_eq!(found(hidden(), START.0.0), (vec![], true, true));
}

#[test]
fn unreadable_state_is_rebuilt_only_from_a_complete_log() {
    let state =
        ReplicaState { applied: START, ..ReplicaState::new(Membership::of_voters([members()[0]])) };
    let found = |first_state: Bytes, stored: StoredStates| {
        let log = RecoveredReplica { start: START, first_state, ..RecoveredReplica::default() };
        let recovered = Recovered { replicas: [(SHARD, log)].into(), ..Recovered::default() };
        let mut test = TestShards::start(recovered, stored, NodeConfig::default());
        let (deleted, created, _) = test.store_jobs();
        (test.shards.replicas.contains_key(&SHARD.group), deleted, created)
    };
    let unreadable = || StoredStates::from([(SHARD, Err("a flipped bit".to_owned()))]);
    let complete = state.encode_with_control();
    assert_eq!(
        found(complete.clone(), unreadable()),
        (true, vec![SHARD], vec![SHARD]),
        "the old rows are deleted first"
    );
    assert_eq!(found(complete, StoredStates::new()), (true, vec![SHARD], vec![SHARD]));
    assert_eq!(found(Bytes::new(), unreadable()), (false, vec![], vec![]), "entries were purged");
    assert_eq!(found(Bytes::new(), StoredStates::new()), (false, vec![], vec![]));
    assert_eq!(found(Bytes::new(), [(SHARD, Ok(state))].into()), (true, vec![], vec![]));
}

#[test]
fn source_of_recovery_is_not_retired_as_hidden() {
    let mut test = TestShards::leading(1, 1 << 20);
    test.shards.repairs =
        Repairs::new(&Recovered { may_hide_replicas: true, ..Recovered::default() });
    assert!(test.recover(Some(SHARD.replica)));
    test.confirm_control();
    assert!(!test.shards.repairs.has_tombstone(SHARD), "after a crash, its log must be there");
}

#[test]
fn shard_begins_empty_only_if_no_replica_can_be_hidden() {
    let mut test = TestShards::empty(true);
    assert!(!test.recover(None));
    test.confirm_control();
    assert!(test.begin_recoveries());
}

#[test]
fn interrupted_recovery_from_retired_replica_is_completed() {
    let mut state = ReplicaState {
        applied: (LogIndex(7), Term(3)),
        ..ReplicaState::new(Membership::of_voters([members()[0]]))
    };
    state.filed_under = Some(SHARD.replica);
    let recovered = Recovered { tombstones: [SHARD].into(), ..Recovered::default() };
    let mut test =
        TestShards::start(recovered, [(RECOVERED, Ok(state))].into(), NodeConfig::default());
    assert_eq!((test.shard().key(), test.shard().applied().index()), (RECOVERED, LogIndex(7)));
    let records = test.flush().log.expect("the log gets the new replica").batch.records;
    assert!(
        records
            .iter()
            .any(|record| matches!(record, LogRecord::Created { replica: RECOVERED, .. })),
        "{records:?}"
    );
}

#[test]
fn recovered_replica_whose_log_damage_may_hide_does_not_run() {
    let mut state = ReplicaState {
        applied: (LogIndex(7), Term(3)),
        ..ReplicaState::new(Membership::of_voters(members()))
    };
    state.filed_under = Some(SHARD.replica);
    let runs = |recovered: Recovered| {
        let recovered = Recovered { may_hide_replicas: true, ..recovered };
        let test = TestShards::start(
            recovered,
            [(RECOVERED, Ok(state.clone()))].into(),
            NodeConfig::default(),
        );
        test.shards.replicas.contains_key(&SHARD.group)
    };
    assert!(
        !runs(Recovered { tombstones: [SHARD].into(), ..Recovered::default() }),
        "it may have voted"
    );
    let source = RecoveredReplica { start: START, is_lost: true, ..RecoveredReplica::default() };
    assert!(
        !runs(Recovered { replicas: [(SHARD, source)].into(), ..Recovered::default() }),
        "the tombstone is hidden too"
    );
}

#[test]
fn control_group_that_begins_empty_keeps_its_state_after_a_crash() {
    let recovered = ReplicaKey { group: GroupId::CONTROL, replica: ReplicaId(1 << 20) };
    let mut control = context().control;
    let record = control.groups.get_mut(&GroupId::CONTROL).expect("genesis creates it");
    let voter = Member { replica: recovered.replica, node: NodeId(1) };
    record.voters = vec![voter];
    record.recovery = Some(GroupRecovery { voter: recovered.replica, from: None });
    control.epoch = 1 << 20;
    control.next_replica = (1 << 20) + 1;
    let state = ReplicaState {
        applied: START,
        control: Some(control.clone().into()),
        ..ReplicaState::new(Membership::of_voters([voter]))
    };
    // The store has it, but not the log.
    let cx = Context { control, ..context() };
    let mut turn = Turn::default();
    let stored = [(recovered, Ok(state))].into();
    let shards = Shards::start(Recovered::default(), stored, Rng::new(1), &cx, &mut turn)
        .expect("it starts");
    assert!(shards.replicas.contains_key(&GroupId::CONTROL));
    assert!(turn.follow_ups.iter().any(
        |follow_up| matches!(follow_up, FollowUp::ControlApplied(applied) if applied.is_recovered)
    ));
    let mut test = TestShards { cx, turn, shards };
    assert!(!test.begin_recoveries());
}

#[test]
fn source_of_recovery_is_not_created_again() {
    let mut test = TestShards::leading(1, 1 << 20);
    test.recover(Some(SHARD.replica));
    test.cx.control = context().control;
    test.record().voters = members();
    assert!(!test.ensure_replica(SHARD), "another node still sends messages to it");
}

/// The recovery of the shard ended with one log batch. One of its bits flips.
#[test]
fn rows_of_recovered_replica_are_not_deleted_with_its_source() {
    let store = SimulatedStore::new();
    let (mut worker, _) = StoreWorker::open(store.clone(), None).expect("it opens");
    let first =
        ReplicaState { applied: START, ..ReplicaState::new(Membership::of_voters([members()[0]])) };
    worker.run(StoreJob::Create { replica: SHARD, state: Box::new(first) });
    let mut batch = MutationBatch::default();
    batch.push(&Mutation::put(Key::new("k").expect("short"), "the last replica has it"));
    let entry = Entry {
        index: LogIndex(2),
        term: Term(1),
        kind: EntryKind::Normal,
        data: batch.finish(Timestamp(1)),
    };
    worker.run(StoreJob::Apply(vec![GroupApply {
        replica: SHARD,
        entries: vec![entry],
        memberships: vec![],
        needs_answers: false,
    }]));
    let recovery = RecoveryJob {
        assignment: None,
        to: RECOVERED,
        node: NodeId(1),
        from: Some(SHARD),
        entries: vec![],
        control: None,
        now: Default::default(),
    };
    worker.run(StoreJob::Recover(Box::new(recovery)));

    let lost = |start| RecoveredReplica { start, is_lost: true, ..RecoveredReplica::default() };
    let replicas = [(SHARD, lost(START)), (RECOVERED, lost((LogIndex(2), Term(1))))].into();
    let (mut worker, stored) = StoreWorker::open(store.clone(), None).expect("it opens");
    let mut test = TestShards::start(
        Recovered { replicas, ..Recovered::default() },
        stored,
        NodeConfig::default(),
    );
    let mut control = test.cx.control.clone();
    control.groups.get_mut(&SHARD.group).expect("genesis creates it").voters =
        vec![Member { replica: RECOVERED.replica, node: NodeId(1) }];
    control.next_replica = 10;
    test.adopt(control);
    let mut deleted = Vec::new();
    for _ in 0..3 {
        let effects = test.flush();
        for job in effects.store {
            deleted.extend(if let StoreJob::Destroy { replica } = &job {
                Some(*replica)
            } else {
                None
            });
            worker.run(job);
        }
        if let Some(job) = effects.log {
            test.sync_log(job.number);
        }
    }
    let rows = store.rows().len();
    worker.run(StoreJob::Sweep);
    assert_eq!(
        (deleted, store.rows().len()),
        (vec![SHARD], rows),
        "its rows belong to the new replica"
    );
}

/// A scrub of an only replica finds that the store has fewer keys than were written. The missing
/// keys are not known.
#[test]
fn only_replica_that_lost_rows_does_not_report_keys_as_absent() {
    let only = Member { replica: SHARD.replica, node: NodeId(1) };
    let mut test = TestShards::with_state(ReplicaState {
        applied: START,
        ..ReplicaState::new(Membership::of_voters([only]))
    });
    test.shard().group.campaign();
    test.shards.replicas.mark_dirty(SHARD.group);
    test.turn();
    assert!(test.shard().is_leader());
    let commit = test.shard().group.commit();
    test.shard().fake_applied_index(commit);
    let may_serve_reads =
        |test: &TestShards| test.shards.replicas[&SHARD.group].may_serve_reads(&test.cx);
    assert!(may_serve_reads(&test));
    let index = test.shard().applied().index();
    let term = test.shard().group.term();
    let diverged = test.shards.scrubs.handle_mark(
        SHARD,
        ScrubMark { index, term, is_open: true },
        &mut test.shards.replicas,
        &test.cx,
        &mut test.turn,
    );
    let step = ScrubStep::Incomplete("one key is missing".to_owned());
    assert!(diverged.is_none());
    let scrubbed = crate::StoreEvent::Scrubbed { replica: SHARD, index, step };
    test.shards.handle_store(scrubbed, &test.cx, &mut test.turn);
    assert!(!test.shard().accepts_writes());
    assert!(!may_serve_reads(&test), "a lost key would be answered with 404");
}

#[test]
fn only_replica_refuses_writes_after_a_read_found_damage() {
    let mut test = TestShards::with_state(ReplicaState {
        applied: START,
        ..ReplicaState::new(Membership::of_voters([members()[0]]))
    });
    test.shards.repairs.handle_damaged_rows(
        SHARD,
        "a flipped bit",
        &mut test.shards.replicas,
        &test.cx,
        &mut test.turn,
    );
    assert!(!test.shard().accepts_writes());
}

#[test]
fn only_replica_continues_with_a_damaged_deadline() {
    let mut test = TestShards::with_state(ReplicaState {
        applied: START,
        ..ReplicaState::new(Membership::of_voters([members()[0]]))
    });
    test.shards.handle_expired_found(
        SHARD,
        Err("a flipped bit".to_owned()),
        &test.cx,
        &mut test.turn,
    );
    assert!(!test.shard().accepts_writes() && test.shards.repairs.is_damaged(SHARD));
}

#[test]
fn replica_that_a_write_has_stopped_refuses_writes_after_its_recovery() {
    let state =
        ReplicaState { applied: START, ..ReplicaState::new(Membership::of_voters([members()[0]])) };
    let mut test = TestShards::with_state(state.clone());
    test.shards.stop_replica(
        SHARD,
        &StopReason::Damaged("a flipped bit".to_owned()),
        &mut test.turn,
    );
    assert!(test.recover(Some(SHARD.replica)));
    let membership =
        Membership::of_voters([Member { replica: RECOVERED.replica, node: NodeId(1) }]);
    test.shards.handle_recovered(
        RECOVERED,
        Ok(Box::new(ReplicaState { membership, ..state })),
        &test.cx,
        &mut test.turn,
    );
    assert_eq!((test.shard().key(), test.shard().accepts_writes()), (RECOVERED, false));
}

#[test]
fn transactions_end_in_a_shard_that_refuses_writes() {
    let mut test = TestShards::leading(1, 1 << 20);
    test.shard().make_read_only();
    let step = flotilla_protocol::transaction::ShardWrite::Forget(Vec::new());
    test.serve(0, SHARD.group, Request::WriteShard(SHARD.group, step.into()), 60);
    assert_eq!(test.flush().replies, []);
}

#[test]
fn writes_are_refused_while_a_damaged_store_makes_no_checkpoint() {
    let mut test = TestShards::leading(1, 1 << 20);
    test.shards.handle_store(crate::StoreEvent::TableDamaged, &test.cx, &mut test.turn);
    test.shards.store.checkpoints.begin(Instant::ZERO);
    for (seconds, is_refused) in [(0, false), (11, true)] {
        test.at(seconds).serve(
            seconds,
            SHARD.group,
            Request::Write(Mutation::put(Key::new("k").expect("short"), "v")),
            60,
        );
        let is_damaged = |(_, reply): &(_, Reply)| match reply {
            Reply::Failed(failure) => failure.reason == FailureReason::Damaged,
            _ => false,
        };
        assert_eq!(test.flush().replies.iter().any(is_damaged), is_refused);
    }
}

#[test]
fn new_replica_does_not_take_the_reserve_of_the_disk() {
    let mut test = TestShards::empty(false);
    test.record().voters = vec![Member { replica: ReplicaId(2), node: NodeId(1) }];
    for (number, is_low) in [(0, false), (1, true), (0, true)] {
        test.shards.store.disk.handle_room(is_low, &mut test.turn);
        let group = SHARD.group;
        let from = ReplicaId(3);
        let to = ReplicaId(2);
        let chunk = PeerMessage::SnapshotChunk {
            group,
            from,
            to,
            transfer: 1,
            number,
            bytes: Bytes::new(),
            finish: None,
            size: None,
        };
        test.shards.handle_snapshot_chunk(NodeId(2), chunk, &test.cx, &mut test.turn);
        assert_eq!(test.shard().receiver.is_receiving(), !is_low);
    }
}

#[test]
fn stuck_store_takes_no_snapshot() {
    let mut test = TestShards::following(NodeConfig::default(), 1);
    test.shards.store.disk.note_damaged_table();
    test.shards.store.checkpoints.begin(Instant::ZERO);
    let group = SHARD.group;
    let from = ReplicaId(2);
    let to = SHARD.replica;
    for (seconds, is_refused) in [(5, false), (15, true)] {
        let chunk = PeerMessage::SnapshotChunk {
            group,
            from,
            to,
            transfer: 1,
            number: 0,
            bytes: Bytes::new(),
            finish: None,
            size: None,
        };
        test.at(seconds);
        test.shards.handle_snapshot_chunk(NodeId(2), chunk, &test.cx, &mut test.turn);
        assert_eq!(test.shard().receiver.is_receiving(), !is_refused);
    }
}
