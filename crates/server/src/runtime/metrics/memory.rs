//! The memory of each part of a node, beside its share of the budget.

use crate::config::CONNECTION_BYTES;
use crate::metrics::{Exposition, Sample};
use crate::runtime::Runtime;
use flotilla_node::NodeStats;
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
    let budget = &runtime.memory;
    let admission = runtime.handle.admission();
    let unread = &runtime.handle.shared().unread;
    let queued: usize = runtime.links().views().iter().map(|view| view.pending_bytes).sum();
    let links = queued + runtime.links().receive_bytes();
    let connections = admission.connections() * CONNECTION_BYTES + unread.buffers.used();
    let store = (runtime.store_memory)();
    let executor = &runtime.executor;
    let subscribers = runtime.handle.subscriber_bytes().load(Relaxed);
    let part = |name, used, share| Part { name, used, share };
    vec![
        part("caches", store.cache_bytes, Some(budget.cache_bytes)),
        part("recent_rows", store.recent_bytes, Some(budget.row_bytes())),
        part("entries", node.entry_bytes, Some(budget.entry_bytes())),
        part("history", node.history_bytes, Some(budget.history_bytes)),
        part("idempotency", node.idempotency_bytes, Some(budget.idempotency_bytes)),
        part("waiting", node.waiting_bytes, Some(budget.waiting_bytes)),
        part("requests", admission.bytes() as u64, Some(budget.request_bytes)),
        part("replies", unread.bytes() as u64, Some(budget.reply_bytes)),
        part("link_queues", links as u64, Some(budget.link_bytes)),
        part("connections", connections as u64, Some(budget.connection_bytes)),
        part("calls", executor.waiting_bytes.load(Relaxed), Some(budget.call_bytes)),
        part("call_rows", executor.cache_bytes.load(Relaxed), Some(budget.call_row_bytes)),
        part("scripts", executor.script_bytes.load(Relaxed), Some(budget.script_state_bytes)),
        part("subscribers", subscribers as u64, Some(budget.subscriber_bytes)),
        part("table_indexes", store.index_bytes, None),
        part("log", runtime.log.memory_bytes.get(), None),
        part("apply_queue", node.unapplied_bytes, None),
        part("snapshots", node.snapshot_bytes, None),
        part("scans", node.scan_bytes, None),
        part("sessions", node.session_bytes, None),
    ]
}
