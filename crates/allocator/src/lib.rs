//! The global allocator of each program that links this crate. Only the binary `flotilla` does.
//!
//! Every allocation calls functions that are compiled with the `#[global_allocator]`. So it is in
//! this optimized crate, and not in the command line.
#![expect(unsafe_code, reason = "allocators and the kernel have no safe interface for this")]
#![expect(clippy::disallowed_methods, reason = "a timer thread returns freed pages")]

#[cfg(test)]
mod tests;

use flotilla_types::ByteSize;
use libc::{c_long, c_ulong};
use mimalloc::{MiMalloc, sys};
use std::time::Duration;
use std::{io, thread};

/// From this budget on, the reserve covers the allocator's defaults.
const LARGE_BUDGET_BYTES: u64 = 1 << 30;
const PURGE_DELAY_MS: c_long = 10;
const PURGE_KIB_MIN: c_long = 64;
const NEVER: c_long = -1;
const RETURN_INTERVAL: Duration = Duration::from_secs(1);

#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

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
/// Otherwise, mimalloc keeps freed pages for a second, and asks for huge pages. Both save CPU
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
        sys::mi_option_set_default(sys::mi_option_purge_delay, PURGE_DELAY_MS);
        sys::mi_option_set_default(sys::mi_option_page_reclaim_on_free, NEVER);
        sys::mi_option_set_default(sys::mi_option_page_full_retain, 0);
        libc::prctl(libc::PR_SET_THP_DISABLE, c_ulong::from(true), unused, unused, unused);
    }
}

/// Starts a thread that returns freed pages to the kernel. Call [`adapt_to`] first.
///
/// mimalloc does that only while other pages are freed. So after a burst, an idle node would
/// keep them.
pub fn keep_returning_pages() -> io::Result<()> {
    let run = || {
        loop {
            thread::sleep(RETURN_INTERVAL);
            return_pages();
        }
    };
    thread::Builder::new().name("allocator".to_owned()).spawn(run).map(drop)
}

fn return_pages() {
    // SAFETY: any thread may call it at any time.
    unsafe { sys::mi_arenas_purge() };
}
