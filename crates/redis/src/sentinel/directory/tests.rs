use super::*;
use std::collections::BTreeSet;

const STEP: Duration = Duration::from_millis(100);

/// Sentinels whose node ids are their positions.
struct Network {
    directories: Vec<Directory>,
    broken_links: BTreeSet<[u64; 2]>,
    frozen: Option<u64>,
    avoided: Vec<NodeId>,
    ranks: IdMap<NodeId, usize>,
    is_compact: bool,
    spread_wait: Option<Duration>,
    now: Instant,
}

fn started(node: u64) -> Directory {
    Directory::new(Announcement {
        node: NodeId(node),
        master_name: "m".to_owned(),
        sentinel_address: format!("n{node}:26379"),
        redis_address: format!("n{node}:6379"),
        is_serving: false,
        referrals: Vec::new(),
        connections: None,
        choices: IdMap::new(),
    })
}

impl Network {
    /// Each bucket has asked the last Sentinel.
    fn new(size: u64) -> Network {
        let directories = (0..size).map(started).collect();
        let mut network = Network {
            directories,
            broken_links: [].into(),
            frozen: None,
            avoided: Vec::new(),
            ranks: IdMap::new(),
            is_compact: false,
            spread_wait: None,
            now: Instant::ZERO,
        };
        network.run(20);
        network.ask(size - 1);
        network.run(1);
        network
    }

    fn is_linked(&self, link: [u64; 2]) -> bool {
        let [a, b] = link;
        let is_broken = self.broken_links.contains(&[a.min(b), a.max(b)]);
        !is_broken && self.frozen.is_none_or(|frozen| !link.contains(&frozen))
    }

    fn run(&mut self, steps: usize) {
        let size = self.directories.len() as u64;
        let running: Vec<u64> = (0..size).filter(|node| self.frozen != Some(*node)).collect();
        for _ in 0..steps {
            self.now = self.now + STEP;
            for &node in &running {
                let others = (0..size).filter(|other| *other != node).map(NodeId);
                let (linked, unreachable): (Vec<_>, Vec<_>) =
                    others.clone().partition(|other| self.is_linked([node, other.0]));
                let seen = Observation {
                    has_late_links: false,
                    avoided: self.avoided.clone(),
                    ranks: self.ranks.clone(),
                    is_compact: self.is_compact,
                    spread_wait: self.spread_wait,
                    other_members: others.collect(),
                    is_losing_contact: false,
                    is_cut_off: linked.len() < unreachable.len(),
                    unreachable,
                    is_ready: true,
                    is_active: true,
                };
                self.directories[node as usize].handle_observation(&seen, self.now);
                for other in linked {
                    let announcement = self.directories[node as usize].own().clone();
                    self.directories[other.0 as usize].handle_announcement(announcement, self.now);
                }
            }
        }
    }

    /// The node of each bucket. Empty if the Sentinel names none.
    fn ask(&mut self, sentinel: u64) -> Vec<u64> {
        let directory = &mut self.directories[sentinel as usize];
        let node_of = |bucket| {
            directory.assign(bucket);
            Some(directory.master_of(bucket, self.now)?.choice.node.0)
        };
        (0..BUCKETS as u8).map(Bucket).filter_map(node_of).collect()
    }

    fn assert_all_answer(&mut self, expected: &[u64]) {
        for sentinel in 0..self.directories.len() as u64 {
            assert_eq!(self.ask(sentinel), expected, "Sentinel {sentinel}");
        }
    }
}

#[test]
fn clients_are_spread_and_all_sentinels_agree() {
    for size in [1, 3, 5] {
        let mut network = Network::new(size);
        let nodes = network.ask(0);
        network.assert_all_answer(&nodes);
        let clients = (0..=255).map(|host| nodes[bucket_of([10, 0, 0, host].into()).0 as usize]);
        for node in 0..size {
            let count = clients.clone().filter(|chosen| *chosen == node).count() as u64;
            assert!(count > 256 / size / 3, "node {node} of {size} has {count} clients");
        }
    }
}

#[test]
fn preferred_node_claims_buckets_only_while_it_reaches_all_members() {
    let mut network = Network::new(3);
    network.ranks = [(NodeId(0), 0), (NodeId(1), 1)].into();
    network.run(210);
    network.assert_all_answer(&[0; 64]);
    network.broken_links.insert([0, 2]);
    network.run(300);
    network.assert_all_answer(&[1; 64]);
    network.broken_links.clear();
    network.run(190);
    network.assert_all_answer(&[1; 64]);
    network.run(20);
    network.assert_all_answer(&[0; 64]);
}

impl Network {
    /// Node 0 is the chosen one, and has all buckets.
    fn compact() -> Network {
        let mut network = Network::new(3);
        network.is_compact = true;
        network.ranks = (0..3).map(|node| (NodeId(node), node as usize)).collect();
        network.run(210);
        network.assert_all_answer(&[0; 64]);
        network
    }

