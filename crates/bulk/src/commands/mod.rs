//! The commands that loop over data. Each has its own file.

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
