//! Overload beside everything that costs a server memory: idle connections, slow requests, large
//! values, and clients that do not read.
//!
//! The memory of the nodes must stay below a limit that follows from their configuration. Each
//! refusal must have its headers. The cluster must still serve most requests of ordinary clients.

use crate::check::resources::{MemoryWatch, resident_mib};
use crate::node_client::{NodeClient, lacks_headers};
use crate::options::RunContext;
use crate::progress::log;
use crate::report::Report;
use crate::workload::writers::{Load, Writers};
use anyhow::ensure;
use flotilla_client::{Connection, RawResponse, encode_request};
use flotilla_local_cluster::cluster::{Cluster, flags, loopback_specs};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::sleep;

const LARGE_BYTES: usize = 8 << 20;
/// Requests that a flooding connection sends at once.
const FLOOD_DEPTH: usize = 32;
/// Offered requests, relative to the measured capacity.
const OVERLOAD: f64 = 50.0;
/// The unanswered requests of a flooding connection that prove an overload. The buffers of its
/// socket limit them, so their share of all requests would depend on the speed of the machine.
const BACKLOG_MIN: u64 = 10 * FLOOD_DEPTH as u64;
/// The clients of each node.
const ORDINARY: [&str; 3] = ["first", "second", "third"];
const ORDINARY_TIMEOUT: Duration = Duration::from_secs(2);
/// The share of their requests that each node must serve.
const SERVED_SHARE_MIN: f64 = 0.8;
/// All clients and nodes share the kernel's memory for TCP.
const SOCKET_BUFFER_BYTES: u32 = 64 << 10;
const RECONNECT_PAUSE: Duration = Duration::from_millis(200);

/// Connections of each kind.
struct Connections {
    /// Send small writes without waiting for responses.
    flooding: usize,
    idle: usize,
    /// Send a request byte by byte.
    slow: usize,
    /// Write and read large values.
    large: usize,
    /// Request large values and do not read them.
    unread: usize,
}

#[derive(Default)]
struct Tally {
    sent: Cell<u64>,
    /// By status and error code.
    responses: RefCell<BTreeMap<String, u64>>,
    faults: RefCell<Vec<String>>,
}

impl Tally {
    fn add(&self, kind: &str, response: &RawResponse<'_>, is_write: bool) {
        let code = if response.status < 400 {
            None
        } else {
            response.to_response().problem().map(|problem| problem.code)
        };
        let name = format!("{kind}: {} {}", response.status, code.unwrap_or_default());
        *self.responses.borrow_mut().entry(name.trim().to_owned()).or_default() += 1;
        if lacks_headers(response, is_write) {
            self.faults.borrow_mut().push(format!("a refusal lacks headers: {response:?}"));
        }
    }

    fn count(&self, prefix: &str) -> u64 {
        self.responses
            .borrow()
            .iter()
            .filter(|(name, _)| name.starts_with(prefix))
            .map(|(_, count)| count)
            .sum()
    }
}

