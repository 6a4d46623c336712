//! Measures a disk quota that has refused a write.
//!
//! Not every file system reports quotas, and containers and sandboxed services may not ask. So the
//! node counts the size of its data directory, and a *probe* shows how much more fits: it fills a
//! temporary file until a write fails. Probes run only while the space is low, because they take
//! all of it for a moment.

use flotilla_storage::disk::low_space::{RESERVE_BYTES, is_low};
use flotilla_storage::disk::quota::{self, Quota};
use flotilla_types::{ByteSize, Rng};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

const COUNT_INTERVAL: Duration = Duration::from_secs(1);
/// If so much fits although the space was low, the quota has been raised.
const PROBE_BYTES_MAX: u64 = 2 * RESERVE_BYTES;
/// Probes pause, so that they write at most this much on average.
const PROBE_BYTES_PER_SECOND: u64 = 8 << 20;
const WRITE_BYTES: usize = 128 << 10;
/// Dirty pages count against a container's memory, and some file systems refuse only the sync.
const SYNC_BYTES: u64 = 8 << 20;

/// Publishes the space within the quota. Returns when the quota is no longer in reach.
pub(crate) fn follow(data_dir: &Path) {
    tracing::warn!("a disk quota has refused a write: it now counts as the size of the disk");
    let mut known = Quota { used_bytes: count_used_bytes(data_dir), free_bytes: 0 };
    let mut was_low = true;
    let mut probe_due = Instant::now();
    loop {
        quota::publish(Some(known));
        was_low = is_low(known.free_bytes, known.limit_bytes(), was_low);
        std::thread::sleep(COUNT_INTERVAL);
        let used_bytes = count_used_bytes(data_dir);
        // A probe would take the space of a running merge.
        let is_growing = used_bytes > known.used_bytes;
        known = Quota { used_bytes, free_bytes: known.limit_bytes().saturating_sub(used_bytes) };
        if quota::take_refusal() && !was_low {
            // Other files of the user have grown, or the quota was lowered.
            known.free_bytes = 0;
        }
        if !was_low || is_growing || Instant::now() < probe_due {
            continue;
        }
        known = probe(data_dir);
        // The probe itself may have caused a refusal.
        quota::take_refusal();
        if known.free_bytes >= PROBE_BYTES_MAX {
            break;
        }
        probe_due = Instant::now() + Duration::from_secs(known.free_bytes / PROBE_BYTES_PER_SECOND);
    }
    quota::publish(None);
    let free = ByteSize(PROBE_BYTES_MAX);
    tracing::info!("the disk quota leaves more than {free} again");
}

fn probe(data_dir: &Path) -> Quota {
    let mut free_bytes = 0;
    // The node cannot use more space than this, whatever the error is.
    let _ = fill(data_dir, &mut free_bytes);
    Quota { used_bytes: count_used_bytes(data_dir), free_bytes }
}

fn fill(data_dir: &Path, written: &mut u64) -> io::Result<()> {
    let mut file = tempfile::tempfile_in(data_dir)?;
    // A file system may compress or share blocks.
    let mut rng = Rng::new(1);
    let mut block = vec![0; WRITE_BYTES];
    while *written < PROBE_BYTES_MAX {
        for word in block.as_chunks_mut().0 {
            *word = rng.next_u64().to_le_bytes();
        }
        file.write_all(&block)?;
        *written += WRITE_BYTES as u64;
        if written.is_multiple_of(SYNC_BYTES) {
            file.sync_data()?;
        }
    }
    Ok(())
}

fn count_used_bytes(data_dir: &Path) -> u64 {
    allocated_bytes(data_dir) + quota::reserved_bytes()
}

/// It skips the files that disappear meanwhile.
fn allocated_bytes(directory: &Path) -> u64 {
    let mut bytes = 0;
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => bytes += allocated_bytes(&entry.path()),
            Ok(metadata) => bytes += metadata.blocks() * 512,
            Err(_) => {}
        }
    }
    bytes
}
