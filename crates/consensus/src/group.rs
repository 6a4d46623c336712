//! One replica of a Raft group: a thin layer over the library's `RawNode`.
//!
//! Invariants:
//! - start ≤ applied ≤ commit ≤ last index; purged ≤ applied. [`Group::on_applied`] and
//!   [`Group::purge`] assert that.
//! - No message leaves before the term and the vote that it depends on are synced. The simulation
//!   checks that with `one_leader` and `replica_agreement`.
//! - A replica does not campaign before its entries and snapshots are synced. `Group::hup` asserts
//!   that, and so does the library for a new leader.

use crate::config::GroupConfig;
use crate::distance::Distance;
use crate::election_timer::ElectionTimer;
use crate::entry_cache::EntryCache;
use crate::error::{ConsensusError, ProposeError, StepError};
use crate::evicted::EVICTED_ENTRY_BYTES;
use crate::flow::Stalled;
use crate::message::{Message, MessageKind, entry_from_raft, entry_of_raft, entry_to_raft};
use crate::ready::Ready;
use crate::snapshot::SnapshotMeta;
use crate::status::RaftRole;
use crate::succession::{Pace, Succession};
use crate::unsure::Unsure;
use crate::{membership, validate};
use bytes::Bytes;
use flotilla_types::{
    Entry, EntryKind, HardState, IdMap, LimitFactor, LogIndex, Membership, MembershipChange,
    NodeId, ReplicaId, Rng, Term,
};
use raft::eraftpb::{self, EntryType};
use raft::{Changer, INVALID_ID, RaftState, RawNode, SnapshotStatus, StateRole};
use std::collections::VecDeque;

/// The state of a replica after a restart, from its log and its store.
#[derive(Clone, Debug, Default)]
pub struct Restored {
    pub hard_state: HardState,
    /// The membership at `applied`. Empty for a new replica, which waits for a snapshot.
    pub membership: Membership,
    /// Up to where the store has applied the log.
    pub applied: LogIndex,
    /// The position before the first entry.
    pub start: (LogIndex, Term),
    pub entries: Vec<Entry>,
}

pub struct Group {
    pub(crate) raw: RawNode<EntryCache>,
    pub(crate) config: GroupConfig,
    pub(crate) membership: Membership,
    pub(crate) timer: ElectionTimer,
    /// The hard state in the last `Ready` that had one.
    logged: HardState,
    /// Number of the last `Ready` that was taken.
    number_taken: u64,
    /// Number of the last `Ready` that is synced.
    number_persisted: u64,
    /// Number of the last `Ready` that changed term or vote.
    vote_number: u64,
    /// Number of the last `Ready` with entries or a snapshot.
    log_number: u64,
    /// The leader's request to campaign and the tick of its arrival, kept until this replica may do
    /// so.
    pending_campaign: Option<(Message, u64)>,
    pub(crate) succession: Succession,
    /// Snapshots that are being installed: number of the `Ready`, index.
    installing: VecDeque<(u64, u64)>,
    pub(crate) ticks: u64,
    /// Followers that answer but do not advance.
    pub(crate) stalled: IdMap<ReplicaId, Stalled>,
    /// Followers whose new entries wait for [`Group::send_deferred`].
    pub(crate) deferred: Vec<u64>,
    /// The end of the leader's log at the last tick.
    pub(crate) last_index_at_tick: u64,
    pub(crate) unsure: Option<Unsure>,
    pub(crate) distance: Distance,
    pub(crate) limit_factor: LimitFactor,
}

