//! Without overload, a majority with working links elects a leader. Once that has held for five
//! seconds, a request succeeds if its node reaches the leaders, directly or through one voter.
//! Its deadline excuses nothing. The same holds for a Redis command. The Sentinels must then name a
//! node, and that node must serve too, whichever links it has. While all links work, it must be a
//! node without a verdict.

use crate::calls::Command;
use crate::clients::history::Moment;
use crate::coverage::Capability;
use crate::machine::network::HostNumber;
use crate::verdict;
use crate::world::{Waiter, World};
use flotilla_node::Event;
use flotilla_protocol::request::{Reply, Request};
use flotilla_types::{GroupId, IdMap};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

pub(crate) const PROPERTY: &str = "availability";
/// For an election, and then again for the routes.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// An election may take this many round trips longer.
const ELECTION_ROUND_TRIPS: u32 = 4;
/// Longer than any Redis command may take, with all its attempts.
const REPLY_TIME_MAX: Duration = Duration::from_secs(60);
/// On such links, a key gets so few commits that the clients can overload it. The commands on that
/// key may then be refused, but only as not applied.
const LONG_ROUND_TRIP_MIN: Duration = Duration::from_millis(500);
const STEP: Duration = Duration::from_millis(100);

/// It is empty outside of [`World::run_with_promise`].
#[derive(Default)]
pub(crate) struct Availability {
    /// Since when a machine has had a way to the leaders of all shards.
    served_since: BTreeMap<HostNumber, Moment>,
    /// Since when a machine has lacked such a way.
    stranded_since: BTreeMap<HostNumber, Moment>,
    /// The machines that a Sentinel has named although they have long lacked such a way.
    named: BTreeSet<HostNumber>,
    /// Since when a machine has had a verdict, while all machines reached each other.
    avoided_since: BTreeMap<HostNumber, Moment>,
    /// Requests and commands that begin later need not succeed.
    until: Moment,
    /// The requests that must succeed, with their machines.
    promised: BTreeMap<u64, (HostNumber, Moment, Request)>,
    /// The Redis commands that must succeed, with their machines.
    commands: Vec<(HostNumber, Moment, Rc<Command>)>,
}

impl Availability {
    fn must_serve(&self, host: HostNumber, at: Moment) -> bool {
        let is_settled =
            self.served_since.get(&host).is_some_and(|since| at >= *since + SETTLE_TIME);
        at < self.until && (is_settled || self.named.contains(&host))
    }
}

impl World {
    /// Runs for this time, and then until each promised request has its reply. No fault may begin
    /// or end meanwhile.
    pub(crate) fn run_with_promise(&mut self, time: Duration) {
        self.availability.until = self.now + time;
        let mut led_at: IdMap<GroupId, Moment> = IdMap::new();
        while self.violation.is_none() {
            self.observe_leaders(&mut led_at);
            self.observe_verdicts();
            self.run_until(self.now + STEP);
            self.check_commands();
            let Availability { until, promised, commands, .. } = &self.availability;
            if self.now >= *until && promised.is_empty() && commands.is_empty() {
                break;
            }
        }
        self.availability = Availability::default();
    }

    /// The requests of an executor or a connection may fail, if its command still succeeds.
    pub(crate) fn promise_request(&mut self, host: HostNumber, event: &Event) {
        if let Event::Request { reply_id, request, .. } = event
            && self.availability.must_serve(host, self.now)
            && !matches!(self.waiters.get(&reply_id.0), Some((Waiter::Service(_), _)))
        {
            self.availability.promised.insert(reply_id.0, (host, self.now, request.clone()));
        }
    }

    pub(crate) fn promise_command(&mut self, host: HostNumber, command: Rc<Command>) {
        if self.availability.must_serve(host, self.now) {
            self.coverage.capability(Capability::Promise, self.now);
            self.availability.commands.push((host, self.now, command));
        }
    }

    fn check_commands(&mut self) {
        for (host, sent, command) in std::mem::take(&mut self.availability.commands) {
            let is_excused = command.error().is_some_and(|error| error.starts_with("TRYAGAIN"))
                && command.is_contended()
                && self.hosts.iter().any(|host| {
                    self.scenario.round_trip + host.sickness.distance >= LONG_ROUND_TRIP_MIN
                });
            let error = command.error().filter(|_| !is_excused);
            if error.is_some() || self.now > sent + REPLY_TIME_MAX {
                let node = host + 1;
                self.fail(
                    PROPERTY,
                    format!("n{node} answered {error:?} to the command of {sent}: {command}"),
                );
            } else if Rc::strong_count(&command) > 1 {
                self.availability.commands.push((host, sent, command));
            }
        }
    }

