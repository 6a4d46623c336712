//! What a replica serves while slots move.

use super::*;
use crate::shards::replica::clients::Waiting;
use crate::shards::watch::history::History;
use crate::turn::effect::StoreJob;
use flotilla_protocol::migration::{Copied, Migration, PageRequest, Phase};
use flotilla_protocol::ownership::Ownership;
use flotilla_protocol::restore::{RestoreState, RestoreStep};
use flotilla_protocol::transaction::{ShardRead, ShardReply, ShardWrite};
use flotilla_protocol::watch::{Listed, Position};
use flotilla_state_machine::PageJob;
use flotilla_types::{Mutation, ShardId, Slots};

const MIGRATION: Migration =
    Migration { number: 5, source: ShardId(0), target: ShardId(1), slots: Slots::ALL };

/// In slot 7629.
fn key() -> Key {
    Key::new("k").expect("short")
}

/// A source that has restarted after the release. Its slots last changed at position 10.
fn released() -> TestShards {
    let mut test = TestShards::leading(1, 1 << 20);
    let ownership = Ownership {
        released: MIGRATION.number,
        phase: Phase::Released(MIGRATION),
        last_change: Position(10),
        ..Ownership::of_new_shard()
    };
    test.shard().fake_applied(|result| result.ownership = ownership);
    test.shard().history = History::starting_at(Position(20), Default::default());
    test
}

/// `None` if the target must start over.
fn next_page(test: &mut TestShards, position: u64) -> Option<PageJob> {
    let copied = Copied { listed: Listed::All, position: Position(position), ..Copied::default() };
    let request =
        PageRequest { serial: 1, phase: Phase::Receiving(MIGRATION, copied), bytes_max: 1 };
    let mut turn = Turn::default();
    test.shard().read_page(ReplyTo::Local(ReplyId(1)), &request, &context(), &mut turn);
    if let StoreJob::ReadPage { job, .. } = turn.effects.store.pop()? { Some(*job) } else { None }
}

fn lets_target_open(test: &mut TestShards, position: u64) -> bool {
    matches!(next_page(test, position), Some(PageJob::Copy { may_open: true, .. }))
}

#[test]
fn shard_before_its_first_migration_refuses_new_slots() {
    let mut test = TestShards::leading(1, 1 << 20);
    test.cx.control.shards_min = 4;
    test.serve(1, SHARD.group, Request::GetStale { key: key() }, 9);
    test.serve(2, SHARD.group, Request::Write(Mutation::put(key(), "v")), 9);
    assert!(test.turn.effects.reads.is_empty() && !test.shard().clients.has_pending());
}

#[test]
fn target_with_the_last_change_needs_no_history() {
    assert_eq!([8, 10].map(|position| lets_target_open(&mut released(), position)), [false, true]);
}

#[test]
fn changes_of_other_slots_do_not_restart_the_copy() {
    let mut test = released();
    test.shard().fake_applied(|result| {
        result.ownership.released = 0;
        result.ownership.phase = Phase::Sending(MIGRATION);
    });
    assert_eq!([8, 10].map(|position| next_page(&mut test, position).is_some()), [false, true]);
}

#[test]
fn recovered_source_sends_rows_only_if_it_restarted_empty() {
    let sends_rows = |last_change| {
        let mut test = released();
        test.shard().fake_applied(|result| {
            result.ownership.is_recovered = true;
            result.ownership.last_change = Position(last_change);
        });
        next_page(&mut test, 10).is_some()
    };
    assert_eq!([0, 10].map(sends_rows), [true, false]);
}

#[test]
fn recovered_shard_does_not_count_rows_that_may_be_foreign() {
    let replies = [false, true].map(|is_recovered| {
        let mut test = TestShards::leading(1, 1 << 20);
        let ownership = Ownership { slots: Some(Slots::ALL), is_recovered, ..Ownership::default() };
        test.shard().fake_applied(|result| result.ownership = ownership);
        let waiter = Waiter::new(ReplyTo::Local(ReplyId(1)), at(9).instant);
        let count = Waiting::Request(
            waiter,
            Request::ReadShard(SHARD.group, ShardRead::Counts(Slots::ALL).into()).into(),
        );
        let replica = test.shards.replicas.get_mut(&SHARD.group).expect("it is here");
        replica.admit(count, &mut test.shards.scans, &test.cx, &mut test.turn);
        test.turn.effects.replies.remove(0).1
    });
    assert_eq!(
        replies,
        [ShardReply::Counts(Box::default()), ShardReply::Uncounted]
            .map(flotilla_protocol::request::Reply::Shard)
    );
}

#[test]
fn low_disk_stops_the_rows_of_a_restore_but_not_its_end() {
    let mut test = TestShards::leading(1, 1 << 20);
    let expected = RestoreState { backup: 1, began: Default::default(), block: 0, point: None };
    test.shards.store.disk.handle_room(true, &mut test.turn);
    let is_refused = |step| {
        test.serve(
            1,
            SHARD.group,
            Request::WriteShard(SHARD.group, ShardWrite::Restore(step).into()),
            9,
        );
        !test.shard().clients.has_pending()
    };
    let steps = [
        RestoreStep::Load { expected, block: 1, changes: Vec::new() },
        RestoreStep::Cancel { expected },
    ];
    assert_eq!(steps.map(is_refused), [true, false]);
}

#[test]
fn report_names_the_hottest_key_of_a_busy_slot() {
    let mut test = TestShards::leading(1, 1 << 20);
    test.shards.measure_load(&test.cx);
    for ticket in 0..40_000 {
        test.serve(ticket, SHARD.group, get(), 99);
    }
    test.at(30);
    test.shards.measure_load(&test.cx);
    assert_eq!(test.shards.report(&test.cx).hot_keys[&SHARD.group][0].name, b"k");
}
