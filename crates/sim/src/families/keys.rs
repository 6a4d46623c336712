//! The family `keys`: links exist only between nodes that list each other. A node's id stands for
//! its key.

use crate::machine::host::Process;
use crate::machine::network::HostNumber;
use crate::world::World;
use flotilla_node::{Event, Node};
use flotilla_protocol::message::PeerMessage;
use flotilla_types::NodeId;
use std::time::Duration;

/// From the end of the last fault until all members are linked.
const LINK_TIME_MAX: Duration = Duration::from_secs(5);
const STEP: Duration = Duration::from_millis(100);

fn lists(node: &Node, other: NodeId) -> bool {
    node.control().members().any(|(member, _)| member == other)
}

impl World {
    /// All ordered pairs of running nodes.
    fn pairs(&self) -> Vec<[(HostNumber, &Node); 2]> {
        let nodes =
            self.hosts.iter().enumerate().filter_map(|(number, host)| match &host.process {
                Some(Process::Running(running)) => Some((number, &running.node)),
                _ => None,
            });
        nodes
            .clone()
            .flat_map(|a| nodes.clone().filter(move |b| b.0 != a.0).map(move |b| [a, b]))
            .collect()
    }

    /// As in the server, a node without a control leader gets the control state from a node of
    /// `--join` that lists it. The operator is assumed to have given it a new join token.
    pub(crate) fn ask_seeds(&mut self) {
        let mut copies = Vec::new();
        for [(a, node), (b, seed)] in self.pairs() {
            let is_newer = seed.control().epoch > node.control().epoch;
            if is_newer
                && node.view().is_lost()
                && lists(seed, node.id())
                && self.network.is_passable(a, b)
            {
                copies.push((
                    a,
                    Event::Messages {
                        from: seed.id(),
                        messages: vec![PeerMessage::ControlCopy(seed.control().encode())],
                    },
                ));
            }
        }
        copies.into_iter().for_each(|(number, copy)| self.deliver(number, copy));
    }

    pub(crate) fn check_keys(&mut self) {
        let is_unlisted = |[(a, node), (b, _)]: &[(HostNumber, &Node); 2]| {
            self.network.peer_of(*a, *b).is_some_and(|peer| !lists(node, peer))
        };
        if let Some([(a, _), (b, _)]) = self.pairs().into_iter().find(is_unlisted) {
            self.fail(
                "keys",
                format!("n{} has a link to n{}, which it does not list", a + 1, b + 1),
            );
        }
    }

    /// Call this after the faults have ended.
    pub(crate) fn check_members_link(&mut self) {
        let deadline = self.now + LINK_TIME_MAX;
        while self.violation.is_none() {
            let lacks_link = |[(a, node), (b, other)]: &[(HostNumber, &Node); 2]| {
                lists(node, other.id()) && !self.network.is_whole(*a, *b)
            };
            let Some([(a, _), (b, _)]) = self.pairs().into_iter().find(lacks_link) else { return };
            if self.now > deadline {
                self.fail(
                    "links",
                    format!("n{} has no link to n{} after the faults", a + 1, b + 1),
                );
            }
            self.run_until(self.now + STEP);
        }
    }
}
