//! Logs that groups have lost their leader, and that they have one again.

use crate::cluster_health::{JOIN_TIME, names};
use crate::shards::replica::table::Replicas;
use crate::turn::effect::Notice;
use crate::turn::{Context, Turn};
use flotilla_types::{GroupId, IdMap, IdSet, Instant};
use std::time::Duration;

/// Groups without a leader for this long are logged. By then, leaders have noticed too that they
/// lost their quorum, so one line has all groups.
const OUTAGE_TIME: Duration = Duration::from_secs(4);

#[derive(Debug, Default)]
pub(crate) struct Outages {
    /// Groups whose loss of a leader was logged.
    reported: IdSet<GroupId>,
}

impl Outages {
    /// Logs one line, however many groups lose their leader at once, and another one when all have
    /// a leader again.
    ///
    /// Every node logs what it sees itself, so the log of any running node has it, also without a
    /// quorum.
    pub(crate) fn report(&mut self, replicas: &Replicas, cx: &Context, turn: &mut Turn) {
        let desired = replicas
            .values()
            .filter(|replica| replica.is_initialized() && cx.control.is_desired(replica.key()));
        let leaderless: IdMap<GroupId, Instant> = desired
            .filter_map(|replica| Some((replica.key().group, replica.election.leaderless_since()?)))
            .collect();
        let had_outage = !self.reported.is_empty();
        self.reported.retain(|group| leaderless.contains_key(group));
        if had_outage && self.reported.is_empty() {
            turn.notify(Notice::warning("all replicas on this node have a leader again"));
        }
        // A node that starts first waits for the others.
        let is_starting = cx.now.instant.saturating_since(cx.started) < JOIN_TIME;
        let grace = if is_starting { JOIN_TIME } else { OUTAGE_TIME };
        let is_new = |(group, since): (&GroupId, &Instant)| {
            !self.reported.contains(group) && cx.now.instant.saturating_since(*since) >= grace
        };
        if cx.is_shutting_down || !leaderless.iter().any(is_new) {
            return;
        }
        self.reported.extend(leaderless.keys());
        let groups: Vec<GroupId> = leaderless.into_keys().collect();
        let (replicas, have) = if groups.len() == 1 {
            ("1 replica".to_owned(), "has")
        } else {
            (format!("{} replicas", groups.len()), "have")
        };
        let unreachable = cx.control.members().filter(|(node, _)| !cx.is_reachable(*node));
        let mut unreachable: Vec<&str> =
            unreachable.map(|(_, record)| record.profile.name.as_str()).collect();
        unreachable.sort_by(Ord::cmp);
        let next = if unreachable.is_empty() {
            "all nodes are reachable; `flotilla cluster status` shows more".to_owned()
        } else {
            let nodes = unreachable.join(", ");
            format!("start the nodes that are down, or repair the network; unreachable: {nodes}")
        };
        let line = format!(
            "{replicas} on this node ({}) {have} no leader, so shards do not serve unless other \
             nodes have a quorum: {next}",
            names(&groups)
        );
        turn.notify(Notice::error(line));
    }

    pub(crate) fn is_reported(&self, group: GroupId) -> bool {
        self.reported.contains(&group)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{SHARD, at, context, members};
    use crate::shards::replica::Replica;
    use flotilla_consensus::RaftRole;

    #[test]
    fn start_and_end_of_an_outage_are_logged_once() {
        let mut cx = context();
        cx.control.groups.get_mut(&SHARD.group).expect("genesis creates it").voters = members();
        let mut replicas = Replicas::default();
        replicas.insert(Replica::lone_leader(&cx));
        let mut outages = Outages::default();
        let leader = Some(cx.me);
        let seen =
            [(99, leader), (100, None), (104, None), (105, None), (106, leader), (107, leader)];
        let lines = seen.map(|(second, leader)| {
            cx.now = at(second);
            let replica = replicas.find_mut(SHARD).expect("it is here");
            replica.election.observe(leader, RaftRole::Follower, cx.now.instant);
            let mut turn = Turn::default();
            outages.report(&replicas, &cx, &mut turn);
            turn.effects.notices.len()
        });
        assert_eq!(lines, [0, 0, 1, 0, 1, 0]);
    }
}
