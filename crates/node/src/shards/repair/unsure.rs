//! Drives the replicas of a node that may have lost its last writes (decision 65).
//!
//! The rule is in `flotilla_consensus`. This file sends its questions and answers, and keeps the
//! mark in the log until all replicas are sure.

use crate::shards::repair::damage::Repairs;
use crate::shards::replica::Replica;
use crate::shards::replica::table::Replicas;
use crate::shards::replication::log_queue::LogQueue;
use crate::turn::effect::Notice;
use crate::turn::{Context, FollowUp, Turn};
use flotilla_consensus::{ListedMembers, Standing};
use flotilla_protocol::message::{PeerMessage, StandingQuestion};
use flotilla_protocol::report::UnsureReplica;
use flotilla_storage::log::LogRecord;
use flotilla_types::{GroupId, IdSet, Instant, NodeId, ReplicaKey};
use std::time::Duration;

const ASK_INTERVAL: Duration = Duration::from_millis(200);

/// After this time, the log names the nodes that have not answered.
const WARN_AFTER: Duration = Duration::from_secs(5);
/// After this time without all answers, a replica is replaced if its group has a quorum without it.
const REPLACE_AFTER: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct UnsureReplicas {
    /// The log job with the mark. A run needs only one: it covers all losses before the start.
    marked_in: Option<u64>,
    round: Option<Round>,
}

/// Lasts until all replicas are sure.
#[derive(Debug)]
struct Round {
    /// Answers to an earlier process have another number.
    number: u64,
    began: Instant,
    next_ask: Instant,
    has_warned: bool,
}

impl UnsureReplicas {
    /// Makes all replicas unsure.
    pub(crate) fn begin(
        &mut self,
        reason: &str,
        replicas: &mut Replicas,
        repairs: &mut Repairs,
        log: &mut LogQueue,
        cx: &Context,
        turn: &mut Turn,
    ) {
        if self.marked_in.is_some() {
            return;
        }
        turn.notify(Notice::warning(format!(
            "this node may have lost its last writes, because {reason}: its replicas are unsure, \
             and ask the other voters before they vote again"
        )));
        log.push(LogRecord::Unsure(true));
        repairs.suspect_hidden_replicas(log);
        self.marked_in = Some(log.next_job());
        let now = cx.now.instant;
        self.round = Some(Round {
            number: turn.next_number(),
            began: now,
            next_ask: now,
            has_warned: false,
        });
        replicas.update_each(|replica| {
            replica.group.become_unsure();
            replica.update_role(cx);
            true
        });
    }

    /// Whether a crash now would lose the mark.
    pub(crate) fn is_mark_unsynced(&self, log: &LogQueue) -> bool {
        self.marked_in.is_some_and(|job| job > log.synced_job())
    }

    pub(crate) fn tick(
        &mut self,
        replicas: &mut Replicas,
        repairs: &Repairs,
        log: &mut LogQueue,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let Some(round) = &mut self.round else { return };
        let now = cx.now.instant;

        let is_ask_due = now >= round.next_ask;
        if is_ask_due {
            round.next_ask = now + ASK_INTERVAL;
        }
        replicas.update_each(|replica| {
            if !replica.group.is_unsure() {
                return false;
            }
            let listed = listed_members(replica, repairs, cx);
            replica.group.review_answers(&listed);
            if is_ask_due {
                round.ask(replica, &listed, cx, turn);
            }
            replica.has_work()
        });
        // A stopped replica runs again if an operator restores its rows.
        let is_stopped = |key| !replicas.has(key) && !repairs.has_tombstone(key);
        let has_stopped = repairs.damaged_keys().any(is_stopped);
        if !has_stopped && !replicas.values().any(|replica| replica.group.is_unsure()) {
            self.round = None;
            log.push(LogRecord::Unsure(false));
            turn.notify(Notice::warning("no replica on this node is unsure any more"));
            turn.follow_ups.push(FollowUp::ReportSoon);
        } else if !round.has_warned && now >= round.began + WARN_AFTER {
            round.has_warned = true;
            warn_of_silence(&self.report(replicas, repairs, cx), cx, turn);
        }
    }

    pub(crate) fn handle_answer(
        &self,
        question: StandingQuestion,
        standing: Standing,
        replicas: &mut Replicas,
    ) {
        let StandingQuestion { number, group, from, to } = question;
        if self.round.as_ref().is_some_and(|round| round.number == number)
            && let Some(replica) = replicas.find_mut(ReplicaKey { group, replica: from })
        {
            replica.group.note_standing(to, standing);
        }
    }

    pub(crate) fn report(
        &self,
        replicas: &Replicas,
        repairs: &Repairs,
        cx: &Context,
    ) -> Vec<UnsureReplica> {
        let Some(round) = &self.round else { return Vec::new() };
        let describe = |replica: &Replica| {
            let awaited = replica.group.awaited_replicas(&listed_members(replica, repairs, cx));
            UnsureReplica {
                key: replica.key(),
                is_overdue: !awaited.is_empty() && cx.now.instant >= round.began + REPLACE_AFTER,
                waits_for: awaited.into_values().collect(),
            }
        };
        replicas.values().filter(|replica| replica.group.is_unsure()).map(describe).collect()
    }
}

impl Round {
    fn ask(&self, replica: &Replica, listed: &ListedMembers, cx: &Context, turn: &mut Turn) {
        let ReplicaKey { group, replica: from } = replica.key();
        for (to, node) in replica.group.replicas_to_ask(listed) {
            if cx.peers.is_linked(node) {
                let question = StandingQuestion { number: self.number, group, from, to };
                turn.send(node, PeerMessage::StandingAsk(question));
            }
        }
    }
}

/// The answer for a replica of this node. A stopped, retired or hidden replica has none, because
/// its votes and entries are unknown.
pub(crate) fn standing_of(
    key: ReplicaKey,
    replicas: &Replicas,
    repairs: &Repairs,
) -> Option<Standing> {
    match replicas.find(key) {
        Some(replica) => Some(replica.group.standing()),
        None if repairs.may_hide_replicas() || repairs.is_known(key, replicas) => None,
        None => Some(Standing::default()),
    }
}

fn listed_members(replica: &Replica, repairs: &Repairs, cx: &Context) -> ListedMembers {
    let group = replica.key().group;
    let is_current = if group == GroupId::CONTROL {
        // No other group can confirm the control state.
        replica.applied().index() >= replica.group.commit()
    } else {
        !repairs.may_hide_replicas()
    };
    let record = cx.control.groups.get(&group);
    let members = record
        .into_iter()
        .flat_map(|record| record.desired().chain(&record.leaving))
        .filter(|member| member.node != cx.me && !cx.is_removed(member.node));
    ListedMembers {
        members: members.map(|member| (member.replica, member.node)).collect(),
        is_current,
    }
}

fn warn_of_silence(unsure: &[UnsureReplica], cx: &Context, turn: &mut Turn) {
    let silent: IdSet<&NodeId> = unsure.iter().flat_map(|replica| &replica.waits_for).collect();
    if silent.is_empty() {
        return;
    }
    let mut names: Vec<_> = silent.into_iter().map(|node| cx.control.name_of(*node)).collect();
    names.sort_by(Ord::cmp);
    turn.notify(Notice::error(format!(
        "unsure replicas on this node wait for answers from {}: start the nodes that are down; if \
         they or their data are lost and shards have no leader, run `flotilla cluster recover`",
        names.join(", ")
    )));
}
