//! The commands that loop over data, such as `import`, `backup` and `bench`, and what they share
//! with the other commands: [`Target`], [`CommandError`] and [`output`].
#![allow(clippy::disallowed_methods, reason = "this crate uses clocks, files and processes")]

pub mod chaos_clients;
mod clock;
pub mod collection;
pub mod commands;
mod error;
pub mod failover;
pub mod import;
pub mod input;
pub mod item;
pub mod load;
pub mod output;
pub mod part;
pub mod process_cpu;
pub mod redis_source;
pub mod resume;
pub mod scan;
mod store;
mod target;

pub use error::CommandError;
pub use target::{Database, Target, key_path};
