//! The time of this node, and the exchange of wall clocks that it is based on.

use super::Peers;
use super::clock::{FALL_BACK_MS_MAX, Needed, Relayed};
use crate::config::NodeConfig;
use crate::control::ControlState;
use crate::protocol::access::TokenHash;
use crate::protocol::message::PeerMessage;
use crate::turn::event::Now;
use flotilla_types::{Feature, GroupId, Instant, NodeId, Timestamp, planted_bug};

impl Peers {
    /// The time for an entry that is proposed now. 0, which changes no shard's clock, if the time
    /// is not known.
    pub(crate) fn time(&self, control: &ControlState, now: Now) -> Timestamp {
        self.clock.time(now, self.clocks_needed(control)).unwrap_or(Timestamp(0))
    }

    pub(crate) fn has_majority_time(&self, now: Now) -> bool {
        self.clock.recorded(now).is_some()
    }

    /// Advances the time. Call this with each tick.
    pub(crate) fn advance_time(&mut self, control: &ControlState, now: Now) {
        let before = self.clock.recorded(now);
        let needed = self.clocks_needed(control);
        self.needed = Some((control.epoch, needed));
        self.clock.peers.expire(|node| control.node_record(node).is_some(), now.instant);
        self.clock.advance(now, needed);
        let Some(time) = self.clock.recorded(now) else { return };
        self.steady_time.follow(time, now);
        self.token_times.forget_unlisted(control);
        if let Some(former) = before
            && former.0.saturating_sub(time.0) > FALL_BACK_MS_MAX
        {
            self.token_times.note_return(former, control, now);
        }
    }

    /// What the time would be if it had not returned to clocks that may be wrong.
    pub(crate) fn former_time(&self, now: Now) -> Option<Timestamp> {
        self.steady_time.ahead(now)
    }

    /// What the time would be if it had never returned since the token got its deadline.
    pub(crate) fn former_time_of(&self, token: TokenHash, now: Now) -> Option<Timestamp> {
        self.token_times.time_of(token, now)
    }

    pub(crate) fn handle_clock(&mut self, from: NodeId, wall: Timestamp, now: Now) {
        self.clock.peers.note(from, wall, now.instant);
    }

    /// The control leader's answer to a report. It is based only on clocks that the leader has
    /// received itself, so a wrong time cannot pass from one leader to the next.
    pub(crate) fn cluster_time(
        &self,
        report_at: Instant,
        control: &ControlState,
        now: Now,
    ) -> Option<PeerMessage> {
        if !control.allows(Feature::Partners) {
            return None;
        }
        let clocks = self.clock.peers.summary(self.clocks_needed(control).majority, now)?;
        Some(PeerMessage::ClusterTime { report_at, clocks })
    }

    pub(crate) fn handle_cluster_time(
        &mut self,
        mut answer: Relayed,
        control: &ControlState,
        config: &NodeConfig,
    ) {
        planted_bug!(config, StaleTime, {
            answer.clocks = self.clock.relayed(answer.received).unwrap_or(answer).clocks;
        });
        self.clock.note_relayed(answer, self.clocks_needed(control));
    }

    fn clocks_needed(&self, control: &ControlState) -> Needed {
        if let Some((epoch, needed)) = self.needed
            && epoch == control.epoch
        {
            return needed;
        }
        let voters = control.groups.get(&GroupId::CONTROL).map_or(1, |record| record.voters.len());
        Needed { majority: control.members().count() / 2 + 1, quorum: voters / 2 + 1 }
    }
}
