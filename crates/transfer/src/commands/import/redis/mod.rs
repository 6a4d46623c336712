//! `flotilla import --from`: copies a running Redis, and with `--follow` also its later changes.
//!
//! Success means that everything has arrived. In doubt, the import fails (decision 78).

mod copier;
mod follow;
mod libraries;
mod options;

use super::{ImportArgs, progress_bar};
use crate::import::{Import, ImportCount};
use crate::scan::{Scan, ScanRequest};
use anyhow::{Context, anyhow, bail, ensure};
use copier::{Copier, Route};
use flotilla_console::CommandError;
use flotilla_console::output::warn;
use flotilla_console::resume::interruption;
use flotilla_redis_source::{Activity, Libraries, Mode, Source};
use flotilla_types::{Feature, Space};
use indicatif::{HumanCount, ProgressBar};
use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::time::Duration;
use tokio::sync::Notify;

const TICK_INTERVAL: Duration = Duration::from_millis(200);

struct Migration<'a> {
    args: &'a ImportArgs,
    copier: Copier,
    at_start: Activity,
    /// As they were last copied.
    libraries: Libraries,
    /// The databases that have had keys since the start.
    routes: BTreeSet<Route>,
    /// Those that the cluster does not have.
    other_databases: BTreeSet<u32>,
}

pub(super) async fn run(args: &ImportArgs, url: &str) -> Result<(), CommandError> {
    let address = options::address_of(args, url).map_err(CommandError::Usage)?;
    let format_level = format_level(args).await?;
    let mode = if args.follow { Mode::Follow } else { Mode::Once };
    let mut source = Source::open(address, options::sentinel(args), mode, args.retry_for).await?;
    source.check_field_deadlines().await?;
    if Feature::Documents.is_allowed_at(format_level) {
        source.include_documents();
    }
    let mut migration = Migration {
        args,
        at_start: source.activity().await?,
        copier: Copier::new(source, Import::new(args.plan(), 0)),
        libraries: Libraries::new(),
        routes: BTreeSet::new(),
        other_databases: BTreeSet::new(),
    };
    let result = migration.run().await;
    let _ = tokio::time::timeout(args.target.timeout, migration.copier.import.stop()).await;
    args.print_summary(migration.copier.import.count(), migration.copied_keys(), result.is_ok())?;
    Ok(result?)
}

/// 0 for a release that does not report it.
async fn format_level(args: &ImportArgs) -> anyhow::Result<u32> {
    let body = args.target.get("/v1/cluster").await?;
    let status: serde_json::Value = serde_json::from_slice(&body).context("invalid response")?;
    Ok(status["format_level"].as_u64().unwrap_or(0) as u32)
}

