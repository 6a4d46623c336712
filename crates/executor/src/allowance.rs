//! Limits the memory that calls gain after their admission: undeclared keys, lists of keys, and the
//! rows of unfinished fetches. A short script can ask for any amount of these.
//!
//! A call that finds no room is refused. If it waited, it would hold what others need to finish.

use flotilla_protocol::request::{Failure, FailureReason};
use std::cell::Cell;
use std::rc::Rc;

/// This much always fits, because the number of calls is limited.
const SMALL_BYTES_MAX: usize = 4 << 10;

/// Clones share the count.
#[derive(Clone)]
pub(crate) struct Allowance {
    used: Rc<Cell<usize>>,
    bytes_max: usize,
}

/// Counts until it is dropped.
pub(crate) struct Permit {
    allowance: Allowance,
    bytes: usize,
}

impl Allowance {
    pub(crate) fn new(bytes_max: usize) -> Allowance {
        Allowance { used: Rc::default(), bytes_max }
    }

    pub(crate) fn used(&self) -> usize {
        self.used.get()
    }

    pub(crate) fn permit(&self) -> Permit {
        Permit { allowance: self.clone(), bytes: 0 }
    }
}

impl Permit {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// One permit may exceed the allowance while the others have little, so any valid call can end.
    pub(crate) fn resize(&mut self, bytes: usize) -> Result<(), Failure> {
        let Allowance { used, bytes_max } = &self.allowance;
        let others = used.get() - self.bytes;
        let needs_room = bytes > self.bytes.max(SMALL_BYTES_MAX);
        if needs_room && others > bytes_max / 4 && others + bytes > *bytes_max {
            return Err(too_many_large_calls());
        }
        used.set(others + bytes);
        self.bytes = bytes;
        Ok(())
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.allowance.used.set(self.allowance.used() - self.bytes);
    }
}

pub(crate) fn too_many_large_calls() -> Failure {
    let detail = "too many calls use large values or many keys for this --memory-bytes: nothing \
                  was applied";
    Failure::not_applied(FailureReason::Overloaded, detail)
}
