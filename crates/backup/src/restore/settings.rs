//! Gives a cluster the users of a restore point, and its limits of databases.

use super::loader::{Loader, is_conflict, status_of};
use crate::backup::progress_bar;
use crate::settings::{DATABASES_PATH, Settings};
use anyhow::bail;
use flotilla_client::{Method, Request};
use flotilla_console::failover::Failover;
use flotilla_console::output::warn;
use flotilla_feed::archive::{ArchiveFile, FileName, Point, Unpacker};
use flotilla_feed::{CacheSizes, Limits};
use flotilla_protocol::databases::{DatabaseStatus, Limit, describe_limit};
use flotilla_types::Space;
use serde_json::Value;

/// Each restore ends with this, because it keeps the limits that the cluster already had.
pub(super) fn report_limits(stored: &Limits, present: &[DatabaseStatus]) {
    for database in Space::databases() {
        let db = database.number();
        let now = limit_in(present, database);
        let then = stored.get(&database).copied();
        if now != then {
            warn(format!(
                "the limit of database {db} differs (now: {}; at that point: {}): restore it with \
                 `flotilla db set {db} {}`",
                describe_limit(now),
                describe_limit(then),
                flags_for(then)
            ));
        }
    }
}

fn limit_in(present: &[DatabaseStatus], database: Space) -> Option<Limit> {
    present.iter().find(|one| one.db == database.number())?.limit()
}

fn flags_for(limit: Option<Limit>) -> String {
    let Some(Limit { bytes_max, is_cache }) = limit else { return "--none".to_owned() };
    format!("--bytes-max {bytes_max}{}", if is_cache { " --cache --yes" } else { "" })
}

pub(super) async fn read_databases(nodes: &mut Failover) -> anyhow::Result<Vec<DatabaseStatus>> {
    let response = nodes.send(&Request::new(Method::GET, DATABASES_PATH)).await?;
    Ok(serde_json::from_slice(&response.body)?)
}

impl Loader {
    async fn settings_at(&self, point: Point) -> anyhow::Result<Settings> {
        Settings::decode(&self.archive.read(FileName::Log(point.file)).await?.users()?)
    }

    /// `None` if they cannot be read.
    pub(super) async fn limits_at(&self, point: Point) -> Option<Limits> {
        Some(self.settings_at(point).await.ok()?.limits())
    }

    /// Fails if a cache of the cluster would evict keys of the point.
    pub(super) async fn check_caches(&mut self, point: Point) -> anyhow::Result<()> {
        let stored = self.settings_at(point).await?.limits();
        let mut caches = CacheSizes::new(&read_databases(&mut self.nodes).await?);
        if caches.fit_anyway(&stored) {
            return Ok(());
        }
        let archive = &self.archive;
        let bar = progress_bar(None, "measuring the caches");
        let mut unpacker = Unpacker::new(&archive.0);
        let measure = async |file: ArchiveFile| {
            bar.inc(file.bytes);
            archive.unpack(&mut unpacker, &file, &mut |block| caches.note(&block)).await
        };
        archive.verify(&archive.plan(None, point).await?, measure).await?;
        Ok(caches.check(&stored)?)
    }

    /// A database that has a limit keeps it.
    pub(super) async fn add_limits(&mut self, point: Point) -> anyhow::Result<()> {
        let present = read_databases(&mut self.nodes).await?;
        for (database, limit) in self.settings_at(point).await?.limits() {
            if limit_in(&present, database).is_none() {
                set_limit(&mut self.nodes, database, Some(limit)).await?;
            }
        }
        Ok(())
    }

    /// The limits of databases, and the users.
    pub(super) async fn restore_settings(&mut self, point: Point) -> anyhow::Result<()> {
        let settings = self.settings_at(point).await?;
        replace_limits(&mut self.nodes, &settings.limits()).await?;
        create_users(&mut self.nodes, settings).await
    }
}

/// A closed shard takes no fence, but it has no eviction on its way either.
async fn set_limit(
    nodes: &mut Failover,
    database: Space,
    limit: Option<Limit>,
) -> anyhow::Result<()> {
    let query = limit.map_or("bytes_max=none".to_owned(), |Limit { bytes_max, is_cache }| {
        format!("bytes_max={bytes_max}&cache={is_cache}&force=true")
    });
    let path = format!("{DATABASES_PATH}/{}?{query}", database.number());
    nodes.send(&Request::new(Method::PUT, path)).await.map(drop)
}

/// Also ends the caches that the point lacks, because they would evict restored keys.
pub(super) async fn replace_limits(nodes: &mut Failover, stored: &Limits) -> anyhow::Result<()> {
    let present = read_databases(nodes).await?;
    for database in Space::databases() {
        let db = database.number();
        let then = stored.get(&database).copied();
        match (limit_in(&present, database), then) {
            (now, _) if now == then => continue,
            (Some(now), None) if !now.is_cache => continue,
            (Some(_), None) => {
                warn(format!("database {db} was no cache at that point: its limit is removed"))
            }
            (Some(_), Some(_)) => {
                warn(format!("the limit of database {db} is replaced by that of the point"))
            }
            (None, _) => {}
        }
        set_limit(nodes, database, then).await?;
    }
    Ok(())
}

/// Existing users stay as they are: one of them runs this command.
pub(super) async fn create_users(nodes: &mut Failover, settings: Settings) -> anyhow::Result<()> {
    for mut user in settings.users {
        user.remove("has_certificate");
        let user = Value::from(user);
        let request = Request::new(Method::POST, "/v1/users")
            .header("content-type", "application/json")
            .body(user.to_string());
        match nodes.send(&request).await {
            Ok(_) => nodes.note_progress(),
            Err(error) if status_of(&error) == Some(409) => {
                warn(format!("user {} exists, and keeps its token and rights", user["name"]))
            }
            Err(error) if is_conflict(&error) => {
                bail!(
                    "cannot restore user {}: {error}; create that user first, or run this \
                         without --users",
                    user["name"]
                )
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
