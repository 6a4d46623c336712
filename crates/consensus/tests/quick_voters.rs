//! Which nodes a leadership check asks, and when. Replica `n` is on node `100 + n`, and 1 leads.

use crate::cluster::membership;
use flotilla_consensus::{LeadershipChecks, ReadConfirm, ReadToConfirm, ResolvedRead};
use flotilla_types::{GroupId, Instant, LogIndex, Membership, NodeId, Rng, Term};
use std::collections::BTreeMap;
use std::time::Duration;

const NONE: [u64; 0] = [];

struct Leader {
    checks: LeadershipChecks,
    groups: Vec<Membership>,
    now: Instant,
    unlinked: Option<NodeId>,
    /// The requests and results of the last check.
    asked: BTreeMap<u64, ReadConfirm>,
    resolved: Vec<ResolvedRead>,
}

impl Leader {
    fn of(groups: &[&[u64]]) -> Leader {
        Leader {
            checks: LeadershipChecks::new(NodeId(101)),
            groups: groups.iter().map(|voters| membership(voters, &[])).collect(),
            now: Instant::ZERO,
            unlinked: None,
            asked: BTreeMap::new(),
            resolved: Vec::new(),
        }
    }

    /// Runs a check that these nodes answer in this order.
    fn answered_by(mut self, nodes: &[u64]) -> Leader {
        self.begin();
        assert!(self.confirm(nodes));
        self
    }

    /// Begins a check for all groups, and returns the nodes that it asks.
    fn begin(&mut self) -> Vec<u64> {
        self.asked.clear();
        self.resolved.clear();
        let reads = (0..).zip(&self.groups).map(|(group, membership)| ReadToConfirm {
            group: GroupId(group),
            term: Term(1),
            read_index: LogIndex(1),
            membership,
        });
        let check = self.checks.begin(self.now, reads, &mut self.resolved);
        let questions = self.checks.questions(check, |node| Some(node) != self.unlinked);
        self.send(questions)
    }

    /// Lets time pass, and returns the further nodes that are asked.
    fn after_ms(&mut self, ms: u64) -> Vec<u64> {
        self.now = self.now + Duration::from_millis(ms);
        let questions = self.checks.further_questions(self.now);
        self.send(questions)
    }

    fn send(&mut self, questions: Vec<(NodeId, ReadConfirm)>) -> Vec<u64> {
        let nodes = questions.iter().map(|(node, _)| node.0 - 100).collect();
        for (node, question) in questions {
            assert!(self.asked.insert(node.0 - 100, question).is_none(), "{node} is asked twice");
        }
        nodes
    }

    fn answer(&mut self, node: u64, shares_term: impl Fn(GroupId) -> bool) {
        let answer = self.asked[&node].answer(|group, _| shares_term(group));
        self.checks.confirm(NodeId(100 + node), &answer, &mut self.resolved);
    }

    /// Returns whether all groups are confirmed after the answers of these nodes.
    fn confirm(&mut self, nodes: &[u64]) -> bool {
        for node in nodes {
            self.answer(*node, |_| true);
        }
        self.resolved.len() == self.groups.len()
    }
}

#[test]
fn check_asks_the_quickest_follower_and_each_second_all() {
    let mut leader = Leader::of(&[&[1, 2, 3]]).answered_by(&[3, 2]);
    assert_eq!(leader.begin(), [3]);
    assert!(leader.confirm(&[3]));
    assert_eq!(leader.after_ms(1_000), NONE);
    assert_eq!(leader.answered_by(&[2, 3]).begin(), [2]);
}

#[test]
fn groups_share_a_follower() {
    let leader = Leader::of(&[&[1, 2, 3], &[1, 3, 4], &[1, 3, 5]]);
    assert_eq!(leader.answered_by(&[2, 4, 3, 5]).begin(), [3]);
}

#[test]
fn silent_follower_delays_one_check() {
    let mut leader = Leader::of(&[&[1, 2, 3]]).answered_by(&[2, 3]);
    assert_eq!(leader.begin(), [2]);
    assert_eq!(leader.after_ms(19), NONE);
    assert_eq!(leader.after_ms(1), [3]);
    assert!(leader.confirm(&[3]));
    for _ in 0..50 {
        leader = leader.answered_by(&[3]);
        assert_eq!(leader.after_ms(100), NONE);
    }
}

#[test]
fn late_answer_counts_but_its_node_is_not_relied_on() {
    let mut leader = Leader::of(&[&[1, 2, 3]]).answered_by(&[2]);
    leader.begin();
    leader.after_ms(20);
    assert!(leader.confirm(&[2]));
    assert_eq!(leader.begin(), [2, 3]);
}

#[test]
fn unlinked_follower_delays_no_check() {
    let mut leader = Leader::of(&[&[1, 2, 3]]).answered_by(&[2]);
    leader.unlinked = Some(NodeId(102));
    assert!(leader.begin().contains(&3));
}

#[test]
fn unsure_voter_is_replaced_at_once() {
    let mut leader = Leader::of(&[&[1, 2, 3], &[1, 2, 4]]).answered_by(&[2]);
    assert_eq!(leader.begin(), [2]);
    leader.answer(2, |group| group == GroupId(1));
    assert_eq!(leader.after_ms(0), [3]);
    assert!(leader.confirm(&[3]));
    assert_eq!(leader.begin(), [2, 3, 4]);
}

#[test]
fn five_voters_need_two_followers() {
    let mut leader = Leader::of(&[&[1, 2, 3, 4, 5]]).answered_by(&[5, 3, 2, 4]);
    assert_eq!(leader.begin(), [3, 5]);
    assert!(!leader.confirm(&[5]));
    assert_eq!(leader.after_ms(20), [2, 4]);
    assert!(leader.confirm(&[4]));
    assert_eq!(leader.begin(), [4, 5]);
}

#[test]
fn joint_configuration_needs_followers_for_both_majorities() {
    let mut leader = Leader::of(&[&[4, 5, 6]]);
    leader.groups[0].outgoing = membership(&[1, 2, 3], &[]).voters;
    let mut leader = leader.answered_by(&[2, 3, 4, 6]);
    assert_eq!(leader.begin(), [3, 4, 6]);
    assert!(!leader.confirm(&[4, 6]));
    assert!(leader.confirm(&[3]));
}

#[test]
fn group_is_confirmed_exactly_if_a_quorum_would_confirm() {
    let mut rng = Rng::new(1);
    let mut some_nodes = || Vec::from_iter((1..=7).filter(|_| !rng.next_u64().is_multiple_of(3)));
    let mut leader = Leader::of(&[&[1], &[1], &[1]]);
    for round in 0..2_000 {
        let group = &mut leader.groups[round % 3];
        *group = membership(&[some_nodes(), vec![8]].concat(), &[]);
        if round % 2 == 0 {
            group.outgoing = membership(&some_nodes(), &[]).voters;
        }
        let running = some_nodes();
        let sure = [some_nodes(), running.clone(), running.clone()];
        let mut asked = leader.begin();
        for ms in [0, 20, 200] {
            for node in asked.into_iter().filter(|node| running.contains(node)) {
                leader.answer(node, |group| sure[group.0 as usize].contains(&node));
            }
            asked = leader.after_ms(ms);
        }
        for (group, members) in leader.groups.iter().enumerate() {
            let agrees = |id| id == 1 || (running.contains(&id) && sure[group].contains(&id));
            let is_confirmed = leader.resolved.iter().any(|read| read.group.0 as usize == group);
            assert_eq!(is_confirmed, members.is_quorum(|id, _| agrees(id.0)), "round {round}");
        }
    }
}
