//! The clients of the [`crate::clients::bank`], and the checks of transactions after the faults.

use crate::checkers::Violation;
use crate::clients::bank::Order;
use crate::coverage::{Capability, Fault};
use crate::machine::network::HostNumber;
use crate::scenario::Family;
use crate::verdict::views;
use crate::world::{Load, SimEvent, Waiter, World};
use bytes::Bytes;
use flotilla_node::{Event, ReplyId};
use flotilla_protocol::request::Reply;
use flotilla_protocol::terms::PackedTerms;
use flotilla_state_machine::read::key;
use flotilla_types::{Key, ReplicaKey, SLOT_COUNT};
use std::time::Duration;

pub(crate) const LOCKS: &str = "locks";
const THINK_MS_MAX: u64 = 60;
/// After the end of the faults and the load.
const LOCKED_TIME_MAX: Duration = Duration::from_secs(5);
const RUSH_CLIENTS: usize = 64;
/// Without faults, some transaction ends within this time. A deadlock lasts longer.
const STALL_TIME_MAX: Duration = Duration::from_secs(4);
const STEP: Duration = Duration::from_millis(100);

impl World {
    /// One of the clients sends its next request.
    pub(crate) fn send_next_order(&mut self) {
        let rng = &mut self.rng.clients;
        let host = rng.below(self.hosts.len() as u64) as usize;
        if !matches!(self.load, Load::Random) {
            return;
        }
        if self.hosts[host].node_id().is_none() {
            return self.schedule(STEP, SimEvent::SendOrder);
        }
        let (shortest, longest) = self.scenario.workload.timeout_ms;
        let timeout = Duration::from_millis(rng.between(shortest, longest));
        // Clocks that jump by an hour end idempotency keys early.
        let order = self.bank.choose(!self.scenario.faults.contains(&Fault::Clock), self.now, rng);
        self.send_order(order, host, timeout);
    }

    pub fn send_order(&mut self, order: Order, host: HostNumber, timeout: Duration) {
        self.requests_in_flight += 1;
        self.trace.note(self.now, "order", &[host as u64], || format!("n{}: {order:?}", host + 1));
        let (request, expires) =
            (order.request.clone(), self.hosts[host].clock.now(self.now).instant + timeout);
        let reply_id = self.add_waiter(Waiter::Teller(Box::new(order)), host);
        self.deliver(
            host,
            Event::Request {
                reply_id: ReplyId(reply_id),
                recipient: None,
                terms: PackedTerms::NONE,
                request,
                expires,
            },
        );
        self.schedule(timeout + Duration::from_secs(1), SimEvent::TimeOut(reply_id));
    }

    pub(crate) fn finish_order(&mut self, order: Order, reply: Option<&Reply>) {
        self.trace.note(self.now, "order ends", &[], || format!("{reply:?} for {order:?}"));
        if let Some(Reply::Transaction(_)) = reply {
            self.coverage.capability(Capability::Transaction, self.now);
        }
        // While shards split, only the keys of a slot are certain to share one.
        let may_split =
            self.scenario.family == Family::Split || self.scenario.node.shard_rules.is_some();
        let shards = if may_split { SLOT_COUNT } else { self.scenario.shards };
        if let Err(violation) = self.bank.answer(order, reply, shards, self.now) {
            self.note_violation(violation);
        }
        self.requests_in_flight -= 1;
        let think_ms = self.rng.clients.between(1, THINK_MS_MAX);
        self.schedule(Duration::from_millis(think_ms), SimEvent::SendOrder);
    }

    pub fn has_locks(&self) -> bool {
        views(self).iter().any(|(_, view)| view.leader == Some(view.replica) && view.prepared > 0)
    }

    /// Call this when faults and load have ended. Locks must end soon. Then many clients compete
    /// for the accounts, without a stall.
    pub(crate) fn check_locks(&mut self) {
        let mut since = self.now;
        while self.has_locks() && self.violation.is_none() {
            if self.now.since(since) > LOCKED_TIME_MAX {
                self.fail(LOCKS, "keys stay locked without faults");
            }
            self.run_until(self.now + STEP);
        }
        self.wait_until_converged();
        for client in 0..RUSH_CLIENTS {
            let order = self.bank.choose_transfer(self.now, &mut self.rng.clients);
            self.send_order(order, client % self.hosts.len(), Duration::from_secs(10));
        }
        since = self.now;
        while self.requests_in_flight > 0 && self.violation.is_none() {
            let waiting = self.requests_in_flight;
            self.run_until(self.now + STEP);
            if self.requests_in_flight < waiting {
                since = self.now;
            } else if self.now.since(since) > STALL_TIME_MAX {
                self.fail(LOCKS, format!("none of {waiting} transactions ends without faults"));
            }
        }
    }

    pub fn check_bank(&self) -> Result<(), Violation> {
        let (views, map) = (views(self), self.slot_map());
        let value = |key: &Key| -> Option<Bytes> {
            let group = map.shard_of(key).group();
            let (host, view) = views
                .iter()
                .find(|(_, view)| view.group == group && view.leader == Some(view.replica))?;
            Some(
                key::get(
                    &self.hosts[*host].store,
                    ReplicaKey { group, replica: view.replica },
                    view.row_prefix,
                    key,
                )
                .ok()??
                .1,
            )
        };
        self.bank.check(
            self.bank
                .keys()
                .iter()
                .map(|key| (key.clone(), value(key).unwrap_or_default()))
                .collect(),
        )
    }
}
