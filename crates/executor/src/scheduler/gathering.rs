//! Lets the tries of woken clients wait for those from other nodes. Otherwise the leader's own
//! clients would get every element.
//!
//! A try waits only for the nodes that have recently asked for its key.

use super::call::PendingCall;
use super::{Event, Scheduler};
use flotilla_types::{IdSet, Instant, Key, NodeId};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

const TIME_MAX: Duration = Duration::from_millis(2);
const KEYS_MAX: usize = 1024;

#[derive(Default)]
pub(super) struct Gathering {
    tries: BTreeMap<Key, Vec<PendingCall>>,
    until: Instant,
    /// The tries for any other key wait for the whole time.
    rivals: BTreeMap<Key, IdSet<NodeId>>,
}

fn node_of(call: &PendingCall) -> Option<NodeId> {
    call.ticket.map(|ticket| ticket.node)
}

impl Gathering {
    /// The first try of a client shows it before it is woken.
    fn note_rival(&mut self, call: &PendingCall) {
        if self.rivals.is_empty()
            || !(call.request.waited_ms.is_some() || call.request.takes_items())
        {
            return;
        }
        for key in call.keys() {
            if let Some(rivals) = self.rivals.get_mut(key) {
                rivals.extend(node_of(call));
            }
        }
    }

    fn is_complete(&self, key: &Key) -> bool {
        let has_arrived =
            |node: &NodeId| self.tries[key].iter().any(|call| node_of(call) == Some(*node));
        self.rivals.get(key).is_some_and(|rivals| rivals.iter().all(has_arrived))
    }
}

impl Scheduler {
    pub(super) fn queue_or_gather(&mut self, call: PendingCall) {
        let gathering = &mut self.arrivals.gathering;
        gathering.note_rival(&call);
        let Some(key) = call.request.waking_key() else {
            return self.queue.add(call);
        };
        let is_first = gathering.tries.is_empty();
        gathering.tries.entry(key.clone()).or_default().push(call);
        if gathering.is_complete(&key) {
            let tries = gathering.tries.remove(&key).unwrap_or_default();
            self.queue_tries(tries);
        } else if is_first {
            gathering.until = self.host.now() + TIME_MAX;
            self.after(TIME_MAX, Event::Gathered);
        }
    }

    pub(super) fn handle_gathered(&mut self) {
        let Gathering { tries, until, rivals } = &mut self.arrivals.gathering;
        // This may be the timer of earlier tries.
        if self.host.now() < *until {
            return;
        }
        for (key, tries) in &*tries {
            if rivals.len() >= KEYS_MAX {
                rivals.clear();
            }
            if let Some(nodes) = tries.iter().map(node_of).collect() {
                rivals.insert(key.unshared(), nodes);
            }
        }
        let all = std::mem::take(tries).into_values().flatten().collect();
        self.queue_tries(all);
    }

    fn queue_tries(&mut self, mut tries: Vec<PendingCall>) {
        tries.sort_by_key(|call| Reverse(call.request.waited_ms));
        for call in tries {
            self.queue.add(call);
        }
    }
}
