//! Scrubs compare the stored rows of a shard's replicas, one shard after the other (decision 13).
//! They find rows that were lost or changed without a write.
//!
//! The leader proposes a mark. Each replica opens a view of its rows at the mark's log index,
//! hashes them in small steps on a scan thread, and sends the hash to the leader. All scrubs of
//! a node together read at most `NodeConfig::scrub_bytes_per_second`. The leader compares the
//! hashes as in `divergence`. It does not wait for replicas that are cut off or cannot take part.
//!
//! A node leads one scrub at a time. Nothing is stored: after a restart or an election, the shard
//! is scrubbed later.

use super::divergence::{Comparison, compare};
use crate::protocol::message::PeerMessage;
use crate::protocol::report::{LastScrub, ScrubReport, ScrubResult};
use crate::shards::Shards;
use crate::shards::rate_limit::RateLimit;
use crate::shards::replica::Replica;
use crate::shards::replica::leader::Leader;
use crate::state_machine::{ScrubMark, ScrubStep, scrub_mark};
use crate::turn::effect::{Notice, StoreJob};
use crate::turn::{Context, Turn};
use flotilla_types::{GroupId, Instant, LogIndex, ReplicaId, ReplicaKey, Term};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// The bytes of one step. Scans may wait for it.
const STEP_BYTES_MAX: u64 = 256 << 10;
/// A scrub ends if its mark was not applied within this time.
const MARK_TIME_MAX: Duration = Duration::from_secs(10);
/// Other replicas may take this many times as long as the leader, plus `ANSWER_WITHIN`.
const TIME_FACTOR: u32 = 4;
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// The first scrub of a new leader, and the next one after an incomplete scrub, follow after the
/// interval divided by this.
const SOON: u32 = 8;

/// The views of this node that are read one after the other.
#[derive(Debug)]
pub(crate) struct Scrubs {
    queue: VecDeque<Reading>,
    is_stepping: bool,
    rate_limit: RateLimit,
}

#[derive(Debug)]
struct Reading {
    replica: ReplicaKey,
    index: LogIndex,
    bytes_done: u64,
}

/// The scrubs of one leader. Those of earlier leaders are not known.
#[derive(Debug)]
pub(crate) struct Scrub {
    /// When the next one begins.
    due: Instant,
    /// The scrub in progress.
    round: Option<Round>,
    last: Option<LastScrub>,
}

/// A replica's work for the last mark that it has applied.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OwnScrub {
    index: LogIndex,
    term: Term,
    began: Instant,
    ended: Option<Instant>,
}

/// The answers to one mark. Other replicas may answer before the leader has applied it.
#[derive(Debug)]
struct Round {
    index: LogIndex,
    term: Term,
    began: Instant,
    /// `None`: the replica could not take part.
    answers: BTreeMap<ReplicaId, Option<u64>>,
    /// Replicas that were cut off since the mark. Their answers may be lost.
    absent: BTreeSet<ReplicaId>,
    worst: Option<ScrubResult>,
}

impl Scrubs {
    pub(crate) fn new(now: Instant) -> Scrubs {
        Scrubs { queue: VecDeque::new(), is_stepping: false, rate_limit: RateLimit::new(now) }
    }

    pub(crate) fn views(&self) -> usize {
        self.queue.len()
    }

    pub(crate) fn drop_replica(&mut self, replica: ReplicaKey) {
        self.queue.retain(|reading| reading.replica != replica);
    }
}

impl Scrub {
    pub(crate) fn new(cx: &Context) -> Scrub {
        Scrub { due: cx.now.instant + cx.config.scrub_interval / SOON, round: None, last: None }
    }
}

impl Replica {
    fn leads_scrub(&self) -> bool {
        self.leader.as_ref().is_some_and(|leader| leader.scrub.round.is_some())
    }

    /// When its next scrub is due. `None` if it cannot begin one now.
    fn next_scrub(&self) -> Option<Instant> {
        let leader = self.leader.as_ref()?;
        let is_changing = self.group.is_transferring() || self.change_pending();
        let may_begin = self.group.serves_reads() && !self.receiver.is_installing() && !is_changing;
        may_begin.then_some(leader.scrub.due)
    }
}

impl Shards {
    /// Ends complete scrubs, and begins the next one.
    pub(in crate::shards) fn begin_and_end_scrubs(&mut self, cx: &Context, turn: &mut Turn) {
        for group in self.replicas.led() {
            self.end_scrub_if_complete(group, cx, turn);
        }
        let is_busy = self.apply.unapplied_bytes() > cx.config.memory.unapplied_bytes / 4
            || self.disk.is_log_full()
            || cx.is_shutting_down;
        if cx.config.scrub_bytes_per_second == 0 || is_busy || self.scrubs.queue.len() > 1 {
            return;
        }
        if self.replicas.values().any(Replica::leads_scrub) {
            return;
        }
        let ready =
            self.replicas.values_mut().filter_map(|replica| Some((replica.next_scrub()?, replica)));
        let Some((due, replica)) = ready.min_by_key(|(due, _)| *due) else { return };
        let Some(Leader { scrub, .. }) = &mut replica.leader else { return };
        if cx.now.instant < due {
            return;
        }
        // If the group accepts no mark now, the others do not wait for it.
        scrub.due = cx.now.instant + cx.config.scrub_interval / SOON;
        if let Ok((term, index)) = replica.group.propose(scrub_mark()) {
            scrub.round = Some(Round::new(index, term, cx.now.instant));
            turn.stats.proposals += 1;
            turn.stats.scrubs_begun += 1;
            let group = replica.key.group;
            self.replicas.mark_dirty(group);
        }
    }

