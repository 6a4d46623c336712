//! One node of a Redis Cluster stands for all.

use super::relay::import_around;
use super::source::{Source, free_address};
use super::{assert_outcome, import, interrupt, key_count};
use crate::cluster::TestCluster;
use crate::redis::Redis;
use flotilla_api::redis::Value;
use flotilla_types::Slot;

/// At first, node 0 has the tags `b` and `c`. Node 1 has `a`, and fewer slots.
struct RedisCluster {
    nodes: Vec<Source>,
}

/// The move of the slot of a hash tag between two nodes.
#[derive(Clone, Copy)]
struct Move {
    tag: &'static str,
    from: usize,
    to: usize,
}

impl RedisCluster {
    fn start(cluster: &TestCluster) -> RedisCluster {
        let mut redis = RedisCluster { nodes: Vec::new() };
        redis.add(cluster, &["CLUSTER SET-CONFIG-EPOCH 1", "CLUSTER ADDSLOTSRANGE 0 15400"]);
        redis.add(cluster, &["CLUSTER SET-CONFIG-EPOCH 2", "CLUSTER ADDSLOTSRANGE 15401 16383"]);
        redis.wait_until_formed();
        redis
    }

    fn add(&mut self, cluster: &TestCluster, lines: &[&str]) {
        let bus = free_address().port();
        let flags = format!(
            "--cluster-enabled yes --cluster-port {bus} --cluster-config-file {bus}.conf \
             --dbfilename {bus}.rdb --repl-diskless-sync no"
        );
        let mut node = Source::start(cluster, &flags);
        for line in lines {
            node.redis.run(line);
        }
        for other in &mut self.nodes {
            other.redis.run(&format!("CLUSTER MEET 127.0.0.1 {} {bus}", node.address.port()));
        }
        self.nodes.push(node);
    }

    fn wait_until_formed(&mut self) {
        let ids: Vec<String> = (0..self.nodes.len()).map(|node| self.id(node)).collect();
        for node in &mut self.nodes {
            for id in &ids {
                node.wait_for_text("CLUSTER NODES", id);
            }
            node.wait_for_text("CLUSTER INFO", "cluster_state:ok");
        }
    }

    /// Node 2 becomes a replica of node 0.
    fn add_replica(&mut self, cluster: &TestCluster) {
        self.add(cluster, &[]);
        self.wait_until_formed();
        let primary = self.id(0);
        self.run(2, &format!("CLUSTER REPLICATE {primary}"));
        self.nodes[2].wait_for_text("INFO replication", "master_link_status:up");
    }

    fn id(&mut self, node: usize) -> String {
        self.nodes[node].text("CLUSTER MYID")
    }

    fn run(&mut self, node: usize, line: &str) -> Value {
        self.nodes[node].redis.run(line)
    }

    fn set_slot(&mut self, node: usize, tag: &str, state: &str, other: usize) {
        let id = self.id(other);
        self.run(node, &format!("CLUSTER SETSLOT {} {state} {id}", Slot::of(tag.as_bytes()).0));
    }

    /// Moves the keys whose names match `pattern` after the tag.
    fn move_keys(&mut self, Move { tag, from, to }: Move, pattern: &str) {
        self.set_slot(to, tag, "IMPORTING", from);
        self.set_slot(from, tag, "MIGRATING", to);
        let keys = self.run(from, &format!("KEYS {{{tag}}}{pattern}"));
        let Value::Array(keys) = keys else { panic!("{keys:?}") };
        let mut line = format!("MIGRATE 127.0.0.1 {}  0 60000 KEYS", self.nodes[to].address.port());
        for key in keys {
            let Value::Bulk(key) = key else { panic!("{key:?}") };
            line += &format!(" {}", key.escape_ascii());
        }
        self.run(from, &line);
    }

    fn move_slot(&mut self, whole @ Move { tag, from, to }: Move) {
        self.move_keys(whole, "*");
        self.set_slot(to, tag, "NODE", to);
        self.set_slot(from, tag, "NODE", to);
    }
}

