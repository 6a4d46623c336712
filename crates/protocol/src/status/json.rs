//! Reads the status that a node sends.

use super::ClusterStatus;
use serde_json::{Map, Value};

impl ClusterStatus {
    /// Parses the response of `GET /v1/cluster`.
    ///
    /// # Errors
    /// If it is not a status.
    pub fn from_json(json: &[u8]) -> serde_json::Result<ClusterStatus> {
        let mut fields: Map<String, Value> = serde_json::from_slice(json)?;
        // A node of 0.7.0 with `--api 0.1` has only the list of problems in `health`.
        if let Some(report) = fields.remove("health_report") {
            fields.insert("health".to_owned(), report);
        }
        serde_json::from_value(fields.into())
    }
}
