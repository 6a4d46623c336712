//! Which entries the other members of a group still need. Followers keep them too, because they
//! may be the next leader.

use super::purge::tail_bytes;
use crate::shards::replica::Replica;
use crate::shards::replica::table::Replicas;
use crate::shards::snapshot::sender::Transfers;
use crate::turn::{Context, Turn};
use flotilla_protocol::message::PeerMessage;
use flotilla_types::{GroupId, IdMap, LogIndex, Membership, NodeId};
use std::time::Duration;

/// A follower keeps the entries for this long after the last announcement, to outlast an election.
const ANNOUNCED_TIME: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Members {
    All,
    /// Those that answer this replica as their leader.
    Answering,
}

/// The members need no entry up to this index.
pub(super) fn needed_after(
    members: Members,
    replica: &Replica,
    transfers: &Transfers,
    cx: &Context,
) -> LogIndex {
    let now = cx.now.instant;
    let raft = &replica.group;
    if !replica.is_leader() {
        if members == Members::Answering {
            return raft.last_index();
        }
        // Its leader may not have announced anything yet.
        if raft.membership().voters.values().any(|node| !cx.is_reachable(*node)) {
            return LogIndex(0);
        }
        let announced = replica.needed_after.filter(|(_, at)| now < *at + ANNOUNCED_TIME);
        return announced.map_or(raft.last_index(), |(index, _)| index);
    }
    let Membership { voters, outgoing, learners, .. } = raft.membership();
    let ids = voters.keys().chain(outgoing.keys()).chain(learners.keys());
    let counted = ids.filter(|id| members == Members::All || replica.is_heard(**id, now));
    let following = counted
        .filter_map(|id| raft.progress(*id))
        .filter(|one| !one.in_snapshot && !one.needs_snapshot);
    // The receiver of a snapshot needs all later entries.
    let sent = transfers.oldest_index(replica.key().group);
    following.map(|progress| progress.matched).chain(sent).min().unwrap_or(raft.last_index())
}

/// Tells the followers if a member lacks much of the tail that they keep in any case.
pub(crate) fn announce(replicas: &Replicas, transfers: &Transfers, cx: &Context, turn: &mut Turn) {
    let mut by_node: IdMap<NodeId, Vec<(GroupId, LogIndex)>> = IdMap::new();
    for (group, leader) in replicas.iter().filter(|(_, replica)| replica.is_leader()) {
        let index = needed_after(Members::All, leader, transfers, cx);
        if leader.group.bytes_between(index, leader.group.commit()) > tail_bytes(replicas, cx) / 8 {
            let voters = leader.group.membership().voters.values();
            for node in voters.filter(|node| cx.peers.is_linked(**node)) {
                by_node.entry(*node).or_default().push((*group, index));
            }
        }
    }
    for (node, groups) in by_node {
        turn.send(node, PeerMessage::NeededEntries(groups));
    }
}

pub(crate) fn handle_announcement(
    groups: Vec<(GroupId, LogIndex)>,
    replicas: &mut Replicas,
    cx: &Context,
) {
    for (group, index) in groups {
        if let Some(replica) = replicas.get_mut(&group) {
            replica.needed_after = Some((index, cx.now.instant));
        }
    }
}
