//! The state that all parts of a node can read.

use crate::config::NodeConfig;
use crate::peers::Peers;
use crate::turn::event::Now;
use flotilla_control::{ControlState, NodeState};
use flotilla_protocol::access::TokenHash;
use flotilla_protocol::keyspace::SlotMap;
use flotilla_protocol::recipient::TRUSTED_TIME;
use flotilla_types::{GroupId, Instant, Key, Membership, NodeId, PlantedFault, Term, Timestamp};
use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

/// After a pause, links need this long to return, and shards to answer.
const TIME_AFTER_PAUSE: Duration = Duration::from_secs(4);
/// After this time, shards drop the results of a silent node.
const LATENESS_MAX: Duration = Duration::from_secs(75);

/// Twice the default limit of moves.
const COPY_BYTES_PER_MS: usize = 128 << 10;
const COPY_WINDOW_MAX: usize = 4 << 20;

/// How well a node could lead. A leader hands over only to a fitter node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fitness {
    /// It is unreachable, or has found itself degraded.
    Unfit,
    /// It has a verdict.
    Avoided,
    Fit,
}

/// What all parts can read.
pub(crate) struct Context {
    pub(crate) config: NodeConfig,
    /// This node.
    pub(crate) me: NodeId,
    pub(crate) started: Instant,
    pub(crate) now: Now,
    /// The end of the last pause of this process.
    pub(crate) awake_since: Instant,
    /// The same for a pause of seconds.
    pub(crate) thawed_at: Option<Instant>,
    /// See [`Context::note_held_up`].
    pub(crate) held_up_at: Cell<Option<Instant>>,
    /// The latest control state that this node has.
    pub(crate) control: ControlState,
    /// Its slots, with the releases that shards have reported since.
    pub(crate) slots: Arc<SlotMap>,
    pub(crate) peers: Peers,
    pub(crate) is_shutting_down: bool,
    /// Until then, a backup looks for a moment without writes.
    pub(crate) paused_until: Instant,
    pub(crate) quick_read: QuickRead,
}

/// Reads a row of the store. The outer `None` means that this would take long.
pub type QuickRead = Box<dyn Fn(&[u8]) -> Option<Option<bytes::Bytes>> + Send + Sync>;

impl Context {
    /// For `planted_bug!`.
    pub(crate) fn has_fault(&self, fault: PlantedFault) -> bool {
        self.config.has_fault(fault)
    }

    pub(crate) fn group_of(&self, key: &Key) -> GroupId {
        self.slots.shard_of(key).group()
    }

    /// The time for an entry that is proposed now. 0, which changes no shard's clock, if the time
    /// is not known.
    pub(crate) fn time(&self) -> Timestamp {
        self.peers.time.current(self.now)
    }

    /// Whether this node's wall clock has just leapt, and the time may follow it.
    pub(crate) fn awaits_clocks(&self) -> bool {
        self.peers.time.awaits_clocks(self.now.instant)
    }

    /// The time from which a new deadline may count. 0 while it is not known, or may leap.
    pub(crate) fn settled_time(&self) -> Timestamp {
        if self.awaits_clocks() { Timestamp(0) } else { self.agreed_time() }
    }

    /// Like [`Context::time`], but also 0 if this node has woken, and most nodes have not.
    pub(crate) fn agreed_time(&self) -> Timestamp {
        if self.peers.time.is_outdated(self.now.instant) { Timestamp(0) } else { self.time() }
    }

    /// The time by which a token expires. Clocks that are set back do not extend its life.
    pub(crate) fn token_time(&self, token: Option<TokenHash>) -> Timestamp {
        let former = token.and_then(|token| self.peers.time.former_of(token, self.now));
        self.time().max(former.unwrap_or(Timestamp(0)))
    }

    /// The end of the last pause of this process, if it has had one.
    pub(crate) fn woke_at(&self) -> Option<Instant> {
        (self.awake_since > self.started).then_some(self.awake_since)
    }

    /// In a process that has just woken: the time by which its connections have looked at their
    /// sockets again.
    pub(crate) fn awaits_sockets_until(&self) -> Option<Instant> {
        self.woke_at().map(|at| at + TRUSTED_TIME).filter(|at| self.now.instant < *at)
    }

