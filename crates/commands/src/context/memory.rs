//! The one count of a call's memory (decision 68).
//!
//! Rows count until the call ends. Everything else belongs to a *step*: a command, or a part of a
//! search. Trees count the items that they return, with room for the replies that are built from
//! them. So most commands never see the count.

use super::{Context, Stop};
use crate::CallLimits;

pub(super) struct Memory {
    /// Of this run. Below the limit of a call, a larger run ends with [`Stop::TooLarge`].
    bytes_max: usize,
    /// The bytes of the replies so far, and of the steps in progress.
    held: usize,
    script: usize,
    /// What the last step held when it ended.
    last_step: usize,
}

impl Memory {
    pub(super) fn new(bytes_max: usize) -> Memory {
        Memory { bytes_max, held: 0, script: 0, last_step: 0 }
    }
}

impl Context<'_> {
    /// Counts memory until the current step ends. Call it before taking that memory.
    #[inline]
    pub(crate) fn hold(&mut self, bytes: usize) -> Result<(), Stop> {
        self.check_room(bytes)?;
        self.memory.held += bytes;
        Ok(())
    }

    /// Returns memory before its step ends.
    pub(crate) fn release(&mut self, bytes: usize) {
        self.memory.held = self.memory.held.saturating_sub(bytes);
    }

    /// Fails unless this many more bytes fit.
    #[inline]
    pub(crate) fn check_room(&self, bytes: usize) -> Result<(), Stop> {
        let total = self.used_bytes().saturating_add(bytes);
        if total <= self.memory.bytes_max { Ok(()) } else { Err(self.stop_at_size(total)) }
    }

    /// The bytes that still fit.
    pub(crate) fn room(&self) -> usize {
        self.memory.bytes_max.saturating_sub(self.used_bytes())
    }

    /// Call this after a write.
    #[inline]
    pub(super) fn check_commit(&self) -> Result<(), Stop> {
        self.check_room(0)?;
        let operations = self.overlay.usage().operations;
        if operations <= CallLimits::operations_within(self.memory.bytes_max) {
            return Ok(());
        }
        self.require_large_run()?;
        Err(Stop::Limit(self.limits().operations_text()))
    }

    /// The end of a run that needs more than it may have.
    pub(crate) fn out_of_memory(&self) -> Stop {
        self.stop_at_size(self.memory.bytes_max.saturating_add(1))
    }

    /// Ends a run that has less than all the memory, so that the call moves to the second thread.
    pub(crate) fn require_large_run(&self) -> Result<(), Stop> {
        if self.memory.bytes_max < self.limits().memory_bytes_max {
            Err(Stop::TooLarge)
        } else {
            Ok(())
        }
    }

    /// The memory that a search or a scan should use for one batch.
    pub(crate) fn batch_bytes(&self) -> usize {
        self.memory.bytes_max.min(self.limits().reply_bytes_max) / 8
    }

    /// Counts the memory of the running script, and returns the most that it may have.
    pub(crate) fn resize_script(&mut self, bytes: usize) -> usize {
        self.memory.script = bytes;
        self.memory.bytes_max.saturating_sub(self.used_bytes() - bytes)
    }

    /// At least the memory of the last step's result.
    pub(crate) fn last_step_bytes(&self) -> usize {
        self.memory.last_step
    }

    /// Runs `body` as a step. The caller must hold the part of the result that it keeps.
    pub(crate) fn step<T>(&mut self, body: impl FnOnce(&mut Self) -> T) -> T {
        let held = self.memory.held;
        let result = body(self);
        self.memory.last_step = self.memory.held.saturating_sub(held);
        self.memory.held = held;
        result
    }

    fn used_bytes(&self) -> usize {
        self.overlay.usage().bytes() + self.memory.held + self.memory.script
    }

    #[cold]
    fn stop_at_size(&self, bytes: usize) -> Stop {
        let limits = self.limits();
        if bytes <= limits.memory_bytes_max {
            Stop::TooLarge
        } else {
            Stop::Limit(limits.memory_text())
        }
    }
}
