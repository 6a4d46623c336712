//! Memory that the clients of one kind share. `flotilla_node::memory` declares the limit and the
//! overdraft of each pool.

use bytes::Bytes;
use std::ops::Index;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// This much always fits, because the number of connections is limited.
pub const SMALL_BYTES_MAX: usize = 8 << 10;

/// Identifies one of the [`Pools`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PoolId {
    SmallRequests,
    LargeRequests,
    /// Incomplete commands and open transactions that count as small requests. Clients may keep
    /// them for long, so they get only a part of that memory.
    SmallHeld,
    Pipelines,
    LongCommands,
    HugeCommands,
    /// The commands and watches of blocked clients.
    Blocked,
    Reads,
    CallReplies,
    Watches,
    Pages,
    Responses,
    Events,
    BackupBlocks,
    RestoreBlocks,
    RedisReplies,
    RedisBacklogs,
    Buffers,
    /// What the kernel adds to the receive buffers of clients that send much.
    ReceiveBuffers,
    Subscriptions,
    Messages,
}

/// The pools that the listeners of a node share. Clones share the counts.
#[derive(Clone, Debug)]
pub struct Pools([Pool; PoolId::COUNT]);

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

impl PoolId {
    pub const COUNT: usize = PoolId::Messages as usize + 1;
}

impl Pools {
    /// All pools have the same limit.
    pub fn uniform(bytes_max: usize) -> Pools {
        Pools(std::array::from_fn(|_| Pool::new(bytes_max)))
    }

    pub fn with_limit(mut self, id: PoolId, bytes_max: usize) -> Pools {
        self.0[id as usize] = Pool::new(bytes_max);
        self
    }
}

impl Index<PoolId> for Pools {
    type Output = Pool;

    #[inline]
    fn index(&self, id: PoolId) -> &Pool {
        &self.0[id as usize]
    }
}

impl Pool {
    pub fn new(bytes_max: usize) -> Pool {
        Pool { used: Arc::default(), bytes_max }
    }

    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    #[inline]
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

    /// The bytes up to the limit, without any overdraft.
    #[inline]
    pub fn available(&self) -> usize {
        self.bytes_max.saturating_sub(self.used())
    }

    /// `None` if there is no space.
    pub fn reserve(&self, bytes: usize) -> Option<Permit> {
        let mut permit = Permit { pool: self.clone(), bytes: 0 };
        permit.resize(bytes).then_some(permit)
    }

    /// Counts bytes that cannot be refused any more, even beyond the limit.
    #[inline]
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
        let fits = self.pool.used.try_update(Relaxed, Relaxed, resized).is_ok();
        if fits {
            self.bytes = bytes;
        }
        fits
    }

    /// Like [`Pool::charge`], for further bytes.
    pub fn add(&mut self, bytes: usize) {
        self.pool.used.fetch_add(bytes, Relaxed);
        self.bytes += bytes;
    }

    /// Moves up to `bytes` to a new permit.
    pub fn split(&mut self, bytes: usize) -> Permit {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        Permit { pool: self.pool.clone(), bytes }
    }

    /// Like [`Permit::attach_always`], but a small permit ends at once.
    pub fn attach(self, bytes: Bytes) -> Bytes {
        if self.bytes <= SMALL_BYTES_MAX { bytes } else { self.attach_always(bytes) }
    }

    /// The permit ends when the last reference to the bytes is dropped.
    pub fn attach_always(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(Counted { bytes, _permit: self })
    }
}

impl Drop for Permit {
    #[inline]
    fn drop(&mut self) {
        self.pool.used.fetch_sub(self.bytes, Relaxed);
    }
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