    /// Runs for a minute, while each node allows 1,000 connections. Returns the final connections
    /// of each node, and the number of times that a bucket has moved.
    fn run_with_clients(&mut self, clients_of: impl Fn(usize) -> u64) -> ([u64; 3], usize) {
        let mut nodes = self.ask(0);
        let mut open = [0; 3];
        let mut moves = 0;
        for _ in 0..600 {
            open = [0; 3];
            for (bucket, node) in nodes.iter().enumerate() {
                open[*node as usize] += clients_of(bucket);
            }
            for (directory, open) in self.directories.iter_mut().zip(open) {
                directory.connections = Connections { open, max: 1_000 };
            }
            self.run(1);
            let before = std::mem::replace(&mut nodes, self.ask(0));
            moves += before.iter().zip(&nodes).filter(|(old, new)| old != new).count();
        }
        self.assert_all_answer(&nodes);
        (open, moves)
    }
}

#[test]
fn chosen_node_has_all_clients_only_while_they_fit() {
    let mut network = Network::compact();
    assert_eq!(network.run_with_clients(|_| 11), ([704, 0, 0], 0));
    let (open, moves) = network.run_with_clients(|_| 12);
    assert!(open.iter().all(|count| (100..400).contains(count)) && moves < 64, "{open:?} {moves}");
    assert_eq!(network.run_with_clients(|_| 24).1, 0);
    assert_eq!(network.run_with_clients(|_| 8).1, 0, "they would fit, but without a margin");
    assert_eq!(network.run_with_clients(|_| 7).0, [448, 0, 0]);
}

#[test]
fn clients_spread_with_the_cluster_unless_their_node_is_preferred() {
    for is_preferred in [false, true] {
        let mut network = Network::compact();
        (network.is_compact, network.spread_wait) = (false, Some(Duration::from_secs(90)));
        network.ranks.retain(|node, _| is_preferred && node.0 == 0);
        assert_eq!(network.run_with_clients(|_| 1), ([64, 0, 0], 0));
        network.run_with_clients(|_| 1);
        let expected = if is_preferred { vec![0; 64] } else { Network::new(3).ask(0) };
        network.assert_all_answer(&expected);
    }
}

#[test]
fn clients_stay_during_a_replacement_while_they_fit() {
    let mut network = Network::compact();
    network.is_compact = false;
    network.ranks.clear();
    for wait in [Some(Duration::from_secs(90)), None].repeat(2) {
        network.spread_wait = wait;
        assert_eq!(network.run_with_clients(|_| 11), ([704, 0, 0], 0));
    }
    assert!(network.run_with_clients(|_| 12).0[0] < 400);
}

#[test]
fn bucket_that_crowds_any_node_moves_at_most_once() {
    for large in 0..6 {
        let clients_of = |bucket| if bucket == large { 900 } else { 0 };
        let mut network = Network::compact();
        network.run_with_clients(clients_of);
        assert_eq!(network.run_with_clients(clients_of).1, 0);
    }
}

#[test]
fn forms_of_one_address_share_a_bucket() {
    let forms = ["127.0.0.1", "::ffff:127.0.0.1", "::1"];
    let buckets = forms.map(|form| bucket_of(form.parse().expect("an address")));
    assert_eq!(buckets, [buckets[0]; 3]);
}

#[test]
fn only_the_clients_of_a_failed_node_move_and_they_do_not_return() {
    for restarts in [false, true] {
        let mut network = Network::new(5);
        let before = network.ask(1);
        network.frozen = Some(0);
        network.run(20);
        let after = network.ask(1);
        assert!(before.iter().zip(&after).all(|(old, new)| (*old == 0) == (old != new)));
        if restarts {
            network.directories[0] = started(0);
        }
        network.frozen = None;
        for _ in 0..20 {
            let answers = network.ask(0);
            assert!(answers.is_empty() || answers == after, "it gives no outdated answer");
            network.run(1);
        }
        network.assert_all_answer(&after);
    }
}

#[test]
fn minority_names_no_node_and_its_choices_lose_afterwards() {
    let mut network = Network::new(5);
    network.broken_links = [[0, 3], [0, 4], [1, 3], [1, 4], [2, 3], [2, 4]].into();
    // The minority notices one of its broken links before the others.
    network.directories[4].peers.remove(&NodeId(0));
    network.directories[4].revise_choices();
    network.run(5);
    assert!(network.ask(3).is_empty() && network.ask(4).is_empty());
    let majority = network.ask(0);
    assert_eq!(BTreeSet::from_iter(majority.clone()), [0, 1, 2].into());
    network.broken_links.clear();
    network.run(20);
    network.assert_all_answer(&majority);
}

