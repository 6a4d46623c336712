//! Memory that the connections of one kind share.

use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// This much always fits, because the number of connections is limited.
pub const SMALL_BYTES_MAX: usize = 8 << 10;

/// Clones share the count.
#[derive(Clone, Debug)]
pub struct Pool {
    used: Arc<AtomicUsize>,
    bytes_max: usize,
}

/// Counts until it is dropped.
#[derive(Debug)]
pub struct Permit {
    pool: Pool,
    bytes: usize,
}

struct Counted {
    bytes: Bytes,
    _permit: Permit,
}

impl Pool {
    pub fn new(bytes_max: usize) -> Pool {
        Pool { used: Arc::default(), bytes_max }
    }

    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    pub fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// Whether half of it is used. Clients that read nothing are then disconnected early.
    pub fn is_crowded(&self) -> bool {
        self.used() > self.bytes_max / 2
    }

    pub fn is_full(&self) -> bool {
        self.used() >= self.bytes_max
    }

    pub fn has_space(&self, bytes: usize) -> bool {
        self.fits(bytes, self.used())
    }

    /// `None` if there is no space.
    pub fn reserve(&self, bytes: usize) -> Option<Permit> {
        let mut permit = Permit { pool: self.clone(), bytes: 0 };
        permit.resize(bytes).then_some(permit)
    }

    /// Counts bytes that cannot be refused any more, even beyond the limit.
    pub fn charge(&self, bytes: usize) -> Permit {
        self.used.fetch_add(bytes, Relaxed);
        Permit { pool: self.clone(), bytes }
    }

    /// The only user may exceed the limit, so that a low setting makes no value unreadable.
    fn fits(&self, bytes: usize, other_bytes: usize) -> bool {
        bytes <= SMALL_BYTES_MAX || other_bytes == 0 || other_bytes + bytes <= self.bytes_max
    }
}

impl Permit {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns false, and changes nothing, if there is no space for the new size.
    pub fn resize(&mut self, bytes: usize) -> bool {
        let resized = |used: usize| {
            let other_bytes = used - self.bytes;
            let fits = bytes <= self.bytes || self.pool.fits(bytes, other_bytes);
            fits.then_some(other_bytes + bytes)
        };
        let fits = self.pool.used.fetch_update(Relaxed, Relaxed, resized).is_ok();
        if fits {
            self.bytes = bytes;
        }
        fits
    }

    /// The permit ends when the last reference to the bytes is dropped.
    pub fn attach(self, bytes: Bytes) -> Bytes {
        if self.bytes <= SMALL_BYTES_MAX {
            return bytes;
        }
        Bytes::from_owner(Counted { bytes, _permit: self })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.pool.used.fetch_sub(self.bytes, Relaxed);
    }
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
