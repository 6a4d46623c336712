//! Runs whole nodes in one thread, with simulated disks, stores, clocks and connections (docs/simulation.md).
//!
//! The seed decides everything: nodes, settings, load, faults and latencies. The same seed gives the same run, so each failure can be
//! repeated.
//!
//! - [`scenario`] selects the settings of a seed, and [`campaign`] runs seeds.
//! - [`world`] has the queue of events. `start_up`, `event_loop` and `threads` run a node, `links` and [`network`] connect nodes, `clients`
//!   sends requests, `injection` injects faults, and `verdict` ends a run.
//! - [`bank`] has the transactions that `tellers` send.
//! - [`checkers`] has one property per file.
//! - [`moves`] kills nodes during replica moves, and [`fleet`] runs the planner with many modelled nodes.

pub mod bank;
pub mod campaign;
pub mod checkers;
mod clients;
pub mod clock;
pub mod coverage;
mod event_loop;
mod feeds;
pub mod fleet;
pub mod history;
pub mod host;
mod injection;
mod keys;
mod links;
pub mod move_kill;
pub mod moves;
pub mod network;
pub mod queue;
mod scans;
pub mod scenario;
mod splits;
mod stale;
mod start_up;
mod tellers;
#[cfg(test)]
mod tests;
mod threads;
pub mod trace;
mod verdict;
pub mod workload;
pub mod world;
