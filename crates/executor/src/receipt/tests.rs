use super::*;
use bytes::Bytes;
use flotilla_api::redis::{Protocol, Value};
use flotilla_commands::{Answer, Caller, Command, Flags};
use flotilla_gateway::Pending;
use flotilla_protocol::keyspace::SlotMap;
use flotilla_protocol::request::{Reply, Request};
use flotilla_protocol::terms::PackedTerms;
use flotilla_types::{
    ClusterId, GroupId, NodeId, OperationResult, ShardId, Space, Tag, Timestamp, TransactionResult,
    Version,
};
use futures_util::FutureExt;
use std::cell::RefCell;
use std::future::ready;
use std::sync::Arc;

const START: Timestamp = Timestamp(1_000_000);

/// Gives these replies in order.
struct FakeNode {
    replies: Vec<Reply>,
    reply_time: Duration,
    requests: RefCell<Vec<Request>>,
}

impl FakeNode {
    fn new(replies: Vec<Reply>) -> FakeNode {
        FakeNode { replies, reply_time: Duration::from_secs(4), requests: RefCell::default() }
    }

    /// Runs commands that are separated by semicolons.
    fn run(&self, text: &'static str) -> Result<CallReply, Outcome> {
        let commands = text.split("; ").map(|line| line.split(' ').map(Bytes::from).collect());
        let mut request = CallRequest::from_words(
            Caller::admin(),
            Space::DEFAULT,
            Protocol::Resp2,
            commands.collect(),
        );
        let result = call_with_receipt(self, &mut request, 7).now_or_never();
        result.expect("nothing waits").map_err(|failure| failure.outcome)
    }
}

impl Gateway for FakeNode {
    fn send(&self, request: Request, _: PackedTerms, _: Duration) -> Pending<Reply> {
        let mut requests = self.requests.borrow_mut();
        requests.push(request);
        Box::pin(ready(self.replies[requests.len() - 1].clone()))
    }

    fn sleep_until(&self, _: Instant) -> Pending<()> {
        Box::pin(ready(()))
    }

    fn now(&self) -> Instant {
        Instant::ZERO + self.reply_time * self.requests.borrow().len() as u32
    }

    fn time(&self) -> Timestamp {
        START
    }

    fn route_of(&self, _: GroupId) -> Option<NodeId> {
        unreachable!()
    }

    fn cluster(&self) -> ClusterId {
        unreachable!()
    }

