//! `INFO`: the fields of Redis that have a value here. Each section is a list of words.

use super::expiring::Counted;
use super::key_count::INFO_TIME_MAX;
use super::{Baseline, absent_features, lock, memory};
use crate::{RedisServer, health};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_commands::{Command, Module, SubscriptionKind};
use flotilla_host::metrics::Counter;
use flotilla_host::process::own_cpu_times;
use flotilla_listener::redis_metrics::RedisMetrics;
use flotilla_protocol::counts::DatabaseCounts;
use flotilla_protocol::databases::DatabaseStatus;
use flotilla_redis::REDIS_VERSION;
use flotilla_redis::info_text::{is_named, is_shown, lines};
use flotilla_redis::sentinel::Role;
use flotilla_redis::{ErrorCounts, TrackingCounts};
use flotilla_types::{DatabaseSet, Space};
use std::time::{Duration, UNIX_EPOCH};

/// How long `INFO keyspace` waits for a count of deadlines.
const KEYSPACE_TIME_MAX: Duration = Duration::from_secs(2);

/// Updates and returns the counts of keys, if these sections show them.
pub(crate) async fn count_keys(asked: &[Bytes], server: &RedisServer) -> DatabaseCounts {
    if !is_shown("Keyspace", asked) {
        return DatabaseCounts::default();
    }
    let tools = &server.shared.tools;
    tools.key_count.refresh(server).await;
    if tools.key_count.get().is_some_and(|keys| keys != DatabaseCounts::default()) {
        let patience = if is_named("Keyspace", asked) { KEYSPACE_TIME_MAX } else { INFO_TIME_MAX };
        tools.expiring.refresh(patience).await;
    }
    tools.key_count.get().unwrap_or_else(|| reported_counts(server))
}

/// The counts that the metrics show. Tools take a missing database for an empty one.
fn reported_counts(server: &RedisServer) -> DatabaseCounts {
    let mut counts = DatabaseCounts::default();
    for database in server.node.databases(DatabaseSet::ALL) {
        counts[usize::from(database.db)] = database.keys;
    }
    counts
}

pub(crate) fn info(
    asked: &[Bytes],
    keys: DatabaseCounts,
    visible: DatabaseSet,
    role: &Role,
    server: &RedisServer,
) -> Value {
    // In this order, no counter is below its baseline.
    let baseline = lock(&server.shared.tools.baseline);
    let metrics = server.options.redis_metrics.sum();
    let expiring = server.shared.tools.expiring.latest();
    let databases = || server.node.databases(visible);
    let errors = metrics.stats.error_codes.counts();
    let errors = errors.since(&baseline.metrics.stats.error_codes.counts());
    let sections: [(&str, &dyn Fn() -> String, &str); _] = [
        ("Server", &|| identity(server), ""),
        ("Clients", &|| clients(&metrics, server), absent_features::CLIENTS),
        ("Memory", &|| memory::fields(server) + &sizes(&databases()), absent_features::MEMORY),
        ("Persistence", &|| persistence(server), absent_features::PERSISTENCE),
        (
            "Stats",
            &|| {
                totals(&metrics, &baseline.metrics)
                    + &expiry(&expiring, &baseline, server)
                    + &evictions(&databases())
                    + &denials(&errors)
                    + &subscriptions(server)
            },
            absent_features::STATS,
        ),
        ("Replication", &|| replication(role, server), absent_features::REPLICATION),
        ("CPU", &cpu, absent_features::CPU),
        ("Modules", &modules, ""),
        ("Commandstats", &|| commands(&metrics, &baseline.metrics), ""),
        ("Errorstats", &|| error_codes(&errors), ""),
        ("Cluster", &|| "cluster_enabled:0".to_owned(), ""),
        ("Keyspace", &|| keyspace(keys, visible, &expiring), ""),
    ];
    let mut texts = Vec::new();
    for (name, measured, fixed) in sections {
        if is_shown(name, asked) {
            texts.push(format!("# {name}\r\n{}{}", lines(&measured()), lines(fixed)));
        }
    }
    Value::Text(texts.join("\r\n"))
}

