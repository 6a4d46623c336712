//! Runs that concentrate on one feature.

pub mod compact;
pub(crate) mod keys;
pub mod move_kill;
pub mod moves;
pub mod networks;
pub(crate) mod preference;
pub(crate) mod splits;
pub(crate) mod unsure;
pub(crate) mod upgrade;
