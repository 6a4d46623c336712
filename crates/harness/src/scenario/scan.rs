//! A scan of many keys as one stream: its rate, the memory of the nodes, and the effect of a client
//! that stops reading.

use crate::check::resources::{MemoryWatch, resident_mib};
use crate::options::RunContext;
use crate::progress::log;
use crate::report::Report;
use crate::workload::ballast;
use crate::workload::writers::{Load, Writers};
use flotilla_client::{Client, Method, Request, ResponseStream};
use flotilla_local_cluster::cluster::{Cluster, loopback_specs};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The stalled client reads this much, so that the scan has begun.
const READ_BEFORE_STALL: u64 = 1 << 20;
/// The buffers of the sockets can contain a shorter stream. Then the node would not notice that the
/// client stopped.
const SOCKET_BUFFERS: u64 = 6 << 20;
/// A node closes connections without progress after this time.
const SERVER_IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// Other clients are measured for this long before the scan.
const QUIET_TIME: Duration = Duration::from_secs(5);

/// The client stops reading for `pause`.
pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let (keys, stall) = (context.options.keys, context.options.pause);
    let mut cluster =
        Cluster::start(&context.binary, loopback_specs(&context.directory, 3)?).await?;
    let (processes, address) = (cluster.process_ids(), cluster.addresses()[0]);
    log("writing keys");
    ballast::write(&cluster, keys, context.options.value_bytes, report).await?;
    measure_others(&cluster, "before", QUIET_TIME, report).await;
    report.figure("resident memory before the scan, MiB", resident_mib(&processes));

    log("scanning");
    let memory = MemoryWatch::start(processes.clone());
    let began = Instant::now();
    let mut scan = Scan::start(address).await?;
    scan.read(u64::MAX).await?;
    report.figure("time of the scan, s", began.elapsed().as_secs_f64());
    report.figure("bytes of the scan", scan.bytes);
    report.figure("largest resident memory during the scan, MiB", memory.stop().await);
    scan.check(keys, report);
    report.require(
        scan.bytes >= READ_BEFORE_STALL + SOCKET_BUFFERS,
        "the scan is too short to stall",
    );

    log("a client stops reading");
    let memory = MemoryWatch::start(processes);
    let mut stalled = Scan::start(address).await?;
    stalled.read(READ_BEFORE_STALL).await?;
    measure_others(&cluster, "stalled", stall, report).await;
    report.figure("largest resident memory while a client does not read, MiB", memory.stop().await);
    match stalled.read(u64::MAX).await {
        Ok(()) => stalled.check(keys, report),
        // The node closed the connection. The stream must not look complete.
        Err(_) if stall > SERVER_IDLE_TIMEOUT && stalled.keys < keys => {}
        Err(error) => {
            report.faults.push(format!("a stream failed after a stall of {stall:?}: {error:#}"))
        }
    }
    report.add_faults(cluster.stop());
    Ok(())
}

/// The cluster must serve other clients.
async fn measure_others(
    cluster: &Cluster,
    name: &'static str,
    duration: Duration,
    report: &mut Report,
) {
    let load = Load {
        name: name.into(),
        clients: 12,
        think_time: Duration::from_millis(5),
        reads: true,
        ..Load::new(cluster.addresses())
    };
    let (writers, began) = (Writers::start(load), Instant::now());
    tokio::time::sleep(duration).await;
    report.figure(format!("other clients, {name}"), writers.period(began, Instant::now()));
    let written = writers.stop().await;
    report.require(
        written.acknowledged > 0 && written.failures.is_empty(),
        format!("other clients, {name}: {:?}", written.failures),
    );
    report.add_faults(written.faults);
}

struct Scan {
    response: ResponseStream,
    /// The start of a line whose end has not arrived.
    line: Vec<u8>,
    last_key: Vec<u8>,
    keys: u64,
    bytes: u64,
    unordered: u64,
}

impl Scan {
    async fn start(address: SocketAddr) -> anyhow::Result<Scan> {
        let request = Request::new(Method::GET, "/v1/kv?prefix=key/&timeout=60s")
            .header("accept", "application/x-ndjson");
        let response =
            Client::new(vec![address.into()], Duration::from_secs(60)).stream(&request).await?;
        Ok(Scan {
            response,
            line: Vec::new(),
            last_key: Vec::new(),
            keys: 0,
            bytes: 0,
            unordered: 0,
        })
    }

    /// Reads until the scan has this many bytes, or to its end.
    async fn read(&mut self, bytes: u64) -> anyhow::Result<()> {
        while self.bytes < bytes
            && let Some(part) = self.response.next().await?
        {
            self.bytes += part.len() as u64;
            for piece in part.split_inclusive(|&byte| byte == b'\n') {
                self.line.extend_from_slice(piece);
                if self.line.ends_with(b"\n") {
                    // `{"key":"key/0000000000",`
                    let key = self.line.get(8..22).unwrap_or_default();
                    self.unordered += u64::from(key <= &self.last_key[..]);
                    self.last_key = key.to_vec();
                    self.keys += 1;
                    self.line.clear();
                }
            }
        }
        Ok(())
    }

    fn check(&self, keys: u64, report: &mut Report) {
        let is_complete = self.keys == keys && self.unordered == 0;
        report.require(
            is_complete,
            format!(
                "a scan has {} of {keys} keys, {} of them not in order",
                self.keys, self.unordered
            ),
        );
    }
}
