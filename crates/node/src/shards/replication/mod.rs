//! The path of an entry: from Raft to the log, to the followers and to the store.

pub(crate) mod apply_queue;
pub(crate) mod catch_up;
pub(crate) mod checkpoints;
pub(crate) mod disk;
pub(crate) mod fast_followers;
pub(crate) mod log_queue;
pub(crate) mod log_reads;
pub(crate) mod raft;
pub(crate) mod store_state;
pub(crate) mod write_batch;