    /// A request has met a change of its leader, a stalled link or a full executor, so later ones
    /// can overtake it. This counts for all clients that wait at this node: the request may be a
    /// fetch or a step for any of them, or theirs may wait behind it.
    pub(crate) fn note_held_up(&self) {
        self.held_up_at.set(Some(self.now.instant));
    }

    /// Whether to stop asking for the outcome of a write. A process that was frozen asks first.
    pub(crate) fn must_give_up(&self, deadline: Instant) -> bool {
        let extended = self.thawed_at.map_or(deadline, |at| at + TIME_AFTER_PAUSE);
        self.now.instant >= extended.clamp(deadline, deadline + LATENESS_MAX)
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.now.instant < self.paused_until
    }

    pub(crate) fn is_removed(&self, node: NodeId) -> bool {
        self.control.nodes.get(&node).is_some_and(|record| record.state == NodeState::Removed)
    }

    /// Whether another node is connected and answers.
    pub(crate) fn is_reachable(&self, node: NodeId) -> bool {
        self.peers.unreachable_since(node, self.now.instant).is_none()
    }

    /// Whether the selected members may act for the cluster (decision 96). The side with a quorum
    /// in every group may, even if it is the smaller one. Otherwise the numbers decide.
    pub(crate) fn is_majority(&self, is_selected: impl Fn(NodeId) -> bool) -> bool {
        let counted = self.peers.counted();
        let of_counted = counted.iter().filter(|node| is_selected(**node)).count();
        let of_members = self.control.members().filter(|(node, _)| is_selected(*node)).count();
        if 2 * of_counted > counted.len() || 2 * of_members > self.control.members().count() {
            return !self.control.has_all_quorums(|node| !is_selected(node));
        }
        // The first of two nodes has all voters, but must not give up its only other copy.
        of_counted > 1 && self.control.has_all_quorums(is_selected)
    }

    pub(crate) fn fitness(&self, node: NodeId) -> Fitness {
        if !self.is_reachable(node) || self.peers.degraded(node, self.now.instant).is_some() {
            Fitness::Unfit
        } else if self.control.verdicts.avoids(node) {
            Fitness::Avoided
        } else {
            Fitness::Fit
        }
    }

    pub(crate) fn is_fit(&self, node: NodeId) -> bool {
        self.fitness(node) == Fitness::Fit
    }

    /// A time that is enough on a local network, and these round trips to the farthest peer.
    pub(crate) fn plus_round_trips(&self, time: Duration, count: u32) -> Duration {
        time + count * self.peers.latency_max()
    }

    /// The bytes that a copy should have in flight on a link with this latency.
    pub(crate) fn copy_window(&self, latency: Duration) -> usize {
        let bytes = latency.as_millis() as usize * COPY_BYTES_PER_MS;
        bytes.min(COPY_WINDOW_MAX).min(self.config.memory.link_bytes)
    }

    /// The same for a copy that waits for each page, and may make one entry of it.
    pub(crate) fn copy_bytes(&self) -> usize {
        self.copy_window(self.peers.latency_max()).min(self.config.memory.unsynced_bytes / 2)
    }
}

/// What a replica on this node knows of its group. Requests are routed by it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LocalReplica {
    /// It has data. A new replica waits for its first snapshot.
    pub(crate) is_initialized: bool,
    pub(crate) is_leader: bool,
    /// It leads and is handing its leadership over.
    pub(crate) is_transferring: bool,
    pub(crate) term: Term,
    /// The term, if it is a voter.
    pub(crate) voter_term: Option<Term>,
    pub(crate) may_serve_stale: bool,
    pub(crate) may_serve_scans: bool,
    pub(crate) leader: Option<NodeId>,
    pub(crate) leaderless_since: Option<Instant>,
}

/// What this node knows of the control group.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ControlGroup<'a> {
    pub(crate) leader: Option<NodeId>,
    /// This node leads it.
    pub(crate) leads: bool,
    /// This node leads it and has applied all that was committed before: its control state is the
    /// latest.
    pub(crate) is_current: bool,
    /// The term and the members, if this node has a replica.
    pub(crate) term: Term,
    pub(crate) membership: Option<&'a Membership>,
}

impl ControlGroup<'_> {
    pub(crate) fn has_replica_on(&self, node: NodeId) -> bool {
        self.membership.is_some_and(|membership| membership.replica_on(node).is_some())
    }
}
