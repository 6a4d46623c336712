//! The figures of all primaries together. They show what a copy may have missed.

use crate::Source;
use crate::cluster_nodes::Holdings;
use crate::info::{Info, number_in};
use crate::keyspace::{KeyCount, KeyCounts};
use crate::server::Server;
use anyhow::ensure;

const MOVES: [&str; 3] = ["migrate", "restore-asking", "cluster|syncslots"];
const HASH_WRITES: [&str; 14] = [
    "hset",
    "hsetnx",
    "hmset",
    "hsetex",
    "hincrby",
    "hincrbyfloat",
    "hdel",
    "hgetdel",
    "hgetex",
    "hexpire",
    "hpexpire",
    "hexpireat",
    "hpexpireat",
    "hpersist",
];

/// What Redis has done so far. Only the difference between two of these has a meaning.
pub struct Activity {
    slots: Vec<Holdings>,
    moves: u64,
    /// Neither a scan nor tracking notices `SWAPDB`.
    pub swaps: u64,
    /// Commands that take data away from a scan that has not reached it yet.
    pub flushes_and_renames: u64,
    pub hash_writes: u64,
    /// Since the last snapshot of Redis.
    pub changes: u64,
}

impl Activity {
    pub fn has_moved_keys_since(&self, earlier: &Activity) -> bool {
        self.slots != earlier.slots || self.moves != earlier.moves
    }
}

impl Source {
    /// # Errors
    /// If Redis fails.
    pub async fn activity(&mut self) -> anyhow::Result<Activity> {
        self.refresh().await?;
        let statistics = self.infos("commandstats").await?;
        let calls = |commands: &[&str]| -> u64 {
            let fields = statistics.iter().flat_map(Info::fields);
            fields
                .filter(|(name, _)| commands.contains(&name.trim_start_matches("cmdstat_")))
                .filter_map(|(_, list)| number_in(list, "calls"))
                .sum()
        };
        let changes_of =
            |info: &Info| info.field("rdb_changes_since_last_save")?.parse::<u64>().ok();
        Ok(Activity {
            slots: self.primaries().values().cloned().collect(),
            moves: if self.is_cluster() { calls(&MOVES) } else { 0 },
            swaps: calls(&["swapdb"]),
            flushes_and_renames: calls(&["flushall", "flushdb", "rename", "renamenx", "move"]),
            hash_writes: calls(&HASH_WRITES),
            changes: self.infos("persistence").await?.iter().filter_map(changes_of).sum(),
        })
    }

    /// The databases that have keys.
    ///
    /// # Errors
    /// If Redis fails.
    pub async fn key_counts(&mut self) -> anyhow::Result<KeyCounts> {
        let mut sums = KeyCounts::new();
        let counts = self.on_each_primary(Server::key_counts).await?;
        for (database, count) in counts.into_iter().flatten() {
            let sum = sums.entry(database).or_insert(KeyCount { all: 0, persistent: Some(0) });
            sum.all += count.all;
            sum.persistent = sum.persistent.zip(count.persistent).map(|(sum, count)| sum + count);
        }
        Ok(sums)
    }

    /// The keys without a deadline. The count of the others includes some that have expired.
    ///
    /// # Errors
    /// If Redis fails.
    pub async fn count_persistent(&mut self, database: u32) -> anyhow::Result<u64> {
        let count = async |server: &mut Server| server.count_persistent(database).await;
        Ok(self.on_each_primary(count).await?.into_iter().sum())
    }

    /// # Errors
    /// If hash fields have deadlines that cannot be read, as behind an older proxy.
    pub async fn check_field_deadlines(&mut self) -> anyhow::Result<()> {
        let check = async |server: &mut Server| {
            let keyspace = server.connection().await?.info("keyspace").await?;
            ensure!(
                server.abilities.has_field_deadlines || !keyspace.has_expiring_fields(),
                "some hash fields have deadlines, but {} refuses HPEXPIRETIME, which reads them",
                server.address
            );
            Ok(())
        };
        self.on_each_primary(check).await.map(drop)
    }

    async fn infos(&mut self, section: &str) -> anyhow::Result<Vec<Info>> {
        self.on_each_primary(async |server| server.connection().await?.info(section).await).await
    }
}
