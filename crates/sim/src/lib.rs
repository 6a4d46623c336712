//! Runs whole nodes in one thread, with simulated disks, stores, clocks and connections
//! (docs/internals/simulation.md).
//!
//! The seed decides everything: nodes, settings, load, faults and latencies. The same seed gives
//! the same run, so each failure can be repeated.
//!
//! - [`scenario`] selects the settings of a seed, and [`campaign`] runs seeds.
//! - [`world`] has the queue of events. `injection` injects faults, and `verdict` ends a run.
//! - [`machine`] runs and connects the nodes. [`clients`], `feeds` and `calls` send requests.
//!   `reactor` runs the futures of the last two.
//! - [`checkers`] has one property per file.
//! - [`families`] concentrate on one feature, and [`fleet`] runs the planner with many modelled
//!   nodes.

pub mod calls;
pub mod campaign;
pub mod checkers;
pub mod clients;
pub mod coverage;
pub mod families;
pub mod feeds;
pub mod fleet;
pub mod injection;
mod lost_writes;
pub mod machine;
pub mod queue;
mod reactor;
pub mod scenario;
pub mod trace;
pub mod traffic;
pub mod verdict;
pub mod world;
