//! A compact cluster grows, shrinks and loses its chosen node.

use super::driver::{quiet, run_for, start, start_with_executors};
use super::sentinel::{self, master_at};
use super::steady_clients::SteadyClients;
use super::{leader, request, seconds};
use flotilla_api::redis::Value;
use flotilla_control::ShardRules;
use flotilla_gateway::Gateway;
use flotilla_node::Event;
use flotilla_protocol::admin::{AdminAction, AdminRequest, AdminStatus, RemovalMode};
use flotilla_protocol::request::{Reply, Request};
use flotilla_protocol::status::ClusterStatus;
use flotilla_sim::calls::clients::{Client, words};
use flotilla_sim::machine::network::HostNumber;
use flotilla_sim::machine::sickness::Sickness;
use flotilla_sim::scenario::{SPREAD_DELAY, Scenario};
use flotilla_sim::world::World;
use flotilla_types::failure_detection::DOWN_AFTER;
use flotilla_types::{GroupId, Rng};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

const SHARD_BYTES_MAX: u64 = 100_000;
const ACCOUNTS: u64 = 32;

fn with_rules(hosts: usize, shards: u32, merge_delay: Duration) -> Scenario {
    let mut scenario = quiet(hosts, shards);
    let rules = ShardRules {
        bytes_max: SHARD_BYTES_MAX,
        merge_delay,
        spread_delay: SPREAD_DELAY,
        ..ShardRules::default()
    };
    scenario.node.shard_rules = Some(rules);
    scenario
}

fn ask(world: &mut World, action: AdminAction) -> Option<Reply> {
    let admin = AdminRequest { action, dry_run: false, token: None };
    let host = leader(world, GroupId::CONTROL).expect("a leader");
    request(world, host, Request::Admin(admin), seconds(3))
}

/// Repeats the request until it is done, as the commands do.
fn complete(world: &mut World, action: &AdminAction) {
    for _ in 0..120 {
        match ask(world, action.clone()) {
            Some(Reply::Admin(reply)) if reply.status == AdminStatus::Done => return,
            Some(Reply::Admin(reply)) => {
                assert_eq!(reply.status, AdminStatus::InProgress, "{reply:?}")
            }
            _ => {}
        }
        run_for(world, Duration::from_millis(500));
    }
    panic!("{action:?} does not end: {:?}", status(world));
}

fn status(world: &mut World) -> Option<ClusterStatus> {
    let host = leader(world, GroupId::CONTROL)?;
    Some(world.hosts[host].running()?.node.view().cluster_status())
}

/// The machines that lead shards.
fn leaders(world: &mut World) -> Vec<HostNumber> {
    let shards = status(world).expect("a control leader").shards;
    let leaders = shards.iter().map(|shard| leader(world, shard.id.group()).expect("a leader"));
    Vec::from_iter(BTreeSet::from_iter(leaders))
}

/// Waits for so many shards on so many leaders, and returns whether the cluster is compact.
#[track_caller]
fn settle(world: &mut World, shards: u32, leaders: usize) -> bool {
    for _ in 0..240 {
        run_for(world, Duration::from_millis(500));
        if let Some(status) = status(world)
            && status.is_settled()
            && status.shards_total == shards
            && status.members().filter(|node| node.leaders > 0).count() == leaders
        {
            return status.compact;
        }
    }
    panic!("no {shards} shards on {leaders} leaders: {:?}", status(world));
}

/// The simulation would let a removed machine join again.
fn remove(world: &mut World, host: HostNumber) {
    let action = AdminAction::Remove { node: format!("n{}", host + 1), mode: RemovalMode::Safe };
    world.hosts[host].removal_requested = Some(world.now);
    ask(world, action);
    for _ in 0..2_000 {
        if !world.is_member(host) {
            world.hosts[host].incarnation += 1;
            return;
        }
        run_for(world, Duration::from_millis(50));
    }
    panic!("n{} stays: {:?}", host + 1, status(world));
}

/// Redis clients on three nodes, which queue jobs and transfer money. Any error fails the test.
#[derive(Default)]
struct Load {
    rounds: Cell<u64>,
    popped: RefCell<BTreeSet<String>>,
    is_ending: Cell<bool>,
}

impl Load {
    fn start(world: &mut World) -> Rc<Load> {
        let load = Rc::<Load>::default();
        for host in 0..3 {
            let load = Rc::clone(&load);
            world.add_client(host, async move |client| load.work(client, host).await);
        }
        load
    }

    async fn work(&self, client: Client, host: HostNumber) {
        let mut rng = Rng::new(host as u64);
        let mut connection = client.open();
        for job in (0..u32::MAX).take_while(|_| !self.is_ending.get()) {
            let [from, to] = [(); 2].map(|()| rng.below(ACCOUNTS));
            let lines =
                format!("MULTI;DECR a{from};INCR a{to};RPUSH jobs {host}-{job};EXEC;BLPOP jobs 0");
            let mut replies = connection.pipeline(lines.split(';').map(words).collect()).await;
            assert!(replies.iter().all(Result::is_ok), "{lines}: {replies:?}");
            let popped = format!("{:?}", replies.pop());
            assert!(self.popped.borrow_mut().insert(popped), "a job is popped twice");
            self.rounds.set(self.rounds.get() + 1);
            client.port.sleep(Duration::from_millis(50)).await;
        }
    }

