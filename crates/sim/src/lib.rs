//! Runs whole nodes in one thread, with simulated disks, stores, clocks and connections
//! (docs/simulation.md).
//!
//! The seed decides everything: nodes, settings, load, faults and latencies. The same seed gives
//! the same run, so each failure can be repeated.
//!
//! - [`scenario`] selects the settings of a seed, and [`campaign`] runs seeds.
//! - [`world`] has the queue of events. `start_up`, `event_loop` and `threads` run a node, `links`
//!   and [`network`] connect nodes, `clients` sends requests, `injection` injects faults, and
//!   `verdict` ends a run.
//! - [`bank`] has the transactions that `tellers` send.
//! - [`checkers`] has one property per file.
//! - [`moves`] kills nodes during replica moves, and [`fleet`] runs the planner with many modelled
//!   nodes.

pub mod campaign;
pub mod checkers;
pub mod clients;
pub mod coverage;
pub mod families;
mod feeds;
pub mod fleet;
mod injection;
pub mod machine;
pub mod queue;
pub mod scenario;
#[cfg(test)]
mod tests;
pub mod trace;
mod verdict;
pub mod world;
