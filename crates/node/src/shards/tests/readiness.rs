//! When a node that has started counts as caught up.

use super::*;
use crate::shards::readiness::Readiness;
use crate::shards::requests::lag::handle_commits;
use flotilla_protocol::message::{LeaderCommit, LeaderCommits};

#[test]
fn time_for_the_missed_entries_does_not_count_as_the_lag_of_a_slow_node() {
    let mut test = TestShards::following(NodeConfig::default(), 1);
    let mut readiness = Readiness::at_start(true, &test.cx);
    let mut is_ready_at = |second, test: &mut TestShards| {
        test.hear_peers_at(second);
        readiness = readiness.current(&test.shards.replicas, &test.cx);
        matches!(readiness, Readiness::CaughtUp)
    };
    test.at(1).handle_raft(SHARD.group, heartbeat(2));
    test.turn();
    let commit = LogIndex(1_000);
    let groups =
        vec![LeaderCommit { group: SHARD.group, term: Term(2), commit, unconfirmed_ms: 0 }];
    let commits = LeaderCommits { sent_at: at(1).instant, receiver_clock: at(1).instant, groups };
    handle_commits(NodeId(2), &commits, &mut test.shards.replicas, &test.cx, &mut test.turn);
    assert!(!is_ready_at(100, &mut test));

    test.shard().fake_applied_index(commit);
    assert!(!is_ready_at(101, &mut test), "it still lacks the writes of 100 seconds");
    assert!(is_ready_at(160, &mut test), "a node that always lags is ready in the end");
}
