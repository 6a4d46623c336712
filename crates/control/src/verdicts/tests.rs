//! The judge, with made-up probes.

use super::{Judge, Sighting, VerdictChange, Verdicts};
use crate::{ControlCommand, ControlState, Inventory};
use flotilla_protocol::probes::{Micros, Probes};
use flotilla_protocol::request::NodeProfile;
use flotilla_protocol::verdict::{Finding, Symptom};
use flotilla_types::{ClusterId, IdMap, Instant, NodeId};
use std::assert_matches;
use std::time::Duration;

#[derive(Default)]
struct Court {
    judge: Judge,
    verdicts: Verdicts,
    members: IdMap<NodeId, Sighting>,
    now: Instant,
}

fn ms(ms: u32) -> Micros {
    Micros(ms * 1_000)
}

fn healthy() -> Sighting {
    Sighting { is_up: true, probes: Some(Probes::default()), ..Sighting::default() }
}

impl Court {
    fn of(nodes: u64) -> Court {
        let members = (1..=nodes).map(|node| (NodeId(node), healthy())).collect();
        Court { members, ..Court::default() }
    }

    fn probes(&mut self, node: u64) -> &mut Probes {
        self.members.entry(NodeId(node)).or_default().probes.get_or_insert_default()
    }

    fn set_syncs(&mut self, syncs: &[u32]) {
        for (node, sync) in (1..).zip(syncs) {
            self.probes(node).machine.sync = ms(*sync);
        }
    }

    /// Returns the verdicts at the end.
    fn wait(&mut self, seconds: u32) -> Vec<(u64, Symptom)> {
        for _ in 0..2 * seconds {
            self.now = self.now + Duration::from_millis(500);
            self.judge.watch(&self.members, &self.verdicts, self.now);
            if let Some(change) = self.judge.decide(&self.verdicts, self.now) {
                self.verdicts.apply(change, &mut Vec::new());
            }
        }
        let verdict = |node: NodeId| Some((node.0, self.verdicts.of(node)?.symptom));
        self.verdicts.avoided().filter_map(verdict).collect()
    }

    fn fail(&mut self, node: u64) -> Vec<(u64, Symptom)> {
        self.members.insert(NodeId(node), Sighting { has_outage: true, ..Sighting::default() });
        self.wait(2);
        self.members.insert(NodeId(node), healthy());
        self.wait(6)
    }
}

#[test]
fn only_a_minority_that_is_much_slower_is_judged() {
    for (syncs, judged) in [
        (&[0, 0, 19][..], 0),
        (&[1, 1, 21], 1),
        (&[1, 70, 300], 0),
        (&[300, 300, 300], 0),
        (&[1, 300], 0),
        (&[1, 1, 300, 300], 1),
        (&[1, 1, 1, 300, 300], 2),
    ] {
        let mut court = Court::of(syncs.len() as u64);
        for (node, sync) in (1..).zip(syncs) {
            court.probes(node).machine.sync = ms(*sync);
            court.wait(1);
        }
        assert_eq!(court.wait(10).len(), judged, "{syncs:?}");
    }
}

#[test]
fn hot_node_is_busy_unless_it_is_very_slow() {
    let mut court = Court::of(3);
    let hot = &mut court.probes(1).machine;
    (hot.wake, hot.sync, hot.cpu) = (ms(60), ms(60), ms(400));
    let compacting = &mut court.probes(2).machine;
    (compacting.read, compacting.disk_bytes) = (ms(100), 50 << 20);
    assert_eq!(court.wait(60), []);
    court.probes(2).machine.read = ms(400);
    assert_eq!(court.wait(4), [(2, Symptom::SlowReads)]);
}

#[test]
fn hot_node_at_a_common_quota_is_busy() {
    let mut court = Court::of(3);
    for node in 1..=3 {
        court.probes(node).machine.cpu = ms(250);
    }
    let hot = &mut court.probes(1).machine;
    (hot.wake, hot.cpu) = (ms(60), ms(300));
    assert_eq!(court.wait(60), []);
    court.probes(1).machine.cpu = ms(250);
    assert_eq!(court.wait(4), [(1, Symptom::SlowProcessor)]);
}

/// Lets a node lead all shards, with so many ms of CPU time in each second and this lateness. Its
/// followers get their work from it.
fn lead_alone(court: &mut Court, leader: u64, cpu: u32, wake: u32) {
    for (node, seen) in &mut court.members {
        seen.is_only_leader = node.0 == leader;
        let machine = &mut seen.probes.get_or_insert_default().machine;
        machine.cpu = ms(if seen.is_only_leader { cpu } else { cpu / 3 });
        machine.wake = ms(if seen.is_only_leader { wake } else { 0 });
    }
}

