//! The metrics of a node.
//!
//! The number of time series does not grow with load: the label `peer` has one value per member.
//! There are no metrics per shard, which would be too many series. `/v1/cluster` shows shards.

mod archives;
mod executor;
mod memory;
mod probes;

use crate::Runtime;
use crate::driver::DriverStats;
use crate::threads::{LogNumbers, ReadPools, StoreNumbers};
use flotilla_control::Rule;
use flotilla_gateway::Admission;
use flotilla_host::metrics::{Exposition, MetricKind, MetricValue, Sample, process};
use flotilla_network::peer::LinkStats;
use flotilla_protocol::request::Formats;
use flotilla_protocol::stats::NodeStats;
use std::time::Duration;

/// Name, help and value of a metric per peer.
type LinkCount = (&'static str, &'static str, fn(&LinkStats) -> u64);

pub(crate) fn write_node_metrics(runtime: &Runtime, exposition: &mut Exposition) {
    let node = runtime.handle.with_node(|node| *node.stats());
    let driver = runtime.stats();
    exposition.sample(&Sample {
        name: "flotilla_build_info",
        help: "Always 1. The labels contain the version and the highest supported format.",
        kind: MetricKind::Gauge,
        labels: &[
            ("version", env!("CARGO_PKG_VERSION")),
            ("format", &Formats::SUPPORTED.max.to_string()),
        ],
        value: MetricValue::Count(1),
    });
    let clock = runtime.handle.clock().now().wall.0 as f64 / 1_000.0;
    exposition.sample(&Sample::measure(
        "flotilla_clock_seconds",
        "Wall clock of the machine, in Unix time.",
        clock,
    ));
    exposition.samples([
        Sample::measure(
            "flotilla_time_ahead_seconds",
            "How far the time that this node uses is ahead of its wall clock.",
            Duration::from_millis(node.time_ahead_ms).as_secs_f64(),
        ),
        Sample::measure(
            "flotilla_shard_clock_ahead_seconds",
            "The most that the clock of a shard led here is ahead of that time.",
            Duration::from_millis(node.shard_clock_ahead_ms).as_secs_f64(),
        ),
    ]);
    if let Some(time) = runtime.certificate.remaining() {
        let (name, help) = (
            "flotilla_certificate_remaining_seconds",
            "Time until the certificate that clients see expires.",
        );
        exposition.sample(&Sample::measure(name, help, time.as_secs_f64()));
    }
    exposition.sample(&Sample::gauge(
        "flotilla_address_claimed",
        "1 if another cluster has looked for a member at this node's address.",
        runtime.links().is_claimed().into(),
    ));
    write_health(exposition, runtime);
    write_migrations(exposition, &node);
    write_requests(exposition, &node, &driver, runtime.handle.admission());
    executor::write(exposition, &runtime.handle.shared().executor, &node);
    write_raft(exposition, &node, runtime.memory.unapplied_bytes as u64);
    write_log(exposition, &node, &runtime.log);
    write_store(exposition, &node, &runtime.store);
    write_read_pools(exposition, &runtime.read_pools);
    write_scrubs(exposition, &node);
    write_links(exposition, runtime);
    probes::write(exposition, runtime);
    runtime.handle.read_control(|control| archives::write(exposition, control));
    write_loop(exposition, &driver);
    memory::write(exposition, &node, runtime);
    write_disk(exposition, runtime);
    process::write(exposition, runtime.since);
}

/// The health from `/v1/cluster`, which only the leader of the control group knows.
fn write_health(exposition: &mut Exposition, runtime: &Runtime) {
    let Some(health) = runtime.handle.with_node(|node| node.view().cluster_health()) else {
        return;
    };
    exposition.samples([
        Sample::gauge(
            "flotilla_cluster_health_level",
            "Health of the cluster: 0 ok, 1 degraded, 2 down. Only on the leader of the control \
             group.",
            health.level as u64,
        ),
        Sample::gauge(
            "flotilla_cluster_can_lose_nodes",
            "Number of nodes that can fail now without downtime. Only on the leader of the \
             control group.",
            health.can_lose_nodes as u64,
        ),
    ]);
}

