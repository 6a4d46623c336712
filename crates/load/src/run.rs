//! Sends the requests of a [`LoadPlan`] and measures them.

use crate::LoadPlan;
use crate::batches::{BatchSizes, batch_counts};
use crate::keys::{KeyChooser, key_of};
use crate::pace::Pace;
use crate::process_cpu::{
    listening_processes, processor_time_between, processor_times, thread_times,
};
use crate::report::{LatencyMs, LoadReport, per_100k};
use crate::request::Protocol;
use crate::transport::{Native, Transport};
use flotilla_client::{Retry, is_temporary};
use flotilla_types::{Key, Rng};
use futures_util::future::LocalBoxFuture;
use hdrhistogram::Histogram;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::task::LocalSet;

/// Longer latencies are recorded as this one.
const LATENCY_NANOS_MAX: u64 = 120_000_000_000;
const RECONNECT_INTERVAL: Duration = Duration::from_millis(20);
/// Limits the wait for responses after the last request.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(10);
/// Limits the retries for each key that is written before the run.
const PRELOAD_RETRY_TIME: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error("cannot connect to {target}")]
    Connect { target: SocketAddr, source: io::Error },
    /// A key was not written before the run.
    #[error("cannot write key {key}: {problem}")]
    Preload { key: String, problem: String },
}

/// The results of all connections, which run on one thread.
struct Tally {
    measuring: Cell<bool>,
    sent: Cell<u64>,
    operations: Cell<u64>,
    misses: Cell<u64>,
    failures: RefCell<BTreeMap<u16, u64>>,
    latency: RefCell<Histogram<u64>>,
    service_time: RefCell<Histogram<u64>>,
}

struct Worker {
    plan: Rc<LoadPlan>,
    chooser: Rc<KeyChooser>,
    /// For each key, the index of the target that leads its shard.
    leader_of_key: Option<Rc<Vec<u8>>>,
    target: usize,
    rng: Rng,
    tally: Rc<Tally>,
    pace: Option<Rc<Pace>>,
    end: Instant,
}

/// Runs `plan`. Calls `progress` with the finished part, from 0 to 1, and the number of operations.
///
/// # Errors
/// If a target cannot be reached at the start. The report counts later failures.
pub fn run(
    plan: LoadPlan,
    progress: &dyn Fn(f64, u64),
) -> LocalBoxFuture<'_, Result<LoadReport, LoadError>> {
    Box::pin(run_over::<Native>(plan, progress))
}

