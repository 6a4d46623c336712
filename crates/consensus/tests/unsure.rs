//! A replica returns to an earlier state of its disk, also while the voters change.

use crate::cluster::{Cluster, Disk, member};
use flotilla_consensus::{ListedMembers, RaftRole};
use flotilla_types::{LogIndex, MemberStep, MembershipChange, ReplicaId, Rng, Term};
use std::collections::BTreeMap;

fn led_by_first(voters: &[u64], learners: &[u64]) -> Cluster {
    let mut cluster = Cluster::new(voters, learners);
    cluster.group(1).campaign();
    cluster.settle();
    cluster
}

fn restore(cluster: &mut Cluster, id: u64, disk: Disk) {
    cluster.add(id, disk);
    cluster.group(id).become_unsure();
}

/// Asks the replicas that are not cut off. Returns those that it still waits for.
fn ask(cluster: &mut Cluster, id: u64, listed: &ListedMembers) -> Vec<u64> {
    for other in cluster.group(id).replicas_to_ask(listed).into_keys() {
        if !cluster.cut.contains(&id) && !cluster.cut.contains(&other.0) {
            let standing = cluster.group(other.0).standing();
            cluster.group(id).note_standing(other, standing);
        }
    }
    cluster.group(id).review_answers(listed);
    cluster.group(id).awaited_replicas(listed).into_keys().map(|other| other.0).collect()
}

fn run(cluster: &mut Cluster, ticks: usize) {
    for _ in 0..ticks {
        for id in 1..=cluster.replicas.len() as u64 {
            ask(cluster, id, &ListedMembers::default());
            cluster.group(id).tick();
        }
        cluster.work();
        cluster.deliver();
        cluster.work();
    }
}

/// Only n1 has the committed value, because n2 has forgotten it.
fn with_forgotten_value() -> Cluster {
    let mut cluster = led_by_first(&[1, 2, 3], &[]);
    let old = cluster.replica(2).disk.clone();
    cluster.cut = [3].into();
    cluster.group(1).propose("v".into()).expect("n1 leads");
    cluster.settle();
    assert_eq!(cluster.replica(1).disk.values, ["v"]);
    cluster.restart(1);
    restore(&mut cluster, 2, old);
    cluster.cut.clear();
    cluster
}

fn assert_heals(cluster: &mut Cluster) {
    cluster.cut.clear();
    run(cluster, 400);
    for replica in cluster.replicas.values() {
        assert!(!replica.group.is_unsure());
        assert_eq!(replica.disk.values, ["v"]);
    }
}

#[test]
fn unsure_replica_waits_for_all_voters() {
    let mut cluster = with_forgotten_value();
    cluster.cut = [1].into();
    run(&mut cluster, 400);
    assert_eq!(cluster.leader(), None);
    assert_eq!(ask(&mut cluster, 2, &ListedMembers::default()), [1]);
    assert_heals(&mut cluster);
}

#[test]
fn candidate_must_reach_the_highest_end_in_the_answers() {
    let mut cluster = with_forgotten_value();
    assert!(ask(&mut cluster, 2, &ListedMembers::default()).is_empty());
    assert!(cluster.group(2).term() > cluster.group(1).term());
    cluster.cut = [1].into();
    run(&mut cluster, 400);
    assert_eq!(cluster.leader(), None);
    assert_heals(&mut cluster);
}

#[test]
fn voters_that_are_all_unsure_elect_the_longest_log() {
    let mut cluster = with_forgotten_value();
    cluster.group(1).become_unsure();
    cluster.group(3).become_unsure();
    assert_heals(&mut cluster);
}

#[test]
fn voter_of_a_pending_change_must_answer() {
    let mut cluster = led_by_first(&[1, 2, 3], &[4]);
    let old = cluster.replica(2).disk.clone();
    let change = MembershipChange { steps: vec![MemberStep::AddVoter(member(4))] };
    cluster.group(1).propose_membership(&change).expect("n1 leads");
    restore(&mut cluster, 2, old);
    assert_eq!(ask(&mut cluster, 2, &ListedMembers::default()), [4]);
}

#[test]
fn removed_voter_need_not_answer() {
    let mut cluster = led_by_first(&[1, 2, 3, 4], &[]);
    let old = cluster.replica(2).disk.clone();
    cluster.cut = [4].into();
    let change = MembershipChange { steps: vec![MemberStep::Remove(ReplicaId(4))] };
    cluster.group(1).propose_membership(&change).expect("n1 leads");
    cluster.settle();
    restore(&mut cluster, 2, old);
    run(&mut cluster, 400);
    assert!(!cluster.group(2).is_unsure());
}

