//! A node returns to a disk that has no space for a snapshot beside its outdated rows.

use super::items::Action::{Delete, Expect, ExpectNothing, Write};
use super::items::Items;
use super::{items_of, written_bytes};
use crate::disks::LoopDisk;
use crate::node_client::metric;
use crate::options::RunContext;
use crate::programs::run;
use crate::progress::log;
use crate::report::Report;
use flotilla_local_cluster::NodeSpec;
use flotilla_local_cluster::cluster::{Cluster, flags};
use flotilla_protocol::health::HealthLevel;
use flotilla_protocol::status::ClusterStatus;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const MIB: u64 = 1 << 20;
/// The file system and the blocks of root leave about 990 MiB. The log takes up to 200 of them.
const DISK_BYTES: u64 = 1_100 * MIB;
const DATA_BYTES: u64 = 600 * MIB;
const OVERWRITTEN_BYTES: u64 = 50 * MIB;
/// A little less than the eighth of the disk that puts need, and the twentieth that is for root.
const JUST_FULL_BYTES: u64 = 180 * MIB;
/// A log keeps a quarter of it for a node that is away.
const LOG_BYTES_MAX: &str = "256MiB";
const WAIT_MAX: Duration = Duration::from_secs(300);
const AWAY: usize = 2;

/// Three nodes with two shards. The last one has missed deletes and writes, and is stopped.
struct Absence {
    cluster: Cluster,
    items: Items,
    /// The directory of the last node's disk.
    mount_point: PathBuf,
    _disk: LoopDisk,
}

impl Absence {
    async fn begin(context: &RunContext, mut specs: Vec<NodeSpec>) -> anyhow::Result<Absence> {
        specs.truncate(3);
        for spec in &mut specs {
            // Only the last node has a small disk. On a full one, another node could need a
            // snapshot itself while the last one is away.
            spec.flags.extend(flags(&["--shards", "2", "--log-bytes-max", LOG_BYTES_MAX]));
        }
        let mount_point = context.directory.join("disk");
        let disk = LoopDisk::create(&mount_point.with_extension("img"), &mount_point, DISK_BYTES)?;
        specs[AWAY].data_dir = mount_point.join("data");
        let cluster = Cluster::start(&context.binary, specs).await?;
        let mut items = items_of(&cluster, context);
        items.addresses.truncate(AWAY);
        let mut absence = Absence { cluster, items, mount_point, _disk: disk };
        let Absence { cluster, items, .. } = &mut absence;
        let (deleted, overwritten, count) = ends_of_blocks(items);
        items.run(Write { round: 0 }, 0..count).await?;
        log("stopping the third node");
        cluster.operator().wait_until(WAIT_MAX, |view| view.health.shards_incomplete == 0).await?;
        cluster.stop_cleanly(AWAY);
        items.run(Delete, 0..deleted).await?;
        // That is more than the logs keep.
        for _ in 0..3 {
            items.run(Write { round: 1 }, deleted..overwritten).await?;
        }
        Ok(absence)
    }

    /// Another file takes all of the last node's disk but so many bytes.
    fn fill_disk(&self, left_bytes: u64) -> anyhow::Result<()> {
        let path = self.mount_point.join("other");
        // It ends with an error when the disk is full.
        let _ = run("fallocate", &["-l", &DISK_BYTES.to_string(), &path.to_string_lossy()]);
        let file = std::fs::OpenOptions::new().write(true).open(path)?;
        Ok(file.set_len(file.metadata()?.len().saturating_sub(left_bytes))?)
    }

    /// Waits until the last node has caught up, and reads all items without the first one.
    async fn end(mut self, report: &mut Report) -> anyhow::Result<()> {
        let began = Instant::now();
        let is_whole = |view: &ClusterStatus| {
            view.health.shards_incomplete == 0 && view.health.level != HealthLevel::Down
        };
        let caught_up = self.cluster.operator().wait_until(WAIT_MAX, is_whole).await;
        let written = written_bytes(&self.cluster)?;
        report.figure("written by the third node, MiB", written / MIB);
        caught_up?;
        self.cluster.wait_ready(AWAY).await?;
        report.figure("seconds until it has caught up", began.elapsed().as_secs());
        let address = self.cluster.addresses()[AWAY];
        let merged = metric(address, "flotilla_store_compacted_bytes_total").await?;
        report.figure("written by its merges, MiB", merged / MIB);
        let copied = written.saturating_sub(merged);
        report.require(copied < DATA_BYTES, "the node has repeated its copies");
        let snapshots = metric(address, "flotilla_snapshots_installed_total").await?;
        report.require(snapshots >= 2, "the node has caught up without snapshots");
        let output = std::fs::read_to_string(&self.cluster.spec(AWAY).output)?;
        report.figure("copies that had to wait", output.matches("waits for a copy").count());

        self.items.addresses = vec![self.cluster.redis_addresses()[AWAY]];
        self.cluster.stop_cleanly(0);
        let (deleted, overwritten, count) = ends_of_blocks(&self.items);
        self.items.run(ExpectNothing, 0..deleted).await?;
        self.items.run(Expect { round: 1 }, deleted..overwritten).await?;
        self.items.run(Expect { round: 0 }, overwritten..count).await?;
        report.add_faults(self.cluster.stop());
        Ok(())
    }
}

/// The ends of the deleted blocks, of the overwritten ones, and of all.
fn ends_of_blocks(items: &Items) -> (u64, u64, u64) {
    let count = items.blocks_in(DATA_BYTES);
    (count / 4, count / 4 + items.blocks_in(OVERWRITTEN_BYTES), count)
}

/// The disk is just full, and could easily hold the remaining data.
pub(super) async fn to_full_disk(
    context: &RunContext,
    specs: Vec<NodeSpec>,
    report: &mut Report,
) -> anyhow::Result<()> {
    let mut absence = Absence::begin(context, specs).await?;
    absence.fill_disk(JUST_FULL_BYTES)?;
    absence.cluster.launch(AWAY)?;
    absence.end(report).await
}
