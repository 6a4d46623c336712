//! A caching client of a real node, while other nodes fail and shards split.

use crate::redis::Redis;
use flotilla_local_cluster::cluster::{Cluster, redis_specs};
use flotilla_local_cluster::polling::poll;
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// They cover all shards.
fn keys() -> impl Iterator<Item = String> {
    (0..64).map(|number| format!("k{number}"))
}

fn cache_all(address: SocketAddr) -> TcpStream {
    let mut client = Redis::at(address);
    client.run("HELLO 3");
    client.run("CLIENT TRACKING ON");
    client.run(&format!("MGET {}", Vec::from_iter(keys()).join(" ")));
    client.into_socket()
}

/// Reads until all keys are invalidated, or the node closes the connection.
fn remaining_keys(socket: TcpStream) -> usize {
    let mut cached = BTreeSet::from_iter(keys());
    let mut lines = BufReader::new(socket).lines();
    while !cached.is_empty()
        && let Some(line) = lines.next()
    {
        cached.remove(&line.expect("an invalidation, or the end of the connection"));
    }
    cached.len()
}

#[tokio::test]
#[ignore = "long"]
async fn cache_is_invalidated_through_faults_and_closed_without_a_majority() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let binary = crate::binary();
    let mut cluster = Cluster::start(binary, redis_specs(directory.path(), 5)?).await?;
    let addresses = cluster.redis_addresses();
    for fault in ["split", "freeze", "kill"] {
        cluster.wait_settled().await?;
        let cache = cache_all(addresses[0]);
        match fault {
            "split" => {
                // It is refused until the leader has reported on its latest members.
                let split = async || cluster.run(&["cluster", "split", "0"]).await;
                poll(Duration::from_secs(30), Duration::from_millis(100), split).await?;
            }
            "freeze" => cluster.signal(3, libc::SIGSTOP),
            _ => cluster.kill(&[4]),
        }
        let mut writer = Redis::at(addresses[1]);
        for key in keys() {
            writer.run(&format!("SET {key} {fault}"));
        }
        assert_eq!(remaining_keys(cache), 0, "after a {fault}");
        cluster.signal(3, libc::SIGCONT);
    }
    let cache = cache_all(addresses[0]);
    for node in 1..4 {
        cluster.signal(node, libc::SIGSTOP);
    }
    assert_eq!(remaining_keys(cache), keys().count());
    Ok(())
}
