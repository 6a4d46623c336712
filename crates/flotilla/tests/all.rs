//! All tests of the binary. As one program, they link once and run in parallel.
#![expect(clippy::disallowed_methods, reason = "tests of processes need clocks and files")]

mod cli;
mod cluster;
mod redis;
mod releases;
mod serve;

use flotilla_local_cluster::polling::wait_blocking;
use std::ffi::OsString;
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

const WAIT_MAX: Duration = Duration::from_secs(120);

/// The binary of this build, or the one that `END_TO_END_BINARY` names.
fn binary() -> &'static Path {
    static OTHER: LazyLock<Option<OsString>> =
        LazyLock::new(|| std::env::var_os("END_TO_END_BINARY"));
    OTHER.as_ref().map_or(Path::new(env!("CARGO_BIN_EXE_flotilla")), Path::new)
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
