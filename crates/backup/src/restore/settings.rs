//! Gives a cluster the users of a restore point, and its limits of databases.

use super::loader::{Loader, is_conflict, status_of};
use crate::settings::{Settings, StoredLimit};
use flotilla_client::{Method, Request};
use flotilla_console::output::warn;
use flotilla_feed::archive::{FileName, Point};
use flotilla_protocol::databases::{DatabaseStatus, Limit, describe_limit};
use flotilla_types::{Feature, Space};
use serde_json::Value;

/// Each restore ends with this. A cache without its limit would fill the disks, and a mistaken one
/// evicts the restored keys.
pub(super) fn report_limits(stored: &[StoredLimit], present: &[DatabaseStatus]) {
    for db in 0..Space::DATABASES {
        let now = present.iter().find(|one| one.db == db).and_then(DatabaseStatus::limit);
        let then = stored.iter().find(|one| one.db == db);
        let then = then.map(|one| Limit { bytes_max: one.bytes_max, is_cache: one.cache });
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

fn flags_for(limit: Option<Limit>) -> String {
    let Some(Limit { bytes_max, is_cache }) = limit else { return "--none".to_owned() };
    format!("--bytes-max {bytes_max}{}", if is_cache { " --cache --yes" } else { "" })
}

impl Loader {
    async fn settings_at(&self, point: Point) -> anyhow::Result<Settings> {
        Settings::decode(&self.archive.read(FileName::Log(point.file)).await?.users()?)
    }

    /// `None` if they cannot be read.
    pub(super) async fn limits_at(&self, point: Point) -> Option<Vec<StoredLimit>> {
        Some(self.settings_at(point).await.ok()?.databases)
    }

    /// Call this before loading: an application must not find its data without its user.
    pub(super) async fn check_settings(&mut self, point: Point) -> anyhow::Result<()> {
        // The verification explains a damaged file.
        let Settings { users, databases, .. } = self.settings_at(point).await.unwrap_or_default();
        let has = |right| users.iter().any(|user| user.contains_key(right));
        let (feature, what) = if has("beyond_quota") {
            (Feature::BeyondQuotas, "restoring users beyond quotas")
        } else {
            (Feature::DatabaseSettings, "restoring limits and confined users")
        };
        if !databases.is_empty() || has("databases") || has("beyond_quota") {
            let level = super::format_level(&mut self.nodes).await?;
            anyhow::ensure!(
                feature.is_allowed_at(level),
                "{}; or first run this without --users",
                feature.refusal(what)
            );
        }
        Ok(())
    }

    /// Also ends the caches that the point lacks, because they would evict restored keys.
    async fn restore_limits(&mut self, limits: &[StoredLimit]) -> anyhow::Result<()> {
        if !Feature::DatabaseSettings.is_allowed_at(super::format_level(&mut self.nodes).await?) {
            anyhow::ensure!(
                limits.is_empty(),
                Feature::DatabaseSettings.refusal("restoring limits")
            );
            return Ok(());
        }
        let response = self.nodes.send(&Request::new(Method::GET, "/v1/databases")).await?;
        let present: Vec<DatabaseStatus> = serde_json::from_slice(&response.body)?;
        let mut changes = Vec::new();
        for DatabaseStatus { db, cache, bytes_max, .. } in present {
            match limits.iter().find(|limit| limit.db == db) {
                None if cache => {
                    warn(format!("database {db} was no cache at that point: its limit is removed"));
                    changes.push(format!("{db}?bytes_max=none"));
                }
                Some(limit)
                    if bytes_max
                        .is_some_and(|bytes| (bytes, cache) != (limit.bytes_max, limit.cache)) =>
                {
                    warn(format!("the limit of database {db} is replaced by that of the point"))
                }
                _ => {}
            }
        }
        for StoredLimit { db, bytes_max, cache } in limits {
            changes.push(format!("{db}?bytes_max={bytes_max}&cache={cache}&force=true"));
        }
        // A closed shard takes no fence, but it has no eviction on its way either.
        for change in changes {
            self.nodes.send(&Request::new(Method::PUT, format!("/v1/databases/{change}"))).await?;
        }
        Ok(())
    }

    /// The limits of databases, and the users. Existing users stay as they are: one of them runs
    /// this command.
    pub(super) async fn restore_settings(&mut self, point: Point) -> anyhow::Result<()> {
        let Settings { users, databases, .. } = self.settings_at(point).await?;
        self.restore_limits(&databases).await?;
        for mut user in users {
            user.remove("has_certificate");
            let user = Value::from(user);
            let request = Request::new(Method::POST, "/v1/users")
                .header("content-type", "application/json")
                .body(user.to_string());
            match self.nodes.send(&request).await {
                Ok(_) => self.nodes.note_progress(),
                Err(error) if status_of(&error) == Some(409) => {
                    warn(format!("user {} exists, and keeps its token and rights", user["name"]))
                }
                Err(error) if is_conflict(&error) => {
                    warn(format!("user {} was not restored: {error}", user["name"]))
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
