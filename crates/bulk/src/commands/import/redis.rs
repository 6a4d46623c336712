//! `flotilla import --from`: copies a running Redis, and with `--follow` also its later changes.

use super::{ImportArgs, progress_bar};
use crate::CommandError;
use crate::import::{Import, ImportCount, describe_key};
use crate::output::warn;
use crate::redis_source::{
    Address, BATCH_KEYS, Changes, Connection, Copier, KeyCount, Mode, Route,
};
use crate::resume::interruption;
use crate::scan::{Scan, ScanRequest};
use anyhow::{Context, anyhow, bail, ensure};
use flotilla_client::Authorities;
use flotilla_types::Space;
use indicatif::{HumanCount, ProgressBar, ProgressFinish};
use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::time::Duration;
use tokio::sync::Notify;

/// `redis-cli` reads it too.
const PASSWORD_VARIABLE: &str = "REDISCLI_AUTH";
/// Those of Debian, Red Hat, SUSE and Alpine.
const SYSTEM_AUTHORITIES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];
const TICK_INTERVAL: Duration = Duration::from_millis(200);

struct Migration<'a> {
    args: &'a ImportArgs,
    address: Address,
    copier: Copier,
    /// The databases that have had keys since the start.
    routes: BTreeSet<Route>,
    /// Those that the cluster does not have.
    other_databases: BTreeSet<u32>,
}

pub(super) async fn run(args: &ImportArgs, url: &str) -> Result<(), CommandError> {
    let address = address_of(args, url).map_err(CommandError::Usage)?;
    args.target.cluster_id().await?;
    let mut redis = Connection::open(&address).await?;
    if redis.info("cluster").await?.contains("cluster_enabled:1") {
        warn(format!("{address} is one node of a Redis Cluster: import each primary in turn"));
    }
    if is_replica(&mut redis).await? {
        let risk = format!("{address} is a replica, so it may lack the latest writes");
        if args.follow {
            return Err(anyhow!("{risk}: --follow needs the primary").into());
        }
        warn(risk);
    }
    if has_expiring_fields(&redis.info("keyspace").await?) {
        warn("some hash fields in Redis have deadlines: their copies never expire");
    }
    let mode = if args.follow { Mode::Follow } else { Mode::Once };
    let copier = Copier::new(redis, Import::new(args.plan(), 0), mode).await?;
    let mut migration = Migration {
        args,
        address,
        copier,
        routes: BTreeSet::new(),
        other_databases: BTreeSet::new(),
    };
    let result = migration.run().await;
    let count = migration.copier.import.count();
    let ImportCount { written, skipped, expired, .. } = count;
    args.print_summary(count, written + skipped + expired, result.is_ok())?;
    Ok(result?)
}

async fn is_replica(redis: &mut Connection) -> anyhow::Result<bool> {
    Ok(redis.info("replication").await?.contains("role:slave"))
}

/// Redis and Valkey have different names for the number of such hashes.
fn has_expiring_fields(keyspace: &str) -> bool {
    let mut fields = keyspace.split([',', '\r']).filter_map(|field| field.split_once('='));
    fields.any(|(name, count)| {
        matches!(name, "subexpiry" | "keys_with_volatile_items") && count != "0"
    })
}

fn address_of(args: &ImportArgs, url: &str) -> Result<Address, String> {
    let mut address: Address = url.parse().map_err(|error| format!("invalid --from: {error}"))?;
    if args.db.is_some() && address.database.is_none() {
        return Err("with --db, name one database of Redis, as in redis://HOST/3".to_owned());
    }
    if args.from_ca.is_some() && !address.is_tls {
        return Err("--from-ca needs a URL that starts with rediss://".to_owned());
    }
    if address.password.is_none() {
        address.password = std::env::var(PASSWORD_VARIABLE).ok().filter(|text| !text.is_empty());
    }
    if address.is_tls {
        let read = |path| Authorities::from_pem(&std::fs::read(path).ok()?).ok();
        address.authorities =
            args.from_ca.clone().or_else(|| SYSTEM_AUTHORITIES.into_iter().find_map(read));
    }
    Ok(address)
}

