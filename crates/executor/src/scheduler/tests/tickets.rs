//! The tickets and replies that commits carry, and the space for these replies.

use super::node::{Rig, key, last_value, request};
use flotilla_api::redis::Value;
use flotilla_commands::{CallReply, CallRequest};
use flotilla_protocol::call::{has_written, with_version};
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_protocol::session::KEPT_BYTES_MAX;
use flotilla_types::{GroupId, KeptReply, NodeId, Version, WriteTicket};

pub(super) fn ticket(node: u64) -> Option<WriteTicket> {
    Some(WriteTicket { node: NodeId(node), run: 0, group: GroupId(1), number: 1, done: 1 })
}

fn kept_by(rig: &mut Rig, request: &CallRequest) -> Option<KeptReply> {
    rig.submit_with(request.encode(), ticket(1));
    rig.poll();
    let commit = rig.state().requests.values().next().cloned().unwrap();
    rig.settle();
    commit.transaction()?.kept_replies().next().cloned()
}

#[test]
fn large_reply_is_kept_only_if_its_call_removes_data() {
    let mut rig = Rig::new();
    let item = "x".repeat(2 * KEPT_BYTES_MAX);
    let push = format!("EVAL redis.call([[rpush]],KEYS[1],string.rep([[x]],{})) 1 a", item.len());
    for take in ["LPOP a", "EVAL \"return redis.call('lpop', KEYS[1])\" 1 a"] {
        let read = kept_by(&mut rig, &request(&format!("{push}; LINDEX a 0")));
        let read = CallReply::decode(read.unwrap().body.unwrap()).unwrap();
        assert_eq!(last_value(Ok(read)), flotilla_commands::reply_not_kept());
        let body = kept_by(&mut rig, &request(take)).unwrap().body.unwrap();
        assert!(has_written(&body));
        assert!(last_value(Ok(CallReply::decode(body).unwrap())) == Value::bulk(&item));
    }
    assert_eq!(kept_by(&mut rig, &request("LPOP a")), None, "it is safe to repeat");
}

#[test]
fn kept_reply_has_a_place_for_the_version() {
    let call = CallRequest { is_all_or_nothing: true, ..request("RPUSH a x") };
    let kept = kept_by(&mut Rig::new(), &call).unwrap();
    assert!(kept.needs_version);
    let body = with_version(&kept.body.unwrap(), Version(7)).unwrap();
    let Ok(CallReply::Done(answer)) = CallReply::decode(body) else { panic!("no answer") };
    assert_eq!(answer.version, Some(Version(7)));
}

#[test]
fn refused_ticket_fails_only_the_calls_of_its_node() {
    let mut rig = Rig::new();
    let reason = FailureReason::TicketRefused { node: NodeId(1), done: 2 };
    rig.state().failure = Some((key("a"), Failure::not_applied(reason, "")));
    let [refused, other] =
        [1, 2].map(|node| rig.submit_with(request("INCR a").encode(), ticket(node)));
    rig.step();
    rig.state().failure = None;
    assert_eq!(rig.failure(refused).reason, reason);
    assert_eq!(rig.value(other), Value::Integer(1));
}

#[test]
fn call_takes_nothing_until_its_reply_has_space() {
    let mut rig = Rig::new();
    let item = "x".repeat(1_000);
    rig.run(&format!("RPUSH a {item}"));
    let pop = |space| CallRequest { reply_space: Some(space), ..request("LPOP a") }.encode();
    let refused = rig.submit_body(pop(999));
    rig.settle();
    let Some(Ok(CallReply::NeedsSpace(bytes))) = rig.reply(refused) else { panic!("it has run") };
    assert!(!has_written(&CallReply::NeedsSpace(bytes).encode()));
    assert_eq!(rig.value(rig.submit_body(pop(bytes))), Value::bulk(item));
}

#[test]
fn call_without_a_reader_may_remove_data_but_not_take_it() {
    for (script, runs) in [
        ("return redis.call('del', 'a')", true),
        ("return tonumber(redis.call('lpop', 'a'))", false),
        ("return {redis.call('lindex', 'a', 0), redis.call('del', 'a')}", false),
    ] {
        let mut rig = Rig::new();
        rig.run("RPUSH a 7");
        let call = request(&format!("EVAL \"{script}\" 1 a"));
        rig.submit_body(CallRequest { reply_space: Some(CallRequest::NO_READER), ..call }.encode());
        rig.settle();
        assert_eq!(rig.run("LLEN a"), Value::Integer((!runs).into()), "{script}");
    }
}
