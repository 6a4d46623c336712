//! Runs the node: its loop, its threads, and the queues between them.

pub mod admission;
pub(crate) mod driver;
pub mod handle;
pub(crate) mod job_queue;
pub(crate) mod mailbox;
pub(crate) mod metrics;
mod queries;
pub(crate) mod threads;
pub(crate) mod tickets;
pub(crate) mod unread_replies;
