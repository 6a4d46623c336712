//! An import into three nodes whose merges read a tenth of its full speed, or `--bytes-per-second`.
//! Meanwhile, a fourth node joins.

use crate::node_client::metric;
use crate::options::RunContext;
use crate::progress::log;
use crate::report::Report;
use crate::slow_disk::calls::{Call, SlowCalls};
use anyhow::{Context, ensure};
use flotilla_api::redis::Value;
use flotilla_client::{Connection, encode_command};
use flotilla_local_cluster::cluster::{Cluster, flags};
use flotilla_local_cluster::{NodeSpec, flotilla_command, spawn_bound};
use flotilla_types::Rng;
use std::collections::BTreeSet;
use std::io::{BufWriter, Write};
use std::ops::Range;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::time::sleep;

const VALUE_BYTES: u64 = 1_000;
/// The smallest budget has checkpoints of less than 5 MiB, so this is more than the list holds.
const DATA_MIB_DEFAULT: u64 = 1_400;
/// The first lines measure the full speed.
const MEASURED_LINES: u64 = 100_000;
const STALL_TIME_MAX: Duration = Duration::from_secs(120);
const SETTLE_TIME_MAX: Duration = Duration::from_secs(1_200);

fn key_of(line: u64) -> String {
    format!("{:016x}", Rng::new(line).next_u64())
}

/// LZ4 cannot compress it.
fn value_of(line: u64) -> String {
    let mut rng = Rng::new(!line);
    let bytes = (0..VALUE_BYTES / 8).flat_map(|_| rng.next_u64().to_le_bytes());
    bytes.map(|byte| char::from(b'(' + byte % 50)).collect()
}

/// `flotilla import`, with its default settings.
struct Import {
    process: Child,
    fed_lines: Arc<AtomicU64>,
}

impl Import {
    fn start(cluster: &Cluster, lines: Range<u64>) -> anyhow::Result<Import> {
        let mut command = flotilla_command(cluster.binary());
        command.args(["import", "-", "--endpoint", &cluster.endpoints()]);
        let mut process = spawn_bound(command.stdin(Stdio::piped()).stdout(Stdio::null()))?;
        let mut input = BufWriter::new(process.stdin.take().context("it is piped")?);
        let fed_lines = Arc::new(AtomicU64::new(lines.start));
        let counter = Arc::clone(&fed_lines);
        // If the import ends early, its exit code reports that.
        std::thread::spawn(move || -> std::io::Result<()> {
            for line in lines {
                writeln!(input, r#"{{"key":"{}","value":"{}"}}"#, key_of(line), value_of(line))?;
                counter.store(line, Relaxed);
            }
            input.flush()
        });
        Ok(Import { process, fed_lines })
    }

    fn has_ended(&mut self) -> anyhow::Result<bool> {
        let Some(status) = self.process.try_wait()? else { return Ok(false) };
        let line = self.fed_lines.load(Relaxed);
        ensure!(status.success(), "the import has failed near line {line}");
        Ok(true)
    }
}

impl Drop for Import {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

pub(super) async fn run(
    context: &RunContext,
    mut specs: Vec<NodeSpec>,
    report: &mut Report,
) -> anyhow::Result<()> {
    let merges = SlowCalls::create(&context.directory, "merges")?;
    specs.truncate(4);
    for spec in &mut specs {
        spec.flags.extend(flags(&["--memory-bytes", "96MiB"]));
        spec.environment.extend(merges.environment());
    }
    let mut fourth = specs.pop();
    let mut cluster = Cluster::start(&context.binary, specs).await?;
    let line_count = (context.options.data_mib.unwrap_or(DATA_MIB_DEFAULT) << 20) / VALUE_BYTES;
    ensure!(line_count > MEASURED_LINES, "--data-mib is too small");

    let began = Instant::now();
    let mut import = Import::start(&cluster, 0..MEASURED_LINES)?;
    while !import.has_ended()? {
        ensure!(began.elapsed() < SETTLE_TIME_MAX, "the first lines take too long");
        sleep(Duration::from_millis(50)).await;
    }
    let full_speed = (MEASURED_LINES * VALUE_BYTES) as f64 / began.elapsed().as_secs_f64();
    let merge_speed = context.options.bytes_per_second.map_or(full_speed / 10.0, |one| one as f64);
    merges.set(Call::Merge, Duration::from_secs_f64(1024.0 / merge_speed))?;
    report.figure(
        "MB per second of the import, and of merges",
        [full_speed / 1e6, merge_speed / 1e6],
    );

    let began = Instant::now();
    let mut import = Import::start(&cluster, MEASURED_LINES..line_count)?;
    let (mut reasons, mut backlog_max) = (BTreeSet::new(), 0);
    let (mut last_line, mut advanced_at, mut stall_max) = (0, began, Duration::ZERO);
    while !import.has_ended()? {
        sleep(Duration::from_secs(1)).await;
        let line = import.fed_lines.load(Relaxed);
        if line != last_line {
            advanced_at = Instant::now();
        }
        stall_max = stall_max.max(advanced_at.elapsed());
        ensure!(stall_max < STALL_TIME_MAX, "the import stands still at line {line}");
        let backlog = metric(cluster.addresses()[0], "flotilla_store_compaction_backlog_bytes");
        let backlog = backlog.await.unwrap_or(0);
        backlog_max = backlog_max.max(backlog);
        if line / 20_000 != last_line / 20_000 {
            log(format!("line {line} of {line_count}; a backlog of {} MiB", backlog >> 20));
        }
        last_line = line;
        if let Ok(view) = cluster.operator().view().await {
            reasons.extend(view.members().filter_map(|node| node.degraded.clone()));
        }
        if let Some(spec) = fourth.take_if(|_| line > line_count / 2) {
            log("a fourth node joins");
            cluster.add(spec)?;
        }
    }
    let bytes = ((line_count - MEASURED_LINES) * VALUE_BYTES) as f64;
    report
        .figure("MB per second of the slowed import", bytes / 1e6 / began.elapsed().as_secs_f64());
    report.figure("longest stall of its input, in seconds", stall_max.as_secs());
    report.figure("largest backlog in MiB", backlog_max >> 20);
    report.require(reasons.contains("compaction-backlog"), "the status never named the backlog");
    report.figure("reasons in the status", &reasons);
    let view = cluster.operator().view().await?;
    let replicas = view.members().map(|node| node.replicas).min().filter(|_| fourth.is_none());
    report.require(replicas > Some(0), "the fourth node got no replica during the import");

    merges.set(Call::Merge, Duration::ZERO)?;
    cluster.operator().wait_balanced(4, SETTLE_TIME_MAX).await?;
    check_values(&cluster, line_count).await?;
    report.add_faults(cluster.stop());
    Ok(())
}

async fn check_values(cluster: &Cluster, line_count: u64) -> anyhow::Result<()> {
    let mut connection = Connection::open(cluster.redis_addresses()[3]).await?;
    for first in (0..line_count).step_by(200) {
        let lines = first..line_count.min(first + 200);
        let gets = lines.clone().flat_map(|line| encode_command(&["GET", &key_of(line)]));
        connection.send(&Vec::from_iter(gets)).await?;
        for line in lines {
            let found = Value::parse(connection.read_redis_reply().await?)?;
            let is_right =
                matches!(&found, Value::Bulk(value) if *value == value_of(line).as_bytes());
            ensure!(is_right, "line {line} has {found:?}");
        }
    }
    Ok(())
}
