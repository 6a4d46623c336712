//! Checks of a cluster under test.

pub mod bullmq;
pub mod history;
pub mod jobs;
pub mod ledger;
pub mod lost_jobs;
pub mod resources;
pub mod values;
