//! The status names the hottest keys of a hot slot, and `cluster hot-keys` lists them on request.

use super::{TestCluster, WAIT_MAX, block_on};
use crate::redis::Redis;
use flotilla_client::Client;
use flotilla_protocol::status::HotKeyList;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, Weak};

/// Concurrent writes share their syncs, so even a slow machine gets a busy shard.
const CLIENTS: usize = 128;
const KEYS: [&str; 2] = ["{shop}\x1b[2Jprice", "{shop}cart"];

/// Writes both keys until `running` is dropped.
fn load_one_slot(address: SocketAddr, running: &Weak<()>) {
    let connect = |_| {
        let stream = TcpStream::connect(address).expect("a connection");
        stream.set_read_timeout(Some(WAIT_MAX)).expect("a timeout");
        BufReader::new(stream)
    };
    let mut clients: Vec<_> = (0..CLIENTS).map(connect).collect();
    while running.strong_count() > 0 {
        for (client, key) in clients.iter_mut().zip(KEYS.iter().cycle()) {
            client.get_mut().write_all(format!("SET {key} 1\r\n").as_bytes()).expect("sent");
        }
        for client in &mut clients {
            client.skip_until(b'\n').expect("a reply");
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
        let address = cluster.redis_address();
        let watched = Arc::downgrade(&running);
        scope.spawn(move || load_one_slot(address, &watched));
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

#[test]
fn commands_count_as_load_although_they_share_commits() {
    let cluster = TestCluster::start_with(1, &["--shards", "1"]);
    let mut redis = Redis::at(cluster.redis_address());
    cluster.wait_for("the keys in the order of their commands", || {
        for (line, count) in [("LPUSH queue job", 600), ("INCR total", 200)] {
            redis.commit(vec![line.to_owned(); count]);
        }
        for _ in 0..50 {
            redis.run("HGET prices tea");
        }
        let list: HotKeyList =
            serde_json::from_str(&cluster.command(&["hot-keys", "--json"])).expect("a list");
        let names = list.keys.iter().map(|listed| listed.key.name());
        names.eq(["queue", "total", "prices"].map(str::as_bytes)).then_some(())
    });
    assert!(cluster.command(&["hot-keys"]).contains(" queue\n"));
}
