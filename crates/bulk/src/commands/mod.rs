//! The commands that loop over data. Each has its own file.
//!
//! A release build optimizes this crate, but not the crate `flotilla`. An async or generic function
//! is compiled with its caller, so the `run` of each command here is neither.

pub mod backup;
pub mod bench;
pub mod check;
pub mod export;
pub mod get;
pub mod import;
pub mod restore;
pub mod scan;
pub mod txn;
pub mod watch;

use crate::CommandError;
use std::pin::Pin;
use std::process::ExitCode;

/// Runs a command on this thread. The box keeps the runtime's code in this crate.
pub fn block_on(
    command: Pin<Box<dyn Future<Output = Result<ExitCode, CommandError>> + '_>>,
) -> Result<ExitCode, CommandError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    tokio::task::LocalSet::new().block_on(&runtime, command)
}
