//! The memory of each part of a node, beside its share of the budget.

use crate::Runtime;
use flotilla_host::metrics::{Exposition, Sample};
use flotilla_node::memory::CONNECTION_BYTES;
use flotilla_protocol::stats::NodeStats;
use std::sync::atomic::Ordering::Relaxed;

struct Part {
    name: &'static str,
    used: u64,
    /// `None` if it is covered by the reserve, or by the share of another part.
    share: Option<usize>,
}

pub(super) fn write(exposition: &mut Exposition, node: &NodeStats, runtime: &Runtime) {
    let parts = parts(node, runtime);
    for part in &parts {
        let help = "Memory used by a part of the node. Parts may share memory.";
        let sample = Sample::gauge("flotilla_memory_bytes", help, part.used);
        exposition.sample(&Sample { labels: &[("part", part.name)], ..sample });
    }
    for part in &parts {
        let Some(share) = part.share else { continue };
        let help = "Share of a part in the memory budget.";
        let sample = Sample::gauge("flotilla_memory_share_bytes", help, share as u64);
        exposition.sample(&Sample { labels: &[("part", part.name)], ..sample });
    }
    exposition.samples([
        Sample::gauge(
            "flotilla_memory_budget_bytes",
            "Memory that the node divides among its parts.",
            runtime.memory.total_bytes as u64,
        ),
        Sample::gauge(
            "flotilla_store_cache_max_bytes",
            "Limit of the store's cache.",
            runtime.memory.cache_bytes as u64,
        ),
    ]);
}

fn parts(node: &NodeStats, runtime: &Runtime) -> Vec<Part> {
    let mut parts =
        Vec::from(own_counts(node, runtime).map(|(name, used)| Part { name, used, share: None }));
    let pools = runtime.handle.pools();
    for declared in runtime.memory.parts() {
        let part = parts.iter_mut().find(|part| part.name == declared.name);
        let part = part.expect("each part has a count");
        let ids = declared.pools.iter().filter_map(|pool| pool.id);
        part.used += ids.map(|id| pools[id].used() as u64).sum::<u64>();
        part.share = Some(declared.share_bytes);
    }
    parts
}

/// The memory of each part outside of the shared pools.
fn own_counts(node: &NodeStats, runtime: &Runtime) -> [(&'static str, u64); 20] {
    let queued: usize = runtime.links().views().iter().map(|view| view.pending_bytes).sum();
    let links = queued + runtime.links().receive_bytes();
    let connections = runtime.handle.admission().connections() * CONNECTION_BYTES;
    let store = (runtime.store_memory)();
    let executor = &runtime.handle.shared().executor;
    [
        ("caches", store.cache_bytes),
        ("recent_rows", store.recent_bytes),
        ("entries", node.entry_bytes),
        ("history", node.history_bytes),
        ("idempotency", node.idempotency_bytes),
        ("waiting", node.waiting_bytes),
        ("requests", 0),
        ("replies", 0),
        ("link_queues", links as u64),
        ("connections", connections as u64),
        ("calls", executor.waiting_bytes.load(Relaxed)),
        ("call_rows", executor.cache_bytes.load(Relaxed)),
        ("scripts", executor.script_bytes.load(Relaxed)),
        ("subscribers", 0),
        ("table_indexes", store.index_bytes),
        ("log", runtime.log.memory_bytes.get()),
        ("apply_queue", node.unapplied_bytes),
        ("snapshots", node.snapshot_bytes),
        ("scans", node.scan_bytes),
        ("sessions", node.session_bytes),
    ]
}
