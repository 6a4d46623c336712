//! Real HAProxy with the two checks of the manual, in front of nodes with `--strict-ping`.

use super::{Machines, WAIT_MAX, block_on};
use anyhow::{Context, Result, ensure};
use flotilla_harness::networks::{Cut, Direction};
use flotilla_harness::redis_client::RedisClient;
use flotilla_local_cluster::cluster::{Cluster, flags};
use flotilla_local_cluster::operator::shard_of;
use flotilla_local_cluster::polling::poll;
use flotilla_protocol::status::{ClusterStatus, ShardStatus};
use serde_json::json;
use std::fs;
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

const GUIDE: &str = include_str!("../../../../docs/guides/migrate.md");
/// With one replica of each shard, the last node has a sixth of them.
const WEIGHTS: [&str; 3] = ["250", "250", "100"];
const PROXY: usize = WEIGHTS.len();
const DROP_TIME_MAX: Duration = Duration::from_secs(15);

/// The example of the guide that begins with these words.
fn example(start: &str) -> &'static str {
    let mut paragraphs = GUIDE.split("\n\n");
    paragraphs.find(|text| text.trim_start().starts_with(start)).expect("the example")
}

async fn start_proxy(machines: &mut Machines, cluster: &Cluster) -> Result<()> {
    let openssl = example("openssl req").lines().next().context("a command")?;
    ensure!(machines.run(PROXY, openssl).0.wait()?.success(), "{openssl}");
    let directory = machines.directory(PROXY);
    let certificate = directory.join("haproxy.pem").display().to_string();
    cluster.run(&["user", "create", "haproxy", "--cert", &certificate]).await?;
    let token = cluster.create_user(&json!({"name": "probe"})).await?;
    fs::write(directory.join("ca.pem"), cluster.run(&["cluster", "ca"]).await?)?;

    let address = |machine| format!("{}:", machines.networks.address(machine));
    // The nodes of the harness have this port.
    let by_ping = example("listen flotilla").replace(":6379", ":6380");
    let mut by_ping = by_ping.replace("10.0.0.10:", &address(PROXY));
    for node in 0..PROXY {
        by_ping = by_ping.replace(&format!("10.0.0.{}:", node + 1), &address(node));
    }
    let by_role = by_ping
        .replace("listen flotilla", "listen role")
        .replace(&format!("{}6380", address(PROXY)), &format!("{}6381", address(PROXY)))
        .replace(" crt haproxy.pem", "")
        .replace("option redis-check", &example("option tcp").replace("TOKEN", token.as_str()));
    let global = format!("global\nstats socket {}/stats", directory.display());
    fs::write(directory.join("haproxy.cfg"), format!("{global}\n{by_ping}\n{by_role}\n"))?;
    machines.start(PROXY, "haproxy -V -db -f haproxy.cfg", "Using");
    Ok(())
}

/// Waits until a column of HAProxy's statistics has these values for the nodes, with both checks.
async fn expect(machines: &Machines, column: &str, expected: [&str; 3]) -> Result<()> {
    let probe = async || {
        let mut socket = UnixStream::connect(machines.directory(PROXY).join("stats"))?;
        socket.write_all(b"show stat -1 4 -1\n")?;
        let table = std::io::read_to_string(socket)?;
        let mut rows = table.trim().lines().map(|row| row.split(','));
        let at = rows.next().and_then(|mut names| names.position(|name| name == column));
        let at = at.context("no such column")?;
        let values = Vec::from_iter(rows.filter_map(|mut row| row.nth(at)));
        ensure!(values == expected.repeat(2), "{column}: {values:?}");
        Ok(())
    };
    poll(WAIT_MAX, Duration::from_millis(100), probe).await
}

/// Leaves one shard without replicas, and returns a key of it.
async fn stop_one_shard(cluster: &mut Cluster) -> Result<String> {
    cluster.run(&["cluster", "set-replicas", "1", "--yes"]).await?;
    let is_on_last = |shard: &ShardStatus| shard.replicas.iter().any(|one| one.node == "n3");
    let has_one_there = |status: &ClusterStatus| {
        let count = status.shards.iter().filter(|shard| is_on_last(shard)).count();
        status.is_settled() && (count, status.shards.len()) == (1, 6)
    };
    let status = cluster.operator().wait_until(WAIT_MAX, has_one_there).await?;
    cluster.kill(&[2]);
    let mut keys = (0..1_000).map(|number| number.to_string());
    keys.find(|key| shard_of(&status, key).is_some_and(is_on_last)).context("no key in the shard")
}

#[test]
#[ignore = "needs root, iproute2, iptables, openssl and haproxy"]
fn haproxy_drops_a_node_that_is_cut_off_and_no_other() -> Result<()> {
    let mut machines = Machines::create(PROXY + 1);
    let mut specs = machines.networks.specs(machines.folder.path());
    specs.truncate(PROXY);
    for (spec, weight) in specs.iter_mut().zip(WEIGHTS) {
        spec.flags.extend(flags(&["--strict-ping", "--weight", weight]));
    }
    block_on(async {
        let mut cluster = Cluster::start(&machines.binary, specs).await?;
        start_proxy(&mut machines, &cluster).await?;
        expect(&machines, "check_status", ["L7OK"; 3]).await?;

        // The shards that it leads fail over.
        let cut = Cut { node: 0, others: vec![1, 2], direction: Direction::Both };
        machines.networks.cut(&cut)?;
        let began = Instant::now();
        expect(&machines, "status", ["DOWN", "UP", "UP"]).await?;
        println!("HAProxy has dropped the node after {:?}", began.elapsed());
        ensure!(began.elapsed() < DROP_TIME_MAX, "it took too long");
        machines.networks.heal(&cut)?;
        expect(&machines, "status", ["UP"; 3]).await?;

        let key = stop_one_shard(&mut cluster).await?;
        expect(&machines, "status", ["UP", "UP", "DOWN"]).await?;
        // The command waits for 10 s, which would be enough to drop the other nodes.
        let mut client = RedisClient::new((machines.networks.address(PROXY), 6380).into());
        let error = client.call(&["GET", &key]).await.err().context("the shard serves")?;
        ensure!(error.to_string().contains("CLUSTERDOWN"), error);
        expect(&machines, "chkdown", ["1", "0", "1"]).await
    })
}