impl Group {
    /// Starts a replica as a follower.
    pub fn new(config: GroupConfig, restored: Restored, rng: Rng) -> Result<Group, ConsensusError> {
        let Restored { hard_state, membership, applied, start, entries } = restored;
        let last = LogIndex(start.0.0 + entries.len() as u64);
        if applied < start.0 {
            return Err(ConsensusError::AppliedBeforeStart { applied, start: start.0 });
        }
        if applied > last {
            return Err(ConsensusError::AppliedPastEnd { applied, last });
        }
        if membership != Membership::default()
            && let Some(reason) = membership::invalid_reason(&membership)
        {
            return Err(ConsensusError::Membership(reason));
        }
        let mut previous = start;
        for entry in &entries {
            let is_valid = entry.kind == EntryKind::Normal
                || MembershipChange::decode(entry.data.clone()).is_ok();
            if entry.index != previous.0.next() || entry.term < previous.1 || !is_valid {
                return Err(ConsensusError::Entries(entry.index));
            }
            previous = (entry.index, entry.term);
        }
        // A new replica may have a log but no hard state yet. Its term is then that of its last
        // entry. It has not voted in that term, because a vote requires a synced hard state.
        let term = hard_state.term.max(previous.1);
        let vote = if term == hard_state.term { hard_state.vote } else { None };
        // The stored commit index may be lower than the applied index, and higher than the end of a
        // truncated log.
        let commit = hard_state.commit.max(applied).min(last);
        let initial = RaftState {
            hard_state: eraftpb::HardState {
                term: term.0,
                vote: vote.map_or(INVALID_ID, |r| r.0),
                commit: commit.0,
                ..Default::default()
            },
            conf_state: membership::to_conf_state(&membership),
        };
        let raft_config = config.to_raft(applied.0)?;
        let cache = EntryCache::new(
            (start.0.0, start.1.0),
            entries.into_iter().map(entry_to_raft).collect(),
            initial,
        );
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw = RawNode::new(&raft_config, cache, &logger)
            .map_err(|error| ConsensusError::Config(error.to_string()))?;
        let timer = ElectionTimer::new(config.election_ticks_min, config.election_ticks_max, rng);
        Ok(Group {
            raw,
            config,
            membership,
            timer,
            logged: hard_state,
            number_taken: 0,
            number_persisted: 0,
            vote_number: 0,
            log_number: 0,
            pending_campaign: None,
            succession: Succession::default(),
            installing: VecDeque::new(),
            ticks: 0,
            stalled: IdMap::new(),
            deferred: Vec::new(),
            last_index_at_tick: 0,
            unsure: None,
            distance: Distance::default(),
            limit_factor: LimitFactor::ONE,
        })
    }

    pub fn tick(&mut self) {
        self.tick_at(Pace::Usual);
    }

    /// A tick for a replica that should not lead: it lets the others campaign first.
    pub fn tick_patiently(&mut self) {
        self.tick_at(Pace::Patient);
    }

    /// Counts ticks that the node slept through. A follower that heard its leader meanwhile skips
    /// them, so sleep never shortens an election timeout.
    pub fn add_missed_ticks(&mut self, count: usize) {
        if count > 0 && (self.role() == RaftRole::Leader || self.raw.raft.election_elapsed > 0) {
            for _ in 0..count {
                self.tick();
            }
        }
    }

    fn tick_at(&mut self, pace: Pace) {
        self.ticks += 1;
        if self.role() == RaftRole::Leader {
            let before = self.term_and_role();
            self.last_index_at_tick = self.raw.raft.raft_log.last_index();
            self.tick_distant_leader();
            self.raw.raft.tick();
            self.redraw_if_changed(before);
            return;
        }
        self.raw.raft.election_elapsed += 1;
        if self.tick_succession(pace) && self.may_campaign() {
            self.campaign_when_due();
        }
    }

    /// Starts a pre-vote now. Does nothing if this replica is the leader, is not a voter, is
    /// unsure, or has unsynced entries.
    pub fn campaign(&mut self) {
        if self.may_campaign() {
            self.raw.raft.election_elapsed = 0;
            self.hup();
        }
    }

    pub(crate) fn hup(&mut self) {
        assert!(self.log_number <= self.number_persisted, "a candidate has synced its log");
        let before = self.term_and_role();
        // The library may ignore this, for example because of an unapplied membership change.
        let _ = self.raw.campaign();
        self.redraw_if_changed(before);
    }

    fn may_campaign(&self) -> bool {
        let raft = &self.raw.raft;
        raft.promotable()
            && !self.is_unsure()
            && self.log_number <= self.number_persisted
            && raft.raft_log.persisted == raft.raft_log.last_index()
            && raft.snap().is_none()
            && self.installing.is_empty()
    }

    /// Called when the leader's node is known to be dead. Otherwise a follower refuses votes and
    /// pre-votes until the election timeout.
    pub fn forget_leader(&mut self) {
        if self.role() == RaftRole::Follower {
            self.raw.raft.leader_id = INVALID_ID;
        }
    }

