//! The allocator of a state, which counts and limits its memory.
#![expect(unsafe_code, reason = "the interpreter is a C library")]

use super::callbacks;
use mlua_sys as ffi;
use std::alloc::{self, Layout};
use std::cell::Cell;
use std::ffi::c_void;
use std::ptr;

/// Lua stores nothing wider than a double or a pointer.
const ALIGNMENT: usize = 8;
/// Keeps tables below the size at which Lua raises "table overflow".
const BYTES_MAX: usize = 512 << 20;
/// After a larger allocation, the limits are checked at the next instruction.
const LARGE_BYTES: usize = 64 << 10;

/// The data of the allocator. Callbacks also find the current run through it.
#[derive(Default)]
pub(super) struct Heap {
    /// The limit of the state, whatever its host allows.
    pub(super) ceiling: usize,
    pub(super) bytes_max: Cell<usize>,
    /// The size after the last collection.
    live_bytes: Cell<usize>,
    /// Includes the permits of Rust code.
    pub(super) bytes: Cell<usize>,
    /// Lua 5.1 cannot collect when an allocation fails. So the hook collects above this size.
    pub(super) collect_at: Cell<usize>,
    /// Large allocations that have not been charged as work.
    pub(super) uncharged_bytes: Cell<usize>,
    /// Whether an allocation may fail: C code is running in protected mode.
    pub(super) may_refuse: Cell<bool>,
    pub(super) is_exhausted: Cell<bool>,
    pub(super) state: Cell<*mut ffi::lua_State>,
    /// The `Run`, during `State::enter`.
    pub(super) run: Cell<*const c_void>,
}

impl Heap {
    pub(super) fn new(bytes_max: usize) -> Heap {
        Heap { ceiling: bytes_max.min(BYTES_MAX), ..Heap::default() }
    }

    pub(super) fn set_limit(&self, bytes_max: usize) {
        let bytes_max = bytes_max.min(self.ceiling);
        let live = self.live_bytes.get();
        self.bytes_max.set(bytes_max);
        self.collect_at.set(live + (bytes_max.saturating_sub(live) / 2).max(bytes_max / 16));
    }

    pub(super) fn has_room(&self, bytes: usize) -> bool {
        self.bytes.get().saturating_add(bytes) <= self.bytes_max.get()
    }

    pub(super) fn collect_garbage(&self) {
        assert!(!self.may_refuse.get(), "the collector allocates");
        // SAFETY: the state is open. By rules 1 and 3, the collector raises no error.
        unsafe { ffi::lua_gc(self.state.get(), ffi::LUA_GCCOLLECT, 0) };
        self.live_bytes.set(self.bytes.get());
        self.set_limit(self.bytes_max.get());
    }

    /// Lets the hook run after so many instructions.
    pub(super) fn set_hook(&self, instructions: usize) {
        let state = self.state.get();
        // SAFETY: the state is open. This only sets fields, and is allowed at any moment.
        unsafe {
            ffi::lua_sethook(state, Some(callbacks::hook), ffi::LUA_MASKCOUNT, instructions as i32)
        };
    }

    fn admit(&self, bytes: usize) -> bool {
        if !self.may_refuse.get() {
            return true;
        }
        if !self.has_room(bytes) {
            self.is_exhausted.set(true);
            return false;
        }
        if bytes > LARGE_BYTES || self.bytes.get() + bytes > self.collect_at.get() {
            self.uncharged_bytes.set(self.uncharged_bytes.get() + bytes);
            self.set_hook(1);
        }
        true
    }
}

/// # Safety
/// `heap` is a live `Heap`. `block` is null, or has `old_size` bytes from this function.
pub(super) unsafe extern "C" fn allocate(
    heap: *mut c_void,
    block: *mut c_void,
    old_size: usize,
    new_size: usize,
) -> *mut c_void {
    // SAFETY: by the contract. A size has passed the limit here or in `Lua::require_room`, so it
    // is valid for a layout.
    unsafe {
        let heap = &*heap.cast::<Heap>();
        if new_size > old_size && !heap.admit(new_size - old_size) {
            return ptr::null_mut();
        }
        heap.bytes.set(heap.bytes.get() + new_size - old_size);
        let layout = |size| Layout::from_size_align_unchecked(size, ALIGNMENT);
        if new_size == 0 {
            if !block.is_null() {
                alloc::dealloc(block.cast(), layout(old_size));
            }
            return ptr::null_mut();
        }
        let new_block = if block.is_null() {
            alloc::alloc(layout(new_size))
        } else {
            alloc::realloc(block.cast(), layout(old_size), new_size)
        };
        if new_block.is_null() {
            alloc::handle_alloc_error(layout(new_size));
        }
        new_block.cast()
    }
}
