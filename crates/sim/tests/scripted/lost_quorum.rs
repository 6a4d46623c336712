//! Three of five machines are lost permanently. An operator recovers the groups from the remaining
//! replicas, while the remaining machines lose power repeatedly.

use super::{request, seconds, three_voters, voters};
use bytes::Bytes;
use flotilla_control::ShardRules;
use flotilla_node::Event;
use flotilla_protocol::admin::{AdminAction, AdminRequest, AdminStatus};
use flotilla_protocol::keyspace::shard_of;
use flotilla_protocol::request::{FailureReason, Reply, Request};
use flotilla_protocol::scan::{PageFill, ScanRequest};
use flotilla_sim::clients::history::{KeyNumber, Moment};
use flotilla_sim::clients::workload::Workload;
use flotilla_sim::machine::host::{FlippedRow, Process};
use flotilla_sim::machine::network::HostNumber;
use flotilla_sim::scenario::{Family, Scenario};
use flotilla_sim::trace::Lines;
use flotilla_sim::verdict::views;
use flotilla_sim::world::{Load, SimEvent, World};
use flotilla_state_machine::read::key;
use flotilla_types::{GroupId, Key, Mutation, ReplicaKey, Rng, VERSION_MARGIN, Version};
use std::collections::BTreeMap;
use std::time::Duration;

const HOSTS: usize = 5;
const SEEDS: u64 = 2;
const MIGRATION_SEEDS: u64 = 20;

/// The keys of each group on each machine.
type Rows = BTreeMap<(GroupId, HostNumber), BTreeMap<u32, (Version, Bytes)>>;

struct Test {
    world: World,
    rng: Rng,
    survivors: Vec<HostNumber>,
}

fn scenario(seed: u64) -> Scenario {
    let mut scenario = Scenario::draw(seed, None, Some(Family::Mixed));
    scenario.hosts = HOSTS;
    scenario.grows = false;
    scenario.shards = 6;
    scenario.replicas = 3;
    scenario.faults = vec![flotilla_sim::coverage::Fault::Growth];
    scenario.workload.ttl_percent = 0;
    // Their transactions may be lost in part, but must not stay open.
    scenario.tellers = 4;
    scenario
}

impl Test {
    fn run(&mut self, time: Duration) {
        self.world.run_until(self.world.now + time);
        self.check();
    }

    fn check(&self) {
        assert_eq!(self.world.violation.as_ref().map(ToString::to_string), None);
    }

    /// Sends a recovery request. Returns the status and the plan, or `None` if the request is
    /// refused.
    fn recover(
        &mut self,
        host: HostNumber,
        plan: Option<&str>,
    ) -> Option<(AdminStatus, serde_json::Value)> {
        self.world.operator_reply = None;
        let action = AdminAction::Recover { plan: plan.map(str::to_owned) };
        self.world.send_operator_request(
            host,
            AdminRequest { action, dry_run: plan.is_none(), token: None },
        );
        while self.world.operator_reply.is_none() {
            self.run(Duration::from_millis(20));
        }
        match self.world.operator_reply.take()? {
            Reply::Admin(reply)
                if matches!(reply.status, AdminStatus::Done | AdminStatus::InProgress) =>
            {
                Some((reply.status, serde_json::from_slice(&reply.body).expect("JSON")))
            }
            _ => None,
        }
    }

    fn rows(&self) -> Rows {
        let mut rows = Rows::new();
        for (host, view) in views(&self.world) {
            let Some(shard) = view.group.shard() else { continue };
            let replica = ReplicaKey { group: view.group, replica: view.replica };
            let keys = (0..self.world.workload.key_count())
                .filter(|key| shard_of(&Workload::key(KeyNumber(*key)), 6) == shard);
            let value = |key: u32| {
                let found = key::get(
                    &self.world.hosts[host].store,
                    replica,
                    view.row_prefix,
                    &Workload::key(KeyNumber(key)),
                );
                Some((key, found.expect("it can be read")?))
            };
            rows.insert((view.group, host), keys.filter_map(value).collect());
        }
        rows
    }