#[test]
fn only_leader_is_busy_at_its_limit_and_sick_when_it_gets_much_less() {
    let mut court = Court::of(3);
    // It is quiet, reaches its quota, is quiet again, and stays at its quota for two hours.
    for (cpu, wake, seconds) in [(60, 0, 30), (500, 60, 60), (60, 0, 60), (450, 60, 7_200)] {
        lead_alone(&mut court, 1, cpu, wake);
        assert_eq!(court.wait(seconds), [], "{cpu} ms");
    }
    lead_alone(&mut court, 1, 150, 60);
    assert_eq!(court.wait(4), [(1, Symptom::SlowProcessor)]);
    lead_alone(&mut court, 2, 500, 60);
    assert_eq!(court.wait(120), []);
}

/// Runs phases of CPU time, lateness and seconds. Returns how often the leadership has moved. As in
/// the planner, the successor is the lowest node without a verdict.
fn moves_in(phases: &[(u32, u32, u32)]) -> u32 {
    let mut court = Court::of(3);
    let (mut leader, mut moves) = (1, 0);
    for &(cpu, wake, seconds) in phases {
        for _ in 0..seconds {
            lead_alone(&mut court, leader, cpu, wake);
            court.wait(1);
            if court.verdicts.avoids(NodeId(leader)) {
                leader = (1..=3).find(|node| !court.verdicts.avoids(NodeId(*node))).unwrap();
                moves += 1;
            }
        }
    }
    moves
}

#[test]
fn leadership_comes_to_rest_after_all_nodes_got_a_lower_quota() {
    assert_eq!(moves_in(&[(900, 0, 120), (150, 60, 1_800)]), 1);
}

#[test]
fn only_leader_that_turns_late_under_a_steady_load_is_sick() {
    for (cpu, wake) in [(100, 25), (300, 60), (330, 190)] {
        assert_eq!(moves_in(&[(cpu * 9 / 10, 0, 120), (cpu, wake, 5)]), 1, "{cpu} ms");
    }
    let after_a_busy_time = [(60, 0, 120), (100, 60, 60), (300, 0, 120), (300, 60, 5)];
    assert_eq!(moves_in(&after_a_busy_time), 1);
}

#[test]
fn only_leader_that_fills_its_machine_stays() {
    for cpu in [600, 1_000, 1_900] {
        assert_eq!(moves_in(&[(cpu, 0, 120), (cpu, 60, 120)].repeat(5)), 0, "{cpu} ms");
    }
    let cpu_rises_first = [(60, 0, 120), (300, 0, 10), (300, 60, 600)];
    assert_eq!(moves_in(&cpu_rises_first), 0);
    let near_a_small_quota = [(290, 0, 120), (300, 60, 120)].repeat(5);
    assert_eq!(moves_in(&near_a_small_quota), 1, "the successor shows that it is the load");
}

#[test]
fn earlier_peak_does_not_blame_the_links_of_the_only_leader() {
    let mut court = Court::of(3);
    lead_alone(&mut court, 1, 1_500, 0);
    court.wait(60);
    lead_alone(&mut court, 1, 400, 0);
    let leader = court.probes(1);
    (leader.round_trip, leader.is_steady) = (ms(60), false);
    assert_eq!(court.wait(60), []);
    lead_alone(&mut court, 1, 30, 0);
    assert_eq!(court.wait(4), [(1, Symptom::UnsteadyLinks)]);
}

#[test]
fn each_relapse_doubles_the_wait_until_a_good_hour() {
    let mut court = Court::of(3);
    for (good, wait) in
        [(0, 30), (0, 60), (0, 120), (0, 240), (0, 480), (0, 960), (0, 960), (3_600, 30)]
    {
        court.wait(good);
        court.probes(1).machine.sync = ms(300);
        court.wait(4);
        court.probes(1).machine.sync = ms(1);
        assert_eq!(court.wait(wait), [(1, Symptom::SlowSyncs)]);
        assert_eq!(court.wait(1), []);
    }
}

#[test]
fn neither_missing_probes_nor_a_figure_near_the_limit_lift_a_verdict() {
    let mut court = Court::of(3);
    court.probes(1).machine.sync = ms(300);
    court.wait(4);
    court.probes(1).machine.sync = ms(15);
    assert_eq!(court.wait(100).len(), 1);
    court.members.insert(NodeId(1), Sighting { probes: None, ..healthy() });
    assert_eq!(court.wait(100).len(), 1);
    court.members.remove(&NodeId(3));
    assert_eq!(court.wait(1), []);
}

