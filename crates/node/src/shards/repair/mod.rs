//! Finds damaged and diverged replicas, and replaces them.

pub(crate) mod damage;
pub(crate) mod divergence;
pub(crate) mod recovery;
pub(crate) mod scrub;
