//! Finds damaged, diverged and unsure replicas, and decides how they are repaired.

pub(crate) mod damage;
pub(crate) mod divergence;
pub(crate) mod first_growth;
pub(crate) mod recovery;
pub(crate) mod scrub;
pub(crate) mod unsure;
