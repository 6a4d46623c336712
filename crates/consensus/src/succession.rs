//! Decides when a replica without a leader campaigns (decision 107).
//!
//! A *patient* replica should not lead, so it lets the others go first. But no replica waits for
//! one that cannot win. It plans a campaign before its timeout if it refuses a candidate with a
//! shorter log, or if the others have let their turn pass. A planned campaign begins with a
//! pre-vote like any other, so it cannot depose a leader that a majority hears.

use crate::{Group, Message, MessageKind, RaftRole};
use flotilla_types::{LogIndex, Term};
use raft::INVALID_ID;

/// The election timeout of a patient replica is this many times as long.
const PATIENCE_FACTOR: usize = 3;
/// The time of an election on a local network. A patient replica delays a planned campaign by it.
const ELECTION_TICKS: usize = 3;
/// A voter ignores pre-votes until it misses the leader too, so a planned campaign is repeated.
const ATTEMPTS_MAX: u32 = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pace {
    Usual,
    Patient,
}

/// What a replica has learned since it last heard a leader.
#[derive(Debug, Default)]
pub(crate) struct Succession {
    rivals: Rivals,
    plan: Option<Plan>,
    /// For so long, it leaves the election to a rival, even if its own timeout is over.
    yielding_ticks: usize,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Rivals {
    #[default]
    Silent,
    /// All that it has answered have all entries of this replica.
    Complete,
    /// One of them lacks entries of this replica.
    Behind,
}

#[derive(Debug)]
struct Plan {
    /// The ticks that it waits at the usual pace.
    delay: usize,
    /// Counts only while the replica misses its leader.
    waited: usize,
    attempts: u32,
}

/// A message that concerns the succession.
#[derive(Clone, Copy)]
pub(crate) enum Sign {
    Leader,
    Rival { is_behind: bool, calls_for_campaign: bool },
}

impl Succession {
    /// An earlier plan stays, unless it would begin later.
    fn plan_campaign(&mut self, delay: usize) {
        let plan = self.plan.get_or_insert(Plan { delay, waited: 0, attempts: 0 });
        if plan.attempts == 0 {
            plan.delay = plan.delay.min(delay);
        }
    }

    /// An election has begun or ended, or a pre-vote has failed.
    pub(crate) fn cancel_plan(&mut self) {
        self.plan = None;
    }
}

impl Group {
    /// For a replica that has lost its leader, and expects another one to campaign now. It
    /// campaigns itself if that one stays silent.
    pub fn stand_by(&mut self) {
        let delay = self.config.heartbeat_ticks + self.distance.round_trip_ticks;
        self.succession.plan_campaign(delay);
    }

    /// Whether it would answer a candidate.
    pub(crate) fn misses_leader(&self) -> bool {
        let raft = &self.raw.raft;
        raft.leader_id == INVALID_ID || raft.election_elapsed >= self.config.election_ticks_min
    }

    /// One tick of a replica that does not lead. Returns whether it should campaign.
    pub(crate) fn tick_succession(&mut self, pace: Pace) -> bool {
        if self.succession.yielding_ticks > 0 {
            self.succession.yielding_ticks -= 1;
            return false;
        }
        let round_trip = self.distance.round_trip_ticks;
        let elapsed = self.raw.raft.election_elapsed;
        let waits_for_others = pace == Pace::Patient && self.succession.rivals != Rivals::Behind;
        let is_their_turn_over = elapsed >= self.config.election_ticks_max + round_trip;
        if waits_for_others && self.succession.rivals == Rivals::Silent && is_their_turn_over {
            self.succession.plan_campaign(0);
        }
        if self.misses_leader()
            && let Some(plan) = &mut self.succession.plan
        {
            plan.waited += 1;
            let head_start = if pace == Pace::Patient { ELECTION_TICKS + round_trip } else { 0 };
            if plan.waited > plan.delay + head_start {
                return true;
            }
        }
        // Without a leader, an election may be under way.
        let travel = if self.raw.raft.leader_id == INVALID_ID { round_trip } else { 0 };
        let factor = if waits_for_others { PATIENCE_FACTOR } else { 1 };
        self.timer.is_over(elapsed.saturating_sub(travel) / factor)
    }

    /// Begins the campaign that [`Group::tick_succession`] has asked for.
    pub(crate) fn campaign_when_due(&mut self) {
        let plan = self.succession.plan.take();
        self.raw.raft.election_elapsed = 0;
        self.timer.redraw();
        self.hup();
        if let Some(Plan { attempts, .. }) = plan
            && attempts + 1 < ATTEMPTS_MAX
            && self.role() == RaftRole::PreCandidate
        {
            let delay = ELECTION_TICKS + 2 * self.distance.round_trip_ticks;
            self.succession.plan = Some(Plan { delay, waited: 0, attempts: attempts + 1 });
        }
    }

    /// Called before the library handles a message.
    pub(crate) fn read_sign(&mut self, message: &Message) -> Option<Sign> {
        let end = (Term(message.0.log_term), LogIndex(message.0.index));
        let is_new = message.term() > self.term();
        let calls_for_campaign = match message.kind() {
            MessageKind::Append | MessageKind::Heartbeat | MessageKind::Snapshot => {
                return (message.term() >= self.term()).then_some(Sign::Leader);
            }
            // The rival gets no answer, so this attempt may fail.
            MessageKind::PreVote if end >= self.end() && !self.misses_leader() => return None,
            MessageKind::PreVote if end >= self.end() => {
                if is_new {
                    self.give_up_plan_for(message, end);
                }
                false
            }
            MessageKind::PreVote => is_new && self.role() != RaftRole::Candidate,
            // It has passed a pre-vote, or a leader has asked it to campaign. So it may win without
            // this vote, unless it lacks committed entries.
            MessageKind::Vote => {
                let commit = self.commit();
                is_new && self.term_at(commit).is_some_and(|term| end < (term, commit))
            }
            _ => return None,
        };
        Some(Sign::Rival { is_behind: end < self.end(), calls_for_campaign })
    }

    /// Several replicas plan their campaigns at the same moment, and would split the vote. So the
    /// first one continues, and of two whose pre-votes cross, the greater one.
    fn give_up_plan_for(&mut self, rival: &Message, end: (Term, LogIndex)) {
        if self.succession.plan.is_none() {
            return;
        }
        if self.role() == RaftRole::PreCandidate {
            if (end, rival.from()) < (self.end(), self.replica()) {
                return;
            }
            let term = self.raw.raft.term;
            self.raw.raft.become_follower(term, INVALID_ID);
        }
        self.succession.cancel_plan();
        self.succession.yielding_ticks = ELECTION_TICKS + 2 * self.distance.round_trip_ticks;
    }

    /// Called after the library has handled the message.
    pub(crate) fn note_sign(&mut self, sign: Option<Sign>) {
        match sign {
            _ if self.role() == RaftRole::Leader => self.succession = Succession::default(),
            Some(Sign::Leader) => self.succession = Succession::default(),
            Some(Sign::Rival { is_behind, calls_for_campaign }) => {
                let rival = if is_behind { Rivals::Behind } else { Rivals::Complete };
                self.succession.rivals = self.succession.rivals.max(rival);
                if calls_for_campaign {
                    self.succession.plan_campaign(0);
                }
            }
            None => {}
        }
    }
}
