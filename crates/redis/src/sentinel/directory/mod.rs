//! What one Sentinel knows about the others, and which node it names to each client.
//!
//! A client belongs to a bucket by its IP address. A bucket gets a node when its first client asks,
//! and keeps it while that node serves. Each Sentinel adopts the greatest choice among those whose
//! node serves by its own knowledge. It never overrules a choice that it cannot adopt, so a broken
//! link between two nodes does not send clients back and forth.
//!
//! Nodes that `prefer-leaders` names are chosen first, and claim the buckets of the others. So is
//! the chosen node of a compact cluster, until it is short of connections or the cluster spreads.

#[cfg(test)]
mod tests;

use super::roles::Referrals;
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use flotilla_protocol::sentinel::{Announcement, Bucket, Choice, Connections, Observation};
use flotilla_types::failure_detection::SENTINEL_PAUSE_MIN;
use flotilla_types::{IdMap, IdSet, Instant, NodeId, Rng};
use std::cmp::Reverse;
use std::time::Duration;

const BUCKETS: u64 = 64;
/// A Sentinel repeats its announcement this often.
pub(super) const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);
/// An announcement is valid for this long.
const ANNOUNCEMENT_TIME: Duration = Duration::from_secs(4);
/// A node with a verdict is named only after all others have been silent for this long. And for
/// this long after it has lost clients, it does not choose itself for them.
const LOST_TIME: Duration = Duration::from_secs(20);
/// A preferred node claims buckets after it has served and reached all members for this long.
const STEADY_TIME: Duration = Duration::from_secs(20);
/// A node is crowded if this share of its connections is in use. The rest is for the clients that
/// connect before the Sentinels name other nodes.
const CROWDED_PERCENT: u64 = 75;
/// A node claims buckets only if the connections of all nodes would use at most this share.
const CLAIM_PERCENT_MAX: u64 = 50;
/// Within this time, each Sentinel that is reachable has been heard.
const LEARN_TIME_MAX: Duration = Duration::from_millis(1500);
const _: () = assert!(ANNOUNCE_INTERVAL.as_millis() < LEARN_TIME_MAX.as_millis());
const _: () = assert!(LEARN_TIME_MAX.as_millis() < ANNOUNCEMENT_TIME.as_millis());

pub(super) struct Directory {
    own: Announcement,
    peers: IdMap<NodeId, Peer>,
    pub(super) referrals: Referrals,
    pub(super) connections: Connections,
    /// They are named only if no other node serves.
    avoided: Vec<NodeId>,
    /// See [`Observation::ranks`].
    ranks: IdMap<NodeId, usize>,
    /// The last claim of buckets, or the last reason against one.
    steady_since: Instant,
    /// The cluster is compact, or has not spread since it was.
    is_gathered: bool,
    /// Since when it has had a reason to spread.
    spread_since: Option<Instant>,

    /// When this node was last the choice for each bucket.
    chosen_at: IdMap<Bucket, Instant>,
    phase: Phase,
    observed: Instant,
    first_observed: Option<Instant>,
    /// A node is not ready during some elections, which must not move its clients.
    was_ready: bool,
    /// Neither drained nor about to be removed.
    is_active: bool,
    is_stopping: bool,
    has_late_links: bool,
}

pub(super) struct Peer {
    pub(super) announcement: Announcement,
    pub(super) is_up: bool,
    heard: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// It cannot tell which nodes serve, and names none.
    CutOff,
    /// It may have missed a failover, and waits for the other Sentinels.
    Learning {
        since: Instant,
    },
    Current,
}

/// The node that a client should use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Master {
    pub(super) choice: Choice,
    /// HOST:PORT for Redis clients.
    pub(super) address: String,
}

/// Of several nodes, a bucket gets the one with the highest value. All Sentinels must agree on it.
fn affinity(bucket: Bucket, node: NodeId) -> u64 {
    let salt = Rng::new(bucket.0.into()).next_u64();
    Rng::new(node.0 ^ salt).next_u64()
}

fn exceeds(open: u64, percent: u64, max: u64) -> bool {
    open.saturating_mul(100) > max.saturating_mul(percent)
}

fn is_crowded(sentinel: &Announcement) -> bool {
    sentinel.connections.is_some_and(|own| exceeds(own.open, CROWDED_PERCENT, own.max))
}

/// All Sentinels must agree on this function.
pub(super) fn bucket_of(client: IpAddr) -> Bucket {
    Bucket(Rng::new(crc32c::crc32c(&canonical(client).octets()).into()).below(BUCKETS) as u8)
}

