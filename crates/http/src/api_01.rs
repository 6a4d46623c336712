//! The API of release 0.1, where it contradicts today's (docs/operations/upgrade-old-releases.md,
//! "The API of 0.1").
//!
//! An upgrade must not cut off a cluster's clients to close a risk that the cluster already had. So
//! a converted node keeps the old behavior, with a warning, until its operator ends that.

use bytes::Bytes;
use flotilla_config::ServerConfig;
use serde_json::{Map, Value};
use std::collections::BTreeSet;
use std::sync::Mutex;

const LOG_TARGET: &str = "flotilla_server::http::api_01";

/// Clients choose the names, so they must not fill the log.
const LOGGED_NAMES_MAX: usize = 64;
const NAME_CHARS_MAX: usize = 253;

#[derive(Debug)]
pub struct Api01 {
    /// Whether `Host` and `Origin` are checked anyway.
    checks_sites: bool,
    logged_names: Mutex<BTreeSet<String>>,
}

impl Api01 {
    pub fn new(config: &ServerConfig) -> Api01 {
        Api01 { checks_sites: config.sets_host_names, logged_names: Mutex::default() }
    }

    pub fn warn(&self) {
        if self.checks_sites {
            tracing::warn!(
                target: LOG_TARGET,
                "this node serves the API of release 0.1: to end that, set --api 0.2"
            );
        } else {
            tracing::warn!(
                target: LOG_TARGET,
                "this node serves the API of release 0.1, so any website can use it through a \
                 visitor's browser: to end that, set --api 0.2, and list the names that clients \
                 use in --host-names"
            );
        }
    }

    pub(crate) fn serves_any_site(&self) -> bool {
        !self.checks_sites
    }

    /// Logs a name that today's API would refuse, once.
    pub(super) fn note_unknown_host(&self, name: &str) {
        let name: String = name.to_ascii_lowercase().chars().take(NAME_CHARS_MAX).collect();
        let mut logged = self.logged_names.lock().expect("no thread panics with this lock");
        if logged.len() < LOGGED_NAMES_MAX && logged.insert(name.clone()) {
            tracing::warn!(
                target: LOG_TARGET,
                "a client uses the host {name:?}: if it is yours, add it to --host-names"
            );
        }
    }
}

/// Turns `health` into the list of problems, and moves the object to `health_report`.
pub(super) fn cluster_status(json: &[u8]) -> serde_json::Result<Bytes> {
    let mut status: Map<String, Value> = serde_json::from_slice(json)?;
    let report = status.remove("health").unwrap_or_default();
    let mut problems = report["problems"].as_array().cloned().unwrap_or_default();
    // An empty list means that all is well. Release 0.1 also listed a missing failover.
    if problems.is_empty() && (report["level"] != "ok" || report["can_lose_nodes"] == 0) {
        problems.push(report["summary"].clone());
    }
    status.insert("health".to_owned(), problems.into());
    status.insert("health_report".to_owned(), report);
    status.insert("api".to_owned(), "0.1".into());
    serde_json::to_vec(&status).map(Bytes::from)
}
