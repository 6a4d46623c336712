//! The commands that loop over data. Each has its own file.
//!
//! A release build optimizes this crate, but not the crate `flotilla`. An async or generic function
//! is compiled with its caller, so the `run` of each command here is neither.

pub mod export;
pub mod get;
pub mod import;
pub mod scan;
pub mod watch;
