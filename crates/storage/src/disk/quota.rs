//! What this process knows of the disk quota of its user or group.
//!
//! `statvfs` does not show such a quota, so a refused write is the first sign of it. The node then
//! measures the quota, and [`FileDisk::space`](super::FileDisk::space) respects the result. The
//! state is global, because a quota applies to all files of the process.

use std::io::{self, ErrorKind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

static HAS_REFUSED: AtomicBool = AtomicBool::new(false);
static RESERVED_BYTES: AtomicU64 = AtomicU64::new(0);
static KNOWN: Mutex<Option<Quota>> = Mutex::new(None);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quota {
    /// The size of the data directory, with the reserve of the store.
    pub used_bytes: u64,
    /// How much it can still grow.
    pub free_bytes: u64,
}

impl Quota {
    pub fn limit_bytes(self) -> u64 {
        self.used_bytes + self.free_bytes
    }
}

/// Whether a write has failed for lack of space. Notes it if the reason is a quota.
pub(crate) fn note_if_full(error: &io::Error) -> bool {
    if error.kind() == ErrorKind::QuotaExceeded {
        HAS_REFUSED.store(true, Relaxed);
    }
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// Whether a quota has refused a write since the last call.
pub fn take_refusal() -> bool {
    HAS_REFUSED.swap(false, Relaxed)
}

/// The store's reserve counts against the quota, but is in no directory.
pub fn reserved_bytes() -> u64 {
    RESERVED_BYTES.load(Relaxed)
}

pub(crate) fn note_reserve(bytes: u64) {
    RESERVED_BYTES.store(bytes, Relaxed);
}

pub fn publish(quota: Option<Quota>) {
    *KNOWN.lock().expect("no thread panics with this lock") = quota;
}

pub(super) fn known() -> Option<Quota> {
    *KNOWN.lock().expect("no thread panics with this lock")
}
