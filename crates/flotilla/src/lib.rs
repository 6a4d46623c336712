//! Parts of the command line that the fault tests also use. They know a cluster only by its HTTP
//! API.
#![allow(clippy::disallowed_methods, reason = "this crate uses clocks, files and processes")]

pub mod collection;
pub mod import;
pub mod input;
pub mod item;
pub mod load;
pub mod output;
pub mod part;
pub mod process_cpu;
pub mod redis_source;
pub mod scan;