    /// An application has asked the Sentinels since `asked`. `None`: none of them named a node.
    pub(crate) fn check_named_node(&mut self, asked: Moment, named: Option<HostNumber>) {
        let availability = &self.availability;
        if !(0..self.hosts.len()).any(|host| availability.must_serve(host, asked)) {
            return;
        }
        let Some(host) = named else {
            return self.fail(PROPERTY, format!("no Sentinel has named a node since {asked}"));
        };
        let is_settled = |since: &Moment| asked >= *since + SETTLE_TIME;
        if availability.avoided_since.get(&host).is_some_and(is_settled) {
            self.fail(PROPERTY, format!("a Sentinel names n{}, which has a verdict", host + 1));
        } else if availability.stranded_since.get(&host).is_some_and(is_settled) {
            self.availability.named.insert(host);
            if !self.is_member(host) {
                self.fail(PROPERTY, format!("a Sentinel names n{}, which is dead", host + 1));
            }
        }
    }

    /// `None`: the client has got no reply.
    pub(crate) fn check_availability(&mut self, reply_id: u64, reply: Option<&Reply>) {
        if let Some((host, sent, request)) = self.availability.promised.remove(&reply_id)
            && let None | Some(Reply::Failed(_)) = reply
        {
            let node = host + 1;
            self.fail(
                PROPERTY,
                format!("n{node} answered {reply:?} to #{reply_id} of {sent}: {request:?}"),
            );
        }
    }

    /// What the distance and a sick machine add to a commit.
    fn commit_time_max(&self) -> Duration {
        let sicknesses = self.hosts.iter().map(|host| host.sickness);
        let delays = sicknesses.map(|sick| sick.distance + sick.syncs + sick.turns);
        self.scenario.round_trip + delays.max().unwrap_or_default()
    }

    fn observe_verdicts(&mut self) {
        let count = self.hosts.len();
        let are_linked = (0..count).all(|a| (0..a).all(|b| self.network.is_passable(a, b)));
        for (number, host) in self.hosts.iter_mut().enumerate() {
            let is_avoided =
                host.running().is_some_and(|own| own.node.control().verdicts.avoids(own.id));
            if are_linked && is_avoided {
                self.availability.avoided_since.entry(number).or_insert(self.now);
            } else {
                self.availability.avoided_since.remove(&number);
            }
        }
    }

    fn observe_leaders(&mut self, led_at: &mut IdMap<GroupId, Moment>) {
        let mut views = verdict::views(self);
        // The last view of each group is that of its latest leader, if it has one.
        views.sort_by_key(|(_, view)| (view.leader == Some(view.replica), view.term, view.applied));
        let latest: IdMap<GroupId, _> =
            views.iter().map(|(host, view)| (view.group, (*host, view))).collect();
        let mut served: Vec<HostNumber> =
            (0..self.hosts.len()).filter(|host| self.is_member(*host)).collect();
        for (group, (leader, view)) in latest {
            // A node that is cut off keeps its replica of an emptied shard, which serves no slot.
            let mut running = self.hosts.iter_mut().filter_map(|host| host.running());
            if running.any(|own| own.node.control().is_dropped(group)) {
                continue;
            }
            let members = &view.membership;
            let host_of = |node| self.hosts.iter().position(|host| host.node_id() == Some(node));
            let reaches = |a, b| a == b || self.network.is_passable(a, b);
            let voters: Vec<HostNumber> =
                members.voters.values().filter_map(|node| host_of(*node)).collect();
            let is_majority = |has: &dyn Fn(HostNumber) -> bool| {
                members.is_quorum(|_, node| host_of(node).is_some_and(has))
            };
            let is_led =
                view.leader == Some(view.replica) && is_majority(&|host| reaches(leader, host));
            let is_linked_majority = |set: u32| {
                let has = |host: HostNumber| set >> host & 1 == 1;
                is_majority(&|a| has(a) && voters.iter().all(|b| !has(*b) || reaches(a, *b)))
            };
            let must_elect = !is_led && (0..1 << self.hosts.len()).any(is_linked_majority);
            if group != GroupId::CONTROL {
                served.retain(|host| match is_led {
                    true => voters.iter().any(|via| reaches(*host, *via) && reaches(*via, leader)),
                    // A needless election is no excuse.
                    false => must_elect && self.availability.served_since.contains_key(host),
                });
            }
            let since = led_at.entry(group).or_insert(self.now);
            let round_trip = self.commit_time_max();
            if !must_elect {
                *since = self.now;
            } else if self.now > *since + SETTLE_TIME + ELECTION_ROUND_TRIPS * round_trip {
                self.fail(PROPERTY, format!("{group} has a majority, but no leader since {since}"));
            }
        }
        let Availability { served_since, stranded_since, named, promised, commands, .. } =
            &mut self.availability;
        if served.is_empty() {
            named.clear();
        }
        promised.retain(|_, (host, ..)| served.contains(host) || named.contains(host));
        commands.retain(|(host, ..)| served.contains(host) || named.contains(host));
        for host in 0..self.hosts.len() {
            if served.contains(&host) {
                stranded_since.remove(&host);
                served_since.entry(host).or_insert(self.now);
            } else {
                served_since.remove(&host);
                stranded_since.entry(host).or_insert(self.now);
            }
        }
    }
}
