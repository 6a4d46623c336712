//! The global allocator of each program that links this crate. Only the binary `flotilla` does.
//!
//! Every allocation calls functions that are compiled with the `#[global_allocator]`. So it is in
//! this crate, which the tests optimize too, and not in the command line.
//!
//! mimalloc is fast because each thread has its own pages for each size of block. Above 10 KiB,
//! such a page has 512 KiB, and stays resident until its last block is freed. With values of many
//! sizes, that wastes up to 6 MiB for each thread: on a small node, more than the node itself uses.
//! So with a small budget, these blocks come from the C library, where all threads and sizes share
//! one heap.
#![expect(unsafe_code, reason = "allocators and the kernel have no safe interface for this")]
#![expect(clippy::disallowed_methods, reason = "a timer thread returns freed pages")]

#[cfg(test)]
mod tests;

use flotilla_types::ByteSize;
use libc::{c_long, c_ulong};
use mimalloc::{MiMalloc, sys};
use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use std::{io, ptr, thread};

/// From this budget on, the reserve covers the allocator's defaults.
const LARGE_BUDGET_BYTES: u64 = 1 << 30;
/// mimalloc keeps blocks up to this size in pages of 64 KiB.
const SMALL_BLOCK_BYTES_MAX: usize = 10 << 10;
const PURGE_DELAY_MS: c_long = 10;
/// With a large budget, mimalloc itself returns pages this seldom.
const LARGE_PURGE_DELAY_MS: c_long = 60_000;
const PURGE_KIB_MIN: c_long = 64;
const NEVER: c_long = -1;
const RETURN_INTERVAL: Duration = Duration::from_secs(1);
/// A process that uses less CPU time in each [`RETURN_INTERVAL`] is idle.
const BUSY_CPU_TIME_MIN: Duration = Duration::from_millis(100);

/// Whether new large blocks come from the C library. It is never cleared.
static USES_SYSTEM: AtomicBool = AtomicBool::new(false);

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

struct Allocator;

/// What the process uses.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    /// `None` if it is unknown.
    pub resident_bytes: Option<u64>,
    /// Since its start.
    pub cpu_time: Duration,
}

#[inline(always)]
fn belongs_in_system(bytes: usize) -> bool {
    bytes > SMALL_BLOCK_BYTES_MAX && USES_SYSTEM.load(Relaxed)
}

/// A large block can be older than the call of [`adapt_to`].
#[inline(always)]
fn is_in_system(block: *mut u8, bytes: usize) -> bool {
    // SAFETY: it accepts any address, and does not read the block.
    belongs_in_system(bytes) && !unsafe { sys::mi_any_heap_contains(block.cast()) }
}

// SAFETY: each block returns to the allocator that it came from.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let uses_system = belongs_in_system(layout.size());
        // SAFETY: the caller gives the guarantees that both need.
        unsafe { if uses_system { System.alloc(layout) } else { MiMalloc.alloc(layout) } }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        let uses_system = belongs_in_system(layout.size());
        // SAFETY: as above.
        unsafe {
            if uses_system { System.alloc_zeroed(layout) } else { MiMalloc.alloc_zeroed(layout) }
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let uses_system = is_in_system(block, layout.size());
        // SAFETY: as above.
        unsafe {
            if uses_system {
                System.dealloc(block, layout)
            } else {
                MiMalloc.dealloc(block, layout)
            }
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        // SAFETY: as above.
        unsafe {
            match (is_in_system(block, layout.size()), belongs_in_system(bytes)) {
                (false, false) => MiMalloc.realloc(block, layout, bytes),
                (true, true) => System.realloc(block, layout, bytes),
                _ => move_block(block, layout, bytes),
            }
        }
    }
}

/// Resizes a block by moving it to the other allocator.
///
/// # Safety
/// As for [`GlobalAlloc::realloc`].
#[cold]
unsafe fn move_block(block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
    // SAFETY: the caller guarantees a valid block and size. Both blocks have the copied bytes.
    unsafe {
        let moved = ALLOCATOR.alloc(Layout::from_size_align_unchecked(bytes, layout.align()));
        if !moved.is_null() {
            ptr::copy_nonoverlapping(block, moved, layout.size().min(bytes));
            ALLOCATOR.dealloc(block, layout);
        }
        moved
    }
}

