//! How old the data of a stale read can be (`Flotilla-Lag-Ms`).
//!
//! With their heartbeats, leaders send the commit indexes of their groups, in one message per node
//! ([`LeaderCommits`]). Raft's own heartbeats do not suffice: their commit index never exceeds the
//! follower's log. A replica that has applied such an index has all data that was committed when
//! the leader read the index.
//!
//! The follower must know that time on its own clock, and messages can be late, because processes
//! can pause for minutes. So followers answer with their clock, and the leader adds a lower bound
//! of that clock to its next message. The answers also show a leader until when its followers knew
//! no later leader.

use crate::cluster_health::TRANSITION_TIME;
use crate::shards::replica::Replica;
use crate::shards::replica::table::Replicas;
use crate::turn::{Context, Turn};
use flotilla_protocol::message::{LeaderCommit, LeaderCommits, PeerMessage};
use flotilla_types::{IdMap, Instant, Key, LogIndex, NodeId, ReplicaId};
use std::time::Duration;

/// How current a replica's data is.
#[derive(Debug, Default)]
pub(crate) struct Freshness {
    /// When a leader last sent its commit index.
    leader_heard: Instant,
    /// The last moment at which this replica had applied all that was committed.
    current: Option<Instant>,
    /// An index, and the last such moment once it is applied.
    next: Option<(LogIndex, Instant)>,
}

impl Freshness {
    /// At this moment the group's commit index was at most `commit`.
    fn note_commit(&mut self, commit: LogIndex, at: Instant, applied: LogIndex) {
        self.current = self.current_at(applied);
        if self.next.is_none_or(|(index, _)| index <= applied) {
            self.next = Some((commit, at));
        }
    }

    pub(crate) fn current_at(&self, applied: LogIndex) -> Option<Instant> {
        let reached = self.next.filter(|(index, _)| *index <= applied).map(|(_, at)| at);
        self.current.max(reached)
    }
}

/// Whether the replica is a learner whose leader has gone silent. Unlike a voter, it has
/// no election timeout, so Raft still names that leader.
pub(crate) fn has_silent_leader(replica: &Replica, cx: &Context) -> bool {
    let is_learner = replica.group.membership().learners.contains_key(&replica.key().replica);
    let heard = replica.freshness.leader_heard.max(cx.awake_since);
    is_learner && cx.now.instant.saturating_since(heard) >= TRANSITION_TIME
}

/// An upper bound of the age of a replica's data. A replica that has heard no leader since the
/// process started cannot know it: its data may be from 1970.
pub(crate) fn lag_ms(replica: &Replica, key: &Key, cx: &Context) -> u64 {
    // A prepared transaction may be acknowledged already.
    let holder = replica.waiting.locks().holder(key).filter(|holder| holder.is_prepared);
    let current = match holder {
        Some(holder) => holder.current_at,
        None => current_at(replica, cx),
    };
    current.map_or(cx.now.wall.0, |current| millis_up(cx.now.instant.saturating_since(current)))
}

/// The last moment at which a replica is known to have had all committed data.
pub(crate) fn current_at(replica: &Replica, cx: &Context) -> Option<Instant> {
    let confirmed =
        if replica.leads_up_to_date() { confirmed_at(replica, cx.now.instant, None) } else { None };
    confirmed.max(replica.freshness.current_at(replica.applied().index()))
}

/// The last moment at which a quorum that includes `confirming` knew no later leader than this one.
pub(crate) fn confirmed_at(
    replica: &Replica,
    now: Instant,
    confirming: Option<ReplicaId>,
) -> Option<Instant> {
    let heard = &replica.leader.as_ref()?.heard;
    let sent_after = |id: ReplicaId| {
        let confirms_now = id == replica.key().replica || Some(id) == confirming;
        if confirms_now { Some(now) } else { heard.get(&id)?.sent_after }
    };
    let membership = replica.group.membership();
    let is_quorum = |moment: Instant| {
        membership.is_quorum(|replica, _| sent_after(replica).is_some_and(|at| at >= moment))
    };
    if is_quorum(now) {
        return Some(now);
    }
    heard.keys().filter_map(|id| sent_after(*id)).filter(|moment| is_quorum(*moment)).max()
}

/// Sends the commit indexes of the groups led here, in the tick of their heartbeats.
pub(crate) fn send_commits(replicas: &mut Replicas, cx: &Context, turn: &mut Turn) {
    let mut commits: IdMap<NodeId, Vec<LeaderCommit>> = IdMap::new();
    for (group, replica) in replicas.iter_mut() {
        if !replica.group.serves_reads() {
            continue;
        }
        let term = replica.group.term();
        let commit = replica.group.commit();
        if let Some(confirmed) = confirmed_at(replica, cx.now.instant, None) {
            replica.freshness.note_commit(commit, confirmed, replica.applied().index());
        }
        for (follower, node) in replica.group.membership().members() {
            if node == cx.me {
                continue;
            }
            // Even an empty message is sent. With five voters, nothing is confirmed until
            // another follower has answered one.
            let groups = commits.entry(node).or_default();
            let Some(confirmed) = confirmed_at(replica, cx.now.instant, Some(follower)) else {
                continue;
            };
            let unconfirmed_ms = millis_up(cx.now.instant.saturating_since(confirmed));
            let unconfirmed_ms = u32::try_from(unconfirmed_ms).unwrap_or(u32::MAX);
            groups.push(LeaderCommit { group: *group, term, commit, unconfirmed_ms });
        }
    }
    for (node, groups) in commits {
        if let Some(receiver_clock) = cx.peers.monotonic_clock_of(node, cx.now.instant) {
            let commits = LeaderCommits { sent_at: cx.now.instant, receiver_clock, groups };
            turn.send(node, PeerMessage::LeaderCommits(commits));
        }
    }
}

pub(crate) fn handle_commits(
    from: NodeId,
    commits: &LeaderCommits,
    replicas: &mut Replicas,
    cx: &Context,
    turn: &mut Turn,
) {
    let seen = PeerMessage::LeaderCommitsSeen { asked: commits.sent_at, clock: cx.now.instant };
    turn.send(from, seen);
    if commits.receiver_clock == Instant::ZERO {
        return;
    }
    let sent_after = commits.receiver_clock.min(cx.now.instant);
    for LeaderCommit { group, term, commit, unconfirmed_ms } in &commits.groups {
        let unconfirmed_nanos = u64::from(*unconfirmed_ms) * 1_000_000;
        if let Some(replica) = replicas.get_mut(group)
            && replica.group.term() == *term
            && let Some(at) = sent_after.as_nanos().checked_sub(unconfirmed_nanos)
        {
            replica.freshness.leader_heard = cx.now.instant;
            replica.freshness.note_commit(
                *commit,
                Instant::from_nanos(at),
                replica.applied().index(),
            );
        }
    }
}

fn millis_up(duration: Duration) -> u64 {
    duration.as_nanos().div_ceil(1_000_000) as u64
}
