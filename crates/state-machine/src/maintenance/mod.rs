//! Works on all rows of a replica: loads, installs, verifies, recovers and deletes them.

pub mod check;
pub mod generation;
pub(crate) mod load;
pub(crate) mod recovery;
pub mod scrub;