pub(super) fn canonical(client: IpAddr) -> Ipv6Addr {
    match client {
        // `localhost` may resolve to either.
        IpAddr::V6(Ipv6Addr::LOCALHOST) => Ipv4Addr::LOCALHOST.to_ipv6_mapped(),
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    }
}

impl Directory {
    pub(super) fn new(own: Announcement) -> Directory {
        Directory {
            own,
            peers: IdMap::new(),
            avoided: Vec::new(),
            ranks: IdMap::new(),
            steady_since: Instant::ZERO,
            is_gathered: false,
            spread_since: None,

            chosen_at: IdMap::new(),
            phase: Phase::CutOff,
            observed: Instant::ZERO,
            first_observed: None,
            referrals: Referrals::default(),
            connections: Connections::default(),
            was_ready: false,
            is_active: true,
            is_stopping: false,
            has_late_links: false,
        }
    }

    pub(super) fn own(&self) -> &Announcement {
        &self.own
    }

    /// Includes those that are down.
    pub(super) fn peers(&self) -> impl ExactSizeIterator<Item = &Peer> {
        self.peers.values()
    }

    pub(super) fn live_peers(&self) -> impl Iterator<Item = &Announcement> {
        self.peers().filter(|peer| peer.is_up).map(|peer| &peer.announcement)
    }

    pub(super) fn knows_a_node(&self) -> bool {
        self.phase == Phase::Current && self.serving().next().is_some()
    }

    /// Whether it is worth waiting for an answer. A node that has just started has no links yet.
    pub(super) fn is_learning(&self) -> bool {
        let has_just_started =
            self.first_observed.is_none_or(|at| self.observed < at + LEARN_TIME_MAX);
        matches!(self.phase, Phase::Learning { .. })
            || (has_just_started && !self.is_stopping && !self.knows_a_node())
    }

    pub(super) fn announcement(&mut self, now: Instant) -> Announcement {
        Announcement { referrals: self.referrals.renew(now), ..self.own.clone() }
    }

    /// All nodes but this one, each with whether it serves.
    pub(super) fn nodes_besides(
        &self,
        node: NodeId,
    ) -> impl Iterator<Item = (&Announcement, bool)> {
        let peers = self.peers().map(|peer| (&peer.announcement, peer.is_up));
        let others = peers.chain([(&self.own, true)]).filter(move |(other, _)| other.node != node);
        let serving: Vec<_> =
            others.map(|(other, is_up)| (other, is_up && other.is_serving)).collect();
        // Many readers fail without a replica, so a slow one is better than none.
        let has_choice =
            serving.iter().any(|(other, serves)| *serves && !self.avoided.contains(&other.node));
        serving.into_iter().map(move |(other, serves)| {
            (other, serves && !(has_choice && self.avoided.contains(&other.node)))
        })
    }

    pub(super) fn observed_at(&self) -> Instant {
        self.observed
    }

    /// Whether the node is cut off, and may have clients that a Sentinel has sent to it.
    pub(super) fn strands_clients(&self) -> bool {
        self.phase == Phase::CutOff && !self.own.choices.is_empty()
    }

    pub(super) fn is_active(&self) -> bool {
        self.is_active
    }

    /// The buckets whose clients should now leave this node, each once. By then, all Sentinels name
    /// their new node. The reason is a verdict or a drain: once a drained node is removed, it can
    /// finish no command.
    pub(super) fn take_dismissed(&mut self, now: Instant) -> Vec<Bucket> {
        if self.is_active && !self.avoided.contains(&self.own.node) {
            return Vec::new();
        }
        let left = self.chosen_at.extract_if(|_, at| now >= *at + LEARN_TIME_MAX);
        left.map(|(bucket, _)| bucket).collect()
    }

    /// Changes whenever subscribers or other Sentinels must be notified.
    pub(super) fn visible_state(&self) -> impl PartialEq + use<> {
        let peers: Vec<_> = self.live_peers().map(|peer| (peer.node, peer.is_serving)).collect();
        (
            self.phase,
            self.is_learning(),
            self.own.is_serving,
            is_crowded(&self.own),
            self.own.choices.clone(),
            peers,
            self.avoided.clone(),
        )
    }

    /// `None` also if the bucket has no node yet, or if this process has just been paused.
    pub(super) fn master_of(&self, bucket: Bucket, now: Instant) -> Option<Master> {
        if self.phase != Phase::Current || self.was_paused(now) {
            return None;
        }
        let choice = *self.own.choices.get(&bucket)?;
        let chosen = self.serving().find(|serving| serving.node == choice.node)?;
        Some(Master { choice, address: chosen.redis_address.clone() })
    }