    /// Handles a message from another replica.
    pub fn step(&mut self, message: Message) -> Result<(), StepError> {
        if self.must_ignore(&message) {
            return Ok(());
        }
        validate::check(&self.raw.raft, &message)?;
        if message.kind() == MessageKind::CampaignNow {
            self.pending_campaign = Some((message, self.ticks));
            self.resume_campaign();
            return Ok(());
        }
        if message.kind() == MessageKind::HeartbeatAnswer
            && self.may_have_appends_in_flight(&message)
        {
            return Ok(());
        }
        let before = self.term_and_role();
        let sign = self.read_sign(&message);
        self.yield_to_rival(&message);
        let from = message.from();
        let snapshot = message.snapshot_meta();
        let had_target_caught_up = self.has_target_caught_up();
        let result = match message.kind() {
            MessageKind::AppendAnswer => self.step_append_answer(message),
            MessageKind::HeartbeatAnswer => self.step_heartbeat_answer(message),
            _ => self.raw.step(message.0),
        };
        self.redraw_if_changed(before);
        self.note_sign(sign);
        if !had_target_caught_up {
            self.time_transfer();
        }
        // The library uses the membership of a snapshot before the snapshot is installed.
        if let Some(meta) = snapshot
            && let Some(pending) = self.raw.raft.snap()
            && pending.get_metadata().index == meta.index.0
        {
            self.membership = meta.membership;
        }
        // The only other error is for kinds that a `Message` cannot have.
        result.map_err(|_| StepError::UnknownSender(from))
    }

    fn term_and_role(&self) -> (u64, StateRole) {
        (self.raw.raft.term, self.raw.raft.state)
    }

    fn redraw_if_changed(&mut self, before: (u64, StateRole)) {
        if self.term_and_role() != before {
            self.timer.redraw();
            self.distance.begin_grace();
            self.succession.cancel_plan();
        }
    }

    /// Proposes `data` as one entry. If another entry is committed at the returned index, the
    /// proposal was lost.
    pub fn propose(&mut self, data: Bytes) -> Result<(Term, LogIndex), ProposeError> {
        self.propose_to(data, &[])
    }

    /// Like [`Group::propose`], but sends the entry only to as many of the `preferred` nodes as a
    /// quorum needs. The other followers get it with [`Group::send_deferred`]. If these nodes are
    /// not enough, all followers get it now.
    pub fn propose_to(
        &mut self,
        data: Bytes,
        preferred: &[NodeId],
    ) -> Result<(Term, LogIndex), ProposeError> {
        self.check_may_propose()?;
        // The same as a step with `MsgPropose`, but without creating the message.
        let raft = &mut self.raw.raft;
        if !raft.append_entry(&mut [eraftpb::Entry { data, ..Default::default() }]) {
            return Err(ProposeError::TooMuchUncommitted);
        }
        self.send_new_entry(preferred);
        Ok((self.term(), self.last_index()))
    }

    fn check_may_propose(&self) -> Result<(), ProposeError> {
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader || raft.prs().get(raft.id).is_none() {
            return Err(ProposeError::NotLeader);
        }
        if raft.lead_transferee.is_some() { Err(ProposeError::Transferring) } else { Ok(()) }
    }

    pub fn propose_membership(
        &mut self,
        change: &MembershipChange,
    ) -> Result<(Term, LogIndex), ProposeError> {
        self.check_may_propose()?;
        if self.raw.raft.has_pending_conf() {
            return Err(ProposeError::ChangePending);
        }
        let raft_change = membership::to_conf_change(change);
        // The library ignores replica 0.
        if raft_change.changes.iter().any(|single| single.node_id == INVALID_ID) {
            return Err(ProposeError::ChangeImpossible);
        }
        // The library accepts changes that it cannot apply. No other change is in progress, so the
        // change can be tried on the current configuration.
        let mut changer = Changer::new(self.raw.raft.prs());
        let result = match (raft_change.leave_joint(), raft_change.enter_joint()) {
            (true, _) => changer.leave_joint(),
            (false, Some(auto_leave)) => changer.enter_joint(auto_leave, &raft_change.changes),
            (false, None) => changer.simple(&raft_change.changes),
        };
        result.map_err(|_| ProposeError::ChangeImpossible)?;
        self.raw
            .propose_conf_change(change.encode().to_vec(), raft_change)
            .map_err(|_| ProposeError::TooMuchUncommitted)?;
        let proposed = self.raw.raft.raft_log.unstable_entries().last();
        // If the library refuses a change, it proposes an empty entry instead.
        let is_change =
            proposed.is_some_and(|entry| entry.entry_type == EntryType::EntryConfChangeV2);
        if is_change {
            Ok((self.term(), self.last_index()))
        } else {
            Err(ProposeError::ChangePending)
        }
    }