impl Migration<'_> {
    async fn run(&mut self) -> anyhow::Result<()> {
        let interruption = interruption()?;
        if self.args.follow {
            self.follow(&interruption).await?;
        } else {
            let copy = async {
                self.copy_all(&interruption).await?;
                self.copy_libraries().await?;
                self.check_source().await?;
                self.check_writes().await
            };
            copy.await.context("the copy is incomplete; the keys written so far are kept")?;
            self.report_left_out()?;
        }
        if self.copied_keys() == 0 {
            self.report_no_keys().await?;
        }
        Ok(())
    }

    fn copied_keys(&self) -> u64 {
        let ImportCount { written, skipped, expired, .. } = self.copier.import.count();
        written + skipped + expired
    }

    /// Adds routes for new databases. Returns the number of keys to copy.
    async fn find_databases(&mut self) -> anyhow::Result<u64> {
        let chosen = self.copier.source.address().database;
        let mut counts = self.copier.source.key_counts().await?;
        counts.retain(|database, _| chosen.is_none_or(|chosen| chosen == *database));
        // A report of no keys is not proof enough.
        if counts.is_empty() && self.routes.is_empty() {
            self.add_route(chosen.unwrap_or(0)).await?;
        }
        for database in counts.keys() {
            self.add_route(*database).await?;
        }
        Ok(counts.values().map(|count| count.all).sum())
    }

    async fn add_route(&mut self, source: u32) -> anyhow::Result<()> {
        let same_number = u8::try_from(source).ok().and_then(Space::database);
        let Some(target) = self.args.db.or(same_number) else {
            self.other_databases.insert(source);
            return Ok(());
        };
        if self.routes.insert(Route { source, target }) && self.args.follow {
            ensure!(
                self.scan(target, Some(1)).next().await?.is_none(),
                "database {} of the cluster has keys: --follow deletes keys that Redis lacks, so \
                 it needs an empty one",
                target.number()
            );
        }
        Ok(())
    }

    async fn copy_all(&mut self, interruption: &Notify) -> anyhow::Result<()> {
        self.copy_libraries().await?;
        let bar = progress_bar("copying", Some(self.find_databases().await?), 0);
        bar.enable_steady_tick(TICK_INTERVAL);
        self.copier.import.show_large_keys_on(&bar);
        let copy = async {
            let mut copied = BTreeSet::new();
            while let Some(&route) = self.routes.difference(&copied).next() {
                self.copy_database(route, &bar).await?;
                copied.insert(route);
                self.find_databases().await?;
            }
            self.copier.flush().await
        };
        tokio::select! {
            copied = copy => copied?,
            () = interruption.notified() => bail!("interrupted"),
        }
        bar.finish_and_clear();
        note(&format!("{} keys written", HumanCount(self.copier.import.count().written)));
        Ok(())
    }

    /// Without writers, the scan must find as many keys as Redis has counted.
    async fn copy_database(&mut self, route: Route, bar: &ProgressBar) -> anyhow::Result<()> {
        let before = self.copier.source.activity().await?;
        let count_before = self.copier.source.key_counts().await?.remove(&route.source);
        let listed = self.copier.copy_database(route, bar).await?;
        let count = self.copier.source.key_counts().await?.remove(&route.source);
        let after = self.copier.source.activity().await?;
        let is_at_rest = count == count_before && after.changes == before.changes;
        let expected = count.and_then(|count| count.persistent).unwrap_or(0);
        ensure!(
            !is_at_rest || listed >= expected,
            "database {} has {expected} keys without a deadline, but SCAN lists only {listed}: if \
             this is a proxy, import the servers behind it",
            route.source
        );
        Ok(())
    }

    /// Looks for events since the start that make the copy wrong.
    async fn check_source(&mut self) -> anyhow::Result<()> {
        let source = &mut self.copier.source;
        let swaps = source.activity().await?.swaps;
        ensure!(swaps == self.at_start.swaps, "Redis has run SWAPDB during the copy");
        source.check_roles().await?;
        source.check_field_deadlines().await
    }

    /// Without `--follow`, nothing reports which keys have changed.
    async fn check_writes(&mut self) -> anyhow::Result<()> {
        let at_end = self.copier.source.activity().await?;
        ensure!(
            at_end.flushes_and_renames <= self.at_start.flushes_and_renames,
            "Redis has flushed, renamed or moved keys meanwhile: stop its writers, or use --follow"
        );
        if at_end.changes > self.at_start.changes {
            warn("Redis had writes during the copy, which may be missing: --follow copies them");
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

    /// An empty Redis is copied whole. An empty database beside others is probably the wrong one.
    async fn report_no_keys(&mut self) -> anyhow::Result<()> {
        let counts = self.copier.source.key_counts().await?;
        let address = self.copier.source.address();
        if let Some(chosen) = address.database {
            let others = counts.keys().filter(|database| **database != chosen);
            let others: Vec<String> = others.map(u32::to_string).collect();
            ensure!(
                others.is_empty(),
                "found no keys in database {chosen} of {address}; these databases have keys: {}",
                others.join(", ")
            );
        }
        warn(format!("found no keys in Redis at {address}"));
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
