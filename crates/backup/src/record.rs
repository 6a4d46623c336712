//! The record of a continuous backup or a standby in the cluster's status.

use crate::store::{location, s3_path};
use flotilla_api::http::encode_segment;
use flotilla_client::{Method, Request};
use flotilla_console::check_format_level;
use flotilla_console::failover::Failover;
use flotilla_protocol::status::{
    ArchiveRole, ArchiveStatus, ClusterStatus, LoadedPoint, PointStatus,
};
use flotilla_types::Timestamp;
use std::path::Path;
use std::time::Duration;

/// Each record is a write of the control group.
pub(crate) const RECORD_INTERVAL: Duration = Duration::from_secs(1);
pub(crate) const STATUS_PATH: &str = "/v1/cluster?consistency=stale";

/// Fails if the cluster has reached a level that this release does not know. Makes one attempt, and
/// reads only the level: a later release may have changed the rest of the status.
pub(crate) async fn check_level(nodes: &Failover) -> anyhow::Result<()> {
    match nodes.send_once(&Request::new(Method::GET, STATUS_PATH)).await {
        Ok(response) => check_format_level(level_in(&response.body)),
        Err(_) => Ok(()),
    }
}

/// 0 if the status names none.
fn level_in(status: &[u8]) -> u32 {
    let status: serde_json::Value = serde_json::from_slice(status).unwrap_or_default();
    status["format_level"].as_u64().map_or(0, |level| level.try_into().unwrap_or(u32::MAX))
}

/// The status of a cluster whose format level this release knows.
pub(crate) async fn read_known_status(nodes: &mut Failover) -> anyhow::Result<ClusterStatus> {
    let response = nodes.send(&Request::new(Method::GET, STATUS_PATH)).await?;
    check_format_level(level_in(&response.body))?;
    Ok(ClusterStatus::from_json(&response.body)?)
}

/// A cluster takes only short lines. The end of a path tells most.
fn shorten(text: &str) -> String {
    let start = text.ceil_char_boundary(text.len().saturating_sub(ArchiveStatus::TEXT_BYTES_MAX));
    text[start..].replace(char::is_control, "?")
}

pub(crate) fn parse_name(text: &str) -> Result<String, String> {
    if text.is_empty() || shorten(text) != text {
        return Err(format!(
            "expected 1 to {} bytes of printable text",
            ArchiveStatus::TEXT_BYTES_MAX
        ));
    }
    Ok(text.to_owned())
}

/// The name of an archive without `--name`.
pub(crate) fn name_of(place: &Path) -> String {
    let absolute = place.canonicalize().or_else(|_| std::path::absolute(place));
    match (s3_path(place), absolute) {
        (Ok(None), Ok(path)) => shorten(&path.to_string_lossy()),
        _ => shorten(&location::display(place)),
    }
}

pub(crate) fn late_after_ms(since: Timestamp, time: Duration) -> u64 {
    since.0.saturating_add(time.as_millis().try_into().unwrap_or(u64::MAX))
}

fn encode(text: &str) -> String {
    encode_segment(shorten(text).as_bytes())
}

pub(crate) fn request(status: &ArchiveStatus) -> Request {
    let PointStatus { point_ms, late_after_ms, loaded } = status.point;
    let role = status.role.as_str();
    let mut path =
        format!("/v1/backup?role={role}&restore_point_ms={point_ms}&late_after_ms={late_after_ms}");
    if let Some(LoadedPoint { file, keys, internal_keys, position }) = loaded {
        path +=
            &format!("&file={file}&keys={keys}&internal_keys={internal_keys}&position={position}");
    }
    path += &format!("&name={}", encode(&status.name));
    path.extend(status.base_ms.map(|ms| format!("&base_ms={ms}")));
    path.extend(status.warning.as_deref().map(|text| format!("&warning={}", encode(text))));
    Request::new(Method::POST, path)
}

/// The cluster expects no more points of this archive, or of any.
pub(crate) async fn clear(
    nodes: &mut Failover,
    role: ArchiveRole,
    name: Option<&str>,
) -> anyhow::Result<()> {
    let mut path = format!("/v1/backup?role={}&restore_point_ms=0&late_after_ms=0", role.as_str());
    path.extend(name.map(|name| format!("&name={}", encode(name))));
    nodes.send(&Request::new(Method::POST, path)).await.map(drop)
}

pub(crate) async fn read_status(nodes: &mut Failover) -> anyhow::Result<ClusterStatus> {
    let response = nodes.send(&Request::new(Method::GET, "/v1/cluster")).await?;
    Ok(ClusterStatus::from_json(&response.body)?)
}