/// Like [`run`], with another transport.
pub async fn run_over<T: Transport>(
    plan: LoadPlan,
    progress: impl Fn(f64, u64),
) -> Result<LoadReport, LoadError> {
    // This reads all file descriptors of the machine, so it must not count as part of the run.
    let processes = listening_processes(&plan.targets);
    let mut connections = Vec::with_capacity(plan.connections);
    for index in 0..plan.connections {
        let target = plan.targets[index % plan.targets.len()];
        let transport = T::new(&plan, target);
        let connection =
            transport.connect().await.map_err(|source| LoadError::Connect { target, source })?;
        connections.push((transport, connection));
    }
    let plan = Rc::new(plan);
    let chooser = Rc::new(KeyChooser::new(plan.key_count, plan.distribution));
    let leader_of_key = plan.leaders.as_ref().map(|map| {
        let leader = |number| map.target_of(&Key::new(key_of(number)).expect("a short key")) as u8;
        Rc::new((0..plan.key_count).map(leader).collect::<Vec<u8>>())
    });
    let tally = Rc::new(Tally::new());
    // Even a timer that is due takes up to a millisecond.
    tally.measuring.set(plan.warmup.is_zero());
    let start = Instant::now();
    let measure_from = start + plan.warmup;
    let end = start + plan.warmup + plan.duration;
    let pace = plan.rate_per_s.map(|rate| Rc::new(Pace::new(start, rate)));
    let mut rng = Rng::new(plan.seed);

    let local = LocalSet::new();
    let mut tasks = Vec::new();
    for (index, (transport, connection)) in connections.into_iter().enumerate() {
        let worker = Worker {
            plan: plan.clone(),
            chooser: chooser.clone(),
            leader_of_key: leader_of_key.clone(),
            target: index % plan.targets.len(),
            rng: rng.fork(),
            tally: tally.clone(),
            pace: pace.clone(),
            end,
        };
        tasks.push(local.spawn_local(worker.work(transport, connection)));
    }
    if let Some(pace) = pace {
        local.spawn_local(async move { pace.drive().await });
    }
    local
        .run_until(async {
            tokio::time::sleep_until(measure_from.into()).await;
            tally.measuring.set(true);
            let measured_from = Instant::now();
            let servers_before = processor_times(&processes);
            let client_before = own_processor_time();
            let threads_before = thread_times(&processes);
            // The load does not wait for these responses.
            let counts_before = tokio::task::spawn_local({
                let plan = plan.clone();
                async move {
                    if let Protocol::Redis { .. } = plan.protocol {
                        None
                    } else {
                        batch_counts(&plan.targets).await
                    }
                }
            });
            while Instant::now() < end && tasks.iter().any(|task| !task.is_finished()) {
                tokio::time::sleep(
                    Duration::from_millis(100).min(end.saturating_duration_since(Instant::now())),
                )
                .await;
                progress(
                    measured_from.elapsed().as_secs_f64() / plan.duration.as_secs_f64(),
                    tally.operations.get(),
                );
            }
            let seconds = measured_from.elapsed().as_secs_f64();
            let operations = tally.operations.get();
            let server_time = processor_time_between(&servers_before, &processor_times(&processes));
            let threads = thread_times(&processes);
            let client_time = own_processor_time().saturating_sub(client_before);
            // Responses that are still missing count too. Otherwise the report would hide a stall
            // at the end.
            let drained = tokio::time::timeout(DRAIN_TIME_MAX, async {
                for task in &mut tasks {
                    let _ = task.await;
                }
            })
            .await;
            if drained.is_err() {
                let stuck = tasks.iter().filter(|task| !task.is_finished()).count() as u64;
                *tally.failures.borrow_mut().entry(0).or_default() += stuck;
            }
            let mut report =
                tally.report(seconds, operations, &plan, processes.len(), server_time, client_time);
            if server_time.is_some() {
                for (name, time) in threads {
                    let time =
                        time.saturating_sub(threads_before.get(&name).copied().unwrap_or_default());
                    report
                        .thread_cpu_s_per_100k
                        .extend(per_100k(time, operations).map(|cpu| (name, cpu)));
                }
                let batches = async {
                    BatchSizes::between(
                        &counts_before.await.ok()??,
                        &batch_counts(&plan.targets).await?,
                    )
                };
                report.batches = batches.await;
            }
            Ok(report)
        })
        .await
}

/// Writes every key of `plan`, so that reads find them.
///
/// # Errors
/// If a target cannot be reached or a write fails.
pub fn preload<'a>(
    plan: &'a LoadPlan,
    progress: &'a dyn Fn(f64),
) -> LocalBoxFuture<'a, Result<(), LoadError>> {
    Box::pin(preload_over::<Native>(plan, progress))
}

/// Like [`preload`], with another transport.
pub async fn preload_over<T: Transport>(
    plan: &LoadPlan,
    progress: impl Fn(f64),
) -> Result<(), LoadError> {
    let next = Rc::new(Cell::new(0u64));
    let local = LocalSet::new();
    let tasks: Vec<_> = (0..plan.connections.min(plan.key_count as usize))
        .map(|index| {
            let target = plan.targets[index % plan.targets.len()];
            let next = next.clone();
            let key_count = plan.key_count;
            let mut transport = T::new(plan, target);
            local.spawn_local(async move {
                let mut connection = None;
                while next.get() < key_count {
                    let number = next.replace(next.get() + 1);
                    preload_key(&mut transport, &mut connection, target, number).await?;
                }
                Ok(())
            })
        })
        .collect();
    local
        .run_until(async {
            while tasks.iter().any(|task| !task.is_finished()) {
                tokio::time::sleep(Duration::from_millis(50)).await;
                progress(next.get() as f64 / plan.key_count as f64);
            }
            for task in tasks {
                task.await.expect("no panic")?;
            }
            Ok(())
        })
        .await
}