fn write_migrations(exposition: &mut Exposition, node: &NodeStats) {
    exposition.samples([
        Sample::gauge("flotilla_shards", "Shards of the cluster.", node.shards),
        Sample::counter(
            "flotilla_migrated_bytes_total",
            "Bytes of keys and values that leaders on this node copied from other shards.",
            node.migrated_bytes,
        ),
        Sample::measure(
            "flotilla_migration_wait_seconds",
            "Time for which requests waited in the last migration to a shard that this node led.",
            Duration::from_micros(node.migration_wait_us).as_secs_f64(),
        ),
    ]);
    for (rule, count) in Rule::ALL.into_iter().zip(node.migrations) {
        let sample = Sample::counter(
            "flotilla_migrations_total",
            "Finished splits and merges of the whole cluster.",
            count,
        );
        exposition.sample(&Sample { labels: &[("rule", rule.as_str())], ..sample });
    }
}

fn write_requests(
    exposition: &mut Exposition,
    node: &NodeStats,
    driver: &DriverStats,
    admission: &Admission,
) {
    exposition.samples([
        Sample::counter("flotilla_requests_total", "Client requests received.", node.requests),
        Sample::counter(
            "flotilla_requests_forwarded_total",
            "Requests forwarded to a leader on another node.",
            node.forwarded,
        ),
        Sample::counter(
            "flotilla_requests_for_peers_total",
            "Requests from other nodes answered by this node.",
            node.served_for_peers,
        ),
        Sample::counter(
            "flotilla_requests_refused_total",
            "Requests refused because a limit was reached.",
            node.refused + admission.refused(),
        ),
        Sample::counter(
            "flotilla_transactions_total",
            "Transactions received, including Redis commands with several operations.",
            node.transactions,
        ),
        Sample::counter(
            "flotilla_transaction_retries_total",
            "Attempts of transactions that were aborted and repeated.",
            node.transaction_retries,
        ),
        Sample::counter(
            "flotilla_replies_recovered_total",
            "Writes whose lost reply was fetched from their shard.",
            node.replies_recovered,
        ),
        Sample::counter(
            "flotilla_writes_resent_total",
            "Writes that were sent again because an attempt had no effect.",
            node.writes_resent,
        ),
        Sample::gauge(
            "flotilla_transactions_prepared",
            "Transactions with locks in the shards that this node leads.",
            node.prepared_transactions,
        ),
        Sample::gauge("flotilla_lock_waiters", "Requests that wait for locks.", node.lock_waiters),
        Sample::gauge(
            "flotilla_watch_requests",
            "Requests of watches that wait for the shards led here.",
            node.watch_requests,
        ),
        Sample::gauge(
            "flotilla_watch_history_bytes",
            "Memory of recent changes, for watches and backups.",
            node.history_bytes,
        ),
        Sample::gauge(
            "flotilla_last_backup_timestamp_seconds",
            "Restore point of the last complete backup, or 0.",
            node.last_backup_ms / 1_000,
        ),
        Sample::gauge(
            "flotilla_requests_in_flight",
            "Client requests in progress.",
            admission.requests() as u64,
        ),
        Sample::gauge(
            "flotilla_requests_in_flight_bytes",
            "Memory used by the bodies of client requests.",
            admission.bytes() as u64,
        ),
        Sample::counter(
            "flotilla_read_rounds_total",
            "Leadership confirmations started for reads.",
            node.leadership_checks,
        ),
        Sample::counter(
            "flotilla_reads_total",
            "Reads answered after a leadership confirmation.",
            node.reads,
        ),
        Sample::counter(
            "flotilla_reads_inline_total",
            "Gets and batches of gets that needed no reader thread.",
            driver.reads_inline,
        ),
        Sample::counter(
            "flotilla_reads_handed_over_total",
            "Reads of one key passed to reader threads because the store was slow.",
            driver.reads_handed_over,
        ),
        Sample::counter(
            "flotilla_scan_pages_total",
            "Scan pages requested by clients.",
            node.scans,
        ),
    ]);
}

