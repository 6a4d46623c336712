//! A disk whose reads and flushes take a fixed time, like a network disk. Needs root.
//!
//! ext4 runs on a loop device, whose file this process serves through FUSE. Any number of reads can
//! wait at once. Only child processes may use the file system: if this process were killed while it
//! waited for its own disk, it would never end.

pub mod calls;
mod fuse;

use crate::programs::{output, run};
use anyhow::Context;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The kernel's usual 128 KiB.
const READ_AHEAD_SECTORS: &str = "256";
const SECTOR_BYTES: u64 = 512;

/// Unmounted when dropped.
pub struct SlowDisk {
    mount_point: PathBuf,
    statistics: PathBuf,
    _file: fuse::DelayedFile,
}

/// The kernel's counters for the device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskCounters {
    pub reads: u64,
    pub read_bytes: u64,
    /// The sum over all reads.
    pub read_time: Duration,
    pub written_bytes: u64,
}

impl SlowDisk {
    /// Creates `mount_point`, and two files beside it.
    pub fn create(mount_point: &Path, bytes: u64, delay: Duration) -> anyhow::Result<SlowDisk> {
        let image = mount_point.with_extension("img");
        let delayed = mount_point.with_extension("delayed");
        fs::create_dir_all(mount_point)?;
        File::create(&image)?.set_len(bytes)?;
        run("mkfs.ext4", &["-q", "-F", &image.to_string_lossy()])?;
        let file = fuse::DelayedFile::mount(&image, &delayed, delay).context("mounting FUSE")?;
        // Without direct I/O, the device would cache the file and serve one read at a time.
        let device =
            output("losetup", &["--find", "--show", "--direct-io=on", &delayed.to_string_lossy()])?;
        let mounted =
            run("mount", &["-o", "noatime,noinit_itable", &device, &mount_point.to_string_lossy()]);
        let statistics = Path::new(&device.replace("/dev/", "/sys/block/")).join("stat");
        let disk = SlowDisk { mount_point: mount_point.to_owned(), statistics, _file: file };
        // The kernel detaches the device when it is unmounted.
        run("losetup", &["--detach", &device])?;
        mounted?;
        run("blockdev", &["--setra", READ_AHEAD_SECTORS, &device])?;
        Ok(disk)
    }

    pub fn path(&self) -> &Path {
        &self.mount_point
    }

    pub fn counters(&self) -> anyhow::Result<DiskCounters> {
        let text = fs::read_to_string(&self.statistics)?;
        let numbers: Vec<u64> =
            text.split_whitespace().map(str::parse).collect::<Result<_, _>>()?;
        let [reads, _, read_sectors, read_ms, _, _, written_sectors] =
            *numbers.first_chunk().context("the device has too few counters")?;
        Ok(DiskCounters {
            reads,
            read_bytes: read_sectors * SECTOR_BYTES,
            read_time: Duration::from_millis(read_ms),
            written_bytes: written_sectors * SECTOR_BYTES,
        })
    }

    /// The size of the files whose path matches a pattern of `find`.
    pub fn file_bytes(&self, pattern: &str) -> anyhow::Result<u64> {
        let root = self.mount_point.to_string_lossy();
        let sizes =
            output("find", &[&root, "-ignore_readdir_race", "-path", pattern, "-printf", "%s "])?;
        Ok(sizes.split_whitespace().map(str::parse::<u64>).sum::<Result<_, _>>()?)
    }
}

impl Drop for SlowDisk {
    fn drop(&mut self) {
        let _ = run("umount", &["-l", &self.mount_point.to_string_lossy()]);
    }
}

impl DiskCounters {
    pub fn since(self, earlier: DiskCounters) -> DiskCounters {
        DiskCounters {
            reads: self.reads - earlier.reads,
            read_bytes: self.read_bytes - earlier.read_bytes,
            read_time: self.read_time.saturating_sub(earlier.read_time),
            written_bytes: self.written_bytes - earlier.written_bytes,
        }
    }
}
