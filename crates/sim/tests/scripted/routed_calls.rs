//! Calls and questions on their way between nodes. No executor runs here.

use super::driver::{key_in, quiet, run_for, send, start};
use super::{GROUP, leader, request, seconds};
use bytes::Bytes;
use flotilla_protocol::call::{Question, RoutedCall, Topic};
use flotilla_protocol::request::{Reply, Request};
use flotilla_sim::world::World;
use flotilla_types::{Outcome, Slots};

fn call(may_write: bool) -> Request {
    let key = Some(key_in(Slots::ALL));
    Request::Call(Box::new(RoutedCall::new(key, may_write, Bytes::new())))
}

/// The numbers of nodes that answer, and of those that do not.
fn ask(world: &mut World) -> (usize, usize) {
    let question = Question { topic: Topic::Clients, body: Bytes::from_static(b"echo") };
    let reply = request(world, 0, Request::Ask(question), seconds(5));
    let Some(Reply::Answers(answers)) = reply else { panic!("unexpected {reply:?}") };
    assert!(answers.bodies.iter().all(|(_, body)| body == "echo"));
    (answers.bodies.len(), answers.silent.len())
}

#[test]
fn unanswered_call_has_an_unknown_outcome_only_if_it_may_write() {
    let mut world = start(quiet(3, 1));
    for host in 0..3 {
        for (may_write, outcome) in [(true, Outcome::Unknown), (false, Outcome::NotApplied)] {
            let reply = send(&mut world, host, call(may_write), seconds(1));
            run_for(&mut world, seconds(2));
            let Some(Reply::Failed(failure)) = reply.take() else { panic!("no failure") };
            assert_eq!(failure.outcome, outcome);
        }
    }
}

#[test]
fn without_sessions_only_a_call_without_writes_is_sent_to_the_next_leader() {
    let mut scenario = quiet(3, 1);
    scenario.formats.max = 2;
    let mut world = start(scenario);
    let leader = leader(&world, GROUP).expect("a leader");
    let client = (leader + 1) % 3;
    let [write, read] = [true, false].map(|may| send(&mut world, client, call(may), seconds(9)));
    run_for(&mut world, seconds(1));
    world.kill(leader, false);
    run_for(&mut world, seconds(2));
    let Some(Reply::Failed(failure)) = write.take() else { panic!("no failure") };
    assert_eq!(failure.outcome, Outcome::Unknown);
    assert_eq!(read.take(), None);
}

#[test]
fn question_does_not_wait_for_a_dead_node() {
    let mut world = start(quiet(3, 1));
    assert_eq!(ask(&mut world), (3, 0));
    world.kill(2, false);
    let began = world.now;
    assert_eq!(ask(&mut world), (2, 1));
    assert!(world.now.since(began) < seconds(1));
}

#[test]
fn no_call_or_question_leaves_a_node_before_the_upgrade() {
    let mut scenario = quiet(3, 1);
    scenario.formats.max = 1;
    let mut world = start(scenario);
    assert_eq!(ask(&mut world), (1, 2));
    let Some(Reply::Failed(failure)) = request(&mut world, 0, call(true), seconds(1)) else {
        panic!("no failure")
    };
    assert_eq!(failure.outcome, Outcome::NotApplied);
    assert!(failure.detail.contains("finish-upgrade"), "{}", failure.detail);
}
