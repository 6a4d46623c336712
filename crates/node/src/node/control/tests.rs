//! A node without a control replica follows the control state. The tests play the other nodes.

use crate::cluster::control_sender::HISTORY_MAX;
use crate::fixtures::{SHARD, add_nodes, at, control, members};
use crate::node::tests::start;
use crate::{Event, Node};
use flotilla_control::{ControlChange, ControlChanges, ControlCommand, ControlState};
use flotilla_protocol::heartbeat::{Echo, Heartbeat};
use flotilla_protocol::message::PeerMessage;
use flotilla_protocol::probes::Micros;
use flotilla_types::{Membership, NodeId};

struct Test {
    node: Node,
    leader: ControlState,
    seconds: u64,
}

#[derive(Debug, PartialEq)]
enum Sent {
    Fetch { from: u64, epoch: u64 },
    Changes(usize),
    FullCopy,
}

impl Test {
    fn new() -> Test {
        let mut leader = ControlState { next_replica: 10, ..control() };
        add_nodes(&mut leader, 2..=4);
        for record in leader.groups.values_mut() {
            record.voters = members();
        }
        let mut node = start(&leader, Membership::of_voters(members()));
        for peer in 2..=4 {
            node.handle(Event::LinkUp { peer: NodeId(peer) }, at(0));
        }
        Test { node, leader, seconds: 0 }
    }

    fn commit(&mut self, command: ControlCommand) -> ControlChange {
        let rows = self.leader.apply(&command).rows;
        self.leader.change_of(command, &rows).expect("it changes something")
    }

    fn set_voters(&mut self, nodes: &[u64]) -> ControlChange {
        self.commit(ControlCommand::SetGroup {
            group: SHARD.group,
            expected_epoch: self.leader.groups[&SHARD.group].epoch,
            voters: nodes.iter().copied().map(NodeId).collect(),
            learners: Vec::new(),
            preferred_leader: None,
        })
    }

    fn set_rate(&mut self) -> ControlChange {
        self.commit(ControlCommand::SetMoveRate { bytes_per_second: self.leader.epoch })
    }

    fn handle(&mut self, event: Event) -> Vec<Sent> {
        self.node.handle(event, at(self.seconds));
        let messages = self.node.flush(at(self.seconds)).messages;
        let describe = |(to, message): (NodeId, PeerMessage)| match message {
            PeerMessage::ControlFetch { epoch } => Some(Sent::Fetch { from: to.0, epoch }),
            PeerMessage::ControlChanges(bytes) => {
                Some(Sent::Changes(ControlChanges::decode(bytes).expect("valid").changes.len()))
            }
            PeerMessage::ControlCopy(bytes) => {
                assert_eq!(bytes, self.node.control().encode());
                Some(Sent::FullCopy)
            }
            _ => None,
        };
        messages.into_iter().filter_map(describe).collect()
    }

    fn receive(&mut self, from: u64, message: PeerMessage) -> Vec<Sent> {
        self.handle(Event::Messages { from: NodeId(from), messages: vec![message] })
    }

    fn receive_changes(&mut self, from: u64, changes: &[ControlChange]) -> Vec<Sent> {
        let changes = ControlChanges { epoch: self.leader.epoch, changes: changes.to_vec() };
        self.receive(from, PeerMessage::ControlChanges(changes.encode()))
    }
}

#[test]
fn gap_is_fetched_from_one_node_per_second() {
    let mut test = Test::new();
    let changes = [test.set_rate(), test.set_voters(&[1, 2, 4])];
    assert_eq!(test.receive_changes(2, &changes[1..]), [Sent::Fetch { from: 2, epoch: 1 }]);
    assert_eq!(test.receive_changes(3, &[]), []);
    test.seconds = 1;
    assert_eq!(test.handle(Event::Timer), [Sent::Fetch { from: 3, epoch: 1 }]);
    // The answers overlap.
    test.receive_changes(2, &changes[..1]);
    assert_eq!(test.receive_changes(3, &changes), []);
    assert_eq!(*test.node.control(), test.leader);
}

