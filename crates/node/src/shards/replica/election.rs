//! The leader that a replica last saw, and the timers that make it campaign before Raft would.

use flotilla_consensus::RaftRole;
use flotilla_types::failure_detection::LOST_LEADER_GRACE;
use flotilla_types::{Instant, NodeId};
use std::time::Duration;

/// If a leader's process has ended, a follower repeats its campaign for this long.
const CAMPAIGN_TIME_MAX: Duration = Duration::from_secs(2);
/// A replica without a leader for this long asks whether it was removed: 10 election timeouts.
const ORPHAN_AFTER: Duration = Duration::from_secs(12);
/// By then, the other nodes know a new shard too.
const FOUNDING_TIME: Duration = Duration::from_millis(150);

#[derive(Debug)]
pub(crate) struct Election {
    seen: Seen,
    /// Whether the replica was a candidate at the end of the last turn.
    was_candidate: bool,
    campaign_at: Option<Instant>,
    /// When this node last asked whether the replica was removed.
    asked_if_removed: Option<Instant>,
}

/// The group at the end of the last turn.
#[derive(Clone, Copy, Debug)]
enum Seen {
    Leader(NodeId),
    NoLeader { since: Instant },
}

impl Election {
    pub(super) fn new(now: Instant) -> Election {
        Election {
            seen: Seen::NoLeader { since: now },
            was_candidate: false,
            campaign_at: None,
            asked_if_removed: None,
        }
    }

    /// The leader at the end of the last turn.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        if let Seen::Leader(node) = self.seen { Some(node) } else { None }
    }

    pub(crate) fn leaderless_since(&self) -> Option<Instant> {
        if let Seen::NoLeader { since } = self.seen { Some(since) } else { None }
    }

    /// Records the state at the end of a turn. Returns whether the replica has begun an election.
    pub(crate) fn observe(&mut self, leader: Option<NodeId>, role: RaftRole, now: Instant) -> bool {
        let has_changed = leader != self.leader();
        match leader {
            _ if !has_changed => {}
            Some(node) => {
                self.seen = Seen::Leader(node);
                self.campaign_at = None;
            }
            None => self.seen = Seen::NoLeader { since: now },
        }
        let is_candidate = matches!(role, RaftRole::PreCandidate | RaftRole::Candidate);
        let was_candidate = std::mem::replace(&mut self.was_candidate, is_candidate);
        // A lone voter wins in the turn in which it campaigns.
        let has_won = role == RaftRole::Leader && has_changed;
        (is_candidate || has_won) && !was_candidate
    }

    /// For the preferred leader of a new shard.
    pub(crate) fn campaign_after_founding(&mut self, now: Instant) {
        self.campaign_at = Some(now + FOUNDING_TIME);
    }

    /// The leader's process has ended, or a campaign may have to be repeated.
    pub(crate) fn campaign_after_grace(&mut self, now: Instant) {
        self.campaign_at = Some(now + LOST_LEADER_GRACE);
    }

    /// Returns whether a campaign was planned.
    pub(crate) fn cancel_campaign(&mut self) -> bool {
        self.campaign_at.take().is_some()
    }

    pub(crate) fn is_campaign_due(&self, now: Instant) -> bool {
        self.campaign_at.is_some_and(|at| at <= now)
    }

    pub(crate) fn may_repeat_campaign(&self, now: Instant) -> bool {
        self.leaderless_since().is_some_and(|since| now - since < CAMPAIGN_TIME_MAX)
    }

    /// Whether it is time to ask the control group if the replica was removed.
    pub(crate) fn seems_orphaned(&self, now: Instant) -> bool {
        let Some(since) = self.leaderless_since() else { return false };
        let asked = self.asked_if_removed.unwrap_or(since);
        now - since.max(asked) > ORPHAN_AFTER
    }

    pub(crate) fn note_asked_if_removed(&mut self, now: Instant) {
        self.asked_if_removed = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(millis: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(millis)
    }

    fn following() -> Election {
        let mut election = Election::new(ms(0));
        election.observe(Some(NodeId(2)), RaftRole::Follower, ms(0));
        election
    }

    #[test]
    fn election_counts_once_from_pre_vote_to_victory() {
        let mut election = following();
        assert!(election.observe(None, RaftRole::PreCandidate, ms(1)));
        assert!(!election.observe(None, RaftRole::Candidate, ms(2)));
        assert!(!election.observe(Some(NodeId(1)), RaftRole::Leader, ms(3)));
        assert!(!election.observe(Some(NodeId(1)), RaftRole::Leader, ms(4)));
    }

    #[test]
    fn victory_of_a_lone_voter_counts_as_an_election() {
        assert!(Election::new(ms(0)).observe(Some(NodeId(1)), RaftRole::Leader, ms(0)));
    }

    #[test]
    fn only_a_new_leader_cancels_a_campaign() {
        let mut election = following();
        election.campaign_after_grace(ms(0));
        election.observe(Some(NodeId(2)), RaftRole::Follower, ms(50));
        assert!(!election.is_campaign_due(ms(99)));
        assert!(election.is_campaign_due(ms(100)));
        election.observe(Some(NodeId(3)), RaftRole::Follower, ms(100));
        assert!(!election.is_campaign_due(ms(100)));
    }

    #[test]
    fn campaigns_repeat_for_two_seconds_from_the_loss_of_the_leader() {
        let mut election = following();
        election.observe(None, RaftRole::Follower, ms(1_000));
        election.observe(None, RaftRole::PreCandidate, ms(2_000));
        assert!(election.may_repeat_campaign(ms(2_999)));
        assert!(!election.may_repeat_campaign(ms(3_000)));
    }

    #[test]
    fn orphan_waits_between_its_questions() {
        assert!(!following().seems_orphaned(ms(13_000)));
        let mut election = Election::new(ms(0));
        assert!(election.seems_orphaned(ms(13_000)));
        election.note_asked_if_removed(ms(13_000));
        assert!(!election.seems_orphaned(ms(25_000)));
        assert!(election.seems_orphaned(ms(25_001)));
    }
}