    /// Damages the row of a key.
    fn damage(&mut self, host: HostNumber, key: &Key) {
        self.world.persist_store(host);
        let store = self.world.hosts[host].store.engine();
        let (key, good) = store
            .rows()
            .into_iter()
            .find(|(row, _)| row.ends_with(key.as_bytes()))
            .expect("it was written");
        let bad = Bytes::from_static(b"damaged");
        store.tamper(&key, Some(bad.clone()));
        self.world.hosts[host].flipped_rows.push(FlippedRow { key, good, bad });
    }

    /// A remaining machine loses power and restarts.
    fn cut_power(&mut self) {
        let host = *self.rng.pick(&self.survivors).expect("some are left");
        self.world.kill(host, true);
        self.run(Duration::from_millis(200));
        self.world.schedule(
            Duration::from_millis(1),
            SimEvent::Start(host, self.world.hosts[host].incarnation),
        );
    }
}

fn recover_with_power_cuts(test: &mut Test) {
    let mut rounds = 0;
    loop {
        rounds += 1;
        assert!(rounds < 30, "the recovery does not finish");
        let host = test.survivors[test.rng.below(2) as usize];
        let Some((_, now)) = test.recover(host, None) else {
            test.run(Duration::from_secs(1));
            continue;
        };
        let is_empty = |what: &str| now[what].as_array().is_some_and(Vec::is_empty);
        if is_empty("lost") && is_empty("under_way") {
            break;
        }
        // At the same index, the new replicas can have other data than the old ones.
        test.world.hashes = Default::default();
        if !is_empty("lost") {
            test.recover(host, now["plan"].as_str());
        }
        let soon = Duration::from_micros(test.rng.below(400_000));
        test.world.run_until(test.world.now + soon);
        test.world.hashes = Default::default();
        if test.rng.chance(2, 3) {
            test.cut_power();
        }
        test.run(Duration::from_secs(8));
        test.world.hashes = Default::default();
    }
}

fn replace_lost_machines(test: &mut Test, hosts: Vec<HostNumber>) {
    // The lost machines return one by one. Their nodes learn that they were removed, and their data
    // directories are emptied.
    for victim in hosts {
        test.world.hosts[victim].removal_requested = Some(test.world.now);
        test.world.schedule(
            Duration::from_millis(1),
            SimEvent::Start(victim, test.world.hosts[victim].incarnation),
        );
        let began = test.world.now;
        while !test.world.hosts[victim].replaces {
            test.run(Duration::from_millis(100));
            assert!(
                test.world.now.since(began) < Duration::from_secs(20),
                "n{} does not learn of its removal",
                victim + 1
            );
        }
        test.run(Duration::from_secs(5));
    }
    test.world.heal();
    test.world.wait_until_converged();
    test.check();
    test.world.final_load();
    test.world.wait_until_converged();
    test.check();
}