/// Lets mimalloc return all pages that have been free for a second. Call this before any thread
/// starts.
///
/// By default, it waits four seconds. If the machine has huge pages, it also keeps all free ranges
/// below 2 MiB, even in a process that does not use huge pages.
pub fn set_defaults() {
    // SAFETY: these calls take only numbers, and no other thread allocates yet.
    unsafe {
        sys::mi_option_set_default(sys::mi_option_arena_purge_mult, 1);
        sys::mi_option_set_default(sys::mi_option_arena_purge_min_size, PURGE_KIB_MIN);
    }
}

/// Makes the allocator keep little freed memory if the budget is small.
///
/// Otherwise, mimalloc leaves freed pages to [`keep_returning_pages`], and asks for huge pages.
/// Both save CPU time, but can together need more memory than a small node has.
///
/// It also lets a thread own pages that were full. If other threads free their blocks, as with the
/// rows of a large call, those pages stay unused for as long as their owner is idle.
pub fn adapt_to(budget: ByteSize) {
    if budget.0 >= LARGE_BUDGET_BYTES {
        // SAFETY: this call takes only numbers, and no other thread allocates yet.
        unsafe { sys::mi_option_set_default(sys::mi_option_purge_delay, LARGE_PURGE_DELAY_MS) };
        return;
    }
    let unused: c_ulong = 0;
    // SAFETY: these calls take only numbers, and no other thread allocates yet.
    unsafe {
        sys::mi_option_set_default(sys::mi_option_purge_delay, PURGE_DELAY_MS);
        sys::mi_option_set_default(sys::mi_option_page_reclaim_on_free, NEVER);
        sys::mi_option_set_default(sys::mi_option_page_full_retain, 0);
        libc::prctl(libc::PR_SET_THP_DISABLE, c_ulong::from(true), unused, unused, unused);
    }
    #[cfg(target_env = "gnu")]
    use_system_for_large_blocks();
}

#[cfg(target_env = "gnu")]
fn use_system_for_large_blocks() {
    /// A larger block gets its own mapping, so that it leaves no hole in the heap.
    const HEAP_BLOCK_BYTES_MAX: libc::c_int = 2 << 20;
    // SAFETY: these calls take only numbers.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
        libc::mallopt(libc::M_MMAP_THRESHOLD, HEAP_BLOCK_BYTES_MAX);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 2 * HEAP_BLOCK_BYTES_MAX);
    }
    USES_SYSTEM.store(true, Relaxed);
}

/// Starts a thread that returns freed pages to the kernel. Call [`adapt_to`] first.
///
/// mimalloc does that only while other pages are freed, and the C library only at the end of its
/// heap. So after a burst, an idle node would keep them.
pub fn keep_returning_pages(budget: ByteSize, measure: fn() -> Usage) -> io::Result<()> {
    let run = move || {
        let mut before = measure();
        loop {
            thread::sleep(RETURN_INTERVAL);
            let now = measure();
            if !keeps_pages(budget, before, now) {
                return_pages();
            }
            before = now;
        }
    };
    thread::Builder::new().name("allocator".to_owned()).spawn(run).map(drop)
}

/// A busy node soon needs its freed pages again, and the kernel would have to clear each of them.
fn keeps_pages(budget: ByteSize, before: Usage, now: Usage) -> bool {
    let is_busy = now.cpu_time.saturating_sub(before.cpu_time) >= BUSY_CPU_TIME_MIN;
    let has_room = now.resident_bytes.is_some_and(|bytes| bytes <= budget.0 / 2);
    budget.0 >= LARGE_BUDGET_BYTES && is_busy && has_room
}

fn return_pages() {
    // SAFETY: any thread may call both at any time.
    unsafe {
        sys::mi_arenas_purge();
        #[cfg(target_env = "gnu")]
        libc::malloc_trim(0);
    }
}