#[test]
fn second_outage_gives_a_verdict_unless_most_nodes_have_failed() {
    let mut court = Court::of(3);
    assert_eq!(court.fail(1), []);
    court.wait(300);
    assert_eq!(court.fail(1), []);
    assert_eq!(court.fail(1), [(1, Symptom::Outages)]);
    assert_eq!(court.wait(30), []);
    court.fail(2);
    assert_eq!(court.fail(2), []);
}

#[test]
fn earlier_outages_of_other_nodes_do_not_excuse_one_that_flaps() {
    for nodes in [3, 5] {
        let mut court = Court::of(nodes);
        for node in 1..=nodes {
            court.fail(node);
        }
        court.wait(60);
        assert_eq!(court.fail(1), []);
        assert_eq!(court.fail(1), [(1, Symptom::Outages)]);
    }
}

#[test]
fn sick_node_displaces_a_distant_one() {
    let mut court = Court::of(3);
    *court.probes(1) = Probes { round_trip: ms(70), is_steady: true, ..Probes::default() };
    assert_eq!(court.wait(4), [(1, Symptom::Distance)]);
    court.probes(2).machine.read = ms(400);
    assert_eq!(court.wait(5), [(2, Symptom::SlowReads)]);
    assert_eq!(court.judge.decide(&court.verdicts, court.now), None);
    for (read, seconds) in [(0, 35), (400, 5), (0, 50)] {
        court.probes(2).machine.read = ms(read);
        court.wait(seconds);
    }
    assert_eq!(court.wait(1), [(2, Symptom::SlowReads)], "its relapse counts");
}

#[test]
fn slow_node_displaces_one_that_has_been_well_for_30_s() {
    let mut court = Court::of(3);
    for good in [100, 100, 10] {
        court.probes(1).machine.sync = ms(300);
        court.wait(4);
        court.probes(1).machine.sync = ms(1);
        court.wait(good);
    }
    court.probes(2).machine.read = ms(400);
    assert_eq!(court.wait(15), [(1, Symptom::SlowSyncs)]);
    assert_eq!(court.wait(7), [(2, Symptom::SlowReads)]);
}

#[test]
fn switch_lifts_verdicts_and_keeps_findings() {
    let mut court = Court::of(3);
    court.probes(1).machine.wake = ms(80);
    court.wait(4);
    court.verdicts.apply(VerdictChange::Switch { is_on: false }, &mut Vec::new());
    assert_eq!(court.wait(10), []);
    assert!(court.judge.finding(NodeId(1), court.now).is_some());
    court.verdicts.apply(VerdictChange::Switch { is_on: true }, &mut Vec::new());
    assert_eq!(court.wait(1), [(1, Symptom::SlowProcessor)]);
}

#[test]
fn one_outage_is_not_counted_again_after_a_time_without_a_majority() {
    let mut court = Court::of(3);
    court.members.insert(NodeId(1), Sighting { has_outage: true, ..Sighting::default() });
    for second in [healthy(), Sighting::default(), healthy()] {
        court.members.insert(NodeId(2), second);
        assert_eq!(court.wait(5), []);
    }
}

#[test]
fn node_whose_normal_figure_is_near_the_limit_returns_in_the_end() {
    let mut court = Court::of(3);
    court.probes(1).machine.sync = ms(300);
    assert_eq!(court.wait(4).len(), 1);
    court.probes(1).machine.sync = ms(15);
    assert_eq!(court.wait(335), []);
}

/// Format 6 of the control state. Later releases must read these bytes.
#[test]
fn stored_verdicts_keep_their_bytes() {
    const NODE: &[u8] = b"\x07\0\0\0\0\0\0\0";
    const FINDING: &[u8] = b"\x01\xe0\x93\x04\0\xe8\x03\0\0";
    let command = [b"\x03\x1b\0", NODE, FINDING].concat();
    let profile = NodeProfile::new("n1", "", "h:1");
    let mut state = ControlState::genesis(ClusterId(1), NodeId(7), profile, 1, 1);
    state.apply(&ControlCommand::decode(command.into()).unwrap());
    let verdict = Finding { symptom: Symptom::SlowSyncs, own: ms(300), others: ms(1) };
    assert_eq!(state.verdicts.of(NodeId(7)), Some(verdict));

    let plain = ControlState { verdicts: Verdicts::default(), ..state.clone() }.encode();
    let stored =
        [b"\x06", &plain[1..], b"\0\0\0\0\x01\0\0\0", NODE, b"\x01", FINDING, &[0; 17]].concat();
    assert_eq!(state.encode(), stored);
    assert_eq!(ControlState::decode(stored.into()).unwrap(), state);
    let inventory =
        Inventory { control: state, reaches: vec![], under_way: vec![], replicas: vec![] };
    assert_eq!(Inventory::decode(inventory.encode()).unwrap(), inventory);
}

