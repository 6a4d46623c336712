//! Cuts all nodes, or one, from power: unsynced data is lost.
//!
//! With `no_sync`, syncs do nothing once the nodes serve. The run must then find lost writes.

use crate::disks::LoopDisk;
use crate::fault_run::FaultRun;
use crate::programs::compile_library;
use crate::progress::log;
use flotilla_local_cluster::NodeSpec;
use std::fs::File;
use std::path::Path;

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

/// All nodes lose power in the first round, one in the next, and so on.
pub async fn inject(run: &mut FaultRun) -> anyhow::Result<()> {
    if run.options.no_sync {
        File::create(run.cluster.directory().join(NO_SYNC_FLAG))?;
    }
    for round in 0..run.options.rounds {
        let count = run.cluster.size();
        let victims: Vec<usize> =
            if round % 2 == 0 { (0..count).collect() } else { vec![round / 2 % count] };
        tokio::time::sleep(run.options.pause).await;
        for &victim in &victims {
            run.ensure_running(victim)?;
            run.disks[victim].cut_power()?;
        }
        // A process may have ended because of its disk.
        victims.iter().for_each(|victim| run.cluster.discard(*victim));
        if victims.len() < count {
            tokio::time::sleep(run.options.pause).await;
        }
        victims.iter().try_for_each(|victim| run.disks[*victim].restore_power())?;
        run.cluster.launch_missing().await?;
        log(format!("round {round}: {} nodes lost power", victims.len()));
    }
    run.report.figure("power cuts", run.options.rounds);
    Ok(())
}
