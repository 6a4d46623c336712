//! The limits of the executor, from the memory budget.

use flotilla_commands::CallLimits;
use flotilla_executor::Options;
use flotilla_node::MemoryBudget;

/// The executor's shares of the memory budget.
pub fn executor_options(memory: &MemoryBudget, value_bytes_max: usize, seed: u64) -> Options {
    let limits = CallLimits::within(memory.total_bytes, value_bytes_max);
    Options {
        limits: CallLimits { memory_bytes_max: memory.large_call_bytes, ..limits },
        quick_bytes_max: memory.quick_call_bytes,
        fetch_bytes_max: memory.call_fetch_bytes,
        waiting_bytes_max: memory.call_bytes,
        cache_bytes_max: memory.call_row_bytes,
        scripts_bytes_max: memory.script_state_bytes / 2,
        seed,
    }
}