impl Migration<'_> {
    async fn run(&mut self) -> anyhow::Result<()> {
        let interruption = interruption()?;
        if !self.args.follow {
            let copied = self.copy_all(&interruption).await;
            copied.context("the copy is incomplete; the keys written so far are kept")?;
            return self.report_left_out();
        }
        // Before the scan, so that no change falls between them.
        let changes = Changes::track(&self.address).await?;
        self.find_databases().await?;
        let followed = tokio::select! {
            biased;
            error = changes.failure() => Err(error),
            followed = self.follow(&changes, &interruption) => followed,
        };
        followed.context(
            "the copy is incomplete; delete the copied keys from Flotilla before you start again",
        )?;
        self.report_left_out()?;
        self.compare_counts().await
    }

    /// Adds routes for new databases. Returns the number of keys to copy.
    async fn find_databases(&mut self) -> anyhow::Result<u64> {
        let mut total = 0;
        for (source, count) in self.copier.redis.key_counts().await? {
            if self.address.database.is_some_and(|chosen| chosen != source) {
                continue;
            }
            let same_number = u8::try_from(source).ok().and_then(Space::database);
            let Some(target) = self.args.db.or(same_number) else {
                self.other_databases.insert(source);
                continue;
            };
            total += count.all;
            if self.routes.insert(Route { source, target }) && self.args.follow {
                ensure!(
                    self.scan(target, Some(1)).next().await?.is_none(),
                    "database {} of the cluster has keys: --follow deletes keys that Redis lacks, \
                     so it needs an empty one",
                    target.number()
                );
            }
        }
        Ok(total)
    }

    async fn copy_all(&mut self, interruption: &Notify) -> anyhow::Result<()> {
        let bar = progress_bar("copying", Some(self.find_databases().await?), 0);
        bar.enable_steady_tick(TICK_INTERVAL);
        let copy = async {
            for route in &self.routes {
                self.copier.copy_database(*route, &bar).await?;
            }
            self.copier.import.finish().await
        };
        tokio::select! {
            copied = copy => copied?,
            () = interruption.notified() => bail!("interrupted"),
        }
        bar.finish_and_clear();
        note(&format!("{} keys written", HumanCount(self.copier.import.count().written)));
        Ok(())
    }

    async fn follow(&mut self, changes: &Changes, interruption: &Notify) -> anyhow::Result<()> {
        let swaps = self.swap_statistics().await?;
        self.copy_all(interruption).await?;
        // Also without a terminal: a script must not send its signal earlier.
        eprintln!("Following changes. To finish, stop all writers of Redis, then press Ctrl-C.");
        let spinner = ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear);
        spinner.enable_steady_tick(TICK_INTERVAL);
        while tokio::time::timeout(Duration::ZERO, interruption.notified()).await.is_err() {
            self.copy_changes(changes, &spinner).await?;
        }
        self.copy_changes(changes, &spinner).await?;
        spinner.set_message("copying streams with consumer groups");
        self.copier.copy_groups().await?;
        self.copier.import.finish().await?;
        ensure!(self.swap_statistics().await? == swaps, "Redis has run SWAPDB during the copy");
        ensure!(!is_replica(&mut self.copier.redis).await?, "Redis has become a replica");
        self.check_writers_stopped(changes).await
    }

    /// Tracking does not report `SWAPDB`.
    async fn swap_statistics(&mut self) -> anyhow::Result<Option<String>> {
        let info = self.copier.redis.info("commandstats").await?;
        Ok(info.lines().find(|line| line.starts_with("cmdstat_swapdb:")).map(str::to_owned))
    }

    async fn copy_changes(
        &mut self,
        changes: &Changes,
        spinner: &ProgressBar,
    ) -> anyhow::Result<()> {
        let names = changes.take().await;
        // This also keeps the connection from becoming idle.
        self.find_databases().await?;
        let show = |left: usize| {
            let backlog = HumanCount((left + changes.backlog()) as u64);
            spinner.set_message(format!("backlog: {backlog} changed keys"));
        };
        show(names.len());
        for (number, batch) in names.chunks(BATCH_KEYS).enumerate() {
            show(names.len() - number * BATCH_KEYS);
            for route in &self.routes {
                self.copier.copy_keys(*route, batch).await?;
            }
        }
        self.copier.import.finish().await
    }

    /// Keys keep expiring without writers, so only a changed key that still exists counts.
    async fn check_writers_stopped(&mut self, changes: &Changes) -> anyhow::Result<()> {
        for name in changes.take().await {
            for route in &self.routes {
                ensure!(
                    !self.copier.has_key(*route, &name).await?,
                    "{} has changed since Ctrl-C, so Redis still has writers",
                    describe_key(route.target, &name)
                );
            }
        }
        Ok(())
    }

    fn report_left_out(&self) -> anyhow::Result<()> {
        let databases = self.other_databases.iter().map(|number| {
            format!(
                "database {number}: copy it to one from 0 to 15, with /{number} in the URL and --db"
            )
        });
        let mut result = Ok(());
        for line in self.copier.left_out().chain(databases) {
            warn(format!("left out {line}"));
            result = Err(anyhow!("some keys were left out; all others are copied"));
        }
        result
    }

    /// Keys with a deadline cannot be compared: Redis counts expired ones until it finds them.
    async fn compare_counts(&mut self) -> anyhow::Result<()> {
        let in_redis = self.copier.redis.key_counts().await?;
        for Route { source, target } in &self.routes {
            let expected = in_redis.get(source).copied().unwrap_or_default();
            let bar = progress_bar("counting", Some(expected.all), 0);
            let mut found = KeyCount::default();
            let mut scan = self.scan(*target, None);
            while let Some(item) = scan.next().await? {
                found.all += 1;
                found.expiring += u64::from(item.expires_at_ms.is_some());
                bar.inc(1);
            }
            bar.finish_and_clear();
            let counts = format!(
                "database {source}: Redis has {} keys ({} expire), the cluster has {} ({} expire)",
                expected.all, expected.expiring, found.all, found.expiring
            );
            let is_equal =
                expected.all.saturating_sub(expected.expiring) == found.all - found.expiring;
            ensure!(is_equal, "{counts}: check both for other writers");
            note(&counts);
        }
        Ok(())
    }

    fn scan(&self, space: Space, limit: Option<u64>) -> Scan {
        let request = ScanRequest { space, limit, keys_only: true, ..ScanRequest::default() };
        Scan::new(self.args.target.client(), request, self.args.retry_for)
    }
}

/// Prints progress, but only on a terminal.
fn note(text: &str) {
    if std::io::stderr().is_terminal() {
        eprintln!("{text}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadlines_of_hash_fields_are_noticed() {
        assert!(has_expiring_fields("db0:keys=2,expires=0,subexpiry=10\r\n"));
        assert!(has_expiring_fields("db0:keys=2,keys_with_volatile_items=1\r\n"));
        assert!(!has_expiring_fields("db0:keys=2,expires=1,subexpiry=0\r\ndb1:keys=1\r\n"));
    }
}