#[test]
fn lone_voter_needs_the_current_list_of_members_and_their_answers() {
    let mut cluster = led_by_first(&[1], &[2]);
    cluster.group(1).become_unsure();
    run(&mut cluster, 100);
    assert!(cluster.group(1).is_asking());
    let listed =
        ListedMembers { members: cluster.group(1).membership().members(), is_current: true };
    cluster.cut = [2].into();
    assert_eq!(ask(&mut cluster, 1, &listed), [2]);
    cluster.cut.clear();
    assert!(ask(&mut cluster, 1, &listed).is_empty());
    run(&mut cluster, 100);
    assert_eq!(cluster.leader(), Some(1));
}

/// Promotes a learner, demotes a voter, or does both. Three to five of the replicas vote.
fn change_voters(cluster: &mut Cluster, leader: u64, rng: &mut Rng) {
    let membership = cluster.group(leader).membership().clone();
    let mut steps = Vec::new();
    if !membership.is_joint() {
        let [promoted, demoted] = [(); 2].map(|()| member(rng.between(1, 5)));
        if membership.learners.contains_key(&promoted.replica) {
            steps.push(MemberStep::AddVoter(promoted));
        }
        if membership.voters.contains_key(&demoted.replica)
            && demoted.replica.0 != leader
            && membership.voters.len() + steps.len() > 3
        {
            steps.push(MemberStep::AddLearner(demoted));
        }
    }
    // Another change may be in progress.
    let _ = cluster.group(leader).propose_membership(&MembershipChange { steps });
}

#[derive(Default)]
struct History {
    leaders: BTreeMap<Term, u64>,
    applied: BTreeMap<LogIndex, Term>,
}

impl History {
    fn check(&mut self, cluster: &Cluster, seed: u64) {
        for (id, replica) in &cluster.replicas {
            if replica.group.role() == RaftRole::Leader {
                let first = self.leaders.entry(replica.group.term()).or_insert(*id);
                assert_eq!(first, id, "seed {seed}: two leaders in one term");
            }
            let disk = &replica.disk;
            for entry in disk.entries.iter().filter(|entry| entry.index <= disk.applied) {
                let first = self.applied.entry(entry.index).or_insert(entry.term);
                assert_eq!(*first, entry.term, "seed {seed}: {} was lost", entry.index);
            }
        }
    }
}

#[test]
fn rollbacks_during_changes_of_the_voters_lose_no_committed_entry() {
    let mut rollbacks = 0;
    for seed in 0..60 {
        let mut rng = Rng::new(seed);
        let mut cluster = led_by_first(&[1, 2, 3], &[4, 5]);
        let mut history = History::default();
        let mut copies = BTreeMap::new();
        for _ in 0..200 {
            let id = rng.between(1, 5);
            let are_all_sure = cluster.replicas.values().all(|one| !one.group.is_unsure());
            match (rng.below(8), cluster.leader()) {
                (0, _) => cluster.cut = (1..=5).filter(|_| rng.chance(1, 4)).collect(),
                (1, _) => drop(copies.insert(id, cluster.replica(id).disk.clone())),
                (2, leader) if are_all_sure && copies.contains_key(&id) => {
                    restore(&mut cluster, id, copies[&id].clone());
                    cluster.cut = leader.into_iter().collect();
                    rollbacks += 1;
                }
                (3 | 4, Some(leader)) => change_voters(&mut cluster, leader, &mut rng),
                (5, Some(leader)) => drop(cluster.group(leader).propose("v".into())),
                _ => {
                    for replica in cluster.replicas.values_mut() {
                        replica.group.forget_leader();
                    }
                    cluster.group(id).campaign();
                }
            }
            run(&mut cluster, rng.between(1, 6) as usize);
            history.check(&cluster, seed);
        }
        cluster.cut.clear();
        run(&mut cluster, 500);
        history.check(&cluster, seed);
        let are_all_sure = cluster.replicas.values().all(|one| !one.group.is_unsure());
        assert!(are_all_sure && cluster.leader().is_some(), "seed {seed}:\n{}", cluster.status());
    }
    assert!(rollbacks > 200, "only {rollbacks} rollbacks");
}

#[test]
fn intact_replica_reports_a_loss_that_the_others_have_not_noticed() {
    let mut cluster = with_forgotten_value();
    cluster.restart(2);
    cluster.cut = [1].into();
    run(&mut cluster, 200);
    cluster.cut.clear();
    run(&mut cluster, 20);
    assert!(cluster.trace.contains("n1 refused: the message contradicts the committed entry"));
}
