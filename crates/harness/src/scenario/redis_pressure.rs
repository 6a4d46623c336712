//! Redis clients that misbehave: idle ones, incomplete and invalid commands, and clients that never
//! read. The memory of their node must stay limited, and it must serve others.

use crate::check::resources::MemoryWatch;
use crate::options::RunContext;
use crate::report::{Report, Summary};
use anyhow::{Context, ensure};
use flotilla_client::{Connection, encode_command};
use flotilla_local_cluster::cluster::{Cluster, redis_specs};
use flotilla_types::Rng;
use std::cell::Cell;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The default limits for requests, for values being read and for unread replies, and as much for
/// all the rest.
const MEMORY_MIB_MAX: u64 = 4 * 256;
const LARGE_BYTES: usize = 1 << 20;
/// Those that misbehave ask for more memory than the limit.
const GREEDY_CLIENTS: usize = 160;
/// The node may stop reading from them.
const SEND_TIME_MAX: Duration = Duration::from_secs(10);
/// For each attack.
const PROBES_MIN: usize = 100;

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let mut cluster =
        Cluster::start(&context.binary, redis_specs(&context.directory, context.options.nodes)?)
            .await?;
    let (address, clients) =
        (cluster.spec(0).resp.context("no listener")?, context.options.clients);
    let mut probe = Connection::open(address).await?;
    let large = "x".repeat(LARGE_BYTES);
    expect(&mut probe, &["set", "large", &large], "+OK").await?;
    let mut rng = Rng::new(context.options.seed);
    let noise =
        (0..100_000).map(|_| *rng.pick(b"*$\r\n\r\n\"\\-0129 x").expect("not empty")).collect();
    let attacks: [(&str, usize, Vec<u8>); 8] = [
        ("idle connections", clients, "PING\r\n".into()),
        ("announced lengths", clients / 10, "*1048576\r\n$536870912\r\n".into()),
        ("nested arrays", GREEDY_CLIENTS, "*1\r\n".repeat(100_000).into()),
        ("noise", GREEDY_CLIENTS, noise),
        (
            "half-sent values",
            GREEDY_CLIENTS,
            format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${}\r\n{}", 8 * LARGE_BYTES, large.repeat(7))
                .into(),
        ),
        (
            "open transactions",
            GREEDY_CLIENTS,
            [b"MULTI\r\n".to_vec(), encode_command(&["set", "k", &large]).repeat(7)].concat(),
        ),
        ("a client that never reads", 1, "GET large\r\n".repeat(5_000).into()),
        ("clients that never read", GREEDY_CLIENTS, "GET large\r\n".repeat(1_000).into()),
    ];
    for (name, count, bytes) in attacks {
        let (memory, is_sent) = (MemoryWatch::start(cluster.process_ids()), Cell::new(false));
        let send = async { (attack(address, count, &bytes).await, is_sent.set(true)) };
        let ((connections, ()), times) = tokio::join!(send, measure(&mut probe, &is_sent));
        let mib = memory.stop().await.into_iter().max().unwrap_or_default();
        drop(connections?);
        report.case(
            name,
            times.map(|ms| {
                format!(
                    "{count}: {mib} MiB; another client waits {} ms, at most {} ms",
                    ms.median, ms.worst
                )
            }),
        );
        report.require(mib <= MEMORY_MIB_MAX, format!("{name}: {mib} MiB"));
    }
    report.case("a pipeline before the first read", long_pipeline(&mut probe, 10 * clients).await);
    report.add_faults(cluster.stop());
    Ok(())
}

async fn attack(
    address: SocketAddr,
    count: usize,
    bytes: &[u8],
) -> anyhow::Result<Vec<Connection>> {
    let bytes: Arc<[u8]> = bytes.into();
    let mut senders = JoinSet::new();
    for _ in 0..count {
        let mut connection = Connection::open(address).await?;
        let bytes = Arc::clone(&bytes);
        senders.spawn_local(async move {
            // The node may close the connection.
            let _ = tokio::time::timeout(SEND_TIME_MAX, connection.send(&bytes)).await;
            connection
        });
    }
    Ok(senders.join_all().await)
}

async fn expect(connection: &mut Connection, command: &[&str], start: &str) -> anyhow::Result<()> {
    connection.send(&encode_command(command)).await?;
    let reply = connection.read_redis_reply().await?;
    ensure!(reply.starts_with(start.as_bytes()), "{}: {}", command[0], reply.escape_ascii());
    Ok(())
}

/// The times of a write and a read, during the attack and after it.
async fn measure(probe: &mut Connection, is_sent: &Cell<bool>) -> anyhow::Result<Summary> {
    let (mut times, mut left) = (Vec::new(), PROBES_MIN);
    while left > 0 {
        let (began, key) = (Instant::now(), times.len().to_string());
        expect(probe, &["set", &key, "v"], "+OK").await?;
        expect(probe, &["get", &key], "$1\r\nv").await?;
        times.push(began.elapsed().as_secs_f64() * 1e3);
        left -= usize::from(is_sent.get());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(Summary::of(times))
}

async fn long_pipeline(connection: &mut Connection, count: usize) -> anyhow::Result<String> {
    let began = Instant::now();
    connection.send(&b"INCR counter\r\n".repeat(count)).await?;
    for number in 1..=count {
        ensure!(
            connection.read_redis_reply().await? == format!(":{number}\r\n").as_bytes(),
            "wrong reply {number}"
        );
    }
    Ok(format!("{count} replies in order, after {:.1} s", began.elapsed().as_secs_f64()))
}