fn identity(server: &RedisServer) -> String {
    let version = env!("CARGO_PKG_VERSION");
    let os = std::env::consts::OS;
    let bits = usize::BITS;
    let polling = if cfg!(target_os = "linux") { "epoll" } else { "kqueue" };
    let process = std::process::id();
    let run_id = &server.shared.run_id;
    let (_, port) = server.shared.advertised.rsplit_once(':').unwrap_or_default();
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_micros();
    let uptime = server.shared.since.elapsed().as_secs();
    let days = uptime / 86_400;
    let cluster = server.node.read_control(|control| control.cluster);
    format!(
        "redis_version:{REDIS_VERSION} flotilla_version:{version} redis_mode:standalone os:{os} \
         arch_bits:{bits} multiplexing_api:{polling} process_id:{process} run_id:{run_id} \
         tcp_port:{port} server_time_usec:{now} uptime_in_seconds:{uptime} uptime_in_days:{days} \
         flotilla_cluster_id:{cluster}"
    )
}

fn modules() -> String {
    let line = |Module { name, version, .. }: &Module| format!("module:name={name},ver={version} ");
    Module::all().map(line).collect()
}

fn clients(metrics: &RedisMetrics, server: &RedisServer) -> String {
    let connected = metrics.connections.get();
    let limit = server.options.connections_max;
    let blocked = metrics.stats.blocked.get();
    let tracking = server.service.shared().subscribers().tracking_counts().clients;
    let subscribers = server.service.shared().subscribers().client_count();
    format!(
        "connected_clients:{connected} maxclients:{limit} blocked_clients:{blocked} \
         tracking_clients:{tracking} pubsub_clients:{subscribers}"
    )
}

/// The Raft log is an append-only file. A failed write to it ends the process, unless the disk is
/// full.
fn persistence(server: &RedisServer) -> String {
    let loading = u8::from(health::is_restoring(server));
    let last_backup = server.node.read_control(|control| control.last_backup.0) / 1000;
    let status = if server.node.has_full_disk() { "err" } else { "ok" };
    format!(
        "loading:{loading} aof_enabled:1 aof_last_write_status:{status} \
         rdb_last_save_time:{last_backup}"
    )
}

fn sizes(databases: &[DatabaseStatus]) -> String {
    let mut fields = String::new();
    for DatabaseStatus { db, bytes, bytes_max, .. } in databases {
        fields +=
            &format!(" used_bytes_db{db}:{bytes} max_bytes_db{db}:{}", bytes_max.unwrap_or(0));
    }
    fields
}

fn evictions(databases: &[DatabaseStatus]) -> String {
    format!("evicted_keys:{} ", databases.iter().map(|one| one.evicted_keys).sum::<u64>())
}

fn since(counter: &Counter, baseline: &Counter) -> u64 {
    counter.get().wrapping_sub(baseline.get())
}

fn totals(metrics: &RedisMetrics, baseline: &RedisMetrics) -> String {
    let connections = since(&metrics.accepted, &baseline.accepted);
    let commands = since(&metrics.stats.commands, &baseline.stats.commands);
    let rate = metrics.commands_per_second.get();
    let input_kib = metrics.received_bytes_per_second.get() as f64 / 1024.0;
    let output_kib = metrics.sent_bytes_per_second.get() as f64 / 1024.0;
    let refused = since(&metrics.refused, &baseline.refused);
    let received = since(&metrics.received_bytes, &baseline.received_bytes);
    let sent = since(&metrics.sent_bytes, &baseline.sent_bytes);
    let errors = since(&metrics.error_replies, &baseline.error_replies);
    let hits = since(&metrics.stats.hits, &baseline.stats.hits);
    let misses = since(&metrics.stats.misses, &baseline.stats.misses);
    format!(
        "total_connections_received:{connections} total_commands_processed:{commands} \
         instantaneous_ops_per_sec:{rate} instantaneous_input_kbps:{input_kib:.2} \
         instantaneous_output_kbps:{output_kib:.2} keyspace_hits:{hits} \
         keyspace_misses:{misses} total_net_input_bytes:{received} total_net_output_bytes:{sent} \
         rejected_connections:{refused} total_error_replies:{errors} "
    )
}

