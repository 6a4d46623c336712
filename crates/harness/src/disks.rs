//! A file system for each node, in a file that is mounted as a loop device. Needs root.
#![allow(unsafe_code, reason = "std has no function for the shutdown ioctl")]

use crate::programs::run;
use anyhow::{Context, ensure};
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::Command;

/// `_IOR('X', 125, __u32)`, for ext4, xfs and f2fs.
const FS_IOC_SHUTDOWN: libc::c_ulong = 0x8004_587D;
/// The journal of the file system is not flushed.
const SHUTDOWN_NO_LOG_FLUSH: u32 = 2;

/// Unmounted when dropped.
#[derive(Debug)]
pub struct LoopDisk {
    image: PathBuf,
    mount_point: PathBuf,
}

impl LoopDisk {
    pub fn create(image: &Path, mount_point: &Path, bytes: u64) -> anyhow::Result<LoopDisk> {
        File::create(image)?.set_len(bytes)?;
        fs::create_dir_all(mount_point)?;
        run("mkfs.ext4", &["-q", "-F", &image.to_string_lossy()])?;
        // Network namespaces of other runs copy all mounts. Unmounting a shared mount also unmounts
        // these copies. Otherwise the file system would stay shut down.
        let path = mount_point.to_string_lossy();
        run("mount", &["--bind", &path, &path])?;
        run("mount", &["--make-shared", &path])?;
        let disk = LoopDisk { image: image.to_owned(), mount_point: mount_point.to_owned() };
        disk.mount()?;
        Ok(disk)
    }

    fn mount(&self) -> anyhow::Result<()> {
        // Without a sync, the kernel must not write its journal within a run.
        run(
            "mount",
            &[
                "-o",
                "loop,commit=300",
                &self.image.to_string_lossy(),
                &self.mount_point.to_string_lossy(),
            ],
        )
    }

    /// Data that was not synced is lost. Later writes fail.
    pub fn cut_power(&self) -> anyhow::Result<()> {
        let root = File::open(&self.mount_point)?;
        // SAFETY: the ioctl reads one u32, which lives through the call.
        let result =
            unsafe { libc::ioctl(root.as_raw_fd(), FS_IOC_SHUTDOWN, &SHUTDOWN_NO_LOG_FLUSH) };
        ensure!(
            result == 0,
            "shutting down {}: {}",
            self.mount_point.display(),
            std::io::Error::last_os_error()
        );
        Ok(())
    }

    /// Replays the journal of the file system and mounts it, as a machine does when it starts.
    pub fn restore_power(&self) -> anyhow::Result<()> {
        run("umount", &[&self.mount_point.to_string_lossy()])?;
        let output =
            Command::new("e2fsck").arg("-p").arg(&self.image).output().context("running e2fsck")?;
        // 1: errors were corrected.
        ensure!(
            matches!(output.status.code(), Some(0 | 1)),
            "e2fsck: {}",
            String::from_utf8_lossy(&output.stdout)
        );
        self.mount()
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        // Lazily, because a process may still be ending. The shared mount is below the file system.
        for _ in 0..2 {
            let _ = run("umount", &["-l", &self.mount_point.to_string_lossy()]);
        }
    }
}
