//! Lets elections and transfers succeed when a round trip takes most of an election timeout
//! (decision 86). Heartbeats arrive equally often at any distance, so followers notice a dead
//! leader equally soon. Below one tick, nothing here has an effect.

use crate::{Group, Message, MessageKind, RaftRole};
use flotilla_types::{ReplicaId, Term};
use raft::INVALID_ID;

#[derive(Debug, Default)]
pub(crate) struct Distance {
    pub(crate) round_trip_ticks: usize,
    /// The remaining ticks in which a leader expects no answer yet.
    grace_ticks: usize,
    /// The rivals that this replica has let go first, with its term then.
    yielded: Vec<(Term, ReplicaId)>,
    /// A leader's commit index two to four round trips ago, and the next such index.
    commits: [Option<u64>; 2],
}

impl Distance {
    /// After an election, or when a transfer begins.
    pub(crate) fn begin_grace(&mut self) {
        self.grace_ticks = 2 * self.round_trip_ticks;
        self.commits = [None; 2];
    }

    /// Whether a follower lacks only entries that may be on their way.
    pub(crate) fn explains_lag(&self, matched: u64) -> bool {
        self.round_trip_ticks > 0 && self.commits[0].is_some_and(|commit| matched >= commit)
    }
}

impl Group {
    pub fn set_round_trip_ticks(&mut self, ticks: usize) {
        self.distance.round_trip_ticks = ticks;
    }

    pub(crate) fn tick_distant_leader(&mut self) {
        let commit = self.commit().0;
        let distance = &mut self.distance;
        if distance.grace_ticks > 0 {
            distance.grace_ticks -= 1;
            self.raw.raft.election_elapsed = 0;
        }
        if distance.round_trip_ticks == 0 {
            distance.commits = [None; 2];
        } else if self.ticks.is_multiple_of(2 * distance.round_trip_ticks as u64) {
            distance.commits = [distance.commits[1], Some(commit)];
        }
    }

    /// Most campaigns would cross on the way, and split the vote. So a replica that will grant a
    /// pre-vote waits for that election, and of two pre-candidates the lesser one does. It waits
    /// only once per term and rival, because that one may have no majority.
    pub(crate) fn yield_to_rival(&mut self, message: &Message) {
        let term = self.term();
        if self.distance.round_trip_ticks == 0
            || message.kind() != MessageKind::PreVote
            || message.term() <= term
            || self.distance.yielded.contains(&(term, message.from()))
        {
            return;
        }
        let Some(end) = message.candidate_end() else { return };
        self.distance.yielded.retain(|(then, _)| *then == term);
        let yields = match self.role() {
            RaftRole::Follower => {
                self.misses_leader() && end >= self.end() && self.distance.yielded.is_empty()
            }
            RaftRole::PreCandidate => (end, message.from()) > (self.end(), self.replica()),
            RaftRole::Candidate | RaftRole::Leader => false,
        };
        if yields {
            self.distance.yielded.push((term, message.from()));
            self.raw.raft.become_follower(term.0, INVALID_ID);
        }
    }
}