/// Leaves the connection in `idle` if it stays open.
async fn preload_key<T: Transport>(
    transport: &mut T,
    idle: &mut Option<T::Connection>,
    target: SocketAddr,
    number: u64,
) -> Result<(), LoadError> {
    let failure = |problem| LoadError::Preload { key: key_of(number), problem };
    let mut retry = Retry::new(PRELOAD_RETRY_TIME);
    loop {
        let mut connection = match idle.take() {
            Some(connection) => connection,
            None => {
                transport.connect().await.map_err(|source| LoadError::Connect { target, source })?
            }
        };
        transport.queue(true, || number);
        let mut refusal = None;
        let take = |status, body: &[u8]| {
            if status >= 300 {
                refusal = Some((status, String::from_utf8_lossy(body).into_owned()));
            }
        };
        let exchanged = transport.exchange(&mut connection, take).await;
        let stays_open = exchanged.map_err(|error| failure(error.to_string()))?;
        if stays_open {
            *idle = Some(connection);
        }
        let Some((status, body)) = refusal else { return Ok(()) };
        if !is_temporary(status) || !retry.pause().await {
            return Err(failure(format!("status {status}: {body}")));
        }
    }
}

impl Worker {
    async fn work<T: Transport>(mut self, mut transport: T, connection: T::Connection) {
        let mut connection = Some(connection);
        while Instant::now() < self.end
            && self.plan.operations_max.is_none_or(|max| self.tally.sent.get() < max)
        {
            let due = match &self.pace {
                Some(pace) => match tokio::time::timeout_at(self.end.into(), pace.next()).await {
                    Ok(due) => Some(due),
                    Err(_) => return,
                },
                None => None,
            };
            if connection.is_none() {
                match transport.connect().await {
                    Ok(opened) => connection = Some(opened),
                    Err(_) => {
                        self.tally.fail(0);
                        tokio::time::sleep(RECONNECT_INTERVAL).await;
                        continue;
                    }
                }
            }
            let Some(open) = &mut connection else { continue };
            let count =
                if let Protocol::Redis { pipeline } = self.plan.protocol { pipeline } else { 1 };
            let is_put = !self.rng.chance(u64::from(self.plan.read_percent), 100);
            for _ in 0..count {
                transport.queue(is_put, || {
                    choose_key(
                        &self.chooser,
                        self.leader_of_key.as_deref(),
                        self.target,
                        &mut self.rng,
                    )
                });
            }
            self.tally.sent.set(self.tally.sent.get() + count as u64);
            let sent = Instant::now();
            let kept = transport
                .exchange(open, |status, _| self.tally.count(status, is_put, sent, due))
                .await;
            if !kept.inspect_err(|_| self.tally.fail(0)).unwrap_or(false) {
                connection = None;
            }
        }
    }
}

/// If the leaders are known, chooses a key whose leader is `target`.
fn choose_key(
    chooser: &KeyChooser,
    leader_of_key: Option<&Vec<u8>>,
    target: usize,
    rng: &mut Rng,
) -> u64 {
    const DRAWS_MAX: usize = 1000;
    let mut number = chooser.choose(rng);
    let Some(leaders) = leader_of_key else { return number };
    for _ in 0..DRAWS_MAX {
        if usize::from(leaders[number as usize]) == target {
            break;
        }
        number = chooser.choose(rng);
    }
    // The target leads almost no keys. It forwards this request.
    number
}

impl Tally {
    fn new() -> Tally {
        let histogram =
            || RefCell::new(Histogram::new_with_max(LATENCY_NANOS_MAX, 3).expect("valid limits"));
        Tally {
            measuring: Cell::new(false),
            sent: Cell::new(0),
            operations: Cell::new(0),
            misses: Cell::new(0),
            failures: RefCell::default(),
            latency: histogram(),
            service_time: histogram(),
        }
    }

