//! Whether this node's copy of the control state is the latest, and which copies of other nodes
//! replace it.
//!
//! The control group's leader answers each report with the epoch of its control state. If that
//! group lost its quorum, a node can report a recovery. This node follows it only if its own
//! control group stays silent: the other node may have been cut off and recovered alone (decision
//! 17).

use super::recovery::plan::EPOCH_MARGIN;
use crate::turn::effect::Notice;
use crate::turn::{Context, ControlGroup, FollowUp, Turn};
use bytes::Bytes;
use flotilla_control::{ControlChanges, ControlState};
use flotilla_protocol::message::PeerMessage;
use flotilla_types::{IdMap, Instant, NodeId};
use std::cmp::Ordering;
use std::time::Duration;

/// How long a confirmation of the control group's leader is valid.
const CONFIRMED_FOR: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(crate) struct ControlCopy {
    /// When this node made the last report that confirmed its copy.
    confirmed: Option<Instant>,
    /// The last report at which the leader had no change that this node lacks now. Unlike
    /// `confirmed`, it outlasts later changes.
    caught_up: Option<Instant>,
    /// It becomes `caught_up` when this node has that epoch. A voter applies each change a moment
    /// after its leader, so under many changes the epochs are never equal.
    awaited: Option<(u64, Instant)>,
    /// The node that confirms it, and since when without a break.
    confirmed_by: Option<(NodeId, Instant)>,
    /// When this node made the last report that the control group's leader has answered, or a
    /// quorum last confirmed it as leader.
    leader_heard: Instant,
    /// Nodes that report a recovery without this node or without its control group.
    claims: IdMap<NodeId, Claim>,
}

#[derive(Clone, Copy, Debug)]
struct Claim {
    since: Instant,
    /// The control group's leader has answered since. So the other node was recovered apart from
    /// this cluster.
    is_refuted: bool,
}

impl ControlCopy {
    pub(super) fn new() -> ControlCopy {
        ControlCopy {
            confirmed: None,
            caught_up: None,
            awaited: None,
            confirmed_by: None,
            leader_heard: Instant::ZERO,
            claims: IdMap::new(),
        }
    }

    /// The control group's leader, if it has just confirmed the copy.
    pub(super) fn leader(&self, now: Instant) -> Option<NodeId> {
        self.confirmed(now).and(self.confirmed_by).map(|(leader, _)| leader)
    }

    /// When the copy was confirmed, if that is still valid.
    pub(crate) fn confirmed(&self, now: Instant) -> Option<Instant> {
        self.confirmed.filter(|at| is_valid_confirmation(*at, now))
    }

    /// Whether a copy of this epoch has all changes up to a recent moment.
    pub(crate) fn is_recent(&self, epoch: u64, now: Instant) -> bool {
        self.caught_up_at(epoch).is_some_and(|at| is_valid_confirmation(at, now))
    }

    /// Whether a quorum has recently confirmed a leader. One that was paused or cut off leads until
    /// it notices its successor.
    pub(crate) fn has_heard_quorum(&self, now: Instant) -> bool {
        is_valid_confirmation(self.leader_heard, now)
    }

    fn caught_up_at(&self, epoch: u64) -> Option<Instant> {
        let reached = self.awaited.filter(|(awaited, _)| *awaited <= epoch).map(|(_, at)| at);
        self.caught_up.max(reached)
    }

    fn await_epoch(&mut self, epoch: u64, report_at: Instant, cx: &Context) {
        let (own, now) = (cx.control.epoch, cx.now.instant);
        self.caught_up = self.caught_up_at(own);
        self.awaited.take_if(|(awaited, at)| *awaited <= own || !is_valid_confirmation(*at, now));
        if epoch == own {
            self.caught_up = self.caught_up.max(Some(report_at));
        } else {
            self.awaited.get_or_insert((epoch, report_at));
        }
    }

    /// The control group's leader has answered a report that this node made at `report_at`.
    pub(crate) fn handle_epoch(
        &mut self,
        from: NodeId,
        (epoch, report_at): (u64, Instant),
        control: &ControlGroup,
        cx: &Context,
        turn: &mut Turn,
    ) {
        // A recovered leader says nothing about the control group that this node knows.
        if epoch >= cx.control.epoch && !is_after_recovery(epoch, cx) {
            self.leader_heard = self.leader_heard.max(report_at);
        }
        // A later time belongs to a report of an earlier process.
        if epoch >= cx.control.epoch && report_at <= cx.now.instant {
            self.await_epoch(epoch, report_at, cx);
        }
        match epoch.cmp(&cx.control.epoch) {
            Ordering::Less => {} // The sender does not lead any more.
            Ordering::Equal => {
                let is_unbroken = self.confirmed(cx.now.instant).is_some();
                self.confirmed = Some(report_at);
                let before = self.confirmed_by.filter(|(leader, _)| *leader == from && is_unbroken);
                let (_, since) =
                    *self.confirmed_by.insert(before.unwrap_or((from, cx.now.instant)));
                // A leader that was replaced while it was paused or cut off notices that sooner.
                if cx.now.instant.saturating_since(since) >= CONFIRMED_FOR {
                    turn.follow_ups.push(FollowUp::ControlConfirmed);
                }
            }
            Ordering::Greater => {
                self.confirmed = None;
                // A voter gets no copies, but it may have lost its replica.
                if control.membership.is_none() {
                    turn.send(
                        from,
                        PeerMessage::ControlAsk { epoch: cx.control.epoch, orphan: None },
                    );
                }
            }
        }
    }

