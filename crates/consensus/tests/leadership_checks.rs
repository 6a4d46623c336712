//! Leadership checks for several groups at once.

use crate::cluster::membership;
use bytes::{Bytes, BytesMut};
use flotilla_consensus::{
    LeadershipChecks, ReadConfirm, ReadConfirmed, ReadToConfirm, ResolvedRead,
};
use flotilla_types::wire::Reader;
use flotilla_types::{GroupId, Instant, LogIndex, Membership, NodeId, Term};
use std::time::Duration;

fn read(group: u32, membership: &Membership) -> ReadToConfirm<'_> {
    ReadToConfirm {
        group: GroupId(group),
        term: Term(u64::from(group)),
        read_index: LogIndex(10 + u64::from(group)),
        membership,
    }
}

fn confirmed(check: u64, group: u32) -> ResolvedRead {
    ResolvedRead {
        check,
        group: GroupId(group),
        term: Term(group.into()),
        read_index: Some(LogIndex(10 + u64::from(group))),
    }
}

/// Replica `n` is on node `100 + n`.
fn node(replica: u64) -> NodeId {
    NodeId(100 + replica)
}

#[test]
fn each_node_gets_one_request_for_the_groups_it_votes_in() {
    let (all, some, alone) =
        (membership(&[1, 2, 3], &[]), membership(&[1, 3, 4], &[2]), membership(&[1], &[2]));
    let mut checks = LeadershipChecks::new(node(1));
    let mut resolved = Vec::new();
    let check = checks.begin(
        Instant::ZERO,
        [read(1, &all), read(2, &alone), read(3, &some)],
        &mut resolved,
    );
    assert_eq!(resolved, [confirmed(check, 2)], "a lone voter needs no answer");
    let both = vec![(GroupId(1), Term(1)), (GroupId(3), Term(3))];
    let expected = vec![
        (node(2), ReadConfirm { check, groups: both[..1].to_vec() }),
        (node(3), ReadConfirm { check, groups: both.clone() }),
        (node(4), ReadConfirm { check, groups: both[1..].to_vec() }),
    ];
    assert_eq!(checks.questions(check, |_| true), expected);

    // Positions count per request: the only group of n4 is the second one of n3.
    resolved.clear();
    let yes = |_, _| true;
    checks.confirm(node(4), &expected[2].1.answer(yes), &mut resolved);
    assert_eq!(resolved, [confirmed(check, 3)]);
    resolved.clear();
    checks.confirm(node(3), &expected[1].1.answer(|group, _| group == GroupId(3)), &mut resolved);
    assert_eq!(
        resolved,
        [],
        "group 3 is already confirmed, and n3 does not share the term of group 1"
    );
    checks.confirm(node(2), &expected[0].1.answer(yes), &mut resolved);
    assert_eq!((resolved, checks.in_flight(Instant::ZERO)), (vec![confirmed(check, 1)], 0));
}

#[test]
fn answer_counts_only_for_its_check() {
    let all = membership(&[1, 2, 3], &[]);
    let mut checks = LeadershipChecks::new(node(1));
    let mut resolved = Vec::new();
    let first = checks.begin(Instant::ZERO, [read(1, &all)], &mut resolved);
    let second = checks.begin(Instant::ZERO, [read(1, &all)], &mut resolved);
    let answer = |check| ReadConfirmed { check, confirmed: Bytes::from_static(&[1]) };
    checks.confirm(node(2), &answer(second), &mut resolved);
    assert_eq!(resolved, [confirmed(second, 1)]);
    checks.confirm(node(2), &answer(second), &mut resolved);
    checks.confirm(node(9), &answer(first), &mut resolved);
    checks.confirm(
        node(2),
        &ReadConfirmed { check: first, confirmed: Bytes::new() },
        &mut resolved,
    );
    checks.confirm(node(2), &answer(second + 1), &mut resolved);
    assert_eq!(
        resolved.len(),
        1,
        "answers that are repeated, empty, from other nodes or for unknown checks have no effect"
    );
    checks.confirm(node(3), &answer(first), &mut resolved);
    assert_eq!(resolved[1..], [confirmed(first, 1)]);
}

#[test]
fn group_without_a_quorum_does_not_hold_up_others() {
    let (healthy, lost) = (membership(&[1, 2, 3], &[]), membership(&[1, 4, 5], &[]));
    let (mut checks, mut resolved) = (LeadershipChecks::new(node(1)), Vec::new());
    let check = checks.begin(Instant::ZERO, [read(1, &healthy), read(2, &lost)], &mut resolved);
    assert_eq!(checks.in_flight(Instant::ZERO), 1);
    checks.confirm(
        node(2),
        &ReadConfirmed { check, confirmed: Bytes::from_static(&[1]) },
        &mut resolved,
    );
    assert_eq!((resolved, checks.in_flight(Instant::ZERO)), (vec![confirmed(check, 1)], 0));
    checks.begin(Instant::ZERO, [read(2, &lost)], &mut Vec::new());
    assert_eq!(
        [1, 50].map(|ms| checks.in_flight(Instant::ZERO + Duration::from_millis(ms))),
        [1, 0]
    );
}

#[test]
fn timeout_and_lost_leadership_end_checks() {
    let all = membership(&[1, 2, 3], &[]);
    let mut checks = LeadershipChecks::new(node(1));
    let mut resolved = Vec::new();
    let late = Instant::ZERO + Duration::from_secs(1);
    let first = checks.begin(Instant::ZERO, [read(1, &all), read(2, &all)], &mut resolved);
    let second = checks.begin(late, [read(2, &all)], &mut resolved);
    checks.drop_group(GroupId(1), &mut resolved);
    checks.expire(late, Duration::from_millis(600), &mut resolved);
    let ended: Vec<_> =
        resolved.iter().map(|read| (read.check, read.group, read.read_index)).collect();
    assert_eq!(ended, [(first, GroupId(1), None), (first, GroupId(2), None)]);
    assert_eq!(checks.in_flight(Instant::ZERO), 1);
    checks.confirm(
        node(2),
        &ReadConfirmed { check: second, confirmed: Bytes::from_static(&[1]) },
        &mut resolved,
    );
    assert_eq!(
        (resolved.last(), checks.in_flight(Instant::ZERO)),
        (Some(&confirmed(second, 2)), 0)
    );
}

#[test]
fn requests_and_answers_round_trip() {
    let request = ReadConfirm {
        check: 7,
        groups: (0..9).map(|n| (GroupId(n), Term(u64::from(n) + 1))).collect(),
    };
    let answer = request.answer(|group, term| group.0 % 2 == 0 && term.0 < 9);
    let mut out = BytesMut::new();
    request.encode(&mut out);
    answer.encode(&mut out);
    let mut reader = Reader::new(out.freeze());
    assert_eq!(ReadConfirm::decode(&mut reader), Ok(request));
    assert_eq!(ReadConfirmed::decode(&mut reader), Ok(answer.clone()));
    assert_eq!(&answer.confirmed[..], [0b0101_0101, 0], "one bit per group");
}