#[test]
fn round_trips_of_seconds_are_a_fault_of_the_links_or_of_the_processor() {
    for (wake, cause) in [(0, Symptom::UnsteadyLinks), (90, Symptom::SlowProcessor)] {
        let mut court = Court::of(3);
        *court.probes(1) = Probes { round_trip: ms(3_000), is_steady: true, ..Probes::default() };
        court.wait(5);
        court.probes(1).machine.wake = ms(wake);
        court.wait(2);
        court.probes(1).machine.wake = ms(0);
        assert_eq!(court.wait(20), [(1, cause)]);
    }
}

#[test]
fn load_excuses_slow_links_only_if_it_can_explain_them() {
    for (cpu, delay, judged) in
        [(100, Some(5), 1), (100, Some(60), 0), (900, Some(5), 0), (100, None, 0)]
    {
        let mut court = Court::of(3);
        let preferred = court.probes(1);
        preferred.round_trip = ms(130);
        preferred.machine.cpu = ms(cpu);
        preferred.loop_delay = delay.map(ms);
        assert_eq!(court.wait(10).len(), judged, "{cpu} ms of CPU time, ticks {delay:?} ms late");
    }
}

#[test]
fn worse_of_two_sick_nodes_has_the_verdict_until_all_are_slow() {
    let mut court = Court::of(3);
    for (syncs, judged) in [
        ([8, 55, 8], Some(2)),
        ([8, 55, 80], Some(2)),
        ([8, 55, 230], Some(3)),
        ([8, 500, 230], Some(2)),
        ([300, 300, 300], None),
    ] {
        court.set_syncs(&syncs);
        court.wait(if judged.is_some() { 5 } else { 70 });
        for _ in 0..60 {
            assert_eq!(
                court.wait(1),
                Vec::from_iter(judged.map(|node| (node, Symptom::SlowSyncs))),
                "{syncs:?}"
            );
        }
    }
}

#[test]
fn sick_node_does_not_make_the_quickest_one_the_measure() {
    for syncs in [&[25, 25, 2][..], &[25, 25, 25, 2, 2]] {
        let mut court = Court::of(syncs.len() as u64);
        court.set_syncs(syncs);
        court.probes(1).machine.sync = ms(200);
        assert_eq!(court.wait(60), [(1, Symptom::SlowSyncs)]);
        assert_eq!(court.judge.finding(NodeId(2), court.now), None);
        court.set_syncs(syncs);
        assert_eq!(court.wait(40), []);
    }
}

#[test]
fn two_sick_nodes_swap_the_verdict_ever_more_rarely() {
    let mut court = Court::of(3);
    court.set_syncs(&[8, 60, 8]);
    let mut verdicts = vec![court.wait(10)];
    for syncs in [[8, 60, 150], [8, 150, 60]].repeat(20) {
        court.set_syncs(&syncs);
        verdicts.push(court.wait(15));
    }
    verdicts.dedup();
    assert!((3..=10).contains(&verdicts.len()), "{verdicts:?}");
}

#[test]
fn flapping_node_keeps_its_verdict_beside_a_slower_one() {
    let mut court = Court::of(3);
    court.wait(10);
    court.fail(1);
    assert_eq!(court.fail(1), [(1, Symptom::Outages)]);
    court.set_syncs(&[21, 1, 1]);
    court.wait(15);
    court.set_syncs(&[21, 45, 1]);
    assert_matches!(court.wait(6)[..], [(1, _)]);
}

#[test]
fn flapping_node_without_replicas_gets_a_verdict() {
    let mut court = Court::of(4);
    let absent = Sighting { has_outage: true, is_absent: true, ..Sighting::default() };
    for sighting in [healthy(), absent].repeat(3) {
        court.members.insert(NodeId(4), sighting);
        court.wait(6);
    }
    assert_eq!(court.wait(1), [(4, Symptom::Outages)]);
}