    /// Gives the bucket a node, unless it has one.
    pub(super) fn assign(&mut self, bucket: Bucket) {
        if self.phase != Phase::Current {
            return;
        }
        let Some(node) = self.choose_node(bucket) else { return };
        let is_first = self.live_peers().all(|peer| !peer.choices.contains_key(&bucket));
        let epoch = if is_first { 1 } else { 0 };
        self.own.choices.entry(bucket).or_insert(Choice { epoch, node });
    }

    pub(super) fn handle_announcement(&mut self, announcement: Announcement, now: Instant) {
        let node = announcement.node;
        if node == self.own.node {
            return;
        }
        if announcement.master_name == self.own.master_name {
            self.peers.insert(node, Peer { announcement, is_up: true, heard: now });
        } else {
            self.peers.remove(&node);
        }
        self.revise_choices();
    }

    pub(super) fn handle_observation(&mut self, seen: &Observation, now: Instant) {
        self.peers.retain(|node, _| seen.other_members.contains(node));
        // Otherwise it would take the clients of healthy nodes, just before it is cut off.
        let can_judge = seen.is_cut_off || !seen.is_losing_contact;
        for (node, peer) in &mut self.peers {
            let is_lost = can_judge && seen.unreachable.contains(node);
            if is_lost || now.saturating_since(peer.heard) >= ANNOUNCEMENT_TIME {
                peer.is_up = false;
            }
        }
        self.avoided.clone_from(&seen.avoided);
        self.has_late_links = seen.has_late_links;
        self.phase = self.next_phase(seen, now);
        self.observed = self.observed.max(now);
        self.first_observed.get_or_insert(now);
        if self.phase != Phase::Current {
            // Whatever the others choose meanwhile must win.
            for choice in self.own.choices.values_mut() {
                choice.epoch = 0;
            }
        }
        self.was_ready |= seen.is_ready;
        self.is_active = seen.is_active;
        self.own.is_serving =
            self.was_ready && seen.is_active && !seen.is_cut_off && !self.is_stopping;
        let reaches_all = self.phase == Phase::Current && seen.unreachable.is_empty();
        if !reaches_all || seen.has_late_links || !self.own.is_serving || self.ranks != seen.ranks {
            self.steady_since = now;
        }
        self.ranks.clone_from(&seen.ranks);
        let spreads = self.note_spreading(seen, now);
        self.own.connections = self.is_gathered.then_some(self.connections);
        self.revise_choices();
        // With `prefer-leaders`, the buckets stay or are claimed.
        if self.phase == Phase::Current
            && (is_crowded(&self.own) || (spreads && self.ranks.is_empty()))
        {
            self.share_buckets();
        }
        if now >= self.steady_since + STEADY_TIME {
            self.steady_since = now;
            self.claim_buckets();
        }
        let own = self.own.choices.iter().filter(|(_, choice)| choice.node == self.own.node);
        self.chosen_at.extend(own.map(|(bucket, _)| (*bucket, now)));
    }

    /// Returns true once after the cluster was compact, when its clients should spread.
    fn note_spreading(&mut self, seen: &Observation, now: Instant) -> bool {
        self.spread_since = seen.spread_wait.map(|_| self.spread_since.unwrap_or(now));
        let is_due =
            self.spread_since.zip(seen.spread_wait).is_some_and(|(at, wait)| now >= at + wait);
        let spreads = self.is_gathered && is_due && self.phase == Phase::Current;
        self.is_gathered = seen.is_compact || (self.is_gathered && !spreads);
        spreads
    }

    pub(super) fn handle_stop(&mut self) {
        self.is_stopping = true;
        self.own.is_serving = false;
        self.revise_choices();
    }

    fn was_paused(&self, now: Instant) -> bool {
        now.saturating_since(self.observed) >= SENTINEL_PAUSE_MIN
    }

    fn next_phase(&self, seen: &Observation, now: Instant) -> Phase {
        let since = match self.phase {
            _ if seen.is_cut_off => return Phase::CutOff,
            _ if self.was_paused(now) => now,
            Phase::CutOff => now,
            Phase::Learning { since } => since,
            Phase::Current => return Phase::Current,
        };
        let was_heard = |node| self.peers.get(node).is_some_and(|peer| peer.heard > since);
        let has_heard_all = seen.other_members.iter().all(was_heard);
        if has_heard_all || now.saturating_since(since) >= LEARN_TIME_MAX {
            Phase::Current
        } else {
            Phase::Learning { since }
        }
    }