#[test]
fn one_broken_link_does_not_send_clients_back_and_forth() {
    let mut network = Network::new(3);
    network.broken_links.insert([0, 1]);
    network.run(5);
    let choices = |network: &Network| -> Vec<_> {
        network.directories.iter().map(|directory| directory.own.choices.clone()).collect()
    };
    let settled = choices(&network);
    network.run(50);
    assert_eq!(choices(&network), settled);
    network.broken_links.clear();
    network.run(5);
    let nodes = network.ask(2);
    network.assert_all_answer(&nodes);
}

#[test]
fn sentinel_with_another_master_name_is_ignored() {
    let mut network = Network::new(3);
    network.directories[0].own.master_name = "other".to_owned();
    network.run(2);
    assert_eq!(network.ask(0), [0; BUCKETS as usize]);
    assert_eq!(BTreeSet::from_iter(network.ask(1)), [1, 2].into());
}

#[test]
fn node_disconnects_clients_only_if_one_has_used_a_sentinel() {
    let mut network = Network::new(3);
    network.directories = (0..3).map(started).collect();
    for was_asked in [false, true] {
        network.run(20);
        network.broken_links = [[0, 1], [0, 2]].into();
        network.run(5);
        assert_eq!(network.directories[0].strands_clients(), was_asked);
        network.broken_links.clear();
        network.ask(1);
    }
}

#[test]
fn node_dismisses_clients_that_it_got_just_before_its_verdict() {
    let mut network = Network::new(3);
    let directory = &mut network.directories[0];
    (0..BUCKETS as u8).for_each(|bucket| directory.assign(Bucket(bucket)));
    let own = directory.own().choices.values().filter(|choice| choice.node == NodeId(0)).count();
    network.avoided = vec![NodeId(0)];
    network.run(30);
    assert!(own > 0 && network.directories[0].take_dismissed(network.now).len() == own);
}

#[test]
fn node_with_a_verdict_dismisses_its_clients_once_and_is_only_the_last_choice() {
    let mut network = Network::new(3);
    let own = network.ask(0).iter().filter(|node| **node == 0).count();
    network.run(1);
    assert_eq!(network.directories[0].take_dismissed(network.now), []);
    network.avoided = vec![NodeId(0)];
    for dismissed in [0, own, 0] {
        network.run(10);
        assert!(!network.ask(0).contains(&0));
        assert_eq!(network.directories[0].take_dismissed(network.now).len(), dismissed);
    }
    network.directories[1].handle_stop();
    network.broken_links.insert([0, 2]);
    network.run(50);
    assert!(network.ask(0).is_empty());
    network.run(200);
    assert_eq!(network.ask(0), [0; BUCKETS as usize]);
}

#[test]
fn node_whose_links_come_and_go_does_not_win_its_clients_back() {
    let mut network = Network::new(3);
    let before = network.ask(0);
    for broken in [&[[0, 1], [0, 2]][..], &[], &[[0, 1]], &[]] {
        network.broken_links = broken.iter().copied().collect();
        network.run(20);
    }
    let after = network.ask(1);
    assert!(before.iter().zip(&after).all(|nodes| nodes != (&0, &0)));
    network.assert_all_answer(&after);
    network.run(250);
    network.assert_all_answer(&after);
}

#[test]
fn node_that_is_about_to_be_cut_off_again_does_not_name_itself() {
    assert_stands_back(true, Duration::MAX);
    // If it can keep its quorum through nodes without a Sentinel, it is the only choice.
    assert_stands_back(false, ANNOUNCEMENT_TIME);
}

fn assert_stands_back(has_late_links: bool, time: Duration) {
    let mut network = Network::new(3);
    let bucket = Bucket(network.ask(0).iter().position(|node| *node == 0).expect("a bucket") as u8);
    for broken in [&[][..], &[[0, 1], [0, 2]], &[]] {
        network.broken_links = broken.iter().copied().collect();
        network.run(20);
    }
    let seen = Observation {
        avoided: Vec::new(),
        ranks: IdMap::new(),
        is_compact: false,
        spread_wait: None,
        has_late_links,
        other_members: (1..3).map(NodeId).collect(),
        unreachable: vec![NodeId(1), NodeId(2)],
        is_losing_contact: false,
        is_cut_off: false,
        is_ready: true,
        is_active: true,
    };
    for step in 1..250 {
        let now = network.now + STEP * step;
        network.directories[0].handle_observation(&seen, now);
        let is_named = network.directories[0].master_of(bucket, now).is_some();
        assert_eq!(is_named, STEP * step >= time, "step {step}");
    }
}

#[test]
fn node_with_a_verdict_is_a_replica_only_if_no_other_serves() {
    let mut network = Network::new(3);
    network.avoided = vec![NodeId(2)];
    for replica in [1, 2] {
        network.run(10);
        let listed = network.directories[0].nodes_besides(NodeId(0)).filter(|(_, serves)| *serves);
        assert_eq!(Vec::from_iter(listed.map(|(one, _)| one.node)), [NodeId(replica)]);
        network.directories[1].handle_stop();
    }
}
