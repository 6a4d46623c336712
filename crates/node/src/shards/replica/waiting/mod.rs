//! The requests that wait before a replica can run them.

pub(crate) mod lock_queue;
pub(crate) mod locks;
pub(crate) mod reservations;
pub(crate) mod rewrites;
