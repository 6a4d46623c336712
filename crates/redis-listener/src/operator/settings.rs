//! `CONFIG GET` and `CONFIG SET`. Only keyspace events and the settings of the slow log can change.

use crate::RedisServer;
use bytes::Bytes;
use flotilla_api::redis::{Pattern, Value};
use flotilla_gateway::Gateway;
use flotilla_types::{EventClasses, Rights, Space, parse_integer};
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

const EVICTION_ADVICE: &str = "can't set immutable config: limit a database with `flotilla db set \
                               NUMBER --bytes-max SIZE`, and add --cache if it may evict keys";

enum Change<'a> {
    Number(&'a AtomicI64, i64),
    Events(EventClasses),
}

enum Setting<'a> {
    Fixed(String),
    /// Any value is accepted and changes nothing, because each write is synced.
    Durability(&'static str),
    /// It is fixed, because each database has its own limit.
    Eviction(&'static str),
    Number {
        value: &'a AtomicI64,
        min: i64,
    },
    Events,
}

fn fixed(value: impl ToString) -> Setting<'static> {
    Setting::Fixed(value.to_string())
}

fn all(server: &RedisServer) -> Vec<(&'static str, Setting<'_>)> {
    let slow_log = &server.shared.tools.slow_log;
    vec![
        ("save", Setting::Durability("")),
        ("appendonly", Setting::Durability("yes")),
        ("appendfsync", Setting::Durability("always")),
        ("maxmemory", Setting::Eviction("0")),
        ("maxmemory-policy", Setting::Eviction("noeviction")),
        ("databases", fixed(Space::databases().count())),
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

pub(crate) fn get(patterns: &[Pattern], server: &RedisServer) -> Value {
    let mut settings = all(server);
    settings.retain(|(name, _)| patterns.iter().any(|pattern| pattern.matches(name.as_bytes())));
    let show = |setting| match setting {
        Setting::Fixed(value) => Value::bulk(value),
        Setting::Durability(value) | Setting::Eviction(value) => Value::bulk(value),
        Setting::Number { value, .. } => Value::bulk(value.load(Relaxed)),
        Setting::Events => {
            Value::bulk(server.node.keyspace_events().unwrap_or(EventClasses::UNSET))
        }
    };
    Value::Map(settings.into_iter().map(|(name, setting)| (name, show(setting))).collect())
}

/// Makes all changes, or none.
pub(super) async fn set(
    changes: &[(String, Bytes)],
    rights: &Rights,
    server: &RedisServer,
) -> Result<(), Value> {
    let settings = all(server);
    let mut checked = Vec::new();
    for (name, word) in changes {
        let Some((_, setting)) = settings.iter().find(|(own, _)| own == name) else {
            return Err(Value::error(format_args!(
                "Unknown option or number of arguments for CONFIG SET - '{name}'"
            )));
        };
        checked.extend(setting.check(word).map_err(|reason| {
            Value::error(format_args!(
                "CONFIG SET failed (possibly related to argument '{name}') - {reason}"
            ))
        })?);
    }
    // Only this step can still fail.
    if let Some(Change::Events(classes)) =
        checked.iter().rfind(|change| matches!(change, Change::Events(_)))
    {
        server.service.set_keyspace_events(*classes, rights).await?;
    }
    for change in checked {
        if let Change::Number(value, number) = change {
            value.store(number, Relaxed);
        }
    }
    Ok(())
}

impl Setting<'_> {
    /// Returns the change that `word` needs, if any.
    fn check(&self, word: &[u8]) -> Result<Option<Change<'_>>, String> {
        match self {
            Setting::Fixed(value) if word.eq_ignore_ascii_case(value.as_bytes()) => Ok(None),
            Setting::Fixed(_) => Err("can't set immutable config".to_owned()),
            Setting::Durability(_) => Ok(None),
            Setting::Eviction(value) if word.eq_ignore_ascii_case(value.as_bytes()) => Ok(None),
            Setting::Eviction(_) => Err(EVICTION_ADVICE.to_owned()),
            Setting::Events => Ok(Some(Change::Events(EventClasses::parse(word)?))),
            Setting::Number { value, min } => match parse_integer(word) {
                Some(number) if number >= *min => Ok(Some(Change::Number(value, number))),
                Some(_) => {
                    Err(format!("argument must be between {min} and {} inclusive", i64::MAX))
                }
                None => Err("argument couldn't be parsed into an integer".to_owned()),
            },
        }
    }
}
