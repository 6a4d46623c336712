//! After each turn, the entries, history, waiting requests and snapshots of a node are within
//! their shares of the memory.

use super::Violation;
use flotilla_node::MemoryBudget;
use flotilla_protocol::stats::NodeStats;

pub const PROPERTY: &str = "memory";

/// A queue may exceed its share by one item of up to `item_bytes`.
pub fn check(stats: &NodeStats, budget: &MemoryBudget, item_bytes: usize) -> Result<(), Violation> {
    let parts = [
        // A follower accepts another one if its entries wait for commits for long.
        ("entries", stats.entry_bytes, budget.entry_bytes() + 2 * item_bytes),
        ("history", stats.history_bytes, budget.history_bytes),
        ("waiting requests", stats.queued_bytes, budget.waiting_bytes + item_bytes),
        // The control group does not wait for other snapshots.
        ("snapshots", stats.snapshot_bytes, budget.link_bytes + 2 * item_bytes),
    ];
    for (part, bytes, limit) in parts {
        if bytes > limit as u64 {
            let detail = format!("a node uses {bytes} bytes for {part}; the limit is {limit}");
            return Err(Violation::new(PROPERTY, detail));
        }
    }
    Ok(())
}
