use super::*;
use std::hint::black_box;
use std::sync::{Mutex, MutexGuard, Once, PoisonError};

const MIB: usize = 1 << 20;

/// The tests measure the whole process, so only one may run at a time.
fn small_node() -> MutexGuard<'static, ()> {
    static ADAPTED: Once = Once::new();
    static PROCESS: Mutex<()> = Mutex::new(());
    let process = PROCESS.lock().unwrap_or_else(PoisonError::into_inner);
    ADAPTED.call_once(|| {
        set_defaults();
        adapt_to(ByteSize(96 << 20));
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
fn freed_pages_between_used_ones_return() {
    let _process = small_node();
    keep_returning_pages().unwrap();
    for block_bytes in [1 << 10, 8 << 10] {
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