fn write_raft(exposition: &mut Exposition, node: &NodeStats, unapplied_bytes_max: u64) {
    exposition.samples([
        Sample::gauge("flotilla_replicas", "Replicas on this node.", node.replicas),
        Sample::gauge("flotilla_leaders", "Replicas on this node that are leaders.", node.leaders),
        Sample::gauge(
            "flotilla_damaged_replicas",
            "Damaged replicas on this node that wait for their replacement.",
            node.damaged,
        ),
        Sample::gauge(
            "flotilla_unsure_replicas",
            "Replicas on this node that may have forgotten votes or entries.",
            node.unsure,
        ),
        Sample::gauge(
            "flotilla_leaderless_replicas",
            "Replicas on this node without a known leader.",
            node.leaderless,
        ),
        Sample::gauge(
            "flotilla_raft_term_max",
            "Highest Raft term of a replica on this node.",
            node.term_max,
        ),
        Sample::counter(
            "flotilla_raft_leader_changes_total",
            "Leader changes seen by replicas on this node.",
            node.leader_changes,
        ),
        Sample::counter(
            "flotilla_elections_begun_total",
            "Elections started by replicas on this node.",
            node.elections_begun,
        ),
        Sample::counter(
            "flotilla_elections_won_total",
            "Elections won by replicas on this node.",
            node.elections_won,
        ),
        Sample::counter("flotilla_proposals_total", "Raft entries proposed.", node.proposals),
        Sample::counter(
            "flotilla_mutations_total",
            "Mutations in proposed Raft entries.",
            node.mutations,
        ),
        Sample::counter(
            "flotilla_writes_without_effect_total",
            "Writes that changed nothing, and were answered without a Raft entry.",
            node.writes_without_effect,
        ),
        Sample::counter("flotilla_raft_messages_total", "Raft messages sent.", node.raft_messages),
        Sample::gauge(
            "flotilla_unapplied_entries",
            "Committed entries that are not applied yet, over all replicas.",
            node.unapplied_entries,
        ),
        Sample::gauge(
            "flotilla_unapplied_entries_max",
            "Committed entries that are not applied yet, for the replica that is furthest behind.",
            node.unapplied_entries_max,
        ),
        Sample::gauge(
            "flotilla_unapplied_bytes",
            "Bytes of committed entries that are not applied yet.",
            node.unapplied_bytes,
        ),
        Sample::gauge(
            "flotilla_unapplied_max_bytes",
            "Limit of flotilla_unapplied_bytes, above which writes wait.",
            unapplied_bytes_max,
        ),
        Sample::counter(
            "flotilla_appends_dropped_total",
            "Raft appends dropped because too many bytes waited to be synced or applied.",
            node.appends_dropped,
        ),
        Sample::counter(
            "flotilla_snapshots_sent_total",
            "Snapshots sent completely.",
            node.snapshots_sent,
        ),
        Sample::counter(
            "flotilla_log_read_bytes_total",
            "Entries read from the log on disk for followers that catch up.",
            node.log_read_bytes,
        ),
        Sample::counter(
            "flotilla_snapshots_installed_total",
            "Snapshots installed.",
            node.snapshots_installed,
        ),
    ]);
}

fn write_log(exposition: &mut Exposition, node: &NodeStats, log: &LogNumbers) {
    exposition.histogram(
        "flotilla_log_sync_duration_seconds",
        "Duration of a sync of the Raft log.",
        &[],
        &log.sync_time,
    );
    exposition.samples([
        Sample::measure(
            "flotilla_log_sync_recent_seconds",
            "Average duration of the last syncs of the Raft log.",
            Duration::from_nanos(log.sync_nanos_recent.get()).as_secs_f64(),
        ),
        Sample::counter(
            "flotilla_log_overlapped_syncs_total",
            "Syncs of the Raft log that began while another one was running.",
            log.overlapped_syncs.get(),
        ),
        Sample::counter(
            "flotilla_log_jobs_total",
            "Batches passed to the log thread.",
            node.log_jobs,
        ),
        Sample::gauge(
            "flotilla_log_unsynced_bytes",
            "Bytes of entries that wait to be synced.",
            node.unsynced_bytes,
        ),
        Sample::counter(
            "flotilla_log_batches_total",
            "Batches written to the Raft log.",
            log.batches.get(),
        ),
        Sample::counter(
            "flotilla_log_bytes_total",
            "Bytes written to the Raft log.",
            log.bytes.get(),
        ),
        Sample::counter(
            "flotilla_log_moved_bytes_total",
            "Bytes of entries copied from old to new segments of the Raft log.",
            log.moved_bytes.get(),
        ),
        Sample::gauge(
            "flotilla_log_segments",
            "Segments of the Raft log, without spare ones.",
            log.segments.get(),
        ),
        Sample::gauge(
            "flotilla_log_disk_bytes",
            "Size of the Raft log on disk, without spare segments.",
            log.disk_bytes.get(),
        ),
        Sample::gauge(
            "flotilla_log_live_bytes",
            "Approximate size of the entries in the Raft log that are still needed.",
            log.live_bytes.get(),
        ),
    ]);
}

