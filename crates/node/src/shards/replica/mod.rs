//! One member of a Raft group: the Raft state, the clients that wait for it, and the position of
//! its state machine.

pub(crate) mod applied;
pub(crate) mod clients;
pub(crate) mod delay;
mod election;
#[cfg(test)]
mod for_tests;
pub(crate) mod kinds;
pub(crate) mod leader;
pub(crate) mod load;
mod no_effect;
mod ownership;
mod requests;
mod search;
mod serving;
pub(crate) mod table;
mod time;
mod touched_keys;
pub(crate) mod waiting;

use super::migration::slot_stats::SlotStats;
use super::repair::scrub::OwnScrub;
use super::replication::catch_up::CatchUp;
use super::requests::lag::Freshness;
use super::snapshot::receiver::{Install, Receiver};
use super::watch::history::History;
use crate::shards::databases::limiter::Limiter;
use crate::time::leader_clock::LeaderClock;
use crate::turn::{Context, Turn};
use applied::Applied;
use clients::Clients;
use election::Election;
use flotilla_consensus::{Group, RaftRole};
use flotilla_control::HeldReplica;
use flotilla_protocol::ownership::Ownership;
use flotilla_protocol::watch::Position;
use flotilla_state_machine::{GroupApplied, ReplicaState};
use flotilla_storage::store::layout::RowPrefix;
use flotilla_types::index::Indexes;
use flotilla_types::{
    Entry, EntryKind, IdMap, Instant, LogIndex, NodeId, ReplicaId, ReplicaKey, Role, Term,
    planted_bug,
};
use leader::Leader;
use ownership::MigrationHold;
use std::collections::VecDeque;
use std::time::Duration;
use waiting::WaitingRequests;

/// A replica that has sent nothing for this long does not answer its leader: more than two election
/// timeouts.
const HEARD_WITHIN: Duration = Duration::from_secs(3);
/// If all voters run, an unsure replica has a leader within this time.
const UNSURE_TIME_USUAL: Duration = Duration::from_secs(5);

/// One member of a Raft group.
///
/// Its values are private. The other modules of `shards` can borrow the parts at the end: each is a
/// type with its own operations.
///
/// Invariants:
/// - While a snapshot is installed, no `Ready` is taken. `Shards::take_ready` asserts that.
/// - `last_log_job` never goes back. [`Replica::note_log_job`] asserts that.
pub(crate) struct Replica {
    key: ReplicaKey,
    applied: Applied,
    /// Entries that the apply thread has not finished: the last index and the bytes of each run.
    applying: VecDeque<(LogIndex, usize)>,
    indexes: Indexes,
    ownership: Ownership,
    hold: MigrationHold,
    /// Where its current rows are.
    row_prefix: RowPrefix,
    /// The number of the last log job with its records, or 0.
    last_log_job: u64,
    /// The nodes of replicas that are not in our configuration yet, or not any more.
    senders: IdMap<ReplicaId, NodeId>,
    leader_clock: LeaderClock,
    /// It differs from other replicas, and they may be right: it serves nothing.
    diverged: bool,
    /// Some rows are damaged, and no other replica has them. The others can be read, but a write
    /// could stop the replica.
    is_read_only: bool,

    pub(super) group: Group,
    pub(super) election: Election,
    /// Set while this replica leads.
    pub(super) leader: Option<Leader>,
    pub(super) waiting: WaitingRequests,
    pub(super) clients: Clients,
    pub(super) history: History,
    pub(super) freshness: Freshness,
    pub(super) receiver: Receiver,
    pub(super) catch_up: Option<CatchUp>,
    /// One for each database with a limit.
    pub(super) limiters: Vec<Limiter>,
    /// The entries after this index are needed by another member, as a leader said at that time.
    pub(super) needed_after: Option<(LogIndex, Instant)>,
    pub(super) slot_stats: SlotStats,
    pub(super) scrub: Option<OwnScrub>,
}

impl Replica {
    pub(crate) fn new(key: ReplicaKey, group: Group, now: Instant) -> Replica {
        Replica {
            applied: Applied::default(),
            key,
            group,
            clients: Clients::default(),
            waiting: WaitingRequests::default(),
            history: History::default(),
            indexes: Indexes::default(),
            ownership: Ownership::default(),
            hold: MigrationHold::default(),
            slot_stats: SlotStats::default(),
            row_prefix: RowPrefix { under: key, generation: 1 },
            applying: VecDeque::new(),
            last_log_job: 0,
            receiver: Receiver::new(key, 1),
            senders: IdMap::new(),
            leader: None,
            election: Election::new(now),
            freshness: Freshness::default(),
            leader_clock: LeaderClock::default(),
            catch_up: None,
            limiters: Vec::new(),
            needed_after: None,
            scrub: None,
            diverged: false,
            is_read_only: false,
        }
    }

