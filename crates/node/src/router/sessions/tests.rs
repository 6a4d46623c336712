//! The sessions of a node alone. The tests play the shard.

use super::*;
use crate::fixtures::{SHARD, at, context};
use crate::turn::event::ReplyId;
use bytes::{Bytes, BytesMut};
use flotilla_protocol::call::RoutedCall;
use flotilla_protocol::recipient::{ClientState, Presence, Recipient};
use flotilla_protocol::session::SessionStep;
use flotilla_protocol::terms::Terms;
use flotilla_protocol::transaction::{Part, Prepare, TransactionId};
use flotilla_types::{Key, Mutation, NodeId, Operation, Transaction};
use std::assert_matches;

struct TestSessions {
    sessions: Sessions,
    cx: Context,
    turn: Turn,
}

impl TestSessions {
    /// With a call whose reply was lost, and the number of its ticket.
    fn in_doubt(may_take_items: bool) -> (TestSessions, u64) {
        let mut test =
            TestSessions { sessions: Sessions::new(1), cx: context(), turn: Turn::default() };
        let number = test.call(may_take_items, Reply::Failed(Failure::leader_changed()));
        (test, number)
    }

    fn call(&mut self, may_take_items: bool, reply: Reply) -> u64 {
        let call = RoutedCall::new(Key::new("k").ok(), true, Bytes::new());
        let terms = Terms { may_take_items, ..Terms::default() };
        self.send_with(terms, &Request::Call(call.into()), 10, reply)
    }

    fn send(&mut self, request: &Request, expires: u64, reply: Reply) -> u64 {
        self.send_with(Terms::default(), request, expires, reply)
    }

    fn send_with(&mut self, terms: Terms, request: &Request, expires: u64, reply: Reply) -> u64 {
        let mut client = Waiter::new(ReplyTo::Local(ReplyId(1)), at(expires).instant);
        client.terms = terms.into();
        let waiter = self.sessions.begin(client, request, &self.cx);
        let number = waiter.ticket.expect("it may write").number;
        self.sessions.handle_reply(SHARD.group, number, reply, &self.cx, &mut self.turn);
        number
    }

    fn tick(&mut self, seconds: u64) -> Option<SessionStep> {
        self.cx.now = at(seconds);
        self.sessions.tick(&self.cx, &mut self.turn);
        match &self.turn.follow_ups.pop()? {
            FollowUp::Send { request: Request::WriteShard(_, step), .. }
                if let ShardWrite::Session(step) = &**step =>
            {
                Some(step.clone())
            }
            _ => panic!("a tick sends only steps here"),
        }
    }

    fn answer_step(&mut self, recoveries: u64, attempts: Vec<(u64, Settlement)>) {
        let reply = Reply::Shard(ShardReply::Settled(Settled { recoveries, attempts }));
        self.sessions.handle_step_reply(SHARD.group, reply, &self.cx, &mut self.turn);
    }

    fn reply(&mut self) -> Option<Reply> {
        self.turn.effects.replies.pop().map(|(_, reply)| reply)
    }
}

#[test]
fn write_is_sent_again_only_if_it_cannot_have_taken_effect() {
    let mut kept = BytesMut::new();
    Reply::Absent.encode(&mut kept);
    let forgotten = Some(Reply::Failed(Failure::result_forgotten()));
    for (recoveries, settlement, expected) in [
        (0, Settlement::Applied(kept.freeze()), Some(Reply::Absent)),
        (0, Settlement::AppliedWithoutReply, Some(Reply::Failed(Failure::reply_not_kept()))),
        (0, Settlement::Forgotten, forgotten.clone()),
        (1, Settlement::Cancelled, forgotten),
        (0, Settlement::Cancelled, None),
    ] {
        let (mut test, number) = TestSessions::in_doubt(false);
        assert_matches!(test.tick(1), Some(SessionStep::Settle { .. }));
        test.answer_step(recoveries, vec![(number, settlement)]);
        assert_eq!(test.reply(), expected);
        assert_eq!(test.turn.stats.writes_resent, u64::from(expected.is_none()));
    }
}

#[test]
fn large_replies_do_not_keep_an_attempt_from_being_settled() {
    let (mut test, _) = TestSessions::in_doubt(false);
    for is_settle in [true, false, true, false] {
        test.call(false, Reply::Called(vec![0; 300_000].into()));
        let step = test.tick(1).expect("both kinds are needed");
        assert_eq!(matches!(step, SessionStep::Settle { .. }), is_settle);
        test.answer_step(0, Vec::new());
    }
}

#[test]
fn cancellation_does_not_wait_for_the_step_in_flight() {
    let (mut test, _) = TestSessions::in_doubt(false);
    let presence = Arc::<Presence>::default();
    let mut client = Waiter::new(ReplyTo::Local(ReplyId(2)), at(10).instant);
    client.recipient = Some(Recipient::Client(Arc::clone(&presence)));
    let put = Request::Write(Mutation::put(Key::new("k").unwrap(), "v"));
    let ticket = test.sessions.begin(client, &put, &test.cx).ticket.expect("it writes");
    assert_matches!(test.tick(1), Some(SessionStep::Settle { .. }));
    presence.advance_to(ClientState::TimedOut);
    let Some(SessionStep::Settle { numbers, .. }) = test.tick(1) else { panic!("it waits") };
    assert_eq!(numbers, [ticket.number]);
    assert_eq!(test.tick(2), None);
}

#[test]
fn only_a_pop_waits_for_its_outcome_beyond_its_deadline() {
    for (may_take_items, seconds) in [(false, 10), (true, 30)] {
        let (mut test, _) = TestSessions::in_doubt(may_take_items);
        test.tick(seconds - 1);
        assert_eq!(test.reply(), None);
        test.tick(seconds);
        assert_eq!(test.reply(), Some(Reply::Failed(Failure::leader_changed())));
    }
}

/// A prepare expires a tenth before its transaction, and its shard may elect a leader just then.
#[test]
fn lost_vote_is_recovered_until_the_deadline_of_its_transaction() {
    let put = Operation::Write(Mutation::put(Key::new("k").unwrap(), "v"));
    let prepare = Prepare {
        id: TransactionId { coordinator: NodeId(1), run: 1, number: 1 },
        participants: vec![SHARD.group],
        part: Part { transaction: Transaction::of(vec![put]), ..Part::default() },
        unused: false,
    };
    let request = Request::WriteShard(SHARD.group, Arc::new(ShardWrite::Prepare(prepare)));
    let lost = Reply::Failed(Failure::leader_changed());
    let mut kept = BytesMut::new();
    Reply::Absent.encode(&mut kept);
    for (elected_at, expected) in [(19, Reply::Absent), (20, lost.clone())] {
        let mut test =
            TestSessions { sessions: Sessions::new(1), cx: context(), turn: Turn::default() };
        let number = test.send(&request, 18, lost.clone());
        test.tick(elected_at);
        test.answer_step(0, vec![(number, Settlement::Applied(kept.clone().freeze()))]);
        assert_eq!(test.reply(), Some(expected));
    }
}