fn write_read_pools(exposition: &mut Exposition, pools: &ReadPools) {
    exposition.samples([
        Sample::gauge(
            "flotilla_read_threads",
            "Threads for gets, prefetches and scans.",
            pools.threads(),
        ),
        Sample::counter(
            "flotilla_reads_expired_total",
            "Gets and steps of searches whose deadline passed while they waited for a thread.",
            pools.expired_reads(),
        ),
        Sample::counter(
            "flotilla_store_prefetched_rows_total",
            "Rows read ahead for the apply thread.",
            pools.prefetched_rows(),
        ),
    ]);
}

fn write_store(exposition: &mut Exposition, node: &NodeStats, store: &StoreNumbers) {
    exposition.histogram(
        "flotilla_apply_duration_seconds",
        "Duration of applying a batch of entries, including the write to the store.",
        &[],
        &store.apply_time,
    );
    exposition.histogram(
        "flotilla_store_persist_duration_seconds",
        "Duration of a sync of the store.",
        &[],
        &store.persist_time,
    );
    exposition.samples([
        Sample::counter("flotilla_applied_entries_total", "Entries applied.", store.entries.get()),
        Sample::counter(
            "flotilla_store_stalls_total",
            "Jobs of the apply thread that took more than 100 ms.",
            store.stalls.get(),
        ),
        Sample::counter(
            "flotilla_store_compacted_bytes_total",
            "Bytes of rows that compactions wrote, before compression.",
            store.compacted_bytes.get(),
        ),
        Sample {
            name: "flotilla_store_compaction_pause_seconds_total",
            help: "Time that compactions paused for other nodes or for slow syncs.",
            kind: MetricKind::Counter,
            labels: &[],
            value: MetricValue::Real(
                Duration::from_nanos(store.compaction_pause_nanos.get()).as_secs_f64(),
            ),
        },
        Sample::gauge(
            "flotilla_store_compaction_backlog_bytes",
            "Rows that wait for a merge, before compression.",
            store.backlog_bytes.get(),
        ),
        Sample::gauge(
            "flotilla_store_garbage_bytes",
            "Estimated space of replaced and deleted rows, which merges will free.",
            store.garbage_bytes.get(),
        ),
        Sample::gauge(
            "flotilla_store_disk_bytes",
            "Approximate size of the store on disk.",
            store.disk_bytes.get(),
        ),
        Sample::gauge("flotilla_keys", "Keys in the replicas on this node.", node.keys),
        Sample::gauge(
            "flotilla_key_bytes",
            "Bytes of keys and values in the replicas on this node.",
            node.key_bytes,
        ),
    ]);
}

fn write_scrubs(exposition: &mut Exposition, node: &NodeStats) {
    exposition.samples([
        Sample::counter(
            "flotilla_scrubs_begun_total",
            "Scrubs started by leaders on this node.",
            node.scrubs_begun,
        ),
        Sample::counter(
            "flotilla_scrubs_ended_total",
            "Scrubs started by leaders on this node that ended.",
            node.scrubs_ended,
        ),
        Sample::counter(
            "flotilla_scrubs_agreed_total",
            "Scrubs that ended with all replicas equal.",
            node.scrubs_whole,
        ),
        Sample::counter(
            "flotilla_scrub_differing_total",
            "Scrubs started by leaders on this node that found different replicas.",
            node.scrub_differing,
        ),
        Sample::counter(
            "flotilla_scrub_damage_total",
            "Times a scrub found damaged or missing rows in a replica on this node.",
            node.scrub_damage,
        ),
        Sample::counter(
            "flotilla_scrub_read_bytes_total",
            "Bytes read by scrubs on this node.",
            node.scrub_bytes,
        ),
        Sample::gauge(
            "flotilla_scrub_views",
            "Replica views on this node that scrubs read or will read.",
            node.scrub_views,
        ),
    ]);
}

