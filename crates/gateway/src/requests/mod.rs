//! One function for each operation of a node. Only these functions know which reply belongs to
//! which request.
//!
//! | Module | Operations on |
//! |---|---|
//! | `keys` | keys, which the node follows to their shards |
//! | `shard` | one shard, which refuses slots that have moved |
//! | `cluster` | all nodes, or the control group |

mod cluster;
mod keys;
mod shard;

pub use cluster::*;
pub use keys::*;
pub use shard::*;