    /// Continues with a state from the store or from a snapshot.
    pub(crate) fn load(&mut self, state: &ReplicaState, now: Instant) {
        self.applied.load(state);
        self.history = History::starting_at(Position::of(state.version), state.clock);
        self.ownership = state.ownership.clone();
        self.indexes = state.indexes.clone();
        self.slot_stats = SlotStats::default();
        self.waiting.load(state, now);
    }

    /// Continues with the state that the store had at the start.
    pub(crate) fn resume(&mut self, state: &ReplicaState, used_generation: u32, now: Instant) {
        self.receiver = Receiver::new(self.key, used_generation);
        self.row_prefix = state.row_prefix(self.key);
        self.load(state, now);
    }

    /// Continues with the snapshot that the log and the store have switched to.
    pub(crate) fn finish_install(&mut self, now: Instant) -> Option<Install> {
        let install = self.receiver.finish_install()?;
        self.row_prefix = RowPrefix { under: self.key, generation: install.record.generation };
        self.load(&install.state, now);
        self.group.on_persisted(install.ready.number);
        self.group.on_applied(self.applied.index());
        Some(install)
    }

    /// Adopts the state after applied entries, and answers their clients.
    pub(crate) fn advance(&mut self, applied: &mut GroupApplied, cx: &Context, turn: &mut Turn) {
        let current_at = self.freshness.current_at(self.applied.index());
        self.waiting.note_applied(applied, current_at, cx.now.instant);
        let (index, term) = applied.applied;
        self.applied.advance(applied, self.group.commit());
        self.indexes = std::mem::take(&mut applied.indexes);
        if let Some(leader) = &mut self.leader {
            leader.expiry.take_applied(applied);
        }
        self.group.on_applied(index);

        for (index, term, results) in applied.answers.drain(..) {
            self.clients.handle_results(index, term, results, turn);
        }
        self.clients.settle_superseded((term, index.next()), false, turn);
    }

    /// The entries up to `last` go to the apply thread.
    pub(crate) fn begin_apply(&mut self, last: LogIndex, bytes: usize) {
        self.applying.push_back((last, bytes));
    }

    /// Returns the bytes of the runs that end by `applied`.
    pub(crate) fn end_apply(&mut self, applied: LogIndex) -> usize {
        let count = self.applying.partition_point(|(last, _)| *last <= applied);
        self.applying.drain(..count).map(|(_, bytes)| bytes).sum()
    }

    pub(crate) fn applying_bytes(&self) -> usize {
        self.applying.iter().map(|(_, bytes)| bytes).sum()
    }

    /// This job has records of the replica, so its next acknowledgements wait for it.
    pub(crate) fn note_log_job(&mut self, job: u64) {
        assert!(job >= self.last_log_job, "{} would wait for too early a sync", self.key);
        self.last_log_job = job;
    }

    pub(crate) fn last_log_job(&self) -> u64 {
        self.last_log_job
    }

    /// Returns whether the node of the sender was not known yet.
    pub(crate) fn note_sender(&mut self, sender: ReplicaId, node: NodeId) -> bool {
        self.senders.insert(sender, node) != Some(node)
    }

    pub(crate) fn note_diverged(&mut self) {
        self.diverged = true;
    }

    /// A majority agrees, and the replicas that differ from it are replaced.
    pub(crate) fn note_majority_found(&mut self) {
        self.diverged = false;
    }

    pub(crate) fn make_read_only(&mut self) {
        self.is_read_only = true;
    }

    /// A scrub has found the same rows on all replicas.
    pub(crate) fn note_verified(&mut self) {
        self.diverged = false;
        self.is_read_only = false;
    }

    pub(crate) fn is_diverged(&self) -> bool {
        self.diverged
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.is_read_only
    }

    pub(crate) fn key(&self) -> ReplicaKey {
        self.key
    }

    pub(crate) fn row_prefix(&self) -> RowPrefix {
        self.row_prefix
    }

    pub(crate) fn applied(&self) -> &Applied {
        &self.applied
    }

    pub(crate) fn indexes(&self) -> &Indexes {
        &self.indexes
    }

    /// Whether it has applied its own removal from the group.
    pub(crate) fn has_left(&self) -> bool {
        self.is_initialized() && !self.group.membership().contains(self.key.replica)
    }

    /// Whether it has data. A new replica waits for its first snapshot.
    pub(crate) fn is_initialized(&self) -> bool {
        self.applied.index() > LogIndex(0)
    }

    /// What the inventory of this node shows of it.
    pub(crate) fn inventory(&self) -> HeldReplica {
        let last = self.group.last_index();
        HeldReplica {
            key: self.key,
            last: (self.group.term_at(last).unwrap_or_default(), last),
            commit: self.group.commit(),
            applied: self.applied.index(),
            membership: self.group.membership().clone(),
            keys: self.applied.database_keys(),
            bytes: self.applied.bytes(),
            is_damaged: false,
            is_unsure: false,
            is_complete: false,
        }
    }