fn write_links(exposition: &mut Exposition, runtime: &Runtime) {
    let links = runtime.links();
    let views = links.views();
    let peers = runtime.handle.with_node(|node| {
        views
            .iter()
            .map(|view| (node.view().name_of(view.node), node.view().is_reachable(view.node)))
            .collect()
    });
    let (names, reachable): (Vec<String>, Vec<bool>) = Vec::into_iter(peers).unzip();
    let counts: [LinkCount; 10] = [
        ("flotilla_link_connects_total", "Connections made to the peer.", |stats| stats.connects),
        ("flotilla_link_sent_bytes_total", "Bytes sent to the peer.", |stats| stats.bytes_sent),
        ("flotilla_link_received_bytes_total", "Bytes received from the peer.", |stats| {
            stats.bytes_received
        }),
        ("flotilla_link_frames_sent_total", "Frames sent to the peer.", |stats| stats.frames_sent),
        ("flotilla_link_frames_received_total", "Frames received from the peer.", |stats| {
            stats.frames_received
        }),
        ("flotilla_link_messages_sent_total", "Messages queued for the peer.", |stats| {
            stats.messages_sent
        }),
        ("flotilla_link_messages_received_total", "Messages received from the peer.", |stats| {
            stats.messages_received
        }),
        (
            "flotilla_link_messages_dropped_total",
            "Messages dropped because the link was down or full.",
            |stats| stats.messages_dropped,
        ),
        ("flotilla_link_writes_total", "Write system calls on connections to the peer.", |stats| {
            stats.writes
        }),
        ("flotilla_link_reads_total", "Read system calls on connections from the peer.", |stats| {
            stats.reads
        }),
    ];
    let mut family = |name: &str, help: &str, kind, value: &dyn Fn(usize) -> u64| {
        for (place, peer) in names.iter().enumerate() {
            exposition.sample(&Sample {
                name,
                help,
                kind,
                labels: &[("peer", peer)],
                value: MetricValue::Count(value(place)),
            });
        }
    };
    let up = "1 if the peer is connected and answers, else 0.";
    family("flotilla_link_up", up, MetricKind::Gauge, &|place| {
        u64::from(views[place].is_up && reachable[place])
    });
    let queue = "Bytes queued for the peer.";
    family("flotilla_link_queue_bytes", queue, MetricKind::Gauge, &|place| {
        views[place].pending_bytes as u64
    });
    for (name, help, count) in counts {
        family(name, help, MetricKind::Counter, &|place| count(&views[place].stats));
    }
    exposition.samples([
        Sample::counter(
            "flotilla_link_handshakes_refused_total",
            "Connections refused on the peer port.",
            links.refused(),
        ),
        Sample::counter(
            "flotilla_link_misdirected_total",
            "Messages dropped because the receiver is not a known peer.",
            links.misdirected(),
        ),
    ]);
}

fn write_loop(exposition: &mut Exposition, driver: &DriverStats) {
    exposition.samples([
        Sample::counter(
            "flotilla_loop_turns_total",
            "Iterations of the node's loop.",
            driver.turns,
        ),
        Sample::counter(
            "flotilla_loop_events_total",
            "Events handled by the node's loop.",
            driver.events,
        ),
        Sample::measure(
            "flotilla_loop_turn_max_seconds",
            "Longest iteration of the node's loop since the start.",
            driver.turn_time_max.as_secs_f64(),
        ),
    ]);
}

fn write_disk(exposition: &mut Exposition, runtime: &Runtime) {
    // Omitted until the first check, and for file systems without this information.
    let Some(space) = runtime.disk_space.get() else { return };
    exposition.samples([
        Sample::gauge(
            "flotilla_disk_free_bytes",
            "Free space on the file system of the data directory.",
            space.free,
        ),
        Sample::gauge(
            "flotilla_disk_total_bytes",
            "Size of the file system of the data directory.",
            space.total,
        ),
        Sample::gauge(
            "flotilla_disk_is_low",
            "1 if the file system of the data directory is almost full, else 0.",
            u64::from(space.is_low),
        ),
    ]);
}