    /// A quorum knew no later leader of the control group than this node. Leading alone does not
    /// prove that, because this node may have been paused.
    pub(crate) fn note_quorum(&mut self, at: Instant) {
        self.leader_heard = self.leader_heard.max(at);
    }

    /// Returns the control state that another node has sent, if this node must adopt it.
    pub(crate) fn handle_copy(
        &mut self,
        from: NodeId,
        bytes: Bytes,
        control: &ControlGroup,
        cx: &Context,
        turn: &mut Turn,
    ) -> Option<ControlState> {
        match ControlState::decode(bytes) {
            Ok(copy) if copy.cluster == cx.control.cluster => {
                if !self.trusts_epoch(from, copy.epoch, control, cx) {
                    return None;
                }
                self.claims.retain(|_, claim| claim.is_refuted);
                return Some(copy);
            }
            Ok(_) => turn.notify(Notice::warning("ignored the control state of another cluster")),
            Err(error) => turn.notify(Notice::warning(format!(
                "cannot read a copy of the control state: {error}"
            ))),
        }
        None
    }

    /// Returns the changes that another node has sent, if this node may follow them.
    pub(crate) fn handle_changes(
        &mut self,
        from: NodeId,
        bytes: Bytes,
        control: &ControlGroup,
        cx: &Context,
        turn: &mut Turn,
    ) -> Option<ControlChanges> {
        match ControlChanges::decode(bytes) {
            Ok(changes) => self.trusts_epoch(from, changes.epoch, control, cx).then_some(changes),
            Err(error) => {
                let line = format!("cannot read changes of the control state: {error}");
                turn.notify(Notice::warning(line).of_peer(cx.control.name_of(from)));
                None
            }
        }
    }

    fn trusts_epoch(
        &mut self,
        from: NodeId,
        epoch: u64,
        control: &ControlGroup,
        cx: &Context,
    ) -> bool {
        !is_after_recovery(epoch, cx) || self.trusts_removal(from, control, cx)
    }

    /// Whether to follow a node that reports a recovery without this node or without its control
    /// group.
    pub(crate) fn trusts_removal(
        &mut self,
        node: NodeId,
        control: &ControlGroup,
        cx: &Context,
    ) -> bool {
        let claim =
            *self.claims.entry(node).or_insert(Claim { since: cx.now.instant, is_refuted: false });
        !claim.is_refuted && self.misses_leader(control, cx)
    }

    /// Whether the control group's leader has not answered for so long that there is none, or none
    /// for this node.
    pub(crate) fn misses_leader(&self, control: &ControlGroup, cx: &Context) -> bool {
        // After a pause, there may be answers that are not read yet.
        let is_silent =
            cx.now.instant.saturating_since(self.leader_heard.max(cx.awake_since)) >= CONFIRMED_FOR;
        is_silent && !control.is_current
    }

    /// Refutes claims if the control group's leader has answered since, and asks again if it stays
    /// silent.
    pub(super) fn check_claims(&mut self, control: &ControlGroup, cx: &Context, turn: &mut Turn) {
        let is_missed = self.misses_leader(control, cx);
        for (node, claim) in self.claims.iter_mut().filter(|(_, claim)| !claim.is_refuted) {
            if self.leader_heard > claim.since {
                claim.is_refuted = true;
                let name = cx.control.name_of(*node);
                let line = format!(
                    "{name} was recovered apart from this cluster, which has a quorum without it, \
                     so there are two histories: stop {name}, save the data that was written \
                     there, then delete its data directory and let it join again"
                );
                turn.notify(Notice::error(line).of_peer(name));
            } else if is_missed {
                turn.send(*node, PeerMessage::ControlAsk { epoch: cx.control.epoch, orphan: None });
            }
        }
    }
}

fn is_valid_confirmation(at: Instant, now: Instant) -> bool {
    now.saturating_since(at) < CONFIRMED_FOR
}

/// This cluster may have made more changes since the recovery than the other node, so half the
/// margin is enough.
fn is_after_recovery(epoch: u64, cx: &Context) -> bool {
    epoch >= cx.control.epoch + EPOCH_MARGIN / 2
}
