//! The delay of events, and what watchers cost other clients: one watcher of a key, thousands, and
//! some that never read.

use crate::check::resources::MemoryWatch;
use crate::options::RunContext;
use crate::report::{Report, Summary};
use anyhow::{Context, ensure};
use flotilla_client::{NodeClient, encode_request};
use flotilla_local_cluster::cluster::{Cluster, loopback_specs};
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(30);
const DEAF_CLIENTS: usize = 10;
const MEMORY_MIB_MAX: u64 = 1024;
const ROUND_TIME: Duration = Duration::from_secs(1);
const PUT_INTERVAL: Duration = Duration::from_millis(5);

type Watcher = BufReader<TcpStream>;

/// A cluster with its watchers. Two of them take turns, so that both see the same noise.
struct Side {
    cluster: Cluster,
    client: NodeClient,
    watchers: Vec<Watcher>,
    _deaf: Vec<Watcher>,
    delays: Vec<f64>,
    puts: Vec<f64>,
}

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let mut few = Side::start(context, "few", context.options.nodes, 0).await?;
    let mut many = Side::start(context, "many", context.options.clients, DEAF_CLIENTS).await?;
    let memory = MemoryWatch::start(many.cluster.process_ids());
    for round in 0..context.options.rounds {
        few.run_round(round).await?;
        many.run_round(round).await?;
    }
    let mib = memory.stop().await.into_iter().max().unwrap_or_default();
    report.require(mib <= MEMORY_MIB_MAX, format!("a node uses {mib} MiB"));
    report.figure("memory of a node, MiB", mib);
    let mut first_p99 = None;
    for (mut side, delay_ms_max) in [(few, 20.0), (many, 1_000.0)] {
        let (count, delays, puts) =
            (side.watchers.len(), Summary::of(side.delays), Summary::of(side.puts));
        report.bar(
            delays.worst <= delay_ms_max,
            format!("{count} watchers get each event within {delay_ms_max} ms"),
        );
        report.bar(
            puts.p99 <= 2.0 * *first_p99.get_or_insert(puts.p99),
            "the 99th percentile of other puts at most doubles",
        );
        report.figure(
            format!("{count} watchers: from the answer of a put until all have its event, ms"),
            delays,
        );
        report.figure(format!("{count} watchers: other puts, ms"), puts);
        report.add_faults(side.cluster.stop());
    }
    Ok(())
}

impl Side {
    async fn start(
        context: &RunContext,
        name: &str,
        count: usize,
        deaf_count: usize,
    ) -> anyhow::Result<Side> {
        let directory = context.directory.join(name);
        std::fs::create_dir_all(&directory)?;
        let cluster =
            Cluster::start(&context.binary, loopback_specs(&directory, context.options.nodes)?)
                .await?;
        let addresses = cluster.addresses();
        let (watchers, _deaf) =
            (open(&addresses, count, "key=watched")?, open(&addresses, deaf_count, "prefix=")?);
        let mut client = NodeClient::new(addresses[0], TIMEOUT);
        for _ in 0..deaf_count {
            ensure!(client.put(b"large", &vec![b'x'; 1 << 20]).await.is_ok(), "a put failed");
        }
        Ok(Side { cluster, client, watchers, _deaf, delays: Vec::new(), puts: Vec::new() })
    }

    /// Changes the watched key, and writes other keys while the watchers read.
    async fn run_round(&mut self, round: usize) -> anyhow::Result<()> {
        ensure!(
            self.client.put(b"watched", round.to_string().as_bytes()).await.is_ok(),
            "a put failed"
        );
        let (answered, event, mut watchers) =
            (Instant::now(), format!("\"value\":\"{round}\""), std::mem::take(&mut self.watchers));
        let reader = tokio::task::spawn_blocking(move || {
            watchers
                .iter_mut()
                .try_for_each(|watcher| read_until(watcher, &event))
                .map(|()| (watchers, answered.elapsed()))
        });
        while answered.elapsed() < ROUND_TIME {
            let began = Instant::now();
            ensure!(
                self.client.put(self.puts.len().to_string().as_bytes(), b"v").await.is_ok(),
                "a put failed"
            );
            self.puts.push(began.elapsed().as_secs_f64() * 1e3);
            tokio::time::sleep(PUT_INTERVAL).await;
        }
        let delay;
        (self.watchers, delay) = reader.await??;
        self.delays.push(delay.as_secs_f64() * 1e3);
        Ok(())
    }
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
    // Thousands of events can be ready. Reading them in one go would keep a core from the nodes for
    // many milliseconds.
    std::thread::yield_now();
    let began = Instant::now();
    let mut lines = watcher.lines().map_while(Result::ok).take_while(|_| began.elapsed() < TIMEOUT);
    lines
        .find(|line| line.contains(text))
        .map(drop)
        .with_context(|| format!("a watcher did not get {text}"))
}
