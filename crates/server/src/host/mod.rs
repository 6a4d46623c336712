//! What a node needs from its machine: clocks, files, limits and signals.

pub mod async_thread;
pub mod clock;
pub mod data_dir;
pub(crate) mod disk_space;
pub(crate) mod file_limit;
pub(crate) mod memory;
pub mod output;
pub(crate) mod priority;
pub mod process;
pub(crate) mod random;
pub(crate) mod route;
pub mod signals;
pub(crate) mod superseded;
pub(crate) mod systemd;
