//! Tests and measurements with real node processes.
//!
//! Most runs combine clients (`workload`) with a fault (`fault`), and then read back every
//! acknowledged write (`check`). Other runs are in `scenario`. `runs.rs` has the table of all runs.
//! To add a fault, write a file in `fault` and a row of that table.
//!
//! The harness uses the binary, its ports and its directories. Tests that need no real processes
//! belong to `crates/sim`, where a run can be repeated exactly.
#![allow(clippy::disallowed_methods, reason = "needs clocks, files and processes")]
#![allow(clippy::disallowed_types, reason = "nothing depends on the order of these maps")]

pub mod balancer;
pub mod cgroup;
pub mod check;
pub mod disks;
pub mod fault;
pub mod fault_run;
pub mod lockstep;
pub mod networks;
pub mod node_client;
pub mod options;
pub mod plot;
pub mod preferred;
pub mod programs;
pub mod progress;
pub mod redis_client;
pub mod report;
pub mod runs;
pub mod scenario;
pub mod servers;
pub mod slow_disk;
pub mod slow_time;
pub mod workload;