fn subscriptions(server: &RedisServer) -> String {
    let channels = server.service.shared().subscribers().name_count(SubscriptionKind::Channel);
    let patterns = server.service.shared().subscribers().name_count(SubscriptionKind::Pattern);
    let sharded = server.service.shared().subscribers().name_count(SubscriptionKind::ShardChannel);
    let TrackingCounts { keys, prefixes, .. } =
        server.service.shared().subscribers().tracking_counts();
    format!(
        "pubsub_channels:{channels} pubsub_patterns:{patterns} pubsubshard_channels:{sharded} \
         tracking_total_keys:{keys} tracking_total_items:{keys} tracking_total_prefixes:{prefixes}"
    )
}

fn denials(errors: &ErrorCounts) -> String {
    let logins = errors.of("WRONGPASS");
    let ErrorCounts { denied_keys, denied_channels, .. } = errors;
    let commands = errors.of("NOPERM").saturating_sub(denied_keys + denied_channels);
    format!(
        "acl_access_denied_auth:{logins} acl_access_denied_cmd:{commands} \
         acl_access_denied_key:{denied_keys} acl_access_denied_channel:{denied_channels} "
    )
}

fn error_codes(errors: &ErrorCounts) -> String {
    errors.by_code.iter().map(|(code, count)| format!("errorstat_{code}:count={count} ")).collect()
}

/// A Redis without replicas has a new random id after each start too.
fn replication(role: &Role, server: &RedisServer) -> String {
    format!("{} master_replid:{}", crate::role::fields(role), server.shared.run_id)
}

fn cpu() -> String {
    let Some(times) = own_cpu_times() else { return String::new() };
    let [user, system] = times.map(|time| time.as_secs_f64());
    format!("used_cpu_sys:{system:.6} used_cpu_user:{user:.6}")
}

fn commands(metrics: &RedisMetrics, baseline: &RedisMetrics) -> String {
    let mut fields = String::new();
    for command in Command::all() {
        let [now, before] = [metrics, baseline].map(|metrics| metrics.by_command.of(command));
        let calls = since(&now.calls, &before.calls);
        let rejected = since(&now.rejected, &before.rejected);
        let failed = since(&now.failed, &before.failed);
        if calls > 0 || rejected > 0 {
            let micros = since(&now.nanos, &before.nanos) / 1000;
            let mean = micros as f64 / calls.max(1) as f64;
            let name = command.name;
            fields += &format!(
                "cmdstat_{name}:calls={calls},usec={micros},usec_per_call={mean:.2},\
                 rejected_calls={rejected},failed_calls={failed} "
            );
        }
    }
    fields
}

/// This is not in the section of the keyspace, where clients take each line for a database.
fn expiry(expiring: &Counted, baseline: &Baseline, server: &RedisServer) -> String {
    let seconds = expiring.began.map_or(-1, |began| began.elapsed().as_secs() as i64);
    let expired = server.node.expired_keys() - baseline.expired_keys;
    format!("expired_keys:{expired} expires_age_seconds:{seconds} ")
}

fn keyspace(counts: DatabaseCounts, visible: DatabaseSet, expiring: &Counted) -> String {
    let mut fields = String::new();
    for (space, keys) in
        Space::databases().zip(counts).filter(|(space, keys)| *keys > 0 && visible.contains(*space))
    {
        let number = space.index();
        let deadlines = expiring.counts.0[number];
        // The count of keys may be the newer one.
        let expires = deadlines.keys.min(keys);
        let ttl = deadlines.mean_ttl_ms();
        fields += &format!("db{number}:keys={keys},expires={expires},avg_ttl={ttl} ");
    }
    fields
}