    /// Whether its group has two voters, and it is one of them.
    pub(crate) fn is_one_of_two(&self) -> bool {
        let members = self.group.membership();
        !members.is_joint()
            && members.voters.len() == 2
            && members.voters.contains_key(&self.key.replica)
    }

    /// Whether its log has all committed entries, also those that it does not know to be committed.
    /// The other voter commits nothing alone, not even a change of the members.
    pub(crate) fn has_all_commits(&self) -> bool {
        self.is_one_of_two() && !self.group.is_unsure() && !self.may_have_unapplied_change()
    }

    /// Whether this leader must wait with writes until a change of the members is committed. The
    /// earlier voters could commit them together with the change, and the other one of two voters
    /// would then apply the change without them. [`Replica::has_all_commits`] relies on this.
    pub(crate) fn holds_writes_for_pair(&self) -> bool {
        let Some(leader) = &self.leader else { return false };
        // An earlier leader may have proposed such a change.
        let is_new = self.applied.term() != self.group.term();
        (leader.change_at.is_some() && leader.forms_pair)
            || (is_new && self.may_have_unapplied_change())
    }

    fn may_have_unapplied_change(&self) -> bool {
        let has_change =
            |entries: Vec<Entry>| entries.iter().any(|entry| entry.kind == EntryKind::Membership);
        self.group.entries_after(self.applied.index()).is_none_or(has_change)
    }

    /// Whether it is unsure, and its group has had enough time to answer and to elect a leader.
    pub(crate) fn stays_unsure(&self, now: Instant) -> bool {
        let since = self.election.leaderless_since();
        self.group.is_unsure() && since.is_some_and(|since| now >= since + UNSURE_TIME_USUAL)
    }

    /// Whether it has something to propose, to write, to send or to apply.
    pub(crate) fn has_work(&self) -> bool {
        self.group.has_work() || self.clients.has_pending()
    }

    pub(crate) fn is_restoring(&self) -> bool {
        self.applied.is_restoring()
    }

    pub(crate) fn accepts_writes(&self) -> bool {
        !self.diverged && !self.is_read_only
    }

    /// Whether it can serve reads once a quorum has confirmed that it leads.
    pub(crate) fn may_serve_reads(&self, cx: &Context) -> bool {
        if !self.is_leader() || self.diverged {
            return false;
        }
        planted_bug!(cx, ReadBeforeOwnTermEntry, return true);
        // Until an entry of its own term commits, the leader's commit index may be behind.
        self.group.serves_reads()
    }

    pub(crate) fn may_serve_stale(&self) -> bool {
        self.is_initialized() && !self.diverged && !self.receiver.is_installing()
    }

    pub(crate) fn may_serve_scans(&self) -> bool {
        self.is_leader() && !self.diverged && !self.group.is_transferring()
    }

    /// Whether a replica answers this leader.
    pub(crate) fn is_heard(&self, replica: ReplicaId, now: Instant) -> bool {
        self.last_heard(replica).is_some_and(|at| now.saturating_since(at) < HEARD_WITHIN)
    }

    /// When a replica last answered this leader.
    pub(crate) fn last_heard(&self, replica: ReplicaId) -> Option<Instant> {
        Some(self.leader.as_ref()?.heard.get(&replica)?.at)
    }

    /// The term, if this replica is a voter and so confirms the leader of that term. A learner does
    /// not: it may have replaced a voter that took part in a later election. Neither does an unsure
    /// replica that may have forgotten one.
    pub(crate) fn voter_term(&self) -> Option<Term> {
        let is_voter = self.group.membership().role_of(self.key.replica) == Some(Role::Voter);
        (is_voter && !self.group.is_asking()).then(|| self.group.term())
    }

    /// In reads per second. `None` until this replica has led for long enough.
    pub(crate) fn measured_load(&self, now: Instant) -> Option<u64> {
        self.leader.as_ref()?.load.get(now)
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.group.role() == RaftRole::Leader
    }

    /// Whether a configuration change is in progress. A new leader does not know yet whether
    /// earlier ones were committed.
    pub(crate) fn change_pending(&self) -> bool {
        let is_proposed = self.leader.as_ref().is_some_and(|leader| leader.change_at.is_some());
        is_proposed || self.group.has_pending_change()
    }

    /// The leader, as far as this replica knows.
    pub(crate) fn leader_node(&self) -> Option<NodeId> {
        self.group.leader().and_then(|leader| self.node_of(leader))
    }

    /// The node that a replica of this group is on.
    pub(crate) fn node_of(&self, replica: ReplicaId) -> Option<NodeId> {
        self.group.membership().node_of(replica).or_else(|| self.senders.get(&replica).copied())
    }

    /// Whether it leads, and has applied all that it knows to be committed.
    pub(crate) fn leads_up_to_date(&self) -> bool {
        self.group.serves_reads() && self.applied.index() >= self.group.commit()
    }
}