#[test]
fn wrong_hash_changes_nothing_and_fetches_a_full_copy() {
    for changes_only_groups in [true, false] {
        let mut test = Test::new();
        let before = test.leader.clone();
        let first = if changes_only_groups { test.set_voters(&[1, 3, 4]) } else { test.set_rate() };
        test.leader.groups.get_mut(&SHARD.group).expect("it exists").lost = members();
        let changes = [first, test.set_voters(&[1, 2, 4])];
        assert_eq!(test.receive_changes(2, &changes), [Sent::Fetch { from: 2, epoch: 0 }]);
        assert_eq!(*test.node.control(), before);
        test.receive(2, PeerMessage::ControlCopy(test.leader.encode()));
        let next = test.set_rate();
        assert_eq!(test.receive_changes(2, &[next]), []);
        assert_eq!(*test.node.control(), test.leader);
    }
}

#[test]
fn only_a_fetch_beyond_the_history_gets_a_full_copy() {
    let mut test = Test::new();
    let changes: Vec<_> = (0..=HISTORY_MAX).map(|_| test.set_rate()).collect();
    test.receive_changes(2, &changes);
    let fetch = |epoch| PeerMessage::ControlFetch { epoch };
    let ask = PeerMessage::ControlAsk { epoch: 1, orphan: None };
    assert_eq!(test.receive(3, ask), [Sent::Changes(0)]);
    assert_eq!(test.receive(3, fetch(2)), [Sent::Changes(HISTORY_MAX)]);
    assert_eq!(test.receive(3, fetch(1)), [Sent::FullCopy]);
    // A full copy leaves a gap in the history.
    test.set_rate();
    test.receive(2, PeerMessage::ControlCopy(test.leader.encode()));
    assert_eq!(test.receive(3, fetch(9)), [Sent::FullCopy]);
    let next = test.set_rate();
    test.receive_changes(2, &[next]);
    assert_eq!(test.receive(3, fetch(9)), [Sent::FullCopy]);
}

#[test]
fn untrusted_recovery_does_not_delay_other_fetches() {
    let mut test = Test::new();
    test.leader.epoch = 1 << 20;
    assert_eq!(test.receive_changes(3, &[]), []);
    test.leader.epoch = 2;
    assert_eq!(test.receive_changes(2, &[]), [Sent::Fetch { from: 2, epoch: 1 }]);
}

#[test]
fn node_stores_a_new_counted_node_and_that_it_has_the_only_voter() {
    let mut test = Test::new();
    for (voters, is_stored) in
        [(&[1, 2, 4][..], true), (&[1, 2, 3], false), (&[1], true), (&[1, 2, 3], true)]
    {
        let change = test.set_voters(voters);
        test.receive_changes(2, &[change]);
        assert_eq!(test.node.identity.control == test.leader.encode(), is_stored, "{voters:?}");
    }
}

#[test]
fn state_of_a_seed_does_not_make_a_silent_member_reachable() {
    let mut test = Test::new();
    let echo = Some(Echo { sent_at: at(0).instant, held: Micros::default() });
    test.receive(2, PeerMessage::Heartbeat(Heartbeat { echo, ..Heartbeat::default() }));
    assert!(test.node.cx.is_reachable(NodeId(2)));
    test.set_rate();
    test.seconds = 5;
    // Otherwise, the jump in time would count as a pause of this node.
    test.node.cx.now = at(5);
    test.handle(Event::SeedState { member: NodeId(2), state: test.leader.encode() });
    assert_eq!(*test.node.control(), test.leader);
    assert!(!test.node.cx.is_reachable(NodeId(2)));

    test.receive(2, PeerMessage::ControlCopy(test.leader.encode()));
    assert!(test.node.cx.is_reachable(NodeId(2)));
}
