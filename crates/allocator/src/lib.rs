//! The global allocator of each program that links this crate. Only the binary `flotilla` does.
//!
//! Every allocation calls functions that are compiled with the `#[global_allocator]`. So it is in
//! this optimized crate, and not in the command line.
#![expect(unsafe_code, reason = "neither mimalloc nor the kernel has a safe interface for this")]

use flotilla_types::ByteSize;
use libc::{c_int, c_long, c_ulong};

/// From this budget on, the reserve covers the allocator's defaults.
const LARGE_BUDGET_BYTES: u64 = 1 << 30;
/// `mi_option_purge_delay`, which the bindings do not name.
const PURGE_DELAY: c_int = 15;
const PURGE_DELAY_MS: c_long = 10;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

unsafe extern "C" {
    fn mi_option_set_default(option: c_int, value: c_long);
}

/// Makes the allocator return freed memory soon if the budget is small.
///
/// By default, mimalloc keeps freed pages for a second, and asks for huge pages. Both save CPU
/// time, but can together need more memory than a small node has.
pub fn adapt_to(budget: ByteSize) {
    if budget.0 >= LARGE_BUDGET_BYTES {
        return;
    }
    let unused: c_ulong = 0;
    // SAFETY: both calls take only numbers, and no other thread allocates yet.
    unsafe {
        mi_option_set_default(PURGE_DELAY, PURGE_DELAY_MS);
        libc::prctl(libc::PR_SET_THP_DISABLE, c_ulong::from(true), unused, unused, unused);
    }
}
