//! All tests of the binary. As one program, they link once and run in parallel.
#![expect(clippy::disallowed_methods, reason = "tests of processes need clocks and files")]

mod cli;
mod redis;
mod releases;
mod serve;

use std::time::Duration;

const WAIT_MAX: Duration = Duration::from_secs(120);
