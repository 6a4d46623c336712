//! Restore points as people write and read them.

use crate::store::Store;
use anyhow::{Context, ensure};
use chrono::{DateTime, SecondsFormat};
use flotilla_api::http::parse_duration;
use flotilla_console::clock::ago;
use flotilla_console::clock::now;
use flotilla_console::output::warn;
use flotilla_feed::archive::Point;
use flotilla_feed::archive::{Archive, FileName};
use flotilla_types::Timestamp;
use indicatif::HumanDuration;
use serde_json::{Value, json};
use std::time::Duration;

/// A later time than now and the last point is a mistake, not an inexact clock.
const FUTURE_MS_MAX: u64 = 60_000;
/// A lower number is probably in seconds.
const UNIX_MS_MIN: i64 = 100_000_000_000;

/// The value of `--at`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct At {
    pub(crate) time: Timestamp,
    /// It means another time when the command runs again.
    pub(crate) is_age: bool,
}

pub(crate) fn parse_at(text: &str) -> Result<At, String> {
    Ok(At { time: parse_time(text)?, is_age: text.contains("ago") || text.contains("now") })
}

pub(crate) fn parse_time(text: &str) -> Result<Timestamp, String> {
    let text = text.trim();
    if let Some(age) = text.strip_suffix("ago") {
        return parse_age(age).map(ago);
    }
    if text == "now" {
        return Ok(now());
    }
    let ms = match text.strip_prefix('@') {
        Some(seconds) => {
            DateTime::parse_from_str(seconds, "%s%.f").ok().map(|time| time.timestamp_millis())
        }
        None => parse_date(text).or(text.parse().ok().filter(|ms| *ms >= UNIX_MS_MIN)),
    };
    let expected = "expected a time with its zone, such as 2026-12-29T14:05:00Z, an age, such as \
                    \"10m ago\", Unix time in milliseconds, or @ and Unix time in seconds";
    ms.and_then(|ms| ms.try_into().ok()).map(Timestamp).ok_or_else(|| expected.to_owned())
}

/// A duration as in other flags, or in words, as `cluster status` prints it.
fn parse_age(text: &str) -> Result<Duration, String> {
    let mut text = text.trim().to_owned();
    for word in ["second", "sec", "minute", "min", "hour", "hr", "day", "week"] {
        text = text.replace(&format!("{word}s"), word).replace(word, &word[..1]);
    }
    // A space between two numbers stays, and is an error.
    for unit in ["w", "d", "h", "m", "s"] {
        text = text.replace(&format!(" {unit}"), unit).replace(&format!("{unit} "), unit);
    }
    parse_duration(&text)
}

/// RFC 3339, or RFC 2822, in which a single backup prints its point.
fn parse_date(text: &str) -> Option<i64> {
    let time = text.parse().or_else(|_| DateTime::parse_from_rfc2822(text)).ok()?;
    Some(time.timestamp_millis())
}

/// The last point at or before a time, with a warning if that is far from it.
pub(crate) async fn find(archive: &Archive<Store>, at: Option<At>) -> anyhow::Result<Point> {
    let name = &archive.0.name;
    let Some(At { time, .. }) = at else {
        let point = archive.find_point(Timestamp(u64::MAX)).await?;
        return point.with_context(|| format!("{name} is not a backup, and has no restore point"));
    };
    let at = format_time(time);
    let point = archive.find_point(time).await?;
    let point = point.with_context(|| {
        format!("{name} has no restore point at or before {at}: see `restore --list`")
    })?;
    let found = format_time(point.time);
    let distance_ms = time.0 - point.time.0;
    let is_last = distance_ms > 0 && archive.next_point(point, |_| true).await == Ok(None);
    ensure!(
        !is_last || time.0 <= now().max(point.time).0 + FUTURE_MS_MAX,
        "{at} is in the future, and the last point is {found}: check the zone and the unit"
    );
    let interval_ms = archive.header(FileName::Log(point.file)).await?.interval_ms;
    let distance = HumanDuration(Duration::from_millis(distance_ms));
    if is_last {
        warn(format!("{at} is {distance} after the last point, {found}"));
    } else if distance_ms / 3 > interval_ms {
        warn(format!("{at} is in a gap: the point before it is {found}, {distance} earlier"));
    }
    Ok(point)
}

/// In a form that `--at` takes.
pub(crate) fn format_time(Timestamp(ms): Timestamp) -> String {
    match ms.try_into().ok().and_then(DateTime::from_timestamp_millis) {
        Some(time) => time.to_rfc3339_opts(SecondsFormat::Millis, true),
        None => ms.to_string(),
    }
}

pub(crate) fn point_json(point: &Point) -> Value {
    json!({
        "file": point.file,
        "restore_point_ms": point.time.0,
        "keys": point.keys,
        "keys_by_database": point.keys_by_database,
    })
}

pub(crate) fn point_event(point: &Point) -> String {
    let mut event = point_json(point);
    event["event"] = "point".into();
    event.to_string()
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

    #[test]
    fn ordinary_forms_are_accepted() {
        for text in [
            "2026-12-29T15:05:00+0100",
            "2026-12-29T14:05:00Z",
            "2026-12-29 14:05:00 UTC",
            "Tue, 29 Dec 2026 14:05:00 GMT",
            "@1798553100",
        ] {
            assert_eq!(parse_time(text), Ok(Timestamp(1_798_553_100_000)), "{text}");
        }
        for (text, minutes) in [
            ("10 minutes", 10),
            ("1h30m", 90),
            ("1 hour 5 min", 65),
            ("120 s ", 2),
            ("2w", 20_160),
            ("336h0m0s", 20_160),
            ("60", 1),
        ] {
            assert_eq!(parse_age(text), Ok(Duration::from_mins(minutes)), "{text}");
        }
        for seconds in [0, 1, 5, 120, 7_200, 2 * 86_400, 21 * 86_400] {
            let age = Duration::from_secs(seconds);
            assert_eq!(parse_age(&HumanDuration(age).to_string()), Ok(age));
        }
        for text in ["1h30", "1 0m", "1 month", "1m1h", "1M"] {
            assert!(parse_age(text).is_err(), "{text}");
        }
    }
}