    /// A mark was applied here. The apply thread has opened a view, if it could.
    pub(crate) fn handle_scrub_mark(
        &mut self,
        key: ReplicaKey,
        mark: ScrubMark,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let takes_part = mark.is_open && cx.config.scrub_bytes_per_second > 0;
        self.scrubs.drop_replica(key);
        let Some(replica) = self.replicas.find_mut(key) else {
            return;
        };
        let ScrubMark { index, term, .. } = mark;
        replica.scrub = Some(OwnScrub { index, term, began: cx.now.instant, ended: None });
        if takes_part {
            self.scrubs.queue.push_back(Reading { replica: key, index, bytes_done: 0 });
        } else {
            if mark.is_open {
                turn.effects.store.push(StoreJob::CloseScrub { replica: key });
            }
            self.answer_scrub(key, index, None, cx, turn);
        }
    }

    /// Reads the next rows, if the rate limit allows.
    pub(in crate::shards) fn step_scrubs(&mut self, cx: &Context, turn: &mut Turn) {
        self.scrubs.rate_limit.refill(cx.config.scrub_bytes_per_second, cx.now.instant);
        let is_behind = self.apply.unapplied_bytes() > cx.config.memory.unapplied_bytes / 4;
        if self.scrubs.is_stepping || self.scrubs.rate_limit.allowance() == 0 || is_behind {
            return;
        }
        if let Some(Reading { replica, index, .. }) = self.scrubs.queue.front() {
            let bytes_max = self.scrubs.rate_limit.allowance().min(STEP_BYTES_MAX);
            turn.effects.store.push(StoreJob::Scrub {
                replica: *replica,
                index: *index,
                bytes_max,
            });
            self.scrubs.is_stepping = true;
        }
    }

    pub(in crate::shards) fn handle_scrubbed(
        &mut self,
        key: ReplicaKey,
        index: LogIndex,
        step: ScrubStep,
        cx: &Context,
        turn: &mut Turn,
    ) {
        self.scrubs.is_stepping = false;
        if let ScrubStep::More { bytes } | ScrubStep::Done { bytes, .. } = &step {
            self.scrubs.rate_limit.spend(*bytes);
            turn.stats.scrub_bytes += bytes;
        }
        // There may be a newer mark by now, or the replica was removed.
        let Some(reading) = self.scrubs.queue.front_mut() else { return };
        if reading.replica != key || reading.index != index {
            return;
        }
        let hash = match step {
            ScrubStep::More { bytes } => {
                reading.bytes_done += bytes;
                return;
            }
            ScrubStep::Done { hash, .. } => Some(hash),
            ScrubStep::Gone => None,
            ScrubStep::Damaged(detail) => {
                self.scrubs.queue.pop_front();
                return self.handle_scrub_damage(key, index, &detail, cx, turn);
            }
            ScrubStep::Incomplete(detail) => {
                self.scrubs.queue.pop_front();
                if let Some(replica) = self.replicas.find_mut(key) {
                    replica.diverged = true;
                }
                return self.handle_scrub_damage(key, index, &detail, cx, turn);
            }
        };
        self.scrubs.queue.pop_front();
        self.answer_scrub(key, index, hash, cx, turn);
    }

    /// Rows of this replica are damaged or missing. It is replaced if a majority of other replicas
    /// exists. Otherwise, the right rows are not known, and it refuses writes.
    fn handle_scrub_damage(
        &mut self,
        key: ReplicaKey,
        index: LogIndex,
        detail: &str,
        cx: &Context,
        turn: &mut Turn,
    ) {
        turn.stats.scrub_damage += 1;
        let Some(replica) = self.replicas.find_mut(key) else {
            return;
        };
        if replica.group.membership().voters.len() >= 3 {
            self.repairs.handle_damaged_rows(key, detail, &mut self.replicas, cx, turn);
            return self.answer_scrub(key, index, None, cx, turn);
        }
        replica.is_read_only = true;
        if let Some(leader) = &mut replica.leader
            && let Some(round) = &mut leader.scrub.round
        {
            round.worst = Some(ScrubResult::Undecided);
        }
        let line = format!(
            "{key} is damaged, and there is no majority to replace it from; while it leads, \
             writes are refused: {detail}"
        );
        turn.notify(Notice::error(line).of_replica(key));
        self.answer_scrub(key, index, None, cx, turn);
    }

