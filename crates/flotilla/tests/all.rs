//! All tests of the binary. As one program, they link once and run in parallel.
#![expect(clippy::disallowed_methods, reason = "tests of processes need clocks and files")]

mod cli;
mod cluster;
mod redis;
mod releases;
mod serve;

use flotilla_local_cluster::polling::wait_blocking;
use std::path::Path;
use std::time::Duration;

const WAIT_MAX: Duration = Duration::from_secs(120);

fn binary() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_flotilla"))
}

fn block_on<F: Future>(future: F) -> F::Output {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime")
        .block_on(future)
}

/// Polls until `probe` returns a value.
#[track_caller]
fn wait_for<T>(goal: &str, probe: impl FnMut() -> Option<T>) -> T {
    wait_blocking(goal, WAIT_MAX, probe).expect("no timeout")
}
