//! All decisions of one node. [`Event`]s go in, [`Effects`] come out, and time is an argument. This
//! crate has no clock, socket, thread or file. `flotilla-server` runs one node for real,
//! `flotilla-sim` runs many of them under one seed. Only [`turn::QuickRead`] reads the store
//! directly.
//!
//! | Module | Content |
//! |---|---|
//! | [`node`], `turn` | passes events to the parts, and runs the steps of a turn |
//! | `router` | sends each request to the leader of its shard, and merges scans |
//! | `coordinator` | runs transactions over several shards |
//! | `shards` | the replicas on this node: writes, reads, snapshots, members, damage |
//! | [`cluster`] | reports, planning, joins, operator requests, recovery |
//! | `peers` | connections, addresses and health of the other nodes |
//! | `time` | the time of the node and of its shards, from the clocks of a majority |
//! | [`store_worker`] | runs `flotilla-state-machine` on the apply thread |
//! | [`cluster_health`] | how many nodes the cluster can lose, and what is wrong |
//! | [`config`], [`memory`] | the limits of one process, and the division of its memory |
//! | [`boot`] | start-up, and whether log and store match |

pub mod boot;
pub mod cluster;
pub mod cluster_health;
pub mod config;
mod coordinator;
#[cfg(test)]
mod fixtures;
pub mod fuzzing;
mod log_worker;
pub mod memory;
pub mod node;
mod peers;
pub mod router;
mod shards;
pub mod store_worker;
mod time;
pub mod turn;

pub use boot::check::StartError;
pub use config::{IndexTuning, NodeConfig};
pub use log_worker::AppendedJobs;
pub use memory::{MemoryBudget, MemorySettings};
pub use node::Node;
pub use shards::group_view::GroupView;
pub use store_worker::{
    CachedRows, LocalRows, LocalShard, RowLookup, RowSource, StoreWorker, StoredStates, run_range,
    run_read,
};
pub use turn::effect::{Effects, QuestionJob, ReadJob, ReplyTo, StoreJob};
pub use turn::event::{Event, Now, ReplyId, StoreEvent};

pub use shards::databases::room::DiskUse;