    /// Applies a committed change and returns the new membership. Must be called for each committed
    /// `Membership` entry, before later entries are applied. A leader that is no longer a voter
    /// becomes a follower.
    pub fn apply_membership(&mut self, change: &MembershipChange) -> Membership {
        let before = self.term_and_role();
        // If the change is not possible, no replica changes its membership.
        if let Ok(state) = self.raw.apply_conf_change(&membership::to_conf_change(change)) {
            self.membership = membership::after(&self.membership, change, &state);
        }
        // The library keeps a removed leader in its role, although it no longer tracks the leader's
        // own progress.
        if self.raw.raft.state == StateRole::Leader && !self.raw.raft.promotable() {
            let term = self.raw.raft.term;
            self.raw.raft.become_follower(term, INVALID_ID);
        }
        self.redraw_if_changed(before);
        self.membership.clone()
    }

    /// Whether there is a `Ready`, or a follower needs a snapshot or evicted entries.
    pub fn has_work(&self) -> bool {
        self.raw.has_ready() || self.raw.raft.store().has_waiting()
    }

    /// Returns the next work, if there is any. May be called before earlier `Ready`s are synced.
    pub fn take_ready(&mut self) -> Option<Ready> {
        if !self.raw.has_ready() {
            return None;
        }
        let mut raft_ready = self.raw.ready();
        let number = raft_ready.number();
        assert_eq!(number, self.number_taken + 1, "the library numbers its `Ready`s consecutively");
        self.number_taken = number;

        let snapshot = (!raft_ready.snapshot().is_empty())
            .then(|| SnapshotMeta::from_raft(raft_ready.snapshot()));
        let raft_entries = raft_ready.take_entries();
        let entries: Vec<Entry> = raft_entries.iter().map(entry_from_raft).collect();
        let committed: Vec<Entry> =
            raft_ready.take_committed_entries().into_iter().map(entry_of_raft).collect();
        let mut messages = raft_ready.take_messages();
        if messages.is_empty() {
            messages = raft_ready.take_persisted_messages();
        } else {
            messages.append(&mut raft_ready.take_persisted_messages());
        }
        let cache = self.raw.raft.mut_store();
        if let Some(meta) = &snapshot {
            cache.restore(meta.index.0, meta.term.0);
            self.installing.push_back((number, meta.index.0));
        }
        cache.append(raft_entries);
        self.raw.advance_append_async(raft_ready);

        let now = self.hard_state();
        let has_vote = (now.term, now.vote) != (self.logged.term, self.logged.vote);
        let has_log = snapshot.is_some() || !entries.is_empty();
        if has_vote {
            self.vote_number = number;
        }
        if has_log {
            self.log_number = number;
        }
        // Otherwise a restart returns to the earlier voters, and may need one that is down.
        let commits_voters = committed
            .iter()
            .any(|entry| entry.kind == EntryKind::Membership && entry.index > self.logged.commit);
        let needs_log = has_vote || has_log || commits_voters;
        let hard_state = (needs_log && now != self.logged).then_some(now);
        self.logged = hard_state.unwrap_or(self.logged);

        // A leader may send entries while it writes them (Raft dissertation, section 10.2.1), but
        // only in a synced term. A lone voter becomes leader in the same step that increases its
        // term. Answers to heartbeats promise only the term. Sending them now keeps followers with
        // slow disks in the quorum.
        let is_term_persisted = self.vote_number <= self.number_persisted;
        let is_leader = self.raw.raft.state == StateRole::Leader;
        let may_send_now = |message: &Message| {
            is_term_persisted && (is_leader || message.kind() == MessageKind::HeartbeatAnswer)
        };
        let mut send_when_persisted: Vec<Message> =
            messages.into_iter().map(Message::from_raft).collect();
        // Usually all or none.
        let send_now = if send_when_persisted.iter().all(may_send_now) {
            std::mem::take(&mut send_when_persisted)
        } else {
            send_when_persisted.extract_if(.., |message| may_send_now(message)).collect()
        };
        Some(Ready {
            number,
            hard_state,
            entries,
            snapshot,
            send_now,
            send_when_persisted,
            committed,
            needs_log,
        })
    }

