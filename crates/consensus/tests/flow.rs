//! Flow control, and when a follower has caught up.

use crate::cluster::{Cluster, Disk, ELECTION_TICKS_MIN, START, member, membership};
use bytes::Bytes;
use flotilla_consensus::{Group, GroupConfig, Message, Restored};
use flotilla_types::wire::Reader;
use flotilla_types::{MemberStep, MembershipChange, ReplicaId, Rng};

const MIB: usize = 1 << 20;

fn three_voters() -> Cluster {
    let mut cluster = Cluster::new(&[1, 2, 3], &[]);
    cluster.group(1).campaign();
    cluster.settle();
    cluster
}

/// Proposes `count` entries of `bytes` bytes to n1.
fn propose(cluster: &mut Cluster, bytes: usize, count: usize) {
    for _ in 0..count {
        cluster.group(1).propose(Bytes::from(vec![b'x'; bytes])).expect("n1 is the leader");
    }
    cluster.work();
}

/// Bytes of entries in each append to n2 in flight.
fn appends(cluster: &Cluster) -> Vec<usize> {
    let to_follower = cluster.network.iter().filter(|(_, to, _)| *to == 2);
    let messages = to_follower.map(|(_, _, bytes)| {
        Message::decode(&mut Reader::new(bytes.clone())).expect("a valid message")
    });
    messages
        .filter(|message| message.entry_count() > 0)
        .map(|message| message.entries_bytes())
        .collect()
}

#[test]
fn bytes_in_flight_to_a_follower_are_limited() {
    let mut cluster = three_voters();
    propose(&mut cluster, MIB / 2, 40);
    assert_eq!(
        appends(&cluster).iter().sum::<usize>(),
        7 * MIB / 2,
        "the next one would exceed 4 MiB"
    );
    cluster.settle();
    assert_eq!(
        cluster.replicas[&2].group.last_index(),
        cluster.replicas[&1].group.last_index(),
        "the rest follows after the answers"
    );
}

#[test]
fn reminders_of_a_dropped_append_make_the_leader_resend_it_once() {
    let mut cluster = three_voters();
    propose(&mut cluster, 6 * MIB, 1);
    // The leader replicates at first, and probes from then on.
    for _ in 0..3 {
        let sent = cluster.network.drain(..).find(|(_, to, _)| *to == 2).expect("an append");
        let append = Message::decode(&mut Reader::new(sent.2)).expect("a valid message");
        for reminder in append.into_reminders() {
            cluster.group(2).step(reminder).expect("a valid message");
        }
        cluster.work();
        cluster.deliver();
        cluster.work();
        assert_eq!(appends(&cluster), [6 * MIB]);
    }
}

#[test]
fn followers_learn_the_commit_of_a_large_entry_without_a_heartbeat() {
    let mut cluster = three_voters();
    propose(&mut cluster, 6 * MIB, 1);
    cluster.settle();
    let last = cluster.group(1).last_index();
    assert_eq!([2, 3].map(|id| cluster.group(id).commit()), [last; 2]);
}

#[test]
fn entry_above_the_limit_is_sent_alone() {
    let mut cluster = three_voters();
    propose(&mut cluster, 6 * MIB, 3);
    assert_eq!(appends(&cluster), [6 * MIB]);
    cluster.deliver();
    cluster.work();
    cluster.deliver();
    cluster.work();
    assert_eq!(appends(&cluster), [6 * MIB], "the second one");
}

#[test]
fn limit_applies_while_a_follower_catches_up() {
    let mut cluster = three_voters();
    cluster.cut.insert(2);
    for _ in 0..20 {
        propose(&mut cluster, MIB, 1);
        cluster.settle();
    }
    cluster.cut.clear();
    cluster.group(1).report_unreachable(ReplicaId(2));
    let timeout = ELECTION_TICKS_MIN;
    let mut bytes_max = 0;
    for _ in 0..4 * timeout {
        cluster.group(1).tick();
        cluster.work();
        while !cluster.network.is_empty() {
            bytes_max = bytes_max.max(appends(&cluster).iter().sum());
            cluster.deliver();
            cluster.work();
        }
    }
    assert_eq!(bytes_max, 3 * MIB, "with its overhead a fourth entry would exceed 4 MiB");
    assert_eq!(cluster.replicas[&2].group.last_index(), cluster.replicas[&1].group.last_index());
}

#[test]
fn heartbeats_that_overtake_a_probe_do_not_repeat_the_whole_backlog() {
    let mut cluster = three_voters();
    cluster.cut.insert(2);
    propose(&mut cluster, 200, 500);
    cluster.settle();
    cluster.cut.clear();
    cluster.group(1).report_unreachable(ReplicaId(2));
    let mut sent = Vec::new();
    for _ in 0..2 * ELECTION_TICKS_MIN {
        cluster.group(1).tick();
        cluster.work();
        for _ in 0..2 {
            cluster.deliver();
            cluster.work();
        }
        sent.extend(appends(&cluster));
        cluster.network.clear();
    }
    assert!(sent.len() > 1 && sent.iter().sum::<usize>() < 200 * 500, "{sent:?}");
}

