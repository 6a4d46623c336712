//! Owns a Lua state, and lends it to one run at a time.
#![expect(unsafe_code, reason = "the interpreter is a C library")]

use super::Lua;
use super::heap::{self, Heap};
use crate::library::Settings;
use crate::{Failure, Host};
use mlua_sys as ffi;
use std::cell::{Cell, RefCell};
use std::ptr;
use std::rc::Rc;

pub(crate) struct State {
    /// Shared with the interpreter, which keeps its address.
    heap: Rc<Heap>,
    /// The name of its code in error messages.
    chunk: &'static str,
}

/// Everything that lasts for one run.
pub(super) struct Run<'a> {
    pub(super) chunk: &'static str,
    pub(super) host: RefCell<&'a mut dyn Host>,
    pub(super) settings: RefCell<Settings>,
    pub(super) units: Cell<usize>,
    /// The part of `units` that the host has counted.
    pub(super) reported_units: Cell<usize>,
    pub(super) is_stopped: Cell<bool>,
    pub(super) error_line: Cell<Option<i32>>,
}

impl State {
    pub(crate) fn new(chunk: &'static str, bytes_max: usize) -> State {
        let heap = Rc::new(Heap::new(bytes_max));
        let address = Rc::as_ptr(&heap).cast_mut().cast();
        // SAFETY: the heap outlives the state. It refuses nothing yet, so the state is not null.
        heap.state.set(unsafe { ffi::lua_newstate(heap::allocate, address) });
        State { heap, chunk }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.heap.bytes.get()
    }

    /// Each collection only halves Lua's stack and buffers, so there can be several.
    pub(crate) fn collect_garbage(&mut self) {
        let mut before = usize::MAX;
        while self.bytes() < before - before / 8 {
            before = self.bytes();
            self.heap.collect_garbage();
        }
    }

    /// Runs `body` with an empty stack. Fails if a limit was passed, whatever `body` returns.
    pub(crate) fn enter<T>(
        &mut self,
        host: &mut dyn Host,
        body: impl FnOnce(&mut Lua) -> T,
    ) -> Result<T, Failure> {
        if self.heap.is_exhausted.get() {
            return Err(Failure::OutOfMemory);
        }
        let run = Run {
            chunk: self.chunk,
            host: RefCell::new(host),
            settings: RefCell::default(),
            units: Cell::new(0),
            reported_units: Cell::new(0),
            is_stopped: Cell::new(false),
            error_line: Cell::new(None),
        };
        self.heap.run.set(ptr::from_ref(&run).cast());
        // SAFETY: the state is open, and `run` outlives `lua`.
        let mut lua = unsafe { Lua::of_current_run(self.heap.state.get()) };
        lua.update_limit();
        lua.schedule_check();
        let result = body(&mut lua);
        lua.truncate(0);
        self.heap.run.set(ptr::null());
        if run.is_stopped.get() {
            Err(Failure::Stopped)
        } else if self.heap.is_exhausted.get() {
            Err(Failure::OutOfMemory)
        } else {
            Ok(result)
        }
    }
}

impl Drop for State {
    fn drop(&mut self) {
        // SAFETY: the state is open, and no run uses it.
        unsafe { ffi::lua_close(self.heap.state.get()) };
    }
}