fn recover_lost_quorum(seed: u64) {
    let mut rng = Rng::new(seed);
    let mut hosts: Vec<HostNumber> = (0..HOSTS).collect();
    let survivors: Vec<HostNumber> =
        (0..2).map(|_| hosts.remove(rng.below(hosts.len() as u64) as usize)).collect();
    let mut test = Test { world: World::new(seed, scenario(seed), Lines::Dropped), rng, survivors };
    test.world.run_until(Moment(0) + Duration::from_secs(20));
    test.check();
    for victim in &hosts {
        test.world.kill(*victim, true);
    }
    // Clients continue for a while, so that there are entries without a quorum.
    test.run(Duration::from_secs(2));
    test.world.load = Load::Nothing;
    test.run(Duration::from_secs(10));
    // A waiting write would take effect as soon as there is a quorum.
    let began = test.world.now;
    while test.world.requests_in_flight > 0 {
        test.run(Duration::from_secs(1));
        assert!(
            test.world.now.since(began) < Duration::from_secs(60),
            "seed {seed}: {} clients wait",
            test.world.requests_in_flight
        );
    }

    let host = test.survivors[0];
    let (status, plan) = test.recover(host, None).unwrap_or_else(|| panic!("seed {seed}: no plan"));
    assert_eq!(status, AdminStatus::Done);
    let lost = plan["lost"].as_array().expect("a list").clone();
    assert!(!lost.is_empty() && !plan["gone"].as_array().expect("a list").is_empty(), "{plan}");
    assert!(
        test.recover(host, Some("0000000000000000")).is_none(),
        "the id of another plan is refused"
    );
    let before = test.rows();
    test.run(Duration::from_secs(1));
    assert_eq!(test.rows(), before, "a plan changes nothing");

    recover_with_power_cuts(&mut test);
    let after = test.rows();
    let names: Vec<String> = test.world.hosts.iter().map(|host| host.name.clone()).collect();
    let mut compared = 0;
    for group in lost {
        let Some(shard) = group["shard"].as_u64() else { continue };
        let group_id = GroupId(shard as u32 + 1);
        let host =
            names.iter().position(|name| group["node"].as_str() == Some(name)).expect("a name");
        let Some(Process::Running(running)) = &test.world.hosts[host].process else {
            panic!("it runs")
        };
        let view = running
            .node
            .inspect()
            .find(|view| view.group == group_id)
            .expect("the group was recovered there");
        let now = &after[&(group_id, host)];
        if group["keeps"].is_null() {
            assert!(now.is_empty(), "it starts empty");
        } else {
            for (key, (version, value)) in &before[&(group_id, host)] {
                compared += 1;
                // Later entries of its log may have changed or deleted the key.
                let has_more = group["keeps"]["index"] != group["keeps"]["agreed"];
                let kept = now.get(key);
                let is_later = has_more && kept.is_none_or(|(now, _)| now > version);
                assert!(
                    is_later || kept == Some(&(*version, value.clone())),
                    "seed {seed}: {group_id}: key {key} had {version}, and has {kept:?}"
                );
            }
        }
        let state = flotilla_sim::machine::threads::read_state(
            &test.world.hosts[host].store,
            ReplicaKey { group: group_id, replica: view.replica },
        );
        assert!(
            state.expect("a state").expect("a state").version.0 >= VERSION_MARGIN,
            "{group_id}: versions continue above all old ones"
        );
    }
    assert!(compared > 0, "seed {seed}: no group had keys");

    replace_lost_machines(&mut test, hosts);
    let leads = |group: GroupId| {
        views(&test.world)
            .iter()
            .any(|(_, view)| view.group == group && view.membership.voters.len() >= 3)
    };
    assert!((0..=6).all(|group| leads(GroupId(group))), "each group has three voters again");
}

#[test]
fn groups_continue_after_recovery_of_lost_quorum() {
    for seed in 0..SEEDS {
        recover_lost_quorum(seed);
    }
}

