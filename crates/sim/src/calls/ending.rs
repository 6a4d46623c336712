//! After the faults, the clients must finish, blocked ones must be woken, a rush must make progress
//! and all garbage must be swept. Then the observations are checked.

use super::clients::{documents, evictions, fields, jobs, ledger, messages, rush, trims};
use super::{BLOCKING, FIELDS, MESSAGES, PAGES, PROGRESS};
use crate::checkers::Violation;
use crate::scenario::Family;
use crate::world::World;
use std::time::Duration;

const STEP: Duration = Duration::from_millis(200);
/// Longer than the timeout of a script.
const FINISH_TIME_MAX: Duration = Duration::from_secs(60);
const WAKE_TIME_MAX: Duration = Duration::from_secs(5);
const SWEEP_TIME_MAX: Duration = Duration::from_secs(20);

impl World {
    /// Call this when the faults have ended.
    pub fn stop_calls(&mut self) {
        if let Some(calls) = &self.calls {
            calls.is_ending.set(true);
        }
    }

    /// Call this when the cluster has converged.
    pub(crate) fn finish_calls(&mut self) {
        if self.calls.is_none() {
            return;
        }
        self.wait_for_clients();
        self.wait_for(BLOCKING, WAKE_TIME_MAX, World::find_blocked_client);
        self.wait_for(MESSAGES, WAKE_TIME_MAX, |world| {
            messages::find_late(world.calls.as_ref()?, &world.feeds.truth.borrow())
        });
        self.wait_for(FIELDS, SWEEP_TIME_MAX, |world| {
            let now = world.hosts[0].clock.now(world.now).wall;
            fields::find_unpurged(&world.feeds.truth.borrow().keys(), now)
        });
        self.wait_for(PAGES, SWEEP_TIME_MAX, |world| {
            documents::find_garbage(&world.feeds.truth.borrow().keys())
        });
        if self.scenario.family == Family::Calls {
            self.rush();
        }
        self.add_client(0, ledger::read_all);
        self.add_client(0, jobs::read_all);
        self.add_client(0, documents::read_all);
        self.add_client(0, trims::read_all);
        self.check_orders();
        self.wait_for_clients();
    }

    pub(crate) fn check_calls(&self) -> Vec<Result<(), Violation>> {
        let Some(calls) = &self.calls else { return Vec::new() };
        vec![
            calls.ledger.borrow().check(),
            evictions::check(calls, &self.feeds.truth.borrow()),
            calls.jobs.borrow().check(),
            messages::check(calls, &self.feeds.truth.borrow()),
        ]
    }

    /// Runs until `find_problem` finds none.
    fn wait_for(
        &mut self,
        property: &'static str,
        time_max: Duration,
        find_problem: impl Fn(&mut World) -> Option<String>,
    ) {
        let deadline = self.now + time_max;
        while self.violation.is_none()
            && let Some(problem) = find_problem(self)
        {
            if self.now >= deadline {
                return self.fail(property, problem);
            }
            self.run_until(self.now + STEP);
        }
    }

    fn wait_for_clients(&mut self) {
        self.wait_for("clients", FINISH_TIME_MAX, |world| {
            (0..world.hosts.len()).find_map(|host| {
                let count = world.services(host)?.clients.len();
                (count > 0).then(|| format!("{count} clients of n{} do not finish", host + 1))
            })
        });
    }

    fn find_blocked_client(&mut self) -> Option<String> {
        let rows = self.feeds.truth.borrow().keys();
        (0..self.hosts.len()).find_map(|host| {
            let awaited = self.services(host)?.listener.awaited.borrow();
            let mut blocked = awaited.iter().filter(|(_, state)| state.is_blocked());
            let (key, _) = blocked.find(|(key, _)| rows.contains_key(key))?;
            Some(format!("a client of n{} is blocked on {key}, which has an element", host + 1))
        })
    }

    /// Without faults, only a deadlock lasts as long as a reservation.
    fn rush(&mut self) {
        let before = self.reservation_counts();
        for client in 0..rush::CLIENTS {
            self.add_client(client % self.hosts.len(), rush::run);
        }
        self.wait_for_clients();
        let after = self.reservation_counts();
        if after.expired > before.expired && after.elections == before.elections {
            let count = after.expired - before.expired;
            self.fail(PROGRESS, format!("{count} reservations have expired without faults"));
        }
    }

    fn reservation_counts(&mut self) -> ReservationCounts {
        let mut counts = ReservationCounts::default();
        for running in self.hosts.iter_mut().filter_map(|host| host.running()) {
            let stats = running.node.stats();
            counts.expired += stats.reservations_expired;
            counts.elections += stats.elections_won;
        }
        counts
    }
}

#[derive(Default)]
struct ReservationCounts {
    expired: u64,
    /// The planner may still move leaders, which delays holders.
    elections: u64,
}
