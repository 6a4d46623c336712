use super::*;
use flotilla_api::redis::{Protocol, Value};
use flotilla_commands::{Answer, Caller};
use flotilla_feed::Pending;
use flotilla_node::protocol::keyspace::SlotMap;
use flotilla_types::{
    ClusterId, GroupId, NodeId, ShardId, Space, Tag, Timestamp, TransactionResult, Version,
};
use futures_util::FutureExt;
use std::cell::RefCell;
use std::future::ready;
use std::sync::Arc;

/// Gives these replies in order, each after 4 s.
struct FakeNode {
    replies: Vec<Reply>,
    requests: RefCell<Vec<Request>>,
}

impl Gateway for FakeNode {
    fn send(&self, request: Request, _: Duration) -> Pending<Reply> {
        let mut requests = self.requests.borrow_mut();
        requests.push(request);
        Box::pin(ready(self.replies[requests.len() - 1].clone()))
    }

    fn sleep_until(&self, _: Instant) -> Pending<()> {
        Box::pin(ready(()))
    }

    fn now(&self) -> Instant {
        Instant::ZERO + Duration::from_secs(4 * self.requests.borrow().len() as u64)
    }

    fn time(&self) -> Timestamp {
        unreachable!()
    }

    fn route_of(&self, _: GroupId) -> Option<NodeId> {
        unreachable!()
    }

    fn cluster(&self) -> ClusterId {
        unreachable!()
    }

    fn slots(&self) -> Arc<SlotMap> {
        unreachable!()
    }

    fn is_dropped(&self, _: ShardId) -> bool {
        unreachable!()
    }
}

fn unknown() -> Reply {
    Reply::Failed(Failure::unknown(FailureReason::Timeout, "the leader failed"))
}

fn job() -> CallReply {
    CallReply::Done(Answer { values: vec![Value::bulk("job")], ..Answer::default() })
}

fn receipt(value: Bytes) -> Reply {
    let found =
        OperationResult::Value { version: Version(1), tag: Tag::STRING, value, expires_at: None };
    Reply::Transaction(TransactionResult { succeeded: false, results: vec![found] })
}

/// Returns the result of a pop, and the calls that were sent.
fn pop(replies: Vec<Reply>) -> (Result<CallReply, Outcome>, Vec<Request>) {
    let node = FakeNode { replies, requests: RefCell::default() };
    let commands = vec![vec!["LPOP".into(), "jobs".into()]];
    let mut request = CallRequest::new(Caller::admin(), Space::DEFAULT, Protocol::Resp2, commands);
    assert!(needs_receipt(&request));
    let result = call_with_receipt(&node, &mut request, 7).now_or_never().expect("nothing waits");
    let mut calls = node.requests.take();
    calls.retain(|request| matches!(request, Request::Call(_)));
    (result.map_err(|failure| failure.outcome), calls)
}

#[test]
fn committed_pop_is_answered_from_its_receipt() {
    let (result, calls) = pop(vec![unknown(), unknown(), receipt(job().encode())]);
    assert_eq!((result, calls.len()), (Ok(job()), 1));
}

#[test]
fn cancelled_pop_is_repeated_with_a_new_receipt() {
    let (result, calls) =
        pop(vec![unknown(), unknown(), receipt(Bytes::new()), Reply::Called(job().encode())]);
    assert_eq!(result, Ok(job()));
    assert_ne!(calls[0], calls[1]);
}

#[test]
fn outcome_stays_unknown_once_the_receipt_may_have_expired() {
    for last in [unknown(), receipt(Bytes::new())] {
        let (result, calls) = pop([vec![unknown(); 7], vec![last]].concat());
        assert_eq!((result, calls.len()), (Err(Outcome::Unknown), 1));
    }
}

#[test]
fn blocking_pops_have_a_receipt_in_multi() {
    let blocking = flotilla_commands::Command::all().filter(|command| command.has_flag("blocking"));
    for command in blocking {
        let commands = vec![vec![command.name.into()]];
        let request = CallRequest::new(Caller::admin(), Space::DEFAULT, Protocol::Resp2, commands);
        assert_eq!(needs_receipt(&request), command.has_flag("write"), "{}", command.name);
    }
}

#[test]
fn only_a_move_gives_up_its_receipt_to_fit() {
    let refused = CallReply::Refused(Value::error("too large"));
    let replies = vec![Reply::Called(refused.encode()), Reply::Called(job().encode())];
    assert_eq!(pop(replies.clone()).0, Ok(refused));

    let node = FakeNode { replies, requests: RefCell::default() };
    let commands = vec![vec!["RPOPLPUSH".into(), "jobs".into(), "active".into()]];
    let mut request = CallRequest::new(Caller::admin(), Space::DEFAULT, Protocol::Resp2, commands);
    let result = call_with_receipt(&node, &mut request, 7).now_or_never();
    assert_eq!((result, request.receipt), (Some(Ok(job())), None));
}

#[test]
fn group_read_is_a_move_if_its_entries_stay_pending() {
    for (option, is_move) in [("COUNT 9", true), ("NOACK", false)] {
        let text = format!("XREADGROUP GROUP g c {option} STREAMS s >");
        let commands = vec![text.split(' ').map(|word| word.to_owned().into()).collect()];
        let request = CallRequest::new(Caller::admin(), Space::DEFAULT, Protocol::Resp2, commands);
        assert_eq!(only_moves(&request), is_move);
    }
}
