//! Cuts all nodes, or one, from power: unsynced data is lost.
//!
//! With `no_sync`, syncs do nothing once the nodes serve. The run must then find lost writes.

use crate::disks::LoopDisk;
use crate::fault_run::FaultRun;
use crate::programs::compile_library;
use crate::progress::log;
use crate::report::Summary;
use flotilla_local_cluster::NodeSpec;
use flotilla_local_cluster::polling::wait_for;
use std::fs::File;
use std::path::Path;
use std::time::Instant;

/// The files are sparse.
const DISK_BYTES: u64 = 4 << 30;
const NO_SYNC_FLAG: &str = "no-sync-now";

/// Syncs do nothing while the file `NO_SYNC_FLAG` exists.
const NO_SYNC_SOURCE: &str = r#"
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
static int is_off(void) {
    char *flag = getenv("NO_SYNC_FLAG");
    return flag && access(flag, F_OK) == 0;
}
int fdatasync(int fd) { return is_off() ? 0 : (int)syscall(SYS_fdatasync, fd); }
int fsync(int fd) { return is_off() ? 0 : (int)syscall(SYS_fsync, fd); }
"#;

/// Gives each node its own disk.
pub fn prepare(
    directory: &Path,
    specs: &mut [NodeSpec],
    no_sync: bool,
) -> anyhow::Result<Vec<LoopDisk>> {
    let mut disks = Vec::new();
    for spec in specs {
        let mount_point = directory.join(format!("{}.disk", spec.name));
        disks.push(LoopDisk::create(
            &directory.join(format!("{}.img", spec.name)),
            &mount_point,
            DISK_BYTES,
        )?);
        spec.data_dir = mount_point.join("data");
        if no_sync {
            spec.environment.push((
                "LD_PRELOAD".into(),
                compile_library(directory, "no_sync", NO_SYNC_SOURCE)?.into(),
            ));
            spec.environment.push(("NO_SYNC_FLAG".into(), directory.join(NO_SYNC_FLAG).into()));
        }
    }
    Ok(disks)
}

pub async fn inject(run: &mut FaultRun) -> anyhow::Result<()> {
    if run.options.no_sync {
        File::create(run.cluster.directory().join(NO_SYNC_FLAG))?;
    }
    if run.options.one_stays_down {
        cut_all_and_keep_one_down(run).await?;
    } else {
        cut_all_or_one(run).await?;
    }
    run.report.figure("power cuts", run.options.rounds);
    Ok(())
}

/// All nodes lose power in the first round, one in the next, and so on.
async fn cut_all_or_one(run: &mut FaultRun) -> anyhow::Result<()> {
    for round in 0..run.options.rounds {
        let count = run.cluster.size();
        let victims: Vec<usize> =
            if round % 2 == 0 { (0..count).collect() } else { vec![round / 2 % count] };
        tokio::time::sleep(run.options.pause).await;
        cut(run, &victims)?;
        if victims.len() < count {
            tokio::time::sleep(run.options.pause).await;
        }
        restore(run, &victims)?;
        run.cluster.launch_missing().await?;
        log(format!("round {round}: {} nodes lost power", victims.len()));
    }
    Ok(())
}

/// After each cut, a random node returns only when the others have served every client.
async fn cut_all_and_keep_one_down(run: &mut FaultRun) -> anyhow::Result<()> {
    anyhow::ensure!(run.cluster.size() >= 3, "--one-stays-down needs at least 3 nodes");
    let all: Vec<usize> = (0..run.cluster.size()).collect();
    let mut outages_ms = Vec::new();
    for round in 0..run.options.rounds {
        tokio::time::sleep(run.options.pause).await;
        cut(run, &all)?;
        restore(run, &all)?;
        let down = run.rng.below(all.len() as u64) as usize;
        run.set_addresses(&run.cluster.addresses_without(down));
        let restarted = Instant::now();
        for &node in all.iter().filter(|node| **node != down) {
            run.cluster.launch(node)?;
        }
        // The first acknowledgement of a client may have been sent before the cut.
        for _ in 0..2 {
            let since = Instant::now();
            let goal = format!("writes of all shards without {}", run.cluster.name(down));
            let is_served = async || run.writers.are_served_since(since);
            wait_for(&goal, run.options.settle_time_max, is_served).await?;
        }
        let outage = restarted.elapsed();
        outages_ms.push(outage.as_secs_f64() * 1e3);
        log(format!("round {round}: served without {} after {outage:.1?}", run.cluster.name(down)));
        run.cluster.launch(down)?;
        run.cluster.wait_ready(down).await?;
        run.set_addresses(&run.cluster.addresses());
    }
    run.report.figure("from the start to writes of all shards, ms", Summary::of(outages_ms));
    Ok(())
}

fn cut(run: &mut FaultRun, victims: &[usize]) -> anyhow::Result<()> {
    for &victim in victims {
        run.ensure_running(victim)?;
        run.disks[victim].cut_power()?;
    }
    // A process may have ended because of its disk.
    for &victim in victims {
        run.cluster.discard(victim);
    }
    Ok(())
}

fn restore(run: &FaultRun, victims: &[usize]) -> anyhow::Result<()> {
    victims.iter().try_for_each(|victim| run.disks[*victim].restore_power())
}
