//! Decides on requests that set the limit of a database.

use super::review::{Decision, Refused, Review, progress, refusal};
use flotilla_control::ControlCommand;
use flotilla_protocol::databases::Limit;
use flotilla_types::Space;

impl Review<'_> {
    /// The end of a cache is in progress until no shard accepts its evictions.
    pub(super) fn decide_limit(
        &self,
        database: Space,
        limit: Option<Limit>,
        is_cache_allowed: bool,
    ) -> Result<Decision, Refused> {
        let control = &self.cx.control;
        let db = database.number();
        let is_cache = limit.is_some_and(|limit| limit.is_cache);
        if is_cache && !control.databases.is_cache(database) && !is_cache_allowed {
            return Err(refusal(format!(
                "database {db} has keys, and a cache may evict any of them: confirm with --yes, or \
                 force=true over HTTP"
            )));
        }
        if control.databases.limits.get(&database) != limit.as_ref() {
            return Ok(Decision::Propose(ControlCommand::SetLimit { database, limit }, Vec::new()));
        }
        let unfenced =
            if is_cache { Vec::new() } else { self.reports.usages.unfenced(database, control) };
        let shards = Vec::from_iter(unfenced.iter().filter_map(|group| group.shard()));
        Ok(progress(&serde_json::json!({"db": db, "waits_for": shards}), shards.is_empty()))
    }
}
