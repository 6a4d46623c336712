//! Clusters of 0.7.0 upgrade node by node, and return, while confined users subscribe. Messages get
//! their databases, and the second of two nodes its vote, only when the upgrade ends.

use super::{COMMIT_07, binary_of};
use crate::cluster::TestCluster;
use crate::redis::Redis;
use crate::releases::cluster::{items, send};
use crate::releases::{NEWEST_LEVEL, current_binary};
use flotilla_api::redis::Value;
use flotilla_client::Response;
use flotilla_local_cluster::free_addresses;
use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::path::Path;

/// The lines of `["message", channel, payload]` in RESP2.
const LINES_OF_A_MESSAGE: usize = 7;

#[test]
#[ignore = "needs the binaries of earlier releases"]
fn two_nodes_of_07_upgrade_and_return() {
    upgrade_and_return(2, 1);
}

#[test]
#[ignore = "needs the binaries of earlier releases"]
fn three_nodes_of_07_upgrade_and_return() {
    upgrade_and_return(3, 3);
}

fn upgrade_and_return(size: usize, voters_of_07: usize) {
    let old = &binary_of(COMMIT_07);
    let mut cluster = TestCluster::new(size);
    let ports = free_addresses(3 * size, None).expect("free ports");
    let seed = ports[0];
    for (node, &[http, peer, resp]) in ports.as_chunks().0.iter().enumerate() {
        let spec = cluster.nodes.spec_mut(node);
        (spec.http, spec.peer, spec.resp) = (http, peer, Some(resp));
        spec.join = if node == 0 { Vec::new() } else { vec![seed] };
        start(&mut cluster, node, old);
    }
    wait_for_voters(&cluster, voters_of_07);
    let shop = User::create(&cluster, old, "shop", 1);
    let blog = User::create(&cluster, old, "blog", 2);

    let mut orders = 0;
    for binary in [current_binary(), old, current_binary()] {
        for node in 0..size {
            cluster.stop(node);
            start(&mut cluster, node, binary);
            wait_for_voters(&cluster, voters_of_07);
            for publisher in 0..size {
                let mut subscribers =
                    [&shop, &blog].map(|user| user.subscribe_at_all_nodes(&cluster));
                let mut redis = shop.connect(&cluster, publisher);
                orders += 1;
                assert_eq!(redis.run("INCR orders"), Value::Integer(orders));
                redis.run("PUBLISH events shared");
                for subscriber in subscribers.iter_mut().flatten() {
                    assert_eq!(subscriber.next_payload(), "shared");
                }
            }
        }
    }

    let mut of_shop = shop.subscribe_at_all_nodes(&cluster);
    let mut of_blog = blog.subscribe_at_all_nodes(&cluster);
    cluster.finish_upgrade();
    wait_for_voters(&cluster, size);
    for node in 0..size {
        let is_raised = || cluster.marked_level(node) == NEWEST_LEVEL;
        cluster.wait_for("the new level", || is_raised().then_some(()));
    }
    // A node delivers the messages of a publisher in order, so a leaked one would come first.
    for publisher in 0..size {
        let mut redis = Redis::at(cluster.spec(publisher).resp.expect("a Redis port"));
        for (database, payload, subscribers) in
            [(1, "order", &mut of_shop), (2, "post", &mut of_blog)]
        {
            redis.run(&format!("SELECT {database}"));
            redis.run(&format!("PUBLISH events {payload}"));
            for subscriber in subscribers {
                assert_eq!(subscriber.next_payload(), payload);
            }
        }
    }
    assert_eq!(shop.connect(&cluster, size - 1).run("INCR orders"), Value::Integer(orders + 1));
}

fn start(cluster: &mut TestCluster, node: usize, binary: &Path) {
    cluster.launch(node, binary);
    let ask = || send(cluster.spec(node).http, "GET /readyz", "", b"");
    cluster.wait_for("readiness", || ask().filter(Response::is_success));
}

/// Waits until each node is up and has a replica of each shard, and `voters` of them vote.
fn wait_for_voters(cluster: &TestCluster, voters: usize) {
    let is_complete = |shard: &serde_json::Value| {
        let replicas = items(&shard["replicas"]);
        let voting = replicas.iter().filter(|replica| replica["role"] == "voter");
        replicas.len() == cluster.size() && voting.count() == voters
    };
    cluster.wait_for("the voters", || {
        let status = cluster.json("/v1/cluster");
        let has_control = items(&status["control"]["voters"]).len() == voters;
        (has_control && items(&status["shards"]).iter().all(is_complete)).then_some(())
    });
    cluster.wait_settled();
}

/// It has all rights in one database.
struct User {
    name: &'static str,
    token: String,
    database: u8,
}

impl User {
    fn create(cluster: &TestCluster, binary: &Path, name: &'static str, database: u8) -> User {
        let line = format!("user create {name} --db {database} --read= --write=");
        let output = cluster.command_of(binary, &line);
        let token = output.split_whitespace().next().expect("a token").to_owned();
        User { name, token, database }
    }

    fn connect(&self, cluster: &TestCluster, node: usize) -> Redis {
        let mut redis = Redis::at(cluster.spec(node).resp.expect("a Redis port"));
        redis.run(&format!("AUTH {} {}", self.name, self.token));
        redis.run(&format!("SELECT {}", self.database));
        redis
    }

    fn subscribe_at_all_nodes(&self, cluster: &TestCluster) -> Vec<Subscriber> {
        let subscribe = |node| {
            let mut redis = self.connect(cluster, node);
            redis.run("SUBSCRIBE events");
            Subscriber(BufReader::new(redis.into_socket()))
        };
        (0..cluster.size()).map(subscribe).collect()
    }
}

struct Subscriber(BufReader<TcpStream>);

impl Subscriber {
    fn next_payload(&mut self) -> String {
        let lines = (&mut self.0).lines().take(LINES_OF_A_MESSAGE);
        let mut lines: Vec<String> = lines.collect::<Result<_, _>>().expect("a message");
        assert_eq!(lines.len(), LINES_OF_A_MESSAGE, "the connection is closed");
        lines.pop().expect("the last line")
    }
}
