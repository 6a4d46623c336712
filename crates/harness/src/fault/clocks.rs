//! Changes the wall clock of one node at a time by an hour, and kills nodes.

use crate::fault_run::FaultRun;
use crate::programs::compile_library;
use flotilla_local_cluster::NodeSpec;
use flotilla_local_cluster::cluster::START_TIME_MAX;
use flotilla_local_cluster::polling::wait_for;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const HOUR_S: i64 = 3_600;
/// Nodes exchange their clocks once a second, and use a received clock for 3 s.
const FORGET_TIME: Duration = Duration::from_millis(3_500);

/// The clock of a process differs from the real one by the seconds in a file.
const CLOCK_SOURCE: &str = r#"
#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
static long none;
static volatile long *offset;
int clock_gettime(clockid_t clock, struct timespec *at) {
    int result = (int)syscall(SYS_clock_gettime, clock, at);
    if (clock != CLOCK_REALTIME || result != 0) return result;
    if (!offset) {
        const char *path = getenv("CLOCK_OFFSET_FILE");
        int file = path ? open(path, O_RDONLY) : -1;
        void *mapped = file < 0 ? MAP_FAILED : mmap(0, sizeof none, PROT_READ, MAP_SHARED, file, 0);
        offset = mapped == MAP_FAILED ? &none : mapped;
    }
    at->tv_sec += *offset;
    return result;
}
"#;

pub fn prepare(directory: &Path, specs: &mut [NodeSpec]) -> anyhow::Result<()> {
    let library = compile(directory)?;
    for (node, spec) in specs.iter_mut().enumerate() {
        let path = create_offset_file(directory, node)?;
        spec.environment.push(("LD_PRELOAD".into(), library.clone().into()));
        spec.environment.push(("CLOCK_OFFSET_FILE".into(), path.into()));
    }
    Ok(())
}

/// Returns the value for `LD_PRELOAD`.
pub fn compile(directory: &Path) -> anyhow::Result<PathBuf> {
    compile_library(directory, "clock", CLOCK_SOURCE)
}

/// Returns the value for `CLOCK_OFFSET_FILE`.
pub fn create_offset_file(directory: &Path, node: usize) -> anyhow::Result<PathBuf> {
    let path = offset_file(directory, node);
    fs::write(&path, 0i64.to_le_bytes())?;
    Ok(path)
}

fn offset_file(directory: &Path, node: usize) -> PathBuf {
    directory.join(format!("clock-{node}"))
}

pub fn set_offset(directory: &Path, node: usize, seconds: i64) -> anyhow::Result<()> {
    // In place, because the node has mapped the file.
    let file = fs::File::options().write(true).open(offset_file(directory, node))?;
    Ok(file.write_all_at(&seconds.to_le_bytes(), 0)?)
}

pub async fn inject(run: &mut FaultRun) -> anyhow::Result<()> {
    let nodes = run.cluster.size() as u64;
    for round in 0..run.options.rounds {
        tokio::time::sleep(run.options.pause).await;
        let (wrong, victim) = (run.rng.below(nodes) as usize, run.rng.below(nodes) as usize);
        let offset_s = if run.rng.chance(1, 2) { HOUR_S } else { -HOUR_S };
        set_offset(run.cluster.directory(), wrong, offset_s)?;
        if round == 0 {
            wait_for_wrong_clock(run, wrong).await?;
        }
        tokio::time::sleep(run.options.pause).await;
        run.cluster.kill(&[victim]);
        tokio::time::sleep(run.options.pause).await;
        run.cluster.launch(victim)?;
        run.cluster.wait_ready(victim).await?;
        // Two wrong clocks would be the majority.
        set_offset(run.cluster.directory(), wrong, 0)?;
        tokio::time::sleep(FORGET_TIME).await;
    }
    run.report.figure("clocks changed by an hour, and kills", run.options.rounds);
    Ok(())
}

/// Proves that the library changes the clock.
async fn wait_for_wrong_clock(run: &mut FaultRun, node: usize) -> anyhow::Result<()> {
    let name = run.cluster.name(node);
    let is_reported = async || {
        let view = run.operator.view().await;
        view.is_ok_and(|view| {
            view.node(name).is_some_and(|node| node.degraded.as_deref() == Some("wrong-clock"))
        })
    };
    wait_for("a report of the wrong clock", START_TIME_MAX, is_reported).await
}
