//! Restore points as people write and read them, and their record in the cluster's status.

use chrono::{DateTime, SecondsFormat};
use flotilla_api::http::parse_duration;
use flotilla_client::{Method, Request};
use flotilla_console::clock::ago;
use flotilla_console::failover::Failover;
use flotilla_feed::archive::Point;
use flotilla_protocol::status::{ArchiveRole, LoadedPoint};
use flotilla_types::Timestamp;
use serde_json::{Value, json};
use std::time::Duration;

/// Each record is a write of the control group.
pub(crate) const RECORD_INTERVAL: Duration = Duration::from_secs(1);
/// A lower number is probably in seconds.
const UNIX_MS_MIN: u64 = 100_000_000_000;

pub(crate) fn parse_time(text: &str) -> Result<Timestamp, String> {
    if let Some(age) = text.strip_suffix("ago") {
        return parse_duration(age.trim()).map(ago);
    }
    let ms = match DateTime::parse_from_rfc3339(text) {
        Ok(time) => time.timestamp_millis().try_into().ok(),
        Err(_) => text.parse().ok().filter(|ms| *ms >= UNIX_MS_MIN),
    };
    let expected = "expected a time with its zone, such as 2026-12-29T14:05:00Z, an age, such as \
                    \"10m ago\", or Unix time in milliseconds";
    ms.map(Timestamp).ok_or_else(|| expected.to_owned())
}

/// In a form that `--at` takes.
pub(crate) fn format_time(Timestamp(ms): Timestamp) -> String {
    match ms.try_into().ok().and_then(DateTime::from_timestamp_millis) {
        Some(time) => time.to_rfc3339_opts(SecondsFormat::Millis, true),
        None => ms.to_string(),
    }
}

pub(crate) fn point_json(point: &Point) -> Value {
    json!({"file": point.file, "restore_point_ms": point.time.0, "keys": point.keys})
}

pub(crate) fn point_event(point: &Point) -> String {
    let mut event = point_json(point);
    event["event"] = "point".into();
    event.to_string()
}

/// The cluster reports a problem once this point is older than `age_max`.
pub(crate) fn record_request(
    role: ArchiveRole,
    point: Timestamp,
    age_max: Duration,
    loaded: Option<LoadedPoint>,
) -> Request {
    let late_after_ms = point.0.saturating_add(age_max.as_millis().try_into().unwrap_or(u64::MAX));
    let mut path = format!(
        "/v1/backup?role={}&restore_point_ms={}&late_after_ms={late_after_ms}",
        role.as_str(),
        point.0
    );
    if let Some(LoadedPoint { file, keys, internal_keys, position }) = loaded {
        path +=
            &format!("&file={file}&keys={keys}&internal_keys={internal_keys}&position={position}");
    }
    Request::new(Method::POST, path)
}

/// The cluster expects no more points.
pub(crate) async fn clear_record(nodes: &mut Failover, role: ArchiveRole) -> anyhow::Result<()> {
    nodes.send(&record_request(role, Timestamp(0), Duration::ZERO, None)).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_needs_its_zone_and_its_unit() {
        let time = Timestamp(1_798_553_100_250);
        assert_eq!(format_time(time), "2026-12-29T14:05:00.250Z");
        for text in [&format_time(time), "2026-12-29 15:05:00.25+01:00", "1798553100250"] {
            assert_eq!(parse_time(text), Ok(time), "{text}");
        }
        let earliest = ago(Duration::from_mins(10));
        let parsed = parse_time("10m ago").unwrap();
        assert!((earliest..=ago(Duration::from_mins(10))).contains(&parsed));
        for text in ["2026-12-29T14:05:00", "1798553100", "10m", "ago", "1960-01-01T00:00:00Z"] {
            assert!(parse_time(text).is_err(), "{text}");
        }
    }
}
