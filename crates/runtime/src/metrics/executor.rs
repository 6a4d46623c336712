//! The metrics of the executor, and of the reservations that leaders on this node grant.

use flotilla_executor::Stats;
use flotilla_host::metrics::{Exposition, Sample};
use flotilla_protocol::stats::NodeStats;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

pub(super) fn write(exposition: &mut Exposition, stats: &Stats, node: &NodeStats) {
    let counter = |name, help, count: &AtomicU64| Sample::counter(name, help, count.load(Relaxed));
    exposition.samples([
        counter("flotilla_calls_total", "Calls that this node's executor accepted.", &stats.calls),
        counter("flotilla_scripts_total", "Accepted calls with a script.", &stats.scripts),
        counter("flotilla_call_runs_total", "Runs of calls, including repeated ones.", &stats.runs),
        counter(
            "flotilla_call_slow_runs_total",
            "Runs on the thread for slow calls.",
            &stats.slow_runs,
        ),
        counter("flotilla_call_passes_total", "Passes over the waiting calls.", &stats.passes),
        counter("flotilla_call_commits_total", "Commits of groups of calls.", &stats.commits),
        counter("flotilla_call_conflicts_total", "Commits whose checks failed.", &stats.conflicts),
        counter(
            "flotilla_call_fetches_total",
            "Fetches of rows from their leaders.",
            &stats.fetches,
        ),
        counter(
            "flotilla_call_reservations_total",
            "Reservations that the executor requested.",
            &stats.reservations,
        ),
        counter(
            "flotilla_calls_refused_total",
            "Calls that ended with a limit or a failure.",
            &stats.refusals,
        ),
        counter(
            "flotilla_swept_pages_total",
            "Deleted pages of removed collections.",
            &stats.swept_pages,
        ),
        Sample::gauge(
            "flotilla_calls_waiting",
            "Calls that the executor has not answered yet.",
            stats.waiting_calls.load(Relaxed),
        ),
        Sample::counter(
            "flotilla_reservations_total",
            "Reservations that leaders on this node granted.",
            node.reservations,
        ),
        Sample::counter(
            "flotilla_reservations_expired_total",
            "Reservations that ended because their time ran out.",
            node.reservations_expired,
        ),
        Sample::counter(
            "flotilla_search_holds_total",
            "Times that a leader on this node held back writers for searches.",
            node.search_holds,
        ),
        Sample::counter(
            "flotilla_search_hold_microseconds_total",
            "The time of these holds, summed over the shards.",
            node.search_hold_micros,
        ),
        Sample::counter(
            "flotilla_search_rows_read_total",
            "Keys and index rows that searches have read on this node.",
            node.search_rows_read,
        ),
    ]);
}
