//! The global allocator of each program that links this crate. Only the binary `flotilla` does.
//!
//! Every allocation calls functions that are compiled with the `#[global_allocator]`. So it is in
//! this optimized crate, and not in the command line.
#![expect(unsafe_code, reason = "neither mimalloc nor the kernel has a safe interface for this")]
#![expect(clippy::disallowed_methods, reason = "a timer thread returns freed pages")]

use flotilla_types::ByteSize;
use libc::{c_int, c_long, c_ulong};
use mimalloc::MiMalloc;
use std::alloc::{GlobalAlloc, Layout};
use std::time::Duration;
use std::{io, thread};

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
/// As often as mimalloc returns freed pages by default.
const RETURN_INTERVAL: Duration = Duration::from_secs(1);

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
    fn mi_thread_init();
    fn mi_collect(force: bool);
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

/// Starts a thread that returns freed pages to the kernel. Call [`adapt_to`] first.
///
/// mimalloc 3.3 does that only while other pages are freed, and can stop for good: if one thread
/// frees a page while another finds none to return, the timer is cleared and never set again. The
/// process then grows until it is killed. A forced return also lets that timer start again.
pub fn keep_returning_pages() -> io::Result<()> {
    let run = || {
        // SAFETY: it takes no arguments, and may be called more than once.
        unsafe { mi_thread_init() };
        loop {
            thread::sleep(RETURN_INTERVAL);
            // SAFETY: any thread may call it at any time.
            unsafe { mi_collect(true) };
        }
    };
    thread::Builder::new().name("allocator".to_owned()).spawn(run).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn freed_pages_return_without_the_timer_of_mimalloc() {
        const HOUR_MS: c_long = 3_600_000;
        // SAFETY: it takes only numbers, and this is the only test of its program.
        unsafe { mi_option_set_default(PURGE_DELAY, HOUR_MS) };
        let resident_pages = || -> u64 {
            let sizes = std::fs::read_to_string("/proc/self/statm").unwrap();
            sizes.split(' ').nth(1).unwrap().parse().unwrap()
        };
        keep_returning_pages().unwrap();
        for _ in 0..2 {
            let blocks = std::hint::black_box(vec![vec![1u8; 1 << 20]; 100]);
            let peak = resident_pages();
            drop(blocks);
            let has_shrunk = |_| {
                thread::sleep(RETURN_INTERVAL / 10);
                resident_pages() < peak / 2
            };
            assert!((0..200).any(has_shrunk), "{} of {peak} pages stay", resident_pages());
        }
    }
}
