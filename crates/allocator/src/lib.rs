//! The global allocator of each program that links this crate. Only the binary `flotilla` does.
//!
//! Every allocation calls functions that are compiled with the `#[global_allocator]`. So it is in
//! this optimized crate, and not in the command line.
#![expect(unsafe_code, reason = "neither mimalloc nor the kernel has a safe interface for this")]

use flotilla_types::ByteSize;
use libc::{c_int, c_long, c_ulong};
use mimalloc::MiMalloc;
use std::alloc::{GlobalAlloc, Layout};

/// From this budget on, the reserve covers the allocator's defaults.
const LARGE_BUDGET_BYTES: u64 = 1 << 30;
/// `mi_option_purge_delay`, which the bindings do not name.
const PURGE_DELAY: c_int = 15;
const PURGE_DELAY_MS: c_long = 10;
/// `mi_option_page_reclaim_on_free`
const PAGE_RECLAIM_ON_FREE: c_int = 35;
const NEVER: c_long = -1;
/// `mi_option_page_full_retain`
const PAGE_FULL_RETAIN: c_int = 36;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// mimalloc, without its check of the alignment where that is needless.
struct Allocator;

// SAFETY: all blocks come from mimalloc, which aligns each to at least a word.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let is_aligned = layout.align() <= size_of::<usize>();
        // SAFETY: the caller gives the guarantees that both need.
        unsafe { if is_aligned { mi_malloc(layout.size()) } else { MiMalloc.alloc(layout) } }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as above.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: as above.
        unsafe { MiMalloc.dealloc(block, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        // SAFETY: as above.
        unsafe { MiMalloc.realloc(block, layout, bytes) }
    }
}

unsafe extern "C" {
    fn mi_malloc(bytes: usize) -> *mut u8;
    fn mi_option_set_default(option: c_int, value: c_long);
}

/// Makes the allocator return freed memory soon if the budget is small.
///
/// By default, mimalloc keeps freed pages for a second, and asks for huge pages. Both save CPU
/// time, but can together need more memory than a small node has.
///
/// It also lets a thread own pages that were full. If other threads free their blocks, as with the
/// rows of a large call, those pages stay unused for as long as their owner is idle.
pub fn adapt_to(budget: ByteSize) {
    if budget.0 >= LARGE_BUDGET_BYTES {
        return;
    }
    let unused: c_ulong = 0;
    // SAFETY: these calls take only numbers, and no other thread allocates yet.
    unsafe {
        mi_option_set_default(PURGE_DELAY, PURGE_DELAY_MS);
        mi_option_set_default(PAGE_RECLAIM_ON_FREE, NEVER);
        mi_option_set_default(PAGE_FULL_RETAIN, 0);
        libc::prctl(libc::PR_SET_THP_DISABLE, c_ulong::from(true), unused, unused, unused);
    }
}
