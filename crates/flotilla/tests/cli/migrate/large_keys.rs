//! The cost of collections with many parts.

use super::source::Source;
use super::{assert_outcome, import};
use crate::cluster::TestCluster;

fn written_bytes(cluster: &TestCluster) -> u64 {
    let path = format!("/proc/{}/io", cluster.nodes.process_ids()[0]);
    let counters = std::fs::read_to_string(path).expect("the counters of the node");
    counters.lines().find_map(|line| line.strip_prefix("wchar: ")?.parse().ok()).expect("wchar")
}

#[test]
#[ignore = "needs redis-server"]
fn hash_is_written_only_a_few_times() {
    let cluster = TestCluster::small();
    let mut source = Source::start(&cluster, "");
    source.redis.run("EVAL for\ti=1,30000\tdo\tredis.call('HSET','key',i,redis.sha1hex(i))end 0");
    let before = written_bytes(&cluster);
    assert_outcome(import(&cluster, &source.url()), 0, "");
    let amplification = (written_bytes(&cluster) - before) / (30_000 * 45);
    assert!(amplification < 14, "the node has written {amplification} times the size");
    source.assert_copied(&cluster);
}

#[test]
#[ignore = "needs redis-server"]
fn reordered_collections_keep_their_items_and_deadlines() {
    let cluster = TestCluster::small();
    let mut source = Source::start(&cluster, "");
    let pairs: String = (0..2_000).map(|n| format!(" {n} member{n:0>700}")).collect();
    for command in ["SADD", "ZADD"] {
        source.redis.run(&format!("{command} {command}{pairs}"));
        source.redis.run(&format!("PEXPIREAT {command} 4102444800123"));
    }
    assert_outcome(import(&cluster, &source.url()), 0, "");
    source.assert_copied(&cluster);
}
