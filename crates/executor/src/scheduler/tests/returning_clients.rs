//! The wait for the clients of a commit, together with the queue.

use super::count;
use super::node::{Rig, request};
use flotilla_api::redis::Value::Integer;
use flotilla_commands::{CallRequest, Caller};
use std::sync::Arc;

const COMMIT_MS: u64 = 2;

fn submit(rig: &mut Rig, client: u64, text: &str) -> u64 {
    let caller = Arc::new(Caller { client, ..Caller::clone(&Caller::admin()) });
    rig.submit_body(CallRequest { caller, ..request(text) }.encode())
}

fn end_commits(rig: &mut Rig) {
    rig.advance(COMMIT_MS);
    rig.step();
    rig.poll();
}

/// The clients have returned several times, and their next commit is in flight.
fn with_returning_clients(clients: u64) -> Rig {
    let mut rig = Rig::new();
    for _ in 0..4 {
        end_commits(&mut rig);
        for client in 0..clients {
            submit(&mut rig, client, "INCR a");
        }
    }
    rig.poll();
    assert_eq!(count(&rig.stats.commits), 4);
    rig
}

fn has_commit(rig: &mut Rig) -> bool {
    rig.poll();
    !rig.state().requests.is_empty()
}

#[test]
fn pass_begins_when_the_clients_are_back() {
    let mut rig = with_returning_clients(2);
    end_commits(&mut rig);
    submit(&mut rig, 0, "INCR a");
    assert!(!has_commit(&mut rig));
    assert_eq!(rig.run("INCR other"), Integer(1));
    submit(&mut rig, 1, "INCR a");
    assert!(has_commit(&mut rig));
}

#[test]
fn pass_begins_after_the_time_of_a_commit_if_the_clients_have_left() {
    let mut rig = with_returning_clients(2);
    let id = submit(&mut rig, 7, "INCR a");
    end_commits(&mut rig);
    rig.advance(COMMIT_MS - 1);
    assert!(!has_commit(&mut rig));
    rig.advance(1);
    assert_eq!(rig.value(id), Integer(9));
}

#[test]
fn lone_call_keeps_no_keys_even_if_its_client_always_returns() {
    let mut rig = with_returning_clients(1);
    end_commits(&mut rig);
    assert_eq!(rig.run("INCR a"), Integer(5));
}

#[test]
fn overdue_call_does_not_wait_for_clients() {
    let mut rig = with_returning_clients(2);
    let mut call = request("INCR a");
    call.hints.overdue_ms = 8000;
    let id = rig.submit_body(call.encode());
    end_commits(&mut rig);
    assert_eq!(rig.value(id), Integer(9));
}
