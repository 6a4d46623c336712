//! Memory that the connections of one kind share.

use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// This much always fits, because the number of connections is limited.
pub(crate) const SMALL_BYTES_MAX: usize = 8 << 10;

/// Clones share the count.
#[derive(Clone, Debug)]
pub(crate) struct Budget {
    used: Arc<AtomicUsize>,
    bytes_max: usize,
}

/// Counts until it is dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    budget: Budget,
    bytes: usize,
}

struct Counted {
    bytes: Bytes,
    _reservation: Reservation,
}

impl Budget {
    pub(crate) fn new(bytes_max: usize) -> Budget {
        Budget { used: Arc::default(), bytes_max }
    }

    pub(crate) fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    pub(crate) fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// Whether half of it is used. Clients that read nothing are then disconnected early.
    pub(crate) fn is_crowded(&self) -> bool {
        self.used() > self.bytes_max / 2
    }

    pub(crate) fn is_full(&self) -> bool {
        self.used() >= self.bytes_max
    }

    pub(crate) fn has_space(&self, bytes: usize) -> bool {
        self.fits(bytes, self.used())
    }

    /// `None` if there is no space.
    pub(crate) fn reserve(&self, bytes: usize) -> Option<Reservation> {
        let mut reservation = Reservation { budget: self.clone(), bytes: 0 };
        reservation.resize(bytes).then_some(reservation)
    }

    /// Counts bytes that cannot be refused any more, even beyond the limit.
    pub(crate) fn charge(&self, bytes: usize) -> Reservation {
        self.used.fetch_add(bytes, Relaxed);
        Reservation { budget: self.clone(), bytes }
    }

    /// The only user may exceed the limit, so that a low setting makes no value unreadable.
    fn fits(&self, bytes: usize, other_bytes: usize) -> bool {
        bytes <= SMALL_BYTES_MAX || other_bytes == 0 || other_bytes + bytes <= self.bytes_max
    }
}

impl Reservation {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns false, and changes nothing, if there is no space for the new size.
    pub(crate) fn resize(&mut self, bytes: usize) -> bool {
        let resized = |used: usize| {
            let other_bytes = used - self.bytes;
            let fits = bytes <= self.bytes || self.budget.fits(bytes, other_bytes);
            fits.then_some(other_bytes + bytes)
        };
        let fits = self.budget.used.fetch_update(Relaxed, Relaxed, resized).is_ok();
        if fits {
            self.bytes = bytes;
        }
        fits
    }

    /// The reservation ends when the last reference to the bytes is dropped.
    pub(crate) fn attach(self, bytes: Bytes) -> Bytes {
        if self.bytes <= SMALL_BYTES_MAX {
            return bytes;
        }
        Bytes::from_owner(Counted { bytes, _reservation: self })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.bytes, Relaxed);
    }
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
