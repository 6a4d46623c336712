//! Calls and questions on their way between nodes. No executor runs here.

use super::driver::{key_in, quiet, run_for, send, start};
use super::{request, seconds};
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
fn question_does_not_wait_for_a_dead_node() {
    let mut world = start(quiet(3, 1));
    assert_eq!(ask(&mut world), (3, 0));
    world.kill(2, false);
    let began = world.now;
    assert_eq!(ask(&mut world), (2, 1));
    assert!(world.now.since(began) < seconds(1));
}