#[test]
fn lost_appends_are_resent_after_an_election_timeout() {
    let mut cluster = three_voters();
    propose(&mut cluster, MIB, 8);
    cluster.network.retain(|(_, to, _)| *to != 2);
    cluster.settle();
    let timeout = ELECTION_TICKS_MIN;
    let mut sent = Vec::new();
    for _ in 0..2 * timeout {
        cluster.replicas.values_mut().for_each(|replica| replica.group.tick());
        cluster.work();
        cluster.deliver();
        cluster.work();
        sent.extend(appends(&cluster));
        // A follower that drops appends still answers heartbeats.
        cluster.network.retain(|(_, to, bytes)| *to != 2 || bytes[0] != 1);
    }
    assert!((1..=2).contains(&sent.len()), "{sent:?}");
    for _ in 0..2 * timeout {
        cluster.replicas.values_mut().for_each(|replica| replica.group.tick());
        cluster.settle();
    }
    assert_eq!(cluster.replicas[&2].group.last_index(), cluster.replicas[&1].group.last_index());
    assert_eq!(cluster.leader(), Some(1), "no other replica campaigned");
}

#[test]
fn size_of_messages_and_readies_is_limited() {
    let mut cluster = three_voters();
    let config = GroupConfig::default();
    propose(&mut cluster, 10, config.inflight_messages_max + 10);
    assert_eq!(appends(&cluster).len(), config.inflight_messages_max);
    cluster.settle();

    cluster.group(1).report_unreachable(ReplicaId(2));
    propose(&mut cluster, 100 << 10, 5);
    cluster.deliver();
    cluster.work();
    cluster.deliver();
    cluster.work();
    assert!(
        appends(&cluster).iter().all(|bytes| *bytes == 200 << 10),
        "two entries fit into 256 KiB: {:?}",
        appends(&cluster)
    );

    let restored = Restored {
        membership: membership(&[1], &[]),
        start: START,
        applied: START.0,
        ..Restored::default()
    };
    let config =
        GroupConfig { replica: ReplicaId(1), committed_bytes_per_ready_max: MIB as u64, ..config };
    let mut alone = Group::new(config, restored, Rng::new(1)).expect("a new group");
    alone.campaign();
    for _ in 0..4 {
        alone.propose(Bytes::from(vec![0; MIB / 2 - 100])).expect("it is the leader");
    }
    let ready = alone.take_ready().expect("entries to write");
    alone.on_persisted(ready.number);
    let committed: Vec<usize> =
        std::iter::from_fn(|| alone.take_ready()).map(|ready| ready.committed.len()).collect();
    assert_eq!(committed, [3, 2], "the first entry is empty");
}

#[test]
fn learner_has_caught_up_when_it_lacks_few_entries_after_its_snapshot() {
    let mut cluster = Cluster::new(&[1], &[]);
    cluster.add(2, Disk::default());
    cluster.group(1).campaign();
    cluster.settle();
    let change = MembershipChange { steps: vec![MemberStep::AddLearner(member(2))] };
    cluster.group(1).propose_membership(&change).expect("n1 is the leader");
    let caught_up = |cluster: &Cluster| cluster.replicas[&1].group.is_caught_up(ReplicaId(2));
    while cluster.replicas[&2].group.last_index() == Disk::default().applied {
        cluster.work();
        assert!(!caught_up(&cluster), "it has no snapshot yet");
        cluster.deliver();
    }
    cluster.settle();
    assert!(caught_up(&cluster), "it has all entries");

    let mut lacks = |bytes: usize, count: usize| {
        cluster.cut.insert(2);
        (0..count).for_each(|_| propose(&mut cluster, bytes, 1));
        cluster.settle();
        let before = caught_up(&cluster);
        cluster.cut.clear();
        for _ in 0..2 * ELECTION_TICKS_MIN {
            cluster.group(1).tick();
            cluster.settle();
        }
        assert!(caught_up(&cluster), "it has got the remaining entries");
        before
    };
    assert!(lacks(10, 1) && lacks(10, 900) && lacks(MIB, 3) && lacks(4 * MIB, 2));
    assert!(!lacks(10, 1_000), "1,000 entries");
    assert!(!lacks(MIB, 4), "4 MiB");
}

/// The rejection arrives after n2 has acknowledged the rejected index, while n1 probes there.
#[test]
fn late_rejection_does_not_resend_acknowledged_entries() {
    let mut cluster = three_voters();
    propose(&mut cluster, 10, 1);
    let first = std::mem::take(&mut cluster.network);
    propose(&mut cluster, 200, 1);
    cluster.deliver();
    cluster.work();
    let rejections = std::mem::replace(&mut cluster.network, first);
    cluster.deliver();
    cluster.work();
    cluster.deliver();
    cluster.work();
    cluster.group(1).report_unreachable(ReplicaId(2));

    cluster.network = rejections;
    cluster.deliver();
    propose(&mut cluster, 3_000, 1);
    assert_eq!(appends(&cluster), [3_200], "n2 has acknowledged the entry of 10 bytes");
    cluster.settle();
    assert_eq!(cluster.replicas[&2].group.end(), cluster.replicas[&1].group.end());
}