    fn serving(&self) -> impl Iterator<Item = &Announcement> {
        let all = || self.live_peers().chain([&self.own]).filter(|sentinel| sentinel.is_serving);
        let has_no_verdict = |sentinel: &Announcement| !self.avoided.contains(&sentinel.node);
        // A sick node loses sight of the others again and again, although they serve.
        let has_just_served = |peer: &Peer| {
            peer.announcement.is_serving
                && has_no_verdict(&peer.announcement)
                && self.observed < peer.heard + LOST_TIME
        };
        let has_choice = all().any(has_no_verdict) || self.peers().any(has_just_served);
        all().filter(move |sentinel| has_no_verdict(sentinel) || !has_choice)
    }

    /// By rendezvous hashing, so Sentinels that choose at the same time choose the same node.
    fn choose_node(&self, bucket: Bucket) -> Option<NodeId> {
        // If this node loses sight of its successor, the fault is probably its own again.
        let has_just_lost =
            self.chosen_at.get(&bucket).is_some_and(|at| self.observed < *at + LOST_TIME);
        let may_serve = |peer: &Peer| {
            peer.announcement.is_serving
                && !self.avoided.contains(&peer.announcement.node)
                && self.observed < peer.heard + ANNOUNCEMENT_TIME
        };
        let stands_back = self.has_late_links || (has_just_lost && self.peers().any(may_serve));
        let candidates = self.serving().filter(|one| one.node != self.own.node || !stands_back);
        let best = candidates.max_by_key(|one| {
            (!is_crowded(one), Reverse(self.rank(one.node)), affinity(bucket, one.node))
        });
        best.map(|sentinel| sentinel.node)
    }

    fn rank(&self, node: NodeId) -> usize {
        self.ranks.get(&node).copied().unwrap_or(usize::MAX)
    }

    /// Buckets outlive their clients, so a preferred node would otherwise get no client after its
    /// first restart.
    fn claim_buckets(&mut self) {
        if !self.has_room_for_all() {
            return;
        }
        let node = self.own.node;
        for (bucket, choice) in self.own.choices.clone() {
            if self.rank(node) < self.rank(choice.node) && self.choose_node(bucket) == Some(node) {
                let epoch = choice.epoch.saturating_add(1);
                self.own.choices.insert(bucket, Choice { epoch, node });
            }
        }
    }

    fn has_room_for_all(&self) -> bool {
        let Some(own) = self.own.connections else { return true };
        let of_peers = self.live_peers().filter_map(|peer| peer.connections);
        let open = of_peers.fold(own.open, |sum, peer| sum.saturating_add(peer.open));
        !exceeds(open, CLAIM_PERCENT_MAX, own.max)
    }

    /// Gives each bucket of this node to the node that it would have without ranks. There it stays,
    /// so that a bucket that crowds any node does not keep moving.
    fn share_buckets(&mut self) {
        for (bucket, choice) in self.own.choices.clone() {
            if choice.node == self.own.node
                && let Some(usual) = self.serving().max_by_key(|one| affinity(bucket, one.node))
                && !is_crowded(usual)
            {
                let next = Choice { epoch: choice.epoch.saturating_add(1), node: usual.node };
                self.own.choices.insert(bucket, next);
            }
        }
    }

    /// Adopts the greater choices of the others, and replaces the nodes that no longer serve.
    fn revise_choices(&mut self) {
        if self.phase != Phase::Current {
            return;
        }
        // A choice can end before any observation has seen it, and has sent clients here too.
        for (bucket, choice) in &self.own.choices {
            if choice.node == self.own.node {
                self.chosen_at.entry(*bucket).or_insert(self.observed);
            }
        }
        let serving: IdSet<NodeId> = self.serving().map(|sentinel| sentinel.node).collect();
        let known = self.live_peers().chain([&self.own]).flat_map(|sentinel| &sentinel.choices);
        let mut choices = IdMap::new();
        for (&bucket, &choice) in known.filter(|(_, choice)| serving.contains(&choice.node)) {
            let greatest = choices.entry(bucket).or_insert(choice);
            *greatest = choice.max(*greatest);
        }
        for (&bucket, &failed) in &self.own.choices {
            choices.entry(bucket).or_insert_with(|| match self.choose_node(bucket) {
                Some(node) => Choice { epoch: failed.epoch.saturating_add(1), node },
                None => failed,
            });
        }
        self.own.choices = choices;
    }
}