    /// Sends the hash to the leader. `None`: this replica could not take part.
    fn answer_scrub(
        &mut self,
        key: ReplicaKey,
        index: LogIndex,
        hash: Option<u64>,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let Some(replica) = self.replicas.find_mut(key) else {
            return;
        };
        let Some(own) = replica.scrub.as_mut().filter(|own| own.index == index) else { return };
        own.ended = Some(cx.now.instant);
        let term = own.term;
        if replica.is_leader() {
            self.handle_scrub_answer(key.group, key.replica, (index, term), hash, cx, turn);
        } else if let Some(node) = replica.leader_node().filter(|node| cx.peers.is_linked(*node)) {
            let ReplicaKey { group, replica } = key;
            turn.send(node, PeerMessage::Scrubbed { group, replica, index, term, hash });
        }
    }

    /// A replica has answered this leader.
    pub(crate) fn handle_scrub_answer(
        &mut self,
        group: GroupId,
        from: ReplicaId,
        at: (LogIndex, Term),
        hash: Option<u64>,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let Some(replica) = self.replicas.get_mut(&group) else { return };
        let Some(leader) = &mut replica.leader else { return };
        let Some(round) = &mut leader.scrub.round else { return };
        if replica.group.membership().role_of(from).is_none() || (round.index, round.term) != at {
            return;
        }
        round.answers.insert(from, hash);
        let comparison = compare(&round.hashes(), replica.group.membership());
        match &comparison {
            Comparison::Minority(minority) => {
                // Later answers of the majority change nothing.
                let is_new = minority.contains(&from) || round.worst != Some(ScrubResult::Differed);
                round.worst = Some(ScrubResult::Differed);
                if is_new {
                    turn.stats.scrub_differing += 1;
                    self.handle_comparison(group, at.0, &comparison, turn);
                }
            }
            Comparison::Undecided => {
                round.worst = Some(ScrubResult::Undecided);
                turn.stats.scrub_differing += 1;
                self.handle_comparison(group, at.0, &comparison, turn);
            }
            Comparison::Agreed | Comparison::Open => {}
        }
        self.end_scrub_if_complete(group, cx, turn);
    }

    /// Ends a scrub if all replicas have answered, or are cut off, or take too long.
    fn end_scrub_if_complete(&mut self, group: GroupId, cx: &Context, turn: &mut Turn) {
        let Some(replica) = self.replicas.get_mut(&group) else { return };
        let Some(Leader { scrub, .. }) = &mut replica.leader else { return };
        let Some(round) = &mut scrub.round else { return };
        let members = replica.group.membership().members();
        for (id, node) in &members {
            if *node != cx.me && !cx.peers.is_linked(*node) {
                round.absent.insert(*id);
            }
        }
        let is_awaited = |id| !round.answers.contains_key(id) && !round.absent.contains(id);
        if members.keys().any(is_awaited) && !round.is_overdue(replica.scrub, cx.now.instant) {
            return;
        }
        let index = round.index;
        let copies = round.hashes().len();
        let result = match round.worst {
            Some(worst) => worst,
            None if copies == members.len() => ScrubResult::Agreed,
            None => ScrubResult::Incomplete,
        };
        let interval = cx.config.scrub_interval;
        let pause = if result == ScrubResult::Agreed { interval } else { interval / SOON };
        scrub.round = None;
        scrub.last = Some(LastScrub { index, at: cx.now.wall, result, copies: copies as u32 });
        scrub.due = cx.now.instant + pause;
        if result == ScrubResult::Agreed {
            // The chained hash was compared as well.
            replica.diverged = false;
            replica.is_read_only = false;
        }
        turn.stats.scrubs_ended += 1;
        turn.stats.scrubs_whole += u64::from(result == ScrubResult::Agreed);
    }

    /// The scrubs of a group led here, for reports.
    pub(in crate::shards) fn scrub_report(&self, replica: &Replica) -> ScrubReport {
        let Some(Leader { scrub, .. }) = &replica.leader else { return ScrubReport::default() };
        let reading = self.scrubs.queue.iter().find(|reading| reading.replica == replica.key);
        let has_ended = |round: &Round| {
            replica.scrub.is_some_and(|own| own.index == round.index && own.ended.is_some())
        };
        let bytes_done = scrub.round.as_ref().map(|round| match reading {
            Some(reading) => reading.bytes_done,
            None if has_ended(round) => replica.applied().bytes(),
            None => 0,
        });
        ScrubReport { last: scrub.last, bytes_done }
    }
}

impl Round {
    fn new(index: LogIndex, term: Term, began: Instant) -> Round {
        Round { index, term, began, answers: BTreeMap::new(), absent: BTreeSet::new(), worst: None }
    }

    /// `own` is the leader's work for its last applied mark.
    fn is_overdue(&self, own: Option<OwnScrub>, now: Instant) -> bool {
        let Some(own) = own.filter(|own| own.index == self.index && own.term == self.term) else {
            return now.saturating_since(self.began) > MARK_TIME_MAX;
        };
        let Some(ended) = own.ended else { return false };
        let took = ended.saturating_since(own.began);
        now.saturating_since(ended) > took * TIME_FACTOR + ANSWER_WITHIN
    }

    fn hashes(&self) -> BTreeMap<ReplicaId, u64> {
        self.answers.iter().filter_map(|(id, hash)| Some((*id, (*hash)?))).collect()
    }
}