/// The remaining machines are cut off first, so their replicas are from any step of earlier
/// migrations.
#[test]
#[ignore = "long"]
fn proof_of_one_owner_for_each_slot_after_recovery_during_migrations() {
    for seed in 0..MIGRATION_SEEDS {
        let (mut rng, mut scenario) = (Rng::new(seed), scenario(seed));
        scenario.family = Family::Split;
        scenario.shards = 2;
        scenario.node.snapshot_chunk_bytes = 256;
        scenario.node.shard_rules =
            Some(ShardRules { merge_delay: Duration::from_secs(2), ..ShardRules::default() });
        let mut hosts: Vec<HostNumber> = (0..HOSTS).collect();
        let survivors: Vec<HostNumber> =
            (0..2).map(|_| hosts.remove(rng.below(hosts.len() as u64) as usize)).collect();
        let mut test = Test {
            world: World::new(seed, scenario, Lines::Dropped),
            rng,
            survivors: survivors.clone(),
        };
        println!("seed {seed}");
        test.world.schedule(Duration::from_secs(8), SimEvent::Reshard);
        test.run(Duration::from_secs(12));
        for host in &survivors {
            test.world.kill(*host, true);
            let time = Duration::from_millis(test.rng.below(3_000));
            test.run(time);
        }
        hosts.iter().for_each(|victim| test.world.kill(*victim, true));
        test.world.load = Load::Nothing;
        test.world.healed = true;
        survivors.iter().for_each(|host| {
            test.world.schedule(
                Duration::ZERO,
                SimEvent::Start(*host, test.world.hosts[*host].incarnation),
            )
        });
        test.run(Duration::from_secs(10));
        recover_with_power_cuts(&mut test);
        hosts.iter().for_each(|victim| test.world.empty_data_dir(*victim));
        replace_lost_machines(&mut test, hosts);
    }
}

/// A full disk stops a split. Then two of three machines are lost, and the last one has a damaged
/// row.
#[test]
fn recovered_source_serves_the_keys_that_it_cannot_hand_over() {
    let mut test = Test { world: three_voters(1, None), rng: Rng::new(1), survivors: vec![0, 0] };
    let keys = Vec::from_iter(
        (0..20).map(|number| Key::new(format!("{{moving}}{number:02}")).expect("a short key")),
    );
    let ask = |test: &mut Test, what| request(&mut test.world, 0, what, seconds(2));
    for key in &keys {
        assert!(matches!(
            ask(&mut test, Request::Write(Mutation::put(key.clone(), "v"))),
            Some(Reply::Written(_))
        ));
    }
    let action = AdminAction::Split { shard: 0, slot: Some(keys[0].slot().0) };
    test.world.send_operator_request(0, AdminRequest { action, dry_run: false, token: None });
    (0..3).for_each(|host| test.world.deliver(host, Event::DiskRoom { is_low: true }));
    test.run(seconds(5));
    (1..3).for_each(|host| test.world.kill(host, true));
    test.damage(0, &keys[7]);
    test.run(seconds(10));
    let (_, plan) = test.recover(0, None).expect("a plan");
    test.world.hashes = Default::default();
    test.recover(0, plan["plan"].as_str());
    test.run(seconds(3));

    // Neither the full disk nor the damage lets the copy end, so the source must serve the keys.
    for is_low in [true, false] {
        test.world.deliver(0, Event::DiskRoom { is_low });
        test.run(seconds(2));
        for (number, key) in keys.iter().enumerate() {
            match ask(&mut test, Request::Get { key: key.clone() }) {
                Some(Reply::Value { .. }) if number != 7 => {}
                Some(Reply::Failed(failure))
                    if number == 7 && failure.reason == FailureReason::Damaged => {}
                reply => panic!("key {number}: {reply:?}"),
            }
        }
    }
}