    /// Called when all `Ready`s up to `number` are synced and their snapshots installed.
    pub fn on_persisted(&mut self, number: u64) {
        assert!(number <= self.number_taken, "`Ready` {number} was never taken");
        if number <= self.number_persisted {
            return;
        }
        self.number_persisted = number;
        self.raw.on_persist_ready(number);
        while let Some((_, index)) = self.installing.pop_front_if(|(of, _)| *of <= number) {
            self.on_applied(LogIndex(index));
        }
        self.resume_campaign();
    }

    /// Campaigns if the leader still waits for it. A log write or an unapplied membership change
    /// only delays that: the leader refuses proposals until the transfer ends.
    fn resume_campaign(&mut self) {
        let term = self.term();
        let patience = self.config.election_ticks_min as u64;
        self.pending_campaign
            .take_if(|(message, since)| message.term() != term || self.ticks > *since + patience);
        if let Some((message, _)) = &self.pending_campaign
            && self.may_campaign()
        {
            let before = self.term_and_role();
            let _ = self.raw.step(message.0.clone());
            self.redraw_if_changed(before);
        }
    }

    /// Called when the store has applied all entries up to `index`. Not needed after a snapshot.
    pub fn on_applied(&mut self, index: LogIndex) {
        let log = &self.raw.raft.raft_log;
        if index.0 > log.applied {
            assert!(
                index.0 <= log.committed.min(log.persisted),
                "{index} is not committed and synced"
            );
            self.raw.advance_apply_to(index.0);
            self.resume_campaign();
        }
    }

    /// Drops the entries up to `through`. Followers that still need them get a snapshot.
    pub fn purge(&mut self, through: LogIndex) {
        assert!(through <= self.applied(), "only applied entries can be purged");
        // A snapshot that is being installed has already dropped them.
        self.raw.raft.mut_store().purge(through.0);
    }

    /// Up to where to purge so that about `keep_bytes` of entries remain for slow followers. Below
    /// [`Group::first_index`] if there is nothing to purge.
    pub fn purge_point(&self, keep_bytes: usize) -> LogIndex {
        LogIndex(self.raw.raft.store().purge_point(keep_bytes)).min(self.applied())
    }

    /// Memory that the entries use.
    pub fn entries_bytes(&self) -> usize {
        self.raw.raft.store().bytes()
            + self.evicted_count() * EVICTED_ENTRY_BYTES
            + self.raw.raft.raft_log.unstable.entries_size
    }

    /// Called when messages to a replica were lost. The leader then probes its log before it sends
    /// more entries.
    pub fn report_unreachable(&mut self, replica: ReplicaId) {
        self.raw.report_unreachable(replica.0);
    }

    /// Called exactly once for each accepted snapshot: when its rows are installed, or when the
    /// transfer failed.
    pub fn report_snapshot(&mut self, replica: ReplicaId, delivered: bool) {
        let status = if delivered { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.raw.report_snapshot(replica.0, status);
    }

    /// Followers that need a snapshot. Each is returned once, and again if it answers and still
    /// needs one.
    pub fn snapshots_needed(&mut self) -> Vec<ReplicaId> {
        let waiting = self.raw.raft.mut_store().take_waiting();
        if self.role() == RaftRole::Leader { waiting } else { Vec::new() }
    }

    /// Offers a snapshot to a follower. If this returns true, the next `Ready` has a `Snapshot`
    /// message with this metadata, and [`Group::report_snapshot`] must follow. Otherwise the
    /// snapshot is not needed now: the follower has caught up or does not answer, or this replica
    /// is not the leader.
    #[must_use = "a snapshot that is not needed must be released"]
    pub fn offer_snapshot(&mut self, to: ReplicaId, snapshot: &SnapshotMeta) -> bool {
        assert!(snapshot.index <= self.applied(), "a snapshot contains only applied entries");
        let raft = &mut self.raw.raft;
        if raft.state != StateRole::Leader || to == ReplicaId(raft.id) {
            return false;
        }
        let Some(progress) = raft.mut_prs().get_mut(to.0) else { return false };
        progress.resume();
        raft.mut_store().offer(to, snapshot.to_raft());
        raft.send_append(to.0);
        raft.mut_store().withdraw_offer()
    }

    pub(crate) fn is_term_synced(&self) -> bool {
        self.logged.term == self.term() && self.vote_number <= self.number_persisted
    }

    fn hard_state(&self) -> HardState {
        let raft = &self.raw.raft;
        let vote = (raft.vote != INVALID_ID).then_some(ReplicaId(raft.vote));
        HardState { term: Term(raft.term), vote, commit: LogIndex(raft.raft_log.committed) }
    }
}