    fn count(&self, status: u16, is_put: bool, sent: Instant, due: Option<Instant>) {
        if !self.measuring.get() {
            return;
        }
        match status {
            200..300 => {}
            404 if !is_put => self.misses.set(self.misses.get() + 1),
            _ => return self.fail(status),
        }
        self.operations.set(self.operations.get() + 1);
        let now = Instant::now();
        let nanos_since = |earlier| {
            u64::try_from(now.saturating_duration_since(earlier).as_nanos()).unwrap_or(u64::MAX)
        };
        self.latency.borrow_mut().saturating_record(nanos_since(due.unwrap_or(sent)));
        if due.is_some() {
            self.service_time.borrow_mut().saturating_record(nanos_since(sent));
        }
    }

    fn fail(&self, status: u16) {
        if self.measuring.get() {
            *self.failures.borrow_mut().entry(status).or_default() += 1;
        }
    }

    fn report(
        &self,
        seconds: f64,
        operations: u64,
        plan: &LoadPlan,
        server_processes: usize,
        server: Option<Duration>,
        client: Duration,
    ) -> LoadReport {
        LoadReport {
            operations,
            misses: self.misses.get(),
            seconds,
            operations_per_s: operations as f64 / seconds.max(1e-9),
            failures: self.failures.borrow().clone(),
            latency: LatencyMs::of(&self.latency.borrow()),
            service_time: plan.rate_per_s.map(|_| LatencyMs::of(&self.service_time.borrow())),
            server_processes,
            server_cpu_s_per_100k: server.and_then(|time| per_100k(time, operations)),
            client_cpu_s_per_100k: per_100k(client, operations),
            ..LoadReport::default()
        }
    }
}

fn own_processor_time() -> Duration {
    processor_times(&BTreeSet::from([std::process::id()])).into_values().sum()
}

#[cfg(test)]
mod tests {
    use super::super::plan_for;
    use super::*;
    use std::assert_matches;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    /// Stalls before every thousandth response.
    async fn fake_server(stall: Duration) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("bound");
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let (mut bytes, mut count) = ([0; 4096], 0);
                    while stream.read(&mut bytes).await.is_ok_and(|length| length > 0) {
                        count += 1;
                        if count % 1000 == 0 {
                            tokio::time::sleep(stall).await;
                        }
                        let _ = stream
                            .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{}")
                            .await;
                    }
                });
            }
        });
        address
    }

    fn block_on<F: Future>(future: F) -> F::Output {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("a runtime")
            .block_on(future)
    }

    #[test]
    fn closed_loop_counts_every_operation() {
        block_on(async {
            let report = run(plan_for(fake_server(Duration::ZERO).await), &|_, _| {})
                .await
                .expect("the server responds");
            assert_eq!(report.failure_count(), 0);
            assert_eq!(report.operations, 1500, "{report:?}");
        });
    }

    #[test]
    fn open_loop_latency_includes_delay_by_stall() {
        block_on(async {
            let target = fake_server(Duration::from_millis(300)).await;
            let report = run(LoadPlan { rate_per_s: Some(2000.0), ..plan_for(target) }, &|_, _| {})
                .await
                .expect("the server responds");
            let service_time = report.service_time.expect("an open loop");
            // 600 of 1500 requests were due during the stall, but only one was in flight.
            assert!(report.latency.p90 > 100.0, "{:?}", report.latency);
            assert!(service_time.p90 < 100.0, "{service_time:?}");
        });
    }

    #[test]
    fn missing_server_is_an_error() {
        block_on(async {
            let target = TcpListener::bind("127.0.0.1:0")
                .await
                .expect("a free port")
                .local_addr()
                .expect("bound");
            assert_matches!(
                run(plan_for(target), &|_, _| {}).await,
                Err(LoadError::Connect { .. })
            );
        });
    }
}
