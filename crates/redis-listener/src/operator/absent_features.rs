//! The fields of `INFO` about work that a node never does: forks, dumps, rewrites of a log,
//! defragmentation, and the replication of Redis. Tools read them without checking that they exist.
//! Each has its value in a Redis that has never done that work.

pub(super) const CLIENTS: &str = "cluster_connections:0";

pub(super) const MEMORY: &str = "\
    mem_replication_backlog:0 mem_total_replication_buffers:0 mem_clients_slaves:0 \
    mem_cluster_links:0 active_defrag_running:0";

pub(super) const PERSISTENCE: &str = "\
    async_loading:0 current_cow_peak:0 current_cow_size:0 current_cow_size_age:0 \
    current_fork_perc:0.00 current_save_keys_processed:0 current_save_keys_total:0 \
    rdb_bgsave_in_progress:0 rdb_last_bgsave_status:ok rdb_last_bgsave_time_sec:-1 \
    rdb_current_bgsave_time_sec:-1 rdb_saves:0 rdb_last_cow_size:0 rdb_last_load_keys_expired:0 \
    rdb_last_load_keys_loaded:0 aof_rewrite_in_progress:0 aof_rewrite_scheduled:0 \
    aof_last_rewrite_time_sec:-1 aof_current_rewrite_time_sec:-1 aof_last_bgrewrite_status:ok \
    aof_rewrites:0 aof_rewrites_consecutive_failures:0 aof_last_cow_size:0 aof_pending_rewrite:0 \
    aof_delayed_fsync:0 module_fork_in_progress:0 module_fork_last_cow_size:0";

pub(super) const STATS: &str = "\
    total_net_repl_input_bytes:0 total_net_repl_output_bytes:0 \
    instantaneous_input_repl_kbps:0.00 instantaneous_output_repl_kbps:0.00 sync_full:0 \
    sync_partial_ok:0 sync_partial_err:0 latest_fork_usec:0 total_forks:0 \
    migrate_cached_sockets:0 slave_expires_tracked_keys:0 active_defrag_hits:0 \
    active_defrag_misses:0 active_defrag_key_hits:0 active_defrag_key_misses:0 \
    total_active_defrag_time:0 current_active_defrag_time:0";

pub(super) const REPLICATION: &str = "\
    master_failover_state:no-failover master_replid2:0000000000000000000000000000000000000000 \
    master_repl_offset:0 second_repl_offset:-1 repl_backlog_active:0 repl_backlog_size:0 \
    repl_backlog_first_byte_offset:0 repl_backlog_histlen:0";

pub(super) const CPU: &str = "used_cpu_sys_children:0.000000 used_cpu_user_children:0.000000";
