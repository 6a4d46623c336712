//! `CONFIG GET` and `CONFIG SET`. Only the settings of the slow log can change.

use crate::redis::RedisServer;
use bytes::Bytes;
use flotilla_api::redis::{Pattern, Value};
use flotilla_types::parse_integer;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

/// The keyspace notifications that exist. They are always on.
const EVENT_CLASSES: &str = "g$xKE";

enum Setting<'a> {
    Fixed(String),
    Number { value: &'a AtomicI64, min: i64 },
    Events,
}

fn fixed(value: impl ToString) -> Setting<'static> {
    Setting::Fixed(value.to_string())
}

fn all(server: &RedisServer) -> Vec<(&'static str, Setting<'_>)> {
    let slow_log = &server.shared.tools.slow_log;
    vec![
        ("save", fixed("")),
        ("appendonly", fixed("yes")),
        ("appendfsync", fixed("always")),
        ("maxmemory", fixed(0)),
        ("maxmemory-policy", fixed("noeviction")),
        ("databases", fixed(server.service.databases().count())),
        ("maxclients", fixed(server.options.connections_max)),
        ("timeout", fixed(0)),
        ("proto-max-bulk-len", fixed(server.options.value_bytes_max)),
        ("latency-monitor-threshold", fixed(0)),
        ("latency-tracking", fixed("no")),
        ("notify-keyspace-events", Setting::Events),
        ("slowlog-log-slower-than", Setting::Number { value: &slow_log.threshold_micros, min: -1 }),
        ("slowlog-max-len", Setting::Number { value: &slow_log.entries_max, min: 0 }),
    ]
}

pub(in crate::redis) fn get(patterns: &[Pattern], server: &RedisServer) -> Value {
    let mut settings = all(server);
    settings.retain(|(name, _)| patterns.iter().any(|pattern| pattern.matches(name.as_bytes())));
    let show = |setting| match setting {
        Setting::Fixed(value) => Value::bulk(value),
        Setting::Number { value, .. } => Value::bulk(value.load(Relaxed)),
        Setting::Events => Value::bulk(EVENT_CLASSES),
    };
    Value::Map(settings.into_iter().map(|(name, setting)| (name, show(setting))).collect())
}

/// Makes all changes, or none.
pub(super) fn set(changes: &[(String, Bytes)], server: &RedisServer) -> Result<(), Value> {
    let settings = all(server);
    let mut numbers = Vec::new();
    for (name, word) in changes {
        let Some((_, setting)) = settings.iter().find(|(own, _)| own == name) else {
            return Err(Value::error(format_args!(
                "Unknown option or number of arguments for CONFIG SET - '{name}'"
            )));
        };
        numbers.extend(setting.check(word).map_err(|reason| {
            Value::error(format_args!(
                "CONFIG SET failed (possibly related to argument '{name}') - {reason}"
            ))
        })?);
    }
    for (value, number) in numbers {
        value.store(number, Relaxed);
    }
    Ok(())
}

impl Setting<'_> {
    /// Returns the change that `word` needs, if any.
    fn check(&self, word: &[u8]) -> Result<Option<(&AtomicI64, i64)>, String> {
        let is_class = |class| EVENT_CLASSES.as_bytes().contains(class);
        match self {
            Setting::Fixed(value) if word.eq_ignore_ascii_case(value.as_bytes()) => Ok(None),
            Setting::Fixed(_) => Err("can't set immutable config".to_owned()),
            Setting::Events if word.iter().all(is_class) => Ok(None),
            Setting::Events => {
                Err(format!("Invalid event class character. Use '{EVENT_CLASSES}'."))
            }
            Setting::Number { value, min } => match parse_integer(word) {
                Some(number) if number >= *min => Ok(Some((value, number))),
                Some(_) => {
                    Err(format!("argument must be between {min} and {} inclusive", i64::MAX))
                }
                None => Err("argument couldn't be parsed into an integer".to_owned()),
            },
        }
    }
}
