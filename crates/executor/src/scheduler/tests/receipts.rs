//! The receipts that calls store.

use super::node::{Rig, last_value, request};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_commands::{CallReply, CallRequest, Receipt, ReceiptId};
use flotilla_gateway::Gateway;
use flotilla_types::{Mutation, Slot, Stored, Timestamp};
use std::assert_matches;

fn id(random: u128) -> ReceiptId {
    ReceiptId { random, sent_at: Timestamp(0) }
}

fn with_receipt(text: &str, id: ReceiptId) -> Bytes {
    CallRequest { receipt: Some(id.key(Slot(0))), ..request(text) }.encode()
}

fn receipt_of(rig: &mut Rig, text: &str, id: ReceiptId) -> Stored {
    rig.value(rig.submit_body(with_receipt(text, id)));
    rig.state().rows[&id.key(Slot(0))].clone()
}

#[test]
fn receipt_has_the_reply_or_prevents_the_pop() {
    let mut rig = Rig::new();
    rig.run("RPUSH a x y");
    let receipt = CallReply::decode(receipt_of(&mut rig, "LPOP a", id(1)).value).unwrap();
    assert_eq!(last_value(Ok(receipt)), Value::bulk("x"));
    let abandoned = rig.submit_body(with_receipt("LPOP a", id(2)));
    rig.poll();
    rig.state().write(&Mutation::put(id(2).key(Slot(0)), ""));
    assert_matches!(rig.value(abandoned), Value::Error(_));
    assert_eq!(rig.run("LLEN a"), Value::Integer(1));
}

#[test]
fn large_reply_is_stored_only_if_it_has_popped_items() {
    let mut rig = Rig::new();
    let item = "x".repeat(1000);
    let read = receipt_of(&mut rig, &format!("RPUSH a {item}; LINDEX a 0"), id(1)).value;
    assert_eq!(Receipt::decode(read), Receipt::Applied);
    let popped = CallReply::decode(receipt_of(&mut rig, "LPOP a", id(2)).value).unwrap();
    assert_eq!(last_value(Ok(popped)), Value::bulk(item));
}

#[test]
fn replies_to_many_writes_are_stored() {
    let mut rig = Rig::new();
    let receipt = receipt_of(&mut rig, &["HINCRBY a b 1"; 600].join(";"), id(1)).value;
    assert_eq!(last_value(Ok(CallReply::decode(receipt).unwrap())), Value::Integer(600));
}

#[test]
fn receipt_lasts_a_minute_by_the_later_of_both_clocks() {
    let mut rig = Rig::new();
    let now = rig.node.time().0;
    for (sent_at, deadline) in [(now - 1, now + 60_000), (now + 3_600_000, now + 3_660_000)] {
        let id = ReceiptId { random: 1, sent_at: Timestamp(sent_at) };
        let receipt = receipt_of(&mut rig, "RPUSH a x", id);
        assert_eq!(receipt.head.deadline, Some(Timestamp(deadline)));
    }
}