/// The memory limit of a node in MiB. It does not follow the memory budget.
fn memory_max_mib(request_mib: u64, link_mib: u64, connections: usize) -> u64 {
    let requests = 2 * request_mib;
    let (responses, scans) = (request_mib, request_mib);
    let links = 2 * 2 * link_mib;
    let (unapplied, entries, program) = (64, 128, 64);
    let (cache, recent_rows, merges, freed) = (32, 256, 256, 256);
    requests
        + responses
        + scans
        + links
        + unapplied
        + entries
        + cache
        + recent_rows
        + merges
        + freed
        + program
        + connections as u64 * 90 / 1024
}

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let flooding = context.options.clients;
    // With few connections, only small limits are reached.
    let (request_mib, link_mib, large) = if flooding >= 1_000 { (256, 64, 24) } else { (32, 8, 3) };
    let count = Connections {
        flooding,
        idle: 5 * flooding,
        slow: flooding / 4,
        large,
        unread: 300.max(900 - flooding / 3),
    };
    let mut specs = loopback_specs(&context.directory, 3)?;
    let limits = [
        format!("--request-bytes-max={request_mib}MiB"),
        format!("--link-bytes-max={link_mib}MiB"),
    ];
    specs.iter_mut().for_each(|spec| spec.flags = flags(&[&limits[0], &limits[1]]));
    let mut cluster = Cluster::start(&context.binary, specs).await?;
    let addresses = cluster.addresses();
    log("measuring the capacity");
    let capacity = measure_capacity(&addresses).await;
    report.figure("capacity, small writes per second", capacity);
    ensure!(capacity > 0.0, "the cluster acknowledges no writes");
    for number in 0..count.large {
        let status =
            Connection::open(addresses[0]).await?.exchange(&put_large(number)).await?.status;
        ensure!(status < 300, "writing a large value: status {status}");
    }
    let processes = cluster.process_ids();
    report.figure("resident memory before, MiB", resident_mib(&processes));

    log("starting the overload");
    let memory = MemoryWatch::start(processes);
    let (tally, mut tasks) = (Rc::new(Tally::default()), JoinSet::new());
    let until = Instant::now() + context.options.duration;
    let address = |number: usize| addresses[number % addresses.len()];
    for number in 0..count.idle {
        tasks.spawn_local(stay_idle(address(number)));
        // The kernel refuses too many connections at once.
        if number % 256 == 0 {
            sleep(Duration::from_millis(5)).await;
        }
    }
    (0..count.slow).for_each(|number| _ = tasks.spawn_local(send_slowly(address(number))));
    (0..count.large).for_each(|number| {
        _ = tasks.spawn_local(exchange_large(address(number), number, tally.clone()))
    });
    (0..count.unread).for_each(|number| {
        _ = tasks.spawn_local(request_without_reading(address(number), number % count.large))
    });
    let interval = Duration::from_secs_f64((FLOOD_DEPTH * flooding) as f64 / (capacity * OVERLOAD));
    (0..flooding).for_each(|number| {
        _ = tasks.spawn_local(flood(address(number), number, interval, tally.clone()))
    });
    // Each client stays with its node, so a node that refuses everything is noticed.
    let ordinary = ORDINARY.into_iter().zip(&addresses).map(|(name, address)| {
        let load = Load { name: name.into(), ..Load::new(vec![*address]) };
        Writers::start(Load {
            clients: 5,
            think_time: Duration::from_millis(50),
            timeout: ORDINARY_TIMEOUT,
            reads: true,
            ..load
        })
    });
    let ordinary: Vec<Writers> = ordinary.collect();
    // Stalled requests of the second half end within it.
    sleep(until.saturating_duration_since(Instant::now()) / 2).await;
    let began = Instant::now();
    sleep(until.saturating_duration_since(Instant::now())).await;
    let ended = Instant::now();
    tasks.shutdown().await;

    let refused = tally.count("small: 429")
        + tally.count("small: 503")
        + tally.count("large: 429")
        + tally.count("large: 503");
    report.require(refused > 0, "no request was refused");
    let backlog = tally.sent.get().saturating_sub(tally.count("small")) / flooding as u64;
    report.require(backlog >= BACKLOG_MIN, "the cluster was not overloaded");
    report.figure("unanswered requests of a flooding connection", backlog);
    report.figure("small writes sent", tally.sent.get());
    report.figure("responses", tally.responses.take());
    report.add_faults(tally.faults.take());
    for (writers, address) in ordinary.into_iter().zip(&addresses) {
        let period = writers.period(began, ended);
        let served = (period.read_ms.count + period.write_ms.count) as f64;
        let share = served / (served + period.failed as f64).max(1.0);
        report.figure(format!("ordinary clients of {address}"), period);
        report.require(
            share >= SERVED_SHARE_MIN,
            format!("{address} served only {share:.2} of the ordinary requests"),
        );
        let written = writers.stop().await;
        report
            .figure(format!("failed requests of ordinary clients of {address}"), written.failures);
        report.add_faults(written.faults);
    }
    let connections = count.idle + count.flooding + count.slow + count.large + count.unread;
    let (largest, limit) =
        (memory.stop().await, memory_max_mib(request_mib, link_mib, connections / addresses.len()));
    report.require(
        largest.iter().all(|mib| *mib <= limit),
        format!("a node has more than {limit} MiB resident"),
    );
    report.figure("largest resident memory, MiB", largest);
    report.figure("memory limit, MiB", limit);
    for address in addresses {
        let mut node = NodeClient::new(address, Duration::from_secs(30));
        report.require(
            node.put(b"after", b"x").await.is_ok(),
            format!("{address} does not serve after the overload"),
        );
    }
    report.add_faults(cluster.stop());
    Ok(())
}