/// The target of a merge is damaged, so it never begins. Then a write finds damage in the source,
/// which is recovered.
#[test]
fn damaged_target_lets_a_recovered_source_take_its_slots_back() {
    let mut test = Test { world: voters(1, 1, None), rng: Rng::new(1), survivors: vec![0, 0] };
    let ask = |test: &mut Test, what| request(&mut test.world, 0, what, seconds(2));
    let operate = |test: &mut Test, action| {
        test.world.send_operator_request(0, AdminRequest { action, dry_run: false, token: None });
        test.run(seconds(5));
    };
    test.run(seconds(5));
    operate(&mut test, AdminAction::Split { shard: 0, slot: None });
    // In slots 3300 and 15495. The smaller shard is the source.
    let [moving, staying] = [("b", 2), ("a", 9)].map(|(tag, count)| {
        Vec::from_iter(
            (0..count).map(|number| Key::new(format!("{{{tag}}}{number}")).expect("a short key")),
        )
    });
    for key in moving.iter().chain(&staying) {
        assert!(matches!(
            ask(&mut test, Request::Write(Mutation::put(key.clone(), "v"))),
            Some(Reply::Written(_))
        ));
    }
    test.damage(0, &staying[0]);
    test.world.kill(0, false);
    test.world.schedule(Duration::ZERO, SimEvent::Start(0, test.world.hosts[0].incarnation));
    test.run(seconds(5));
    assert!(matches!(
        ask(&mut test, Request::Get { key: staying[0].clone() }),
        Some(Reply::Failed(_))
    ));
    operate(&mut test, AdminAction::Merge { shards: [0, 1] });
    assert!(
        views(&test.world).iter().any(|(_, view)| view.ownership.pending().is_some()),
        "the source has begun"
    );

    test.damage(0, &moving[0]);
    let write = Request::Write(Mutation::put(moving[0].clone(), "w"));
    let reply = super::driver::send(&mut test.world, 0, write, seconds(2));
    test.run(seconds(10));
    assert!(matches!(reply.take(), Some(Reply::Failed(_))));
    let (_, plan) = test.recover(0, None).expect("a plan");
    test.world.hashes = Default::default();
    test.recover(0, plan["plan"].as_str());
    test.run(seconds(10));
    let reply = ask(&mut test, Request::Get { key: moving[1].clone() });
    assert!(matches!(reply, Some(Reply::Value { .. })), "{reply:?}");
}

#[test]
fn scan_skips_no_keys_that_other_voters_have() {
    let mut test = Test { world: three_voters(1, None), rng: Rng::new(1), survivors: vec![0, 0] };
    let key = Key::new("damaged").expect("a short key");
    assert!(matches!(
        request(&mut test.world, 0, Request::Write(Mutation::put(key.clone(), "v")), seconds(2)),
        Some(Reply::Written(_))
    ));
    test.run(seconds(1));
    test.damage(super::leader(&test.world, super::GROUP).expect("it has one"), &key);
    let scan = ScanRequest {
        range: Default::default(),
        reverse: false,
        keys_only: false,
        items_max: 9,
        bytes_max: 999,
        fill: PageFill::Readable,
    };
    let reply = request(&mut test.world, 0, Request::Scan(scan), seconds(2));
    assert!(
        matches!(&reply, Some(Reply::Failed(failure)) if failure.reason == FailureReason::Damaged),
        "{reply:?}"
    );
}

#[test]
fn keys_expire_in_a_shard_that_refuses_writes() {
    let mut test = Test { world: voters(1, 1, None), rng: Rng::new(1), survivors: vec![0, 0] };
    let [damaged, lease] = ["damaged", "lease"].map(|name| Key::new(name).expect("a short key"));
    let ask = |test: &mut Test, what| request(&mut test.world, 0, what, seconds(2));
    for put in [
        Mutation::put(damaged.clone(), "v"),
        Mutation::put_with_ttl(lease.clone(), "v", flotilla_types::Ttl::For(seconds(20))),
    ] {
        assert!(matches!(ask(&mut test, Request::Write(put)), Some(Reply::Written(_))));
    }
    test.damage(0, &damaged);
    test.world.kill(0, false);
    test.world.schedule(Duration::ZERO, SimEvent::Start(0, test.world.hosts[0].incarnation));
    test.run(seconds(5));
    assert!(matches!(ask(&mut test, Request::Get { key: damaged }), Some(Reply::Failed(_))));
    assert!(matches!(
        ask(&mut test, Request::Get { key: lease.clone() }),
        Some(Reply::Value { .. })
    ));
    test.run(seconds(17));
    assert_eq!(ask(&mut test, Request::Get { key: lease }), Some(Reply::Absent));
}
