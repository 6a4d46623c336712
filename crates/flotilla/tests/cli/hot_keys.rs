//! The status names the hottest keys of a hot slot.

use super::{TestCluster, WAIT_MAX, block_on};
use crate::redis::Redis;
use flotilla_client::Client;
use std::sync::{Arc, Weak};

const CLIENTS: usize = 8;

/// Writes a hash and reads a string of the same slot, until `running` is dropped.
fn load_one_slot(mut redis: Redis, running: &Weak<()>) {
    for round in (0..u64::MAX).take_while(|_| running.strong_count() > 0) {
        redis.run(&format!("HSET {{shop}}cart {} {round}", round % 500));
        for _ in 0..10 {
            redis.run("GET {shop}\x1b[2Jprice");
        }
    }
}

/// A leader reports its load only after 30 s.
#[test]
#[ignore = "long"]
fn hot_slot_names_its_keys_only_to_administrators() {
    let cluster = TestCluster::start_with(3, &["--shards", "1"]);
    let create = |arguments: &[&str]| {
        let (code, token, error) = cluster.run(&[&["user", "create"], arguments].concat());
        assert_eq!(code, 0, "{error}");
        token.trim().to_owned()
    };
    let admin = create(&["me", "--admin"]);
    let reader = create(&["reader", "--read", "{shop}"]);
    let status_with = |parts: &[&str], flags: &[&str]| {
        cluster.wait_for(&format!("a status with {parts:?}"), || {
            let (_, text, _) = cluster.run(&[&["cluster", "status"], flags].concat());
            parts.iter().all(|part| text.contains(part)).then_some(text)
        })
    };
    std::thread::scope(|scope| {
        // A failed assertion also drops it.
        let running = Arc::new(());
        for _ in 0..CLIENTS {
            let redis = Redis::at(cluster.redis_address());
            let running = Arc::downgrade(&running);
            scope.spawn(move || load_one_slot(redis, &running));
        }
        let keys = ["% of its load: {shop}\\x1b[2Jprice\n", "% of its load: {shop}cart\n"];
        status_with(&keys, &["--token", &admin]);

        let text = status_with(&["hot slot "], &["--token", &reader]);
        let json = status_with(&["\"percent\""], &["--token", &reader, "--json"]);
        assert!(!text.contains("{shop}") && !json.contains("{shop}"), "{text}{json}");

        // Two of the nodes know the keys only from the leader's reports.
        for node in 0..cluster.size() {
            cluster.wait_for("the keys in the node's own view", || {
                let client = Client::new(vec![cluster.spec(node).endpoint()], WAIT_MAX);
                let view = block_on(client.get("/v1/cluster?consistency=stale")).ok()?;
                String::from_utf8_lossy(&view).contains(r#""key":"{shop}cart""#).then_some(())
            });
        }
    });
}