#[test]
#[ignore = "needs redis-server"]
fn any_node_gives_all_keys_with_exact_deadlines() {
    let cluster = TestCluster::small();
    let mut redis = RedisCluster::start(&cluster);
    let keys = |tag| (0..300).map(move |number| format!("{{{tag}}}{number}"));
    for (node, tag) in [(0, "b"), (1, "a")] {
        redis.nodes[node]
            .redis
            .commit(keys(tag).map(|key| format!("SET {key} v PXAT 4102444800123")));
        redis.run(node, "ACL SETUSER reader on >secret ~* +@read +@connection +@transaction +info");
    }
    let url = format!("redis://reader:secret@{}", redis.nodes[1].address);
    let without_right = import(&cluster, &url);
    for node in 0..2 {
        redis.run(node, "ACL SETUSER reader +cluster|nodes");
    }
    assert_outcome(import(&cluster, &url), 0, "");
    let mut copy = Redis::at(cluster.redis_address());
    for key in keys("a").chain(keys("b")) {
        assert_eq!(copy.run(&format!("PEXPIRETIME {key}")), Value::Integer(4102444800123), "{key}");
    }
    assert_outcome(without_right, 1, "+cluster|nodes");

    redis.nodes.pop();
    let line = format!("{} --retry-for 1s", redis.nodes[0].url());
    assert_outcome(import(&cluster, &line), 1, "slot 15401 of the Redis Cluster has no primary");
}

#[test]
#[ignore = "needs redis-server"]
fn copy_from_a_replica_survives_a_failover() {
    let cluster = TestCluster::small();
    let mut redis = RedisCluster::start(&cluster);
    redis.nodes[0].add_strings("{b}", 4_000);
    redis.nodes[1].add_strings("{a}", 10);
    redis.add_replica(&cluster);
    let outcome = import_around(&cluster, &redis.nodes[2].url(), || {
        redis.nodes.remove(0);
        redis.run(1, "CLUSTER FAILOVER TAKEOVER");
    });
    assert_outcome(outcome, 0, "");
    assert_eq!(key_count(&cluster), 4_010);
}

#[test]
#[ignore = "needs redis-server"]
fn slots_may_move_in_both_directions_during_a_copy() {
    let cluster = TestCluster::small();
    let mut redis = RedisCluster::start(&cluster);
    redis.nodes[0].add_strings("{b}", 300);
    redis.nodes[1].add_strings("{a}", 4_000);
    // Node 0 is scanned first, so it gets the keys of node 1 too late.
    let outcome = import_around(&cluster, &redis.nodes[1].url(), || {
        redis.move_slot(Move { tag: "a", from: 1, to: 0 });
        redis.move_slot(Move { tag: "b", from: 0, to: 1 });
    });
    assert_outcome(outcome, 0, "");
    assert_eq!(key_count(&cluster), 4_300);
}

#[test]
#[ignore = "needs redis-server"]
fn half_moved_slot_is_copied_whole() {
    let cluster = TestCluster::small();
    let mut redis = RedisCluster::start(&cluster);
    redis.nodes[1].add_strings("{a}", 300);
    redis.run(1, &format!("RPUSH {{a}}list1{}", " v".repeat(300)));
    redis.move_keys(Move { tag: "a", from: 1, to: 0 }, "*1");
    assert_outcome(import(&cluster, &redis.nodes[1].url()), 0, "");
    assert_eq!(key_count(&cluster), 301);
    assert_eq!(Redis::at(cluster.redis_address()).run("LLEN {a}list1"), Value::Integer(300));
}

#[test]
#[ignore = "needs redis-server"]
fn follow_covers_all_primaries_and_moving_slots() {
    let cluster = TestCluster::small();
    let mut redis = RedisCluster::start(&cluster);
    for (node, prefix) in [(0, "{b}"), (0, "{c}"), (1, "{a}")] {
        redis.nodes[node].add_strings(prefix, 100);
    }
    let follower = redis.nodes[0].follow(&cluster, |_| ());
    assert_eq!(key_count(&cluster), 301);
    redis.add(&cluster, &[]);
    redis.wait_until_formed();
    // The import tracks the new node.
    redis.nodes[2].wait_for_text("CLIENT LIST", "cmd=ping user=default redir=0");
    redis.move_slot(Move { tag: "b", from: 0, to: 2 });
    redis.move_keys(Move { tag: "c", from: 0, to: 1 }, "*1");
    for (node, line) in [(2, "SET {b}new 1"), (1, "DEL {a}1 {a}2"), (1, "ASKING"), (1, "INCR {c}1")]
    {
        redis.run(node, line);
    }
    assert_outcome(interrupt(follower), 0, "");
    assert_eq!(key_count(&cluster), 300);
    let values = Redis::at(cluster.redis_address()).run("MGET {b}new {c}1");
    assert_eq!(values, Value::Array(vec![Value::bulk("1"), Value::bulk("2")]));
}

#[test]
#[ignore = "needs redis-server"]
fn follow_fails_after_a_failover() {
    let cluster = TestCluster::small();
    let mut redis = RedisCluster::start(&cluster);
    redis.add_replica(&cluster);
    let follower = redis.nodes[0].follow(&cluster, |_| ());
    redis.run(2, "CLUSTER FAILOVER TAKEOVER");
    redis.nodes[0].wait_for_text("INFO replication", "role:slave");
    assert_outcome(interrupt(follower), 1, "as in a failover");
}
