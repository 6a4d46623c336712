//! Three of eight nodes have no control replica. They follow the control state through lost
//! messages, restarts, new leaders, an upgrade and a recovery.

use super::driver::{quiet, run_for, start};
use super::{leader, request, seconds};
use flotilla_control::ControlState;
use flotilla_protocol::admin::{AdminAction, AdminReply, AdminRequest, AdminStatus};
use flotilla_protocol::request::{JoinRequest, Reply, Request};
use flotilla_sim::checkers::is_found;
use flotilla_sim::machine::network::HostNumber;
use flotilla_sim::world::{SimEvent, World};
use flotilla_types::{GroupId, PlantedFault};
use std::time::Duration;

const HOSTS: usize = 8;

fn cluster() -> World {
    start(quiet(HOSTS, 3))
}

fn copies(world: &mut World) -> Vec<ControlState> {
    let running = world.hosts.iter_mut().filter_map(|host| host.running());
    running.map(|running| running.node.control().clone()).collect()
}

/// Waits until all running nodes have the same control state, and that state passes the test.
#[track_caller]
fn converge(world: &mut World, is_expected: impl Fn(&ControlState) -> bool) -> ControlState {
    for _ in 0..300 {
        run_for(world, Duration::from_millis(100));
        let copies = copies(world);
        if is_expected(&copies[0]) && copies.iter().all(|copy| *copy == copies[0]) {
            return copies[0].clone();
        }
    }
    panic!("epochs: {:?}", copies(world).iter().map(|copy| copy.epoch).collect::<Vec<_>>());
}

/// The hosts with a control voter, and the others.
fn roles(world: &mut World) -> (Vec<HostNumber>, Vec<HostNumber>) {
    let voters = converge(world, |control| control.planners().len() == 5).planners();
    (0..HOSTS).partition(|host| voters.contains(&world.hosts[*host].running().expect("up").id))
}

/// Repeats a request until it is accepted.
fn insist(world: &mut World, host: HostNumber, sent: &Request) -> Reply {
    for _ in 0..40 {
        match request(world, host, sent.clone(), seconds(2)) {
            None | Some(Reply::Failed(_)) => {}
            Some(Reply::Admin(reply)) if reply.status == AdminStatus::Unsafe => {}
            Some(reply) => return reply,
        }
        run_for(world, Duration::from_millis(300));
    }
    panic!("not accepted: {sent:?}");
}

fn operate(world: &mut World, host: HostNumber, action: AdminAction) -> AdminReply {
    let dry_run = matches!(action, AdminAction::Recover { plan: None });
    match insist(world, host, &Request::Admin(AdminRequest { action, dry_run, token: None })) {
        Reply::Admin(reply) => reply,
        other => panic!("{other:?}"),
    }
}

fn set_rate(world: &mut World, host: HostNumber, mebibytes: u64) {
    let bytes_per_second = Some(mebibytes << 20);
    operate(world, host, AdminAction::SetRebalancing { paused: None, bytes_per_second });
}

fn restart(world: &mut World, host: HostNumber, after: Duration) {
    world.schedule(after, SimEvent::Start(host, world.hosts[host].incarnation));
}

/// Changes the header, a node and groups, while the control leader and a node with a copy restart.
fn change_under_faults(world: &mut World, rate: u64) {
    let (_, others) = roles(world);
    let host = others[0];
    let node = world.hosts[host].name.clone();
    world.loss = (world.now + seconds(8), 200);
    operate(world, host, AdminAction::Drain { node: node.clone() });
    for victim in [leader(world, GroupId::CONTROL).expect("it has just answered"), others[1]] {
        world.kill(victim, true);
        restart(world, victim, seconds(2));
    }
    set_rate(world, host, rate);
    run_for(world, seconds(4));
    operate(world, host, AdminAction::Undrain { node });
    converge(world, |control| control.move_bytes_per_second == rate << 20);
}

#[test]
fn copies_follow_the_leader_before_during_and_after_an_upgrade() {
    let mut scenario = quiet(HOSTS, 3);
    scenario.formats.max = 6;
    let mut world = start(scenario);
    change_under_faults(&mut world, 10);
    let (voters, others) = roles(&mut world);
    for (id, record) in converge(&mut world, |control| control.format_level == 6).members() {
        let mut profile = record.profile.clone();
        profile.formats.max = 7;
        profile.data_format = 7;
        let join = JoinRequest { id, profile, replace: false, token: None };
        insist(&mut world, others[0], &Request::Join(join));
    }
    world.scenario.formats.max = 7;
    // These two return at level 6 to a cluster at level 7.
    let away = [voters[0], others[1]];
    for host in away {
        world.kill(host, true);
    }
    world.loss = (world.now + seconds(8), 200);
    operate(&mut world, others[0], AdminAction::FinishUpgrade { is_held: false });
    converge(&mut world, |control| control.format_level == 7);
    for host in away {
        restart(&mut world, host, Duration::ZERO);
    }
    change_under_faults(&mut world, 20);
}

#[test]
fn copies_follow_a_recovered_control_group() {
    let mut world = cluster();
    let (voters, others) = roles(&mut world);
    for host in &voters[..3] {
        world.kill(*host, true);
    }
    run_for(&mut world, seconds(4));
    let review = operate(&mut world, others[0], AdminAction::Recover { plan: None });
    let review: serde_json::Value = serde_json::from_slice(&review.body).expect("JSON");
    let plan = review["plan"].as_str().map(str::to_owned);
    // At the same index, the new replicas can have other data than the old ones.
    world.hashes = Default::default();
    world.loss = (world.now + seconds(5), 300);
    operate(&mut world, others[0], AdminAction::Recover { plan });
    set_rate(&mut world, others[1], 10);
    let control = converge(&mut world, |control| control.move_bytes_per_second == 10 << 20);
    assert_eq!(control.members().count(), HOSTS - 3);
}

#[test]
fn changes_arrive_before_the_next_report() {
    let mut world = cluster();
    let (_, others) = roles(&mut world);
    for rate in 10..15 {
        set_rate(&mut world, 0, rate);
        run_for(&mut world, Duration::from_millis(10));
        let copies = copies(&mut world);
        assert!(others.iter().all(|host| copies[*host].move_bytes_per_second == rate << 20));
    }
}

#[test]
fn skipped_change_is_found() {
    let fault = PlantedFault::ControlChangeSkipped;
    let mut world = cluster();
    let (voters, others) = roles(&mut world);
    world.kill(others[0], false);
    set_rate(&mut world, voters[0], 10);
    world.scenario.node.fault = Some(fault);
    restart(&mut world, others[0], Duration::ZERO);
    world.run_until(world.now + seconds(5));
    assert!(is_found(fault, world.violation.as_ref()), "{:?}", world.violation);
}
