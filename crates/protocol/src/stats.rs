//! The counters of a node, for its metrics.

#[derive(Clone, Copy, Debug, Default)]
pub struct NodeStats {
    /// Requests of this node's clients.
    pub requests: u64,
    /// Requests forwarded to a leader elsewhere.
    pub forwarded: u64,
    /// Requests of other nodes answered here.
    pub served_for_peers: u64,
    /// Requests refused because a limit was reached.
    pub refused: u64,
    pub proposals: u64,
    /// Mutations in the proposed entries.
    pub mutations: u64,
    /// Those that delete expired keys.
    pub expired_keys: u64,
    /// Writes that were answered without an entry.
    pub writes_without_effect: u64,
    /// Leadership checks for reads.
    pub leadership_checks: u64,
    /// Linearizable reads.
    pub reads: u64,
    /// Pages of scans that this node's clients requested.
    pub scans: u64,
    /// Transactions of this node's clients.
    pub transactions: u64,
    /// Attempts that were aborted and repeated.
    pub transaction_retries: u64,
    /// Writes whose lost reply was fetched from their shard.
    pub replies_recovered: u64,
    /// Writes that were sent again because an attempt had no effect.
    pub writes_resent: u64,
    /// Transactions that lock keys of the shards led here.
    pub prepared_transactions: u64,
    /// Requests that wait for them.
    pub lock_waiters: u64,
    /// Reservations that leaders here have granted.
    pub reservations: u64,
    /// Those that ended because their time ran out.
    pub reservations_expired: u64,
    /// Times that a leader here held back writers for searches, and for how long.
    pub search_holds: u64,
    pub search_hold_micros: u64,
    /// Rows that the steps of searches have read here.
    pub search_rows_read: u64,
    pub watch_requests: u64,
    pub history_bytes: u64,
    /// The restore point of the last complete backup; 0 if there is none.
    pub last_backup_ms: u64,
    /// How far the time that this node uses is ahead of its wall clock.
    pub time_ahead_ms: u64,
    /// The most that the clock of a shard led here is ahead of that time.
    pub shard_clock_ahead_ms: u64,
    pub log_jobs: u64,
    pub raft_messages: u64,
    /// Times that a replica of this node asked for votes.
    pub elections_begun: u64,
    /// Times that a replica of this node became the leader.
    pub elections_won: u64,
    /// Times that a replica of this node got a leader.
    pub leader_changes: u64,
    /// The highest term of a replica on this node.
    pub term_max: u64,
    /// Replicas on this node without a leader.
    pub leaderless: u64,
    /// Complete snapshots.
    pub snapshots_sent: u64,
    /// Entries that were read from the log on disk, for followers.
    pub log_read_bytes: u64,
    pub snapshots_installed: u64,
    /// Scrubs led by this node.
    pub scrubs_begun: u64,
    pub scrubs_ended: u64,
    /// Scrubs in which all replicas took part and agreed.
    pub scrubs_whole: u64,
    /// Times that a scrub led here found that replicas differ.
    pub scrub_differing: u64,
    /// Times that a scrub found damaged or missing rows in a replica here.
    pub scrub_damage: u64,
    /// Bytes read by scrubs.
    pub scrub_bytes: u64,
    /// Open views of scrubs.
    pub scrub_views: u64,
    /// Appends dropped because the node had no room for entries.
    pub appends_dropped: u64,
    /// Bytes of entries that the log has not synced.
    pub unsynced_bytes: u64,
    /// Bytes of committed entries that are not applied yet.
    pub unapplied_bytes: u64,
    /// Committed entries that are not applied yet, in all replicas.
    pub unapplied_entries: u64,
    /// The same in the replica that is furthest behind.
    pub unapplied_entries_max: u64,
    /// Bytes of entries in memory.
    pub entry_bytes: u64,
    /// Memory of forwarded requests that wait in the shards.
    pub queued_bytes: u64,
    /// The same, with prepared transactions and the cursors of scans.
    pub waiting_bytes: u64,
    /// Memory of the results of requests with an idempotency key.
    pub idempotency_bytes: u64,
    /// Memory of the results in the sessions of the replicas here.
    pub session_bytes: u64,
    /// Bytes of outgoing snapshots in memory.
    pub snapshot_bytes: u64,
    /// Bytes of scans in memory.
    pub scan_bytes: u64,
    pub keys: u64,
    /// Bytes of keys and values.
    pub key_bytes: u64,
    pub replicas: u64,
    /// Damaged replicas that are not replaced yet.
    pub damaged: u64,
    /// Replicas that may have forgotten votes or entries.
    pub unsure: u64,
    pub leaders: u64,
    pub shards: u64,
    /// Migrations of the whole cluster that have ended, in the order of
    /// `Rule::ALL`.
    pub migrations: [u64; 5],
    /// Bytes of keys and values that leaders here have copied from other shards.
    pub migrated_bytes: u64,
    /// The time from the request for the release to the opening, in the last migration to a shard
    /// led here.
    pub migration_wait_us: u64,
}
