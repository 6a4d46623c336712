//! When a coordinator repeats a transaction. The tests play two shards.

use super::*;
use crate::fixtures::{at, context};
use crate::turn::event::ReplyId;
use flotilla_protocol::keyspace::SlotMap;
use flotilla_protocol::transaction::Vote;
use flotilla_types::{Key, Mutation, Operation, OperationResult, Outcome};

const ABSENT: ShardReply = ShardReply::Absent { floor: 1 };

/// The first shard prepares, and the vote of the second is lost. Then both answer once more, the
/// second one first. Returns the number of retries and the client's outcome.
fn after_lost_vote(first: ShardReply, second: ShardReply) -> (u64, Option<Outcome>) {
    let cx = Context { slots: SlotMap::even(2).into(), ..context() };
    let mut turn = Turn::default();
    let mut coordinator = Coordinator::new(1, &cx.config.memory);
    let put = |key| Operation::Write(Mutation::put(Key::new(key).expect("a key"), ""));
    let waiter = Waiter::new(ReplyTo::Local(ReplyId(1)), at(10).instant);
    coordinator.begin(waiter, Transaction::of(vec![put("a"), put("b")]), &|_| true, &cx, &mut turn);
    let task = *coordinator.attempts.keys().next().expect("the keys are in two shards");

    let prepared = Reply::Shard(ShardReply::Prepared(Vote::default()));
    let lost = Reply::Failed(Failure::unknown(FailureReason::Timeout, ""));
    for (shard, reply) in
        [(0, prepared), (1, lost), (1, Reply::Shard(second)), (0, Reply::Shard(first))]
    {
        coordinator.handle_reply(task, shard, reply, &cx, &mut turn);
        coordinator.tick(&|_| true, &cx, &mut turn);
    }
    let outcome = turn.effects.replies.pop().map(|(_, reply)| match reply {
        Reply::Failed(failure) => failure.outcome,
        other => panic!("{other:?}"),
    });
    (turn.stats.transaction_retries, outcome)
}

#[test]
fn transaction_that_all_shards_have_aborted_is_repeated() {
    assert_eq!(after_lost_vote(ABSENT, ABSENT), (1, None));
}

#[test]
fn transaction_that_may_have_committed_is_not_repeated() {
    let committed = ShardReply::Committed { succeeded: true };
    for (case, first, second) in [
        ("removal", ABSENT, ShardReply::Fenced),
        ("recovery", committed, ABSENT),
        ("removal by a recovery", ShardReply::Fenced, ABSENT),
    ] {
        assert_eq!(after_lost_vote(first, second), (0, Some(Outcome::Unknown)), "{case}");
    }
}

#[test]
fn read_asks_again_for_a_value_that_was_not_kept_and_never_lacks_it() {
    let vote =
        |result| ShardReply::Prepared(Vote { holds: true, then: vec![result], ..Vote::default() });
    let ended = ShardReply::Committed { succeeded: true };
    for (answer, succeeds) in [(vote(OperationResult::Absent), true), (ended, false)] {
        let cx = Context { slots: SlotMap::even(2).into(), ..context() };
        let mut turn = Turn::default();
        let mut coordinator = Coordinator::new(1, &cx.config.memory);
        let gets = ["a", "b"].map(|key| Operation::Get(Key::new(key).expect("a key")));
        let waiter = Waiter::new(ReplyTo::Local(ReplyId(1)), at(10).instant);
        let mut client = Client::new(waiter, Transaction::of(gets.into()), &cx);
        client.is_contended = true;
        let place = coordinator.key_queue.join(std::iter::empty());
        coordinator.start_attempt(client, place, &cx, &mut turn);
        let task = *coordinator.attempts.keys().next().expect("an attempt");
        for (shard, reply) in
            [(0, vote(OperationResult::Absent)), (1, vote(OperationResult::NotKept)), (1, answer)]
        {
            assert!(turn.effects.replies.is_empty());
            coordinator.handle_reply(task, shard, Reply::Shard(reply), &cx, &mut turn);
        }
        match turn.effects.replies.pop().expect("a reply").1 {
            Reply::Transaction(result) => assert!(succeeds && !result.lacks_values()),
            Reply::Failed(failure) => assert!(!succeeds && failure.outcome == Outcome::NotApplied),
            other => panic!("{other:?}"),
        }
    }
}
