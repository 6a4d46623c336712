//! The time of hash fields, and the writes that remove expired ones (decision 73).

use super::{Context, Stop};
use crate::events::EventRule;
use flotilla_types::{Key, Timestamp, Ttl};

impl Context<'_> {
    /// The time for the fields of this key. If the clock of a shard is ahead, it counts for the
    /// keys of that shard and for no others, wherever the call runs.
    pub(crate) fn time_of(&self, key: &Key) -> Timestamp {
        match self.environment.local_store.clock(key) {
            Some(clock) if clock.is_ahead_of(self.node_time) => clock,
            _ if self.now.is_ahead_of(self.node_time) => self.node_time,
            _ => self.now,
        }
    }

    /// The deadline for a field of this key, in the time of [`Context::time_of`].
    pub(crate) fn field_deadline(&self, key: &Key, ttl: Ttl) -> Result<Timestamp, Stop> {
        let time = self.time_of(key);
        let knows_time = self.node_time != Timestamp(0);
        match ttl {
            Ttl::For(_) if !knows_time => {
                Err(Stop::Limit("the node does not know the time yet: try again".to_owned()))
            }
            Ttl::Until(deadline) if knows_time && time.is_ahead_of(self.node_time) => {
                Ok(Timestamp(deadline.0.saturating_add(time.0 - self.node_time.0)))
            }
            _ => Ok(ttl.deadline(time)),
        }
    }

    /// Runs `body`, which removes expired fields. Its writes are committed with the call, but are
    /// not the caller's: they need no right, add no data, and are safe to repeat.
    pub(crate) fn expiring(
        &mut self,
        body: impl FnOnce(&mut Self) -> Result<(), Stop>,
    ) -> Result<(), Stop> {
        if !self.source.can_commit() {
            return Err(Stop::Busy);
        }
        self.overlay.note_expired_fields();
        let event_rule = self.event_rule.replace(EventRule::Silent);
        self.is_expiring = true;
        let result = self.step(body);
        self.is_expiring = false;
        self.event_rule = event_rule;
        result
    }
}
