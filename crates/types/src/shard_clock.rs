//! The rule for deadlines in a shard whose clock is ahead (decision 11).
//!
//! A shard's clock never goes back, so it stays ahead after wall clocks have jumped and were
//! corrected. It would then reach the deadline of a new key early. So leaders and calls replace
//! the deadline by the time that remains until then.

use crate::{Change, Edit, Lifetime, Mutation, Timestamp, Ttl};
use std::time::Duration;

/// The times of two healthy nodes differ by up to this much.
pub const CLOCK_TOLERANCE_MS: u64 = 1_000;

impl Timestamp {
    /// Whether this clock is later than `time` by more than [`CLOCK_TOLERANCE_MS`].
    pub fn is_ahead_of(self, time: Timestamp) -> bool {
        self.0.saturating_sub(time.0) > CLOCK_TOLERANCE_MS
    }
}

impl Mutation {
    /// The absolute deadline that it sets.
    pub fn deadline(&self) -> Option<Timestamp> {
        let ttl = match &self.change {
            Change::Put { ttl, .. } => *ttl,
            Change::Edit(edit) => match **edit {
                Edit::SetDeadline { ttl, .. } => ttl,
                _ if let Some(Lifetime::Set(ttl)) = edit.lifetime() => Some(ttl),
                _ => None,
            },
            _ => None,
        };
        if let Ttl::Until(deadline) = ttl? { Some(deadline) } else { None }
    }

    /// Turns its deadline into a TTL. A deadline that has passed stays, and deletes the key.
    pub fn make_deadline_relative(&mut self, node_time: Timestamp) {
        let Some(deadline) = self.deadline() else { return };
        if deadline <= node_time {
            return;
        }
        let relative = Ttl::For(Duration::from_millis(deadline.0 - node_time.0));
        match &mut self.change {
            Change::Put { ttl, .. } => *ttl = Some(relative),
            Change::Edit(edit) => match &mut **edit {
                Edit::SetDeadline { ttl, .. } => *ttl = Some(relative),
                Edit::Store { lifetime, .. }
                | Edit::Patch { lifetime, .. }
                | Edit::Pieces { lifetime, .. } => *lifetime = Lifetime::Set(relative),
                _ => {}
            },
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Key, Tag};

    const NOW: Timestamp = Timestamp(5_000);

    fn mutations(ttl: Ttl) -> [Mutation; 3] {
        let key = || Key::new("k").expect("short");
        let store = Edit::store(Tag::default(), b"", &"v".into(), Lifetime::Set(ttl));
        [
            Mutation::put_with_ttl(key(), "v", ttl),
            Mutation::edit(key(), Edit::SetDeadline { ttl: Some(ttl), rules: Vec::new() }),
            Mutation::edit(key(), store),
        ]
    }

    fn adapted(ttl: Ttl) -> [Mutation; 3] {
        let mut mutations = mutations(ttl);
        for mutation in &mut mutations {
            mutation.make_deadline_relative(NOW);
        }
        mutations
    }

    #[test]
    fn clock_is_ahead_only_beyond_the_tolerance() {
        assert!(!Timestamp(0).is_ahead_of(NOW));
        assert!(!Timestamp(6_000).is_ahead_of(NOW));
        assert!(Timestamp(6_001).is_ahead_of(NOW));
    }

    #[test]
    fn future_deadline_becomes_the_remaining_time() {
        let remaining = Ttl::For(Duration::from_millis(250));
        assert_eq!(adapted(Ttl::Until(Timestamp(5_250))), mutations(remaining));
    }

    #[test]
    fn passed_deadlines_and_ttls_stay() {
        for ttl in [Ttl::Until(Timestamp(1)), Ttl::Until(NOW), Ttl::For(Duration::from_secs(9))] {
            assert_eq!(adapted(ttl), mutations(ttl));
        }
    }
}
