//! Simulated machines, and the network between them.

pub mod clock;
pub(crate) mod event_loop;
pub mod host;
pub(crate) mod links;
pub mod log_threads;
pub mod network;
pub mod sickness;
pub(crate) mod startup;
pub mod threads;
