//! Without overload, a majority with working links elects a leader. Once that has held for five
//! seconds, a request succeeds if its node reaches the leaders, directly or through one voter.
//! Its deadline excuses nothing.

use crate::clients::history::Moment;
use crate::machine::network::HostNumber;
use crate::verdict;
use crate::world::World;
use flotilla_node::Event;
use flotilla_protocol::request::{Reply, Request};
use flotilla_types::{GroupId, IdMap};
use std::collections::BTreeMap;
use std::time::Duration;

pub(crate) const PROPERTY: &str = "availability";
/// For an election, and then again for the routes.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// An election may take this many round trips longer.
const ELECTION_ROUND_TRIPS: u32 = 4;
const STEP: Duration = Duration::from_millis(100);

/// It is empty outside of [`World::run_with_promise`].
#[derive(Default)]
pub(crate) struct Availability {
    /// Since when a machine has had a way to the leaders of all shards.
    served_since: BTreeMap<HostNumber, Moment>,
    /// The requests that must succeed, with their machines.
    promised: BTreeMap<u64, (HostNumber, Moment, Request)>,
}

impl Availability {
    pub(crate) fn note_request(&mut self, host: HostNumber, event: &Event, now: Moment) {
        if let Event::Request { reply_id, request, .. } = event
            && self.served_since.get(&host).is_some_and(|since| now >= *since + SETTLE_TIME)
        {
            self.promised.insert(reply_id.0, (host, now, request.clone()));
        }
    }
}

impl World {
    /// Runs for a time in which no fault begins or ends.
    pub(crate) fn run_with_promise(&mut self, time: Duration) {
        let end = self.now + time;
        let mut led_at: IdMap<GroupId, Moment> = IdMap::new();
        while self.now < end && self.violation.is_none() {
            self.observe_leaders(&mut led_at);
            self.run_until(self.now + STEP);
        }
        self.availability = Availability::default();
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

    fn observe_leaders(&mut self, led_at: &mut IdMap<GroupId, Moment>) {
        let mut views = verdict::views(self);
        // The last view of each group is that of its latest leader, if it has one.
        views.sort_by_key(|(_, view)| (view.leader == Some(view.replica), view.term, view.applied));
        let latest: IdMap<GroupId, _> =
            views.iter().map(|(host, view)| (view.group, (*host, view))).collect();
        let mut served: Vec<HostNumber> =
            (0..self.hosts.len()).filter(|host| self.is_member(*host)).collect();
        for (group, (leader, view)) in latest {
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
            let distances = self
                .hosts
                .iter()
                .map(|host| host.sickness.distance + host.sickness.syncs + host.sickness.turns);
            let round_trip = self.scenario.round_trip + distances.max().unwrap_or_default();
            if !must_elect {
                *since = self.now;
            } else if self.now > *since + SETTLE_TIME + ELECTION_ROUND_TRIPS * round_trip {
                self.fail(PROPERTY, format!("{group} has a majority, but no leader since {since}"));
            }
        }
        let Availability { served_since, promised } = &mut self.availability;
        served_since.retain(|host, _| served.contains(host));
        promised.retain(|_, (host, ..)| served.contains(host));
        for host in served {
            served_since.entry(host).or_insert(self.now);
        }
    }
}
