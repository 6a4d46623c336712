use super::*;
use std::hint::black_box;
use std::sync::{Barrier, Mutex, MutexGuard, Once, PoisonError};

const MIB: usize = 1 << 20;
const SMALL_BUDGET: ByteSize = ByteSize(96 << 20);

/// The tests measure the whole process, so only one may run at a time.
fn small_node() -> MutexGuard<'static, ()> {
    static ADAPTED: Once = Once::new();
    static PROCESS: Mutex<()> = Mutex::new(());
    let process = PROCESS.lock().unwrap_or_else(PoisonError::into_inner);
    ADAPTED.call_once(|| {
        set_defaults();
        adapt_to(SMALL_BUDGET);
    });
    return_pages();
    process
}

fn resident_bytes() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    line.split_whitespace().next().unwrap().parse::<usize>().unwrap() << 10
}

fn blocks(block_bytes: usize, total_bytes: usize) -> Vec<Vec<u8>> {
    black_box(vec![vec![1; block_bytes]; total_bytes / block_bytes])
}

#[test]
#[cfg(target_env = "gnu")]
fn threads_share_the_memory_of_freed_large_blocks() {
    const THREADS: usize = 16;
    let _process = small_node();
    let before = resident_bytes();
    let turn = Mutex::new(());
    let barrier = Barrier::new(THREADS + 1);
    let keep_one_block_of_each_size = || {
        let own_turn = turn.lock().unwrap();
        let sizes_kib = [12, 14, 16, 20, 24, 28, 32, 40, 48, 56, 64];
        let kept = sizes_kib.map(|kib| blocks(kib << 10, 400 << 10).swap_remove(0));
        drop(own_turn);
        barrier.wait();
        barrier.wait();
        drop(kept);
    };
    let grown_mib = thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(keep_one_block_of_each_size);
        }
        barrier.wait();
        let grown_mib = resident_bytes().saturating_sub(before) / MIB;
        barrier.wait();
        grown_mib
    });
    assert!(grown_mib < 16, "blocks of less than 6 MiB need {grown_mib} MiB");
}

#[test]
fn freed_pages_between_used_ones_return() {
    let _process = small_node();
    let idle = || Usage { resident_bytes: None, cpu_time: Duration::ZERO };
    keep_returning_pages(SMALL_BUDGET, idle).unwrap();
    for block_bytes in [1 << 10, 64 << 10] {
        let before = resident_bytes();
        let all = blocks(block_bytes, 64 * MIB);
        let kept: Vec<Vec<u8>> = all.into_iter().step_by(MIB / block_bytes).collect();
        let grown_mib = || resident_bytes().saturating_sub(before) / MIB;
        let has_shrunk = (0..200).any(|_| {
            thread::sleep(RETURN_INTERVAL / 10);
            grown_mib() < 24
        });
        assert!(has_shrunk, "{} blocks of {block_bytes} need {} MiB", kept.len(), grown_mib());
    }
}

#[test]
fn only_a_busy_node_below_half_of_a_large_budget_keeps_its_pages() {
    let keeps = |budget_mib: u64, resident_mib: Option<u64>, cpu_ms| {
        let resident_bytes = resident_mib.map(|mib| mib << 20);
        let before = Usage { resident_bytes, cpu_time: Duration::from_secs(60) };
        let now = Usage { cpu_time: before.cpu_time + Duration::from_millis(cpu_ms), ..before };
        keeps_pages(ByteSize(budget_mib << 20), before, now)
    };
    assert!(keeps(1024, Some(512), 100));
    assert!(!keeps(1024, Some(513), 100));
    assert!(!keeps(1024, Some(512), 99));
    assert!(!keeps(1024, None, 100));
    assert!(!keeps(1023, Some(1), 100));
}

#[test]
fn block_keeps_its_bytes_in_either_allocator() {
    const LIMIT: usize = SMALL_BLOCK_BYTES_MAX;
    let _process = small_node();
    let sizes = [8, LIMIT, LIMIT + 1, 3 * MIB];
    // The first allocator stands for the time before `adapt_to`.
    for allocator in [&MiMalloc as &dyn GlobalAlloc, &ALLOCATOR] {
        for (old, new) in sizes.into_iter().flat_map(|old| sizes.map(|new| (old, new))) {
            let layout = |bytes| Layout::from_size_align(bytes, 64).unwrap();
            // SAFETY: each call gets the current block with its layout.
            unsafe {
                let block = allocator.alloc_zeroed(layout(old));
                let last = old.min(new) - 1;
                block.add(last).write(7);
                let block = ALLOCATOR.realloc(block, layout(old), new);
                assert_eq!([*block, *block.add(last)], [0, 7], "from {old} to {new}");
                assert_eq!(block.addr() % 64, 0);
                assert_eq!(sys::mi_any_heap_contains(block.cast()), !belongs_in_system(new));
                ALLOCATOR.dealloc(block, layout(new));
            }
        }
    }
}
