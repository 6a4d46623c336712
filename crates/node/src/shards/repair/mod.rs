//! Finds damaged and diverged replicas, and decides how they are replaced.

pub(crate) mod damage;
pub(crate) mod divergence;
pub(crate) mod recovery;
pub(crate) mod scrub;
