//! Makes sure that the open transactions of the shards led here end.

use crate::shards::replica::table::Replicas;
use crate::turn::{Context, Turn};
use flotilla_types::GroupId;
use flotilla_types::failure_detection::DISTANT_ELECTION_TIME_MAX;

/// Asks the coordinators to finish the open transactions of the shards led here. This node
/// finishes those whose coordinator is unreachable or late.
pub(crate) fn drive_transactions(replicas: &mut Replicas, cx: &Context, turn: &mut Turn) {
    let tables = replicas.values().map(|replica| replica.waiting.locks());
    let participants = tables.flat_map(|locks| locks.late_participants(cx.now.instant));
    let leaderless = participants.filter(|group| seems_leaderless(replicas, *group, cx)).collect();
    for replica in replicas.values_mut().filter(|replica| replica.is_leader()) {
        replica.waiting.drive_transactions(&leaderless, cx, turn);
    }
}

fn seems_leaderless(replicas: &Replicas, group: GroupId, cx: &Context) -> bool {
    let Some(record) = cx.control.groups.get(&group) else { return false };
    let reachable = record.voters.iter().filter(|voter| cx.is_reachable(voter.node)).count();
    let lacks_majority = 2 * reachable <= record.voters.len();
    let Some(replica) = replicas.get(&group).filter(|replica| replica.is_initialized()) else {
        return lacks_majority;
    };
    // A voter that this node does not reach may lead the others.
    let may_be_relayed = !lacks_majority && reachable < record.voters.len();
    let Some(since) = replica.election.leaderless_since() else { return false };
    !may_be_relayed && (lacks_majority || cx.now.instant >= since + DISTANT_ELECTION_TIME_MAX)
}
