//! The time of this node, and the exchange of wall clocks that it is based on.

use super::Peers;
use super::clock::{self, FALL_BACK_MS_MAX};
use crate::control::ControlState;
use crate::protocol::access::TokenHash;
use crate::protocol::message::PeerMessage;
use crate::turn::effect::Effects;
use crate::turn::event::Now;
use flotilla_types::{GroupId, NodeId, Timestamp};

impl Peers {
    /// The time for an entry that is proposed now. 0, which changes no shard's clock, if the time
    /// is not known.
    pub(crate) fn time(&self, control: &ControlState, now: Now) -> Timestamp {
        self.clock.time(now, clocks_needed(control)).unwrap_or(Timestamp(0))
    }

    /// Advances the time. Call this with each tick.
    pub(crate) fn advance_time(&mut self, control: &ControlState, now: Now) {
        let before = self.clock.recorded(now);
        self.clock.advance(now, clocks_needed(control));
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

    /// Sends this node's wall clock to the peers. Call this several times a second.
    pub(crate) fn send_clock(&mut self, control: &ControlState, effects: &mut Effects, now: Now) {
        self.clock.retain(|node| control.node_record(node).is_some());
        self.send_to_all(&PeerMessage::Clock { wall: now.wall }, effects);
    }

    pub(crate) fn handle_clock(&mut self, from: NodeId, wall: Timestamp, now: Now) {
        self.clock.note(from, wall, now.instant);
    }
}

fn clocks_needed(control: &ControlState) -> clock::Needed {
    let voters = control.groups.get(&GroupId::CONTROL).map_or(1, |record| record.voters.len());
    clock::Needed { majority: control.members().count() / 2 + 1, quorum: voters / 2 + 1 }
}
