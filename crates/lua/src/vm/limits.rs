//! Counts the work and the memory of a run.

use super::heap::Heap;
use super::{Error, Index, Lua, Result};
use crate::library::Settings;
use crate::{Host, Stopped};
use std::cell::RefMut;

/// The host is asked for the time after this much work.
const UNITS_PER_CHECK: usize = 100;
const BYTES_PER_UNIT: usize = 64;
/// One instruction can read the whole heap, such as a comparison of long strings. So a large heap
/// gets fewer instructions between two checks.
const READ_BYTES_PER_CHECK: usize = 128 << 20;
/// The most slots that a Lua function uses: `MAXSTACK` of the interpreter.
const FUNCTION_SLOTS_MAX: Index = 250;

/// Memory of Rust values. It counts towards the script's limit until this is dropped.
pub(crate) struct Permit<'a> {
    heap: &'a Heap,
    bytes: usize,
}

impl<'a> Lua<'a> {
    #[inline]
    pub(crate) fn charge(&self, units: usize) -> Result<()> {
        let total = self.run.units.get() + units;
        self.run.units.set(total);
        let unreported = total - self.run.reported_units.get();
        if unreported < UNITS_PER_CHECK {
            return Ok(());
        }
        self.run.reported_units.set(total);
        self.ask(|host| host.charge(unreported))
    }

    /// Charges for copying or searching.
    pub(crate) fn charge_bytes(&self, bytes: usize) -> Result<()> {
        self.charge(1 + bytes / BYTES_PER_UNIT)
    }

    /// The work of this run so far.
    pub(crate) fn units(&self) -> usize {
        self.run.units.get()
    }

    /// Uses the host, unless the run has ended.
    pub(crate) fn ask<T>(
        &self,
        question: impl FnOnce(&mut dyn Host) -> Result<T, Stopped>,
    ) -> Result<T> {
        self.require_running()?;
        question(&mut **self.run.host.borrow_mut()).map_err(|Stopped| {
            self.run.is_stopped.set(true);
            Error::Final
        })
    }

    pub(crate) fn settings(&self) -> RefMut<'_, Settings> {
        self.run.settings.borrow_mut()
    }

    pub(crate) fn bytes_max(&self) -> usize {
        self.heap.bytes_max.get()
    }

    /// The script shares its limit with its commands. Call this whenever one side takes over.
    pub(crate) fn update_limit(&self) {
        self.heap.set_limit(self.run.host.borrow_mut().resize(self.heap.bytes.get()));
    }

    /// Ends the run unless so many more bytes fit. Charges for filling them.
    pub(crate) fn require_room(&self, bytes: usize) -> Result<()> {
        if !self.heap.has_room(bytes) {
            self.collect_garbage()?;
            if !self.heap.has_room(bytes) {
                return Err(self.out_of_memory());
            }
        }
        self.charge_bytes(bytes)
    }

    pub(crate) fn out_of_memory(&self) -> Error {
        self.heap.is_exhausted.set(true);
        Error::Final
    }

    pub(crate) fn permit(&self) -> Permit<'a> {
        Permit { heap: self.heap, bytes: 0 }
    }

    pub(crate) fn require_running(&self) -> Result<()> {
        if self.run.is_stopped.get() || self.heap.is_exhausted.get() {
            return Err(Error::Final);
        }
        Ok(())
    }

    /// The work of the hook.
    pub(super) fn check_limits(&self) -> Result<()> {
        self.charge(UNITS_PER_CHECK + self.heap.uncharged_bytes.take() / BYTES_PER_UNIT)?;
        // Between the two calls of `f(g())`, a hook hides the higher slots of the interrupted
        // function. The collector would free them, and the function would write beyond its stack.
        self.require_slots(FUNCTION_SLOTS_MAX - self.height())?;
        self.collect_if_due()?;
        self.schedule_check();
        Ok(())
    }

    pub(super) fn schedule_check(&self) {
        self.heap
            .set_hook((READ_BYTES_PER_CHECK / self.heap.bytes.get()).clamp(2, UNITS_PER_CHECK));
    }

    /// Has the limits checked at the next instruction, if Rust code has allocated much.
    pub(super) fn check_growth(&self, bytes_before: usize) {
        let large = bytes_before + READ_BYTES_PER_CHECK / UNITS_PER_CHECK;
        if self.heap.bytes.get() > large.min(self.heap.collect_at.get()) {
            self.heap.set_hook(1);
        }
    }

    pub(super) fn collect_if_due(&self) -> Result<()> {
        if self.heap.bytes.get() > self.heap.collect_at.get() {
            self.collect_garbage()?;
        }
        Ok(())
    }

    fn collect_garbage(&self) -> Result<()> {
        self.charge_bytes(self.heap.bytes.get())?;
        self.heap.collect_garbage();
        Ok(())
    }
}

impl Permit<'_> {
    pub(crate) fn grow(&mut self, lua: &Lua, bytes: usize) -> Result<()> {
        lua.require_room(bytes)?;
        self.bytes += bytes;
        self.heap.bytes.set(self.heap.bytes.get() + bytes);
        Ok(())
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.heap.bytes.set(self.heap.bytes.get() - self.bytes);
    }
}