    #[track_caller]
    fn assert_progress(&self) {
        assert!(self.rounds.take() > 10);
    }

    fn finish(&self, world: &mut World) {
        self.is_ending.set(true);
        run_for(world, seconds(2));
        assert_eq!(run(world, ["LLEN jobs".to_owned()]), [Value::Integer(0)]);
        let balances = run(world, (0..ACCOUNTS).map(|account| format!("INCRBY a{account} 0")));
        let amount = |value: &Value| match value {
            Value::Integer(amount) => *amount,
            other => panic!("{other:?}"),
        };
        assert_eq!(balances.iter().map(amount).sum::<i64>(), 0);
    }
}

fn run(world: &mut World, lines: impl IntoIterator<Item = String>) -> Vec<Value> {
    let commands: Vec<_> = lines.into_iter().map(|line| words(&line)).collect();
    let result = Rc::new(RefCell::new(None));
    let replies = Rc::clone(&result);
    world.add_client(0, async move |client| {
        let received = client.open().pipeline(commands).await;
        replies.replace(Some(received));
    });
    run_for(world, seconds(3));
    result.take().expect("replies").into_iter().map(|reply| reply.expect("no error")).collect()
}

#[test]
fn cluster_splits_for_size_spreads_on_five_nodes_and_shrinks_without_errors() {
    let scenario = Scenario { late_hosts: 2, ..with_rules(5, 1, seconds(3)) };
    let mut world = start_with_executors(1, scenario);
    let load = Load::start(&mut world);
    assert!(settle(&mut world, 1, 1));
    let value = "v".repeat(SHARD_BYTES_MAX as usize / 200);
    run(&mut world, (0..280).map(|key| format!("SET k{key} {value}")));
    assert!(settle(&mut world, 2, 1));
    assert_eq!(leaders(&mut world), [0]);
    load.assert_progress();

    for (host, shards) in [(3, 8), (4, 16)] {
        world.start(host);
        assert!(!settle(&mut world, shards, host + 1));
        load.assert_progress();
    }
    remove(&mut world, 4);
    remove(&mut world, 3);
    run(&mut world, (0..280).map(|key| format!("DEL k{key}")));
    assert!(settle(&mut world, 1, 1));
    load.assert_progress();
    load.finish(&mut world);
}

#[test]
fn running_node_is_replaced_without_a_split() {
    let mut scenario = Scenario { late_hosts: 1, ..quiet(4, 1) };
    scenario.node.shard_rules = Some(ShardRules::default());
    let mut world = start(scenario);
    assert!(settle(&mut world, 1, 1));
    world.start(3);
    run_for(&mut world, seconds(20));
    let meanwhile = status(&mut world).expect("a status");
    assert_eq!(
        (meanwhile.compact, meanwhile.shards_total, meanwhile.shards_planned),
        (false, 1, 8)
    );
    let listed = world.hosts[0].running().expect("it runs").node.view().compact_members();
    assert_eq!(listed.len(), 4, "`CLUSTER` must list all nodes");
    remove(&mut world, 1);
    assert!(settle(&mut world, 1, 1));
}

#[test]
fn six_shards_become_one_and_spread_again_without_errors() {
    let mut world = start_with_executors(1, with_rules(3, 6, seconds(3_600)));
    let load = Load::start(&mut world);
    assert!(!settle(&mut world, 6, 3));
    complete(&mut world, &AdminAction::SetShards { minimum: 1 });
    assert_eq!(
        status(&mut world).map(|status| (status.shards_total, status.shards_min)),
        Some((1, 1))
    );
    assert!(settle(&mut world, 1, 1));
    load.assert_progress();
    complete(&mut world, &AdminAction::SetShards { minimum: 6 });
    assert!(!settle(&mut world, 6, 3));
    load.assert_progress();
    load.finish(&mut world);
}

#[test]
fn number_of_replicas_decides_whether_five_nodes_are_compact() {
    let mut world = start_with_executors(1, with_rules(5, 1, seconds(2)));
    let load = Load::start(&mut world);
    assert!(!settle(&mut world, 16, 5));
    complete(&mut world, &AdminAction::SetReplicas { count: 5, may_lower: false });
    assert!(settle(&mut world, 1, 1));
    complete(&mut world, &AdminAction::SetReplicas { count: 3, may_lower: true });
    assert!(!settle(&mut world, 16, 5));
    load.assert_progress();
    load.finish(&mut world);
}