    fn slots(&self) -> Arc<SlotMap> {
        SlotMap::even(1).into()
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

fn found(receipt: Receipt, expires_at: Timestamp) -> Reply {
    let (value, expires_at) = (receipt.encode(), Some(expires_at));
    let found = OperationResult::Value { version: Version(1), tag: Tag::STRING, value, expires_at };
    Reply::Transaction(TransactionResult { succeeded: false, results: vec![found] })
}

/// The shard's clock is this far beyond the start of the call.
fn cancelled_after(ms: u64) -> Reply {
    found(Receipt::Cancelled, Ttl::For(CANCELLATION_TIME).deadline(Timestamp(START.0 + ms)))
}

/// Also returns the calls that were sent.
fn run(text: &'static str, replies: Vec<Reply>) -> (Result<CallReply, Outcome>, Vec<Request>) {
    let node = FakeNode::new(replies);
    let result = node.run(text);
    let mut calls = node.requests.take();
    calls.retain(|request| matches!(request, Request::Call(_)));
    (result, calls)
}

fn pop(replies: Vec<Reply>) -> (Result<CallReply, Outcome>, Vec<Request>) {
    run("LPOP jobs", replies)
}

#[test]
fn committed_pop_is_answered_from_its_receipt() {
    let (result, calls) =
        pop(vec![unknown(), unknown(), found(Receipt::Reply(job().encode()), START)]);
    assert_eq!((result, calls.len()), (Ok(job()), 1));
}

#[test]
fn cancelled_call_is_repeated_with_a_new_receipt() {
    let replies =
        vec![unknown(), unknown(), cancelled_after(59_999), Reply::Called(job().encode())];
    let (result, calls) = run("HINCRBY a b 1", replies);
    assert_eq!(result, Ok(job()));
    assert_ne!(calls[0], calls[1]);
}

#[test]
fn call_leaves_few_cancellations_and_they_outlast_a_long_suspension() {
    let replies = vec![[unknown(), cancelled_after(0)]; 20].concat();
    let node = FakeNode { reply_time: Duration::ZERO, ..FakeNode::new(replies) };
    assert_eq!(node.run("HINCRBY a b 1"), Err(Outcome::NotApplied));
    let requests = node.requests.take();
    assert_eq!(requests.len(), 2 * ATTEMPTS_MAX);
    let Request::Transaction(cancellation) = &requests[1] else { panic!("{requests:?}") };
    let Operation::Write(mutation) = &cancellation.then[0] else { panic!("{cancellation:?}") };
    let gets = cancellation.operations().filter(|operation| operation.is_get());
    assert_eq!(gets.count(), 1, "only a single get can return a receipt of any size");
    let year = Ttl::For(Duration::from_secs(365 * 86_400));
    assert_eq!(mutation.change, Change::Put { value: Bytes::new(), ttl: Some(year) });
}

#[test]
fn outcome_stays_unknown_if_the_shard_does_not_return() {
    let (result, calls) = pop(vec![unknown(); 8]);
    assert_eq!((result, calls.len()), (Err(Outcome::Unknown), 1));
}

#[test]
fn call_is_not_repeated_if_a_jump_of_the_clocks_may_have_expired_its_receipt() {
    for text in ["HINCRBY a b 1", "LPOP jobs; HINCRBY a b 1", "LPOP jobs; EVAL script 0"] {
        let (result, calls) = run(text, vec![unknown(), cancelled_after(60_000)]);
        assert_eq!((result, calls.len()), (Err(Outcome::Unknown), 1), "{text}");
    }
}

#[test]
fn pop_is_repeated_in_a_shard_that_is_ahead() {
    let replies = vec![unknown(), cancelled_after(180_000), Reply::Called(job().encode())];
    assert_eq!(run("LPOP jobs; LLEN jobs", replies).0, Ok(job()));
    let late = [vec![unknown(); 7], vec![cancelled_after(180_000)]].concat();
    assert_eq!(pop(late).0, Err(Outcome::Unknown));
}

#[test]
fn call_whose_reply_was_not_stored_is_not_repeated() {
    let (result, calls) = run("HSET a b c", vec![unknown(), found(Receipt::Applied, START)]);
    assert_eq!((result, calls.len()), (Err(Outcome::Unknown), 1));
}

#[test]
fn script_without_a_declared_key_has_no_receipt() {
    // Reading a receipt would need a second reply.
    assert_eq!(run("EVAL script 0", vec![unknown()]).0, Err(Outcome::Unknown));
}

#[test]
fn blocking_pops_have_a_receipt_in_multi() {
    let blocking = Command::all().filter(|command| command.has(Flags::BLOCKING));
    for command in blocking {
        let mut forms = (1..8).map(|count| vec![Bytes::from(command.name); count]);
        let commands = vec![forms.find(|words| Command::find(words).is_ok()).unwrap()];
        let request =
            CallRequest::from_words(Caller::admin(), Space::DEFAULT, Protocol::Resp2, commands);
        assert_eq!(request.takes_items(), command.has(Flags::WRITE), "{}", command.name);
    }
}

#[test]
fn only_a_move_gives_up_its_receipt_to_fit() {
    let refused = CallReply::Refused(Value::error("too large"));
    let replies = vec![Reply::Called(refused.encode()), Reply::Called(job().encode())];
    assert_eq!(pop(replies.clone()).0, Ok(refused));

    let node = FakeNode::new(replies);
    let commands = vec![vec!["RPOPLPUSH".into(), "jobs".into(), "active".into()]];
    let mut request =
        CallRequest::from_words(Caller::admin(), Space::DEFAULT, Protocol::Resp2, commands);
    let result = call_with_receipt(&node, &mut request, 7).now_or_never();
    assert_eq!((result, request.receipt), (Some(Ok(job())), None));
}

#[test]
fn group_read_is_a_move_if_its_entries_stay_pending() {
    for (option, is_move) in [("COUNT 9", true), ("NOACK", false)] {
        let text = format!("XREADGROUP GROUP g c {option} STREAMS s >");
        let commands = vec![text.split(' ').map(|word| word.to_owned().into()).collect()];
        let request =
            CallRequest::from_words(Caller::admin(), Space::DEFAULT, Protocol::Resp2, commands);
        assert_eq!(only_moves(&request), is_move);
    }
}
