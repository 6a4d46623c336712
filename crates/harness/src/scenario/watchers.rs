//! The delay of events, and what watchers cost other clients: one watcher of a key, thousands, and some that never read.

use crate::check::resources::MemoryWatch;
use crate::cluster::{Cluster, loopback_specs};
use crate::options::RunContext;
use crate::report::{Report, Summary};
use anyhow::{Context, ensure};
use flotilla_client::{NodeClient, encode_request};
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(30);
const DEAF_CLIENTS: usize = 10;
const MEMORY_MIB_MAX: u64 = 1024;
/// The watched key changes at this interval.
const ROUND_TIME: Duration = Duration::from_secs(1);
const PUT_INTERVAL: Duration = Duration::from_millis(5);

type Watcher = BufReader<TcpStream>;

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let mut cluster = Cluster::start(&context.binary, loopback_specs(&context.directory, context.options.nodes)?).await?;
    let (addresses, mut first_p99) = (cluster.addresses(), None);
    let mut client = NodeClient::new(addresses[0], TIMEOUT);
    for (count, deaf_count, delay_ms_max) in [(addresses.len(), 0, 20.0), (context.options.clients, DEAF_CLIENTS, 1_000.0)] {
        let memory = MemoryWatch::start(cluster.process_ids());
        let (mut watchers, _deaf) = (open(&addresses, count, "key=watched")?, open(&addresses, deaf_count, "prefix=")?);
        for _ in 0..deaf_count {
            ensure!(client.put(b"large", &vec![b'x'; 1 << 20]).await.is_ok(), "a put failed");
        }
        let (mut delays, mut puts) = (Vec::new(), Vec::new());
        for round in 0..context.options.rounds {
            ensure!(client.put(b"watched", round.to_string().as_bytes()).await.is_ok(), "a put failed");
            let (answered, event) = (Instant::now(), format!("\"value\":\"{round}\""));
            let reader = tokio::task::spawn_blocking(move || {
                watchers.iter_mut().try_for_each(|watcher| read_until(watcher, &event)).map(|()| (watchers, answered.elapsed()))
            });
            while answered.elapsed() < ROUND_TIME {
                let began = Instant::now();
                ensure!(client.put(puts.len().to_string().as_bytes(), b"v").await.is_ok(), "a put failed");
                puts.push(began.elapsed().as_secs_f64() * 1e3);
                tokio::time::sleep(PUT_INTERVAL).await;
            }
            let delay;
            (watchers, delay) = reader.await??;
            delays.push(delay.as_secs_f64() * 1e3);
        }
        let (delays, puts, mib) = (Summary::of(delays), Summary::of(puts), memory.stop().await.into_iter().max().unwrap_or_default());
        report.require(mib <= MEMORY_MIB_MAX, format!("{count} watchers: {mib} MiB"));
        report.bar(delays.worst <= delay_ms_max, format!("{count} watchers get each event within {delay_ms_max} ms"));
        report.bar(puts.p99 <= 2.0 * *first_p99.get_or_insert(puts.p99), "the 99th percentile of other puts at most doubles");
        report.figure(format!("{count} watchers: from the answer of a put until all have its event, ms"), delays);
        report.figure(format!("{count} watchers: other puts, ms"), puts);
        report.figure(format!("{count} watchers: memory of a node, MiB"), mib);
    }
    report.add_faults(cluster.stop());
    Ok(())
}

fn open(addresses: &[SocketAddr], count: usize, query: &str) -> anyhow::Result<Vec<Watcher>> {
    let open = |address| {
        let mut socket = TcpStream::connect(address)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.write_all(&encode_request("GET", &format!("/v1/watch?{query}"), "", &[]))?;
        let mut watcher = BufReader::new(socket);
        read_until(&mut watcher, "event: progress").map(|()| watcher)
    };
    addresses.iter().cycle().take(count).map(open).collect()
}

fn read_until(watcher: &mut Watcher, text: &str) -> anyhow::Result<()> {
    let began = Instant::now();
    let mut lines = watcher.lines().map_while(Result::ok).take_while(|_| began.elapsed() < TIMEOUT);
    lines.find(|line| line.contains(text)).map(drop).with_context(|| format!("a watcher did not get {text}"))
}
