//! Searches on real clusters. `limits::searches` has those that are large.

pub mod apps;
pub mod busy;
