//! The commands that loop over data. Each has its own file.

pub mod export;
pub mod get;
pub mod import;
pub mod scan;
pub mod watch;