async fn measure_capacity(addresses: &[SocketAddr]) -> f64 {
    let load = Load {
        name: "capacity".into(),
        think_time: Duration::ZERO,
        ..Load::new(addresses.to_vec())
    };
    let (writers, began) = (Writers::start(load), Instant::now());
    sleep(Duration::from_secs(3)).await;
    let period = writers.period(began, Instant::now());
    writers.stop().await;
    period.writes_per_s
}

fn put_large(number: usize) -> Vec<u8> {
    encode_request(
        "PUT",
        &format!("/v1/kv/large/{number}?timeout=20s"),
        "",
        &vec![b'l'; LARGE_BYTES],
    )
}

/// A get waits for memory for half of its timeout, and is then refused.
fn get_large(number: usize, timeout: &str) -> Vec<u8> {
    encode_request("GET", &format!("/v1/kv/large/{number}?timeout={timeout}"), "", b"")
}

async fn connect_with_small_buffers(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.set_send_buffer_size(SOCKET_BUFFER_BYTES)?;
    socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES)?;
    socket.connect(address).await
}

/// The server may close the connection.
async fn stay_idle(address: SocketAddr) {
    loop {
        if let Ok(mut stream) = TcpStream::connect(address).await {
            let _ = stream.read(&mut [0; 512]).await;
        }
        sleep(RECONNECT_PAUSE).await;
    }
}

async fn send_slowly(address: SocketAddr) {
    loop {
        if let Ok(mut stream) = TcpStream::connect(address).await {
            for byte in b"PUT /v1/kv/slow HTTP/1.1\r\nx: ".iter().chain(std::iter::repeat(&b'x')) {
                if stream.write_all(&[*byte]).await.is_err() {
                    break;
                }
                sleep(Duration::from_secs(1)).await;
            }
        }
        sleep(RECONNECT_PAUSE).await;
    }
}

async fn exchange_large(address: SocketAddr, number: usize, tally: Rc<Tally>) {
    loop {
        if let Ok(mut connection) = Connection::open(address).await {
            for (request, is_write) in [(put_large(number), true), (get_large(number, "2s"), false)]
            {
                let Ok(response) = connection.exchange(&request).await else { break };
                tally.add("large", &response, is_write);
                if !response.keep_alive {
                    break;
                }
            }
        }
        sleep(Duration::from_millis(10)).await;
    }
}

async fn request_without_reading(address: SocketAddr, number: usize) {
    loop {
        if let Ok(mut stream) = connect_with_small_buffers(address).await
            && stream.write_all(&get_large(number, "20s")).await.is_ok()
        {
            sleep(Duration::from_secs(20)).await;
        }
        sleep(RECONNECT_PAUSE).await;
    }
}

/// Sends small writes at a fixed rate.
async fn flood(address: SocketAddr, number: usize, interval: Duration, tally: Rc<Tally>) {
    let request = |key| {
        encode_request("PUT", &format!("/v1/kv/small/{number}/{key}?timeout=2s"), "", &[b's'; 100])
    };
    let requests: Vec<u8> = (0..FLOOD_DEPTH).flat_map(request).collect();
    loop {
        if let Ok(stream) = connect_with_small_buffers(address).await {
            let (reading, mut writing) = stream.into_split();
            let write = async {
                let mut due = Instant::now();
                while writing.write_all(&requests).await.is_ok() {
                    tally.sent.set(tally.sent.get() + FLOOD_DEPTH as u64);
                    due += interval;
                    tokio::time::sleep_until(due.into()).await;
                }
            };
            let read = async {
                let mut connection = Connection::new(reading);
                while let Ok(response) = connection.read_response().await {
                    tally.add("small", &response, true);
                }
            };
            // The server may close the connection.
            tokio::select! {
                () = write => {}
                () = read => {}
            }
        }
        sleep(RECONNECT_PAUSE).await;
    }
}
