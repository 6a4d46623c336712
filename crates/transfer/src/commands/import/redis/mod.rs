//! `flotilla import --from`: copies a running Redis, and with `--follow` also its later changes.
//!
//! Success means that everything has arrived. In doubt, the import fails (decisions 78, 122).

mod copier;
mod follow;
mod indexes;
mod libraries;
mod options;
mod writes;

use super::{ImportArgs, progress_bar};
use crate::import::{Import, ImportCount};
use crate::scan::{Scan, ScanRequest};
use anyhow::{Context, bail, ensure};
use copier::{Copier, Route};
use flotilla_console::CommandError;
use flotilla_console::output::warn;
use flotilla_console::resume::interruption;
use flotilla_input::Index;
use flotilla_redis_source::{Activity, Libraries, Mode, Source};
use flotilla_types::Space;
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
    /// Those that the cluster has got.
    indexes: Vec<Index>,
    /// The databases that have had keys since the start.
    routes: BTreeSet<Route>,
    /// Each names some data other than a key, and then the reason.
    left_out: BTreeSet<String>,
    /// The lines that were printed as left out.
    listed: BTreeSet<String>,
}

pub(super) async fn run(args: &ImportArgs, url: &str) -> Result<(), CommandError> {
    let address = options::address_of(args, url).map_err(CommandError::Usage)?;
    args.target.check_level_for_loading().await?;
    let mode = if args.follow { Mode::Follow } else { Mode::Once };
    let mut source = Source::open(address, options::sentinel(args), mode, args.retry_for).await?;
    source.check_item_deadlines().await?;
    let mut migration = Migration {
        args,
        at_start: source.activity().await?,
        copier: Copier::new(source, Import::new(args.plan(), 0)),
        libraries: Libraries::new(),
        routes: BTreeSet::new(),
        indexes: Vec::new(),
        left_out: BTreeSet::new(),
        listed: BTreeSet::new(),
    };
    let result = migration.run().await;
    let _ = tokio::time::timeout(args.target.timeout, migration.copier.import.stop()).await;
    let is_whole = result.is_ok() && migration.listed.is_empty();
    args.print_summary(migration.copier.import.count(), migration.copied_keys(), is_whole)?;
    Ok(result?)
}

impl Migration<'_> {
    async fn run(&mut self) -> anyhow::Result<()> {
        let interruption = interruption()?;
        self.prepare().await.context("no key was copied")?;
        if self.args.follow {
            self.follow(&interruption).await?;
        } else {
            let copied = self.copy_once(&interruption).await;
            copied.context("the copy is incomplete; the keys written so far are kept")?;
        }
        self.report_left_out().context("all else is copied")?;
        if self.copied_keys() == 0 && self.listed.is_empty() {
            self.report_no_keys().await?;
        }
        Ok(())
    }

    /// Does all that can refuse the import before its first key.
    async fn prepare(&mut self) -> anyhow::Result<()> {
        self.find_databases().await?;
        let (indexes, left_out) = self.read_indexes().await?;
        self.left_out.extend(left_out);
        self.report_left_out()?;
        self.copy_libraries().await?;
        let refused = self.write_indexes(indexes).await?;
        self.left_out.extend(refused);
        self.report_left_out()
    }

    async fn copy_once(&mut self, interruption: &Notify) -> anyhow::Result<()> {
        let witness = match self.find_witness().await {
            Ok(witness) => witness,
            Err(error) => {
                let line = format!("any writes during the copy, which are hidden: {error:#}");
                self.left_out.insert(line);
                self.report_left_out()?;
                None
            }
        };
        self.copy_all(interruption).await?;
        self.copy_libraries().await?;
        self.copy_indexes().await?;
        self.check_source().await?;
        self.check_writes(witness).await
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

    fn target_of(&self, source: u32) -> Option<Space> {
        self.args.db.or(u8::try_from(source).ok().and_then(Space::database))
    }

    async fn add_route(&mut self, source: u32) -> anyhow::Result<()> {
        let Some(target) = self.target_of(source) else {
            self.left_out.insert(format!(
                "database {source}: copy it to one from 0 to 15, with /{source} in the URL and --db"
            ));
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
        self.left_out.extend(self.copier.import.volume().evicted_by(&self.args.target).await?);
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
        let is_at_rest = count == count_before && !after.has_writes_since(&before);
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
        source.check_item_deadlines().await
    }

    /// Lists each line only once.
    fn report_left_out(&mut self) -> anyhow::Result<()> {
        let others = self.left_out.iter().chain(self.copier.import.left_out()).cloned();
        let lines = self.copier.left_out().chain(others);
        let new = Vec::from_iter(lines.filter(|line| self.listed.insert(line.clone())));
        self.args.tolerance.report(&new)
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
