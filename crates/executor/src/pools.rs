//! The memory of calls that are not running. Small calls have their own, so that they never wait
//! for large ones.
//!
//! A call that finds no room is refused, and its client's node sends it again. If it waited here,
//! it would hold what others need to finish.

use flotilla_protocol::request::{Failure, LARGE_REQUEST_BYTES};
use flotilla_types::{Permit, Pool};

/// Clones share the counts.
#[derive(Clone)]
pub(crate) struct CallPools {
    small: Pool,
    large: Pool,
}

/// Counts in the pool for its size, until it is dropped.
pub(crate) struct CallPermit {
    pools: CallPools,
    permit: Option<Permit>,
}

impl CallPools {
    pub(crate) fn new(small_bytes_max: usize, large_bytes_max: usize) -> CallPools {
        CallPools { small: Pool::new(small_bytes_max), large: Pool::new(large_bytes_max) }
    }

    pub(crate) fn used(&self) -> usize {
        self.small.used() + self.large.used()
    }

    pub(crate) fn for_size(&self, bytes: usize) -> &Pool {
        if bytes > LARGE_REQUEST_BYTES { &self.large } else { &self.small }
    }

    pub(crate) fn permit(&self) -> CallPermit {
        CallPermit { pools: self.clone(), permit: None }
    }
}

impl CallPermit {
    pub(crate) fn bytes(&self) -> usize {
        self.permit.as_ref().map_or(0, Permit::bytes)
    }

    /// After a failure, it counts nothing.
    pub(crate) fn resize(&mut self, bytes: usize) -> Result<(), Failure> {
        let grows = bytes > self.bytes();
        let pool = self.pools.for_size(bytes);
        self.permit = None;
        self.permit = if grows { pool.reserve(bytes) } else { Some(pool.charge(bytes)) };
        if self.permit.is_some() { Ok(()) } else { Err(Failure::executor_is_full()) }
    }

    /// Space beside its own, for a short time. It leaves half of the pool to calls that need it.
    pub(crate) fn reserve_more(&self, bytes: usize) -> Option<Permit> {
        self.pools.large.reserve(bytes).filter(|_| !self.pools.large.is_crowded())
    }
}
