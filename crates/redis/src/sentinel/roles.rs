//! Which clients see this node as a replica (decision 84).
//!
//! A node calls itself master, except to a client that a Sentinel has sent to another node and that
//! relies on roles. It recognizes such a client by its address and its library, which the Sentinels
//! announce as a *referral*.

use super::directory::{bucket_of, canonical};
use super::{Sentinel, SentinelNode};
use crate::known_clients::Need;
use core::net::IpAddr;
use flotilla_gateway::timeout_at;
use flotilla_protocol::sentinel::Referral;
use flotilla_types::Instant;
use std::collections::BTreeMap;
use std::time::Duration;

/// The most referrals that a Sentinel stores. A new referral replaces the one that expires first.
const REFERRALS_MAX: usize = 2048;
/// A frozen node must not make clients time out. A distant one still hears before they connect.
const REFER_TIME_MAX: Duration = Duration::from_millis(50);

/// Why a client cares about roles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expectation<'a> {
    /// It would spread its commands over all masters, as StackExchange.Redis does.
    OneMaster,
    /// It has just asked for replicas, and checks the role of the one that it chooses.
    Replicas { library: &'a str },
    /// It has just asked for replicas, with any library. So it can leave one that fails.
    LiveReplica,
}

/// The referrals of this Sentinel, with their ends.
#[derive(Default)]
pub(super) struct Referrals(BTreeMap<Referral, Instant>);

impl Expectation<'_> {
    /// All Sentinels must agree on this function.
    fn referral(self, client: IpAddr) -> Referral {
        let subject = match self {
            // No library has a space in its name.
            Expectation::OneMaster => "one master",
            Expectation::LiveReplica => "live replica",
            Expectation::Replicas { library } => library
                .split('(')
                .next()
                .filter(|name| !Need::UnnamedReferral.applies_to(name))
                .unwrap_or_default(),
        };
        Referral(crc32c::crc32c(&[&canonical(client).octets(), subject.as_bytes()].concat()))
    }

    fn lifetime(self) -> Duration {
        match self {
            // Such a client pings its Sentinels every minute.
            Expectation::OneMaster => Duration::from_secs(600),
            Expectation::Replicas { .. } | Expectation::LiveReplica => Duration::from_secs(5),
        }
    }
}

impl Referrals {
    /// Returns whether it is new.
    fn add(&mut self, referral: Referral, until: Instant) -> bool {
        if let Some(end) = self.0.get_mut(&referral) {
            *end = until;
            return false;
        }
        if self.0.len() >= REFERRALS_MAX
            && let Some((&first, _)) = self.0.iter().min_by_key(|(_, end)| **end)
        {
            self.0.remove(&first);
        }
        self.0.insert(referral, until);
        true
    }

    /// Drops those that have ended, and returns the others.
    pub(super) fn renew(&mut self, now: Instant) -> Vec<Referral> {
        self.0.retain(|_, end| now < *end);
        self.0.keys().copied().collect()
    }
}

impl Sentinel {
    /// Returns when the other nodes know the client, which may connect to them at once.
    pub(super) async fn refer(
        &self,
        client: IpAddr,
        expectation: Expectation<'_>,
        node: &dyn SentinelNode,
    ) {
        let until = node.now() + expectation.lifetime();
        let is_new = self.directory().referrals.add(expectation.referral(client), until);
        if is_new {
            timeout_at(node, node.now() + REFER_TIME_MAX, self.announce(node)).await;
        }
    }

    /// Whether any Sentinel knows such a client.
    pub fn is_referred(&self, client: IpAddr, expectation: Expectation<'_>) -> bool {
        let referral = expectation.referral(client);
        let directory = self.directory();
        let is_lasting = expectation == Expectation::OneMaster;
        let mut peers = directory.peers().filter(|peer| peer.is_up || is_lasting);
        directory.referrals.0.contains_key(&referral)
            || peers.any(|peer| peer.announcement.referrals.binary_search(&referral).is_ok())
    }

    /// Whether a new connection from this address is probably one to a replica.
    pub fn expects_reader(&self, client: IpAddr, now: Instant) -> bool {
        self.is_referred(client, Expectation::LiveReplica)
            && matches!(self.role_for(client, now), Role::ReplicaOf(Some(_)))
    }

    /// The role of this node for a referred client.
    pub fn role_for(&self, client: IpAddr, now: Instant) -> Role {
        let bucket = bucket_of(client);
        let directory = self.directory();
        match directory.master_of(bucket, now) {
            Some(master) if master.choice.node == directory.own().node => Role::Master,
            Some(master) => Role::ReplicaOf(Some(master.address)),
            None => Role::ReplicaOf(None),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    Master,
    /// With HOST:PORT of the client's node, if this Sentinel knows it.
    ReplicaOf(Option<String>),
}