#[test]
fn shards_merge_on_one_node_and_on_two() {
    for hosts in [1, 2] {
        let mut world = start(with_rules(hosts, 6, seconds(3_600)));
        ask(&mut world, AdminAction::SetShards { minimum: 1 });
        SteadyClients::on(0..hosts).succeed_for(&mut world, seconds(20));
        let status = status(&mut world).expect("a status");
        assert_eq!((status.compact, status.shards_total), (true, 1), "{hosts} nodes");
    }
}

/// All nodes have all data and a Sentinel. Without rules, its four shards do not merge.
fn gathered(seed: u64, hosts: usize) -> (World, HostNumber) {
    let scenario = Scenario { replicas: hosts as u32, ..quiet(hosts, 4) };
    let mut world = sentinel::start_with(seed, scenario);
    complete(&mut world, &AdminAction::SetShards { minimum: 1 });
    assert!(settle(&mut world, 4, 1));
    let chosen = leaders(&mut world)[0];
    assert_eq!(master_at(&mut world, 0), Some(chosen));
    (world, chosen)
}

/// Returns the node that leads all shards, and that these Sentinels name.
#[track_caller]
fn only_node(world: &mut World, sentinels: impl IntoIterator<Item = HostNumber>) -> HostNumber {
    let [node] = leaders(world)[..] else { panic!("{:?} lead", leaders(world)) };
    for sentinel in sentinels {
        assert_eq!(master_at(world, sentinel), Some(node));
    }
    node
}

#[test]
fn leaders_and_clients_go_to_one_successor_and_stay_there() {
    type Fault = fn(&mut World, HostNumber, Duration);
    let kill: Fault = |world, host, _| {
        let peer = world.hosts[host].node_id().expect("it runs");
        world.kill(host, false);
        for other in 0..world.hosts.len() {
            world.deliver(other, Event::LinkDown { peer, refused: true });
        }
    };
    let freeze: Fault = |world, host, time| world.hosts[host].paused_until = world.now + time;
    for (seed, hosts) in [(1, 3), (2, 3), (3, 5)] {
        // After the short times, the node returns before it counts as down.
        for (fault, time_ms) in [(kill, 500), (kill, 6_000), (freeze, 2_700), (freeze, 6_000)] {
            let (mut world, old) = gathered(seed, hosts);
            let mut clients = SteadyClients::besides(&world, old);
            let time = Duration::from_millis(time_ms);
            fault(&mut world, old, time);
            let served = clients.succeed_for(&mut world, time);
            assert!(served.longest < seconds(2), "{served:?}");
            let successor = master_at(&mut world, (old + 1) % hosts).expect("a node");
            assert_ne!(successor, old);
            if time > DOWN_AFTER {
                let others = (0..hosts).filter(|host| *host != old);
                assert_eq!(only_node(&mut world, others), successor);
            }
            world.start(old);
            clients.succeed_for(&mut world, seconds(30));
            assert_eq!(only_node(&mut world, 0..hosts), successor, "seed {seed}, {time_ms} ms");
        }
    }
}

#[test]
fn starved_leader_loses_its_shards_and_its_clients() {
    let (mut world, old) = gathered(1, 3);
    world.hosts[old].sickness.turns = Duration::from_millis(100);
    run_for(&mut world, seconds(25));
    let successor = only_node(&mut world, (0..3).filter(|host| *host != old));
    assert_ne!(successor, old);
    world.hosts[old].sickness = Sickness::default();
    run_for(&mut world, seconds(70));
    assert!(status(&mut world).expect("a status").members().all(|node| node.verdict.is_none()));
    assert_eq!(only_node(&mut world, 0..3), successor);
}

#[test]
fn unfit_leader_hands_over_straight_to_its_successor() {
    for seed in 1..=3 {
        let (mut world, old) = gathered(seed, 3);
        let shards = status(&mut world).expect("a status").shards;
        world.hosts[old].sickness.syncs = Duration::from_millis(300);
        let mut seen = BTreeSet::new();
        for _ in 0..5_000 {
            run_for(&mut world, Duration::from_millis(5));
            seen.extend(shards.iter().filter_map(|shard| leader(&world, shard.id.group())));
        }
        let successor = only_node(&mut world, (0..3).filter(|host| *host != old));
        assert_ne!(successor, old);
        assert_eq!(seen, [old, successor].into(), "seed {seed}");
    }
}

#[test]
fn operator_moves_all_leaders_with_one_shard_or_with_a_preference() {
    let (mut world, old) = gathered(1, 3);
    let next = (old + 1) % 3;
    let move_to =
        |host: HostNumber| AdminAction::MoveLeader { shard: 2, to: Some(format!("n{}", host + 1)) };
    complete(&mut world, &move_to(next));
    run_for(&mut world, seconds(25));
    assert_eq!(only_node(&mut world, 0..3), next);

    complete(&mut world, &AdminAction::PreferLeaders { names: vec![format!("z{old}")] });
    run_for(&mut world, seconds(25));
    assert_eq!(only_node(&mut world, 0..3), old);
    let refusal = format!("{:?}", ask(&mut world, move_to(next)));
    assert!(refusal.contains("prefer-leaders"), "{refusal}");
}
