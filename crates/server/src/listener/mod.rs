//! What the HTTP and Redis listeners share.

pub mod access;
pub(crate) mod audit;
pub mod bind;
pub(crate) mod node;
pub(crate) mod options;
pub(crate) mod socket_options;
