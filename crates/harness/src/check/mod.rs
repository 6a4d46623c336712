//! Checks of a cluster under test.

pub mod history;
pub mod jobs;
pub mod resources;
pub mod values;
