//! Searches on real clusters. `limits` has those on nodes with little memory.

pub mod apps;
pub mod busy;
pub(super) mod indexer;
pub(super) mod kvrocks;
pub(super) mod requests;
pub mod vectors;
pub mod writes;
