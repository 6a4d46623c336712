//! Checks the limits of the process, and sets their defaults.

use crate::{ConfigError, Settings, in_range, invalid, memory};
use flotilla_node::memory::{BUDGET_BYTES_MIN, MemoryBudget};
use flotilla_types::{ByteSize, VALUE_BYTES_CEILING, VALUE_BYTES_DEFAULT_MAX};

const MIB: u64 = 1 << 20;
/// Some segments.
const LOG_BYTES_MIN: u64 = 256 << 20;
const SCRUB_BYTES_CEILING: u64 = 1 << 40;
const COUNT_DEFAULT: usize = 16_384;
const COUNT_MAX: usize = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    pub memory: MemoryBudget,
    pub(super) has_default_memory: bool,
    pub value_bytes_max: ByteSize,
    pub requests_max: usize,
    pub http_connections_max: usize,
    /// At this size, old entries are compacted.
    pub log_bytes_max: ByteSize,
    /// Without `--log-bytes-max`, the log may use spare space for members that are away.
    pub may_log_grow: bool,
    /// 0 turns scrubs off.
    pub scrub_bytes_per_second: ByteSize,
}

impl Limits {
    pub(super) fn check(settings: &Settings) -> Result<Limits, ConfigError> {
        let value_bytes_max =
            settings.value_bytes_max.unwrap_or(byte_size(VALUE_BYTES_DEFAULT_MAX));
        check_sizes(settings, value_bytes_max)?;
        let memory = memory::budget(settings, value_bytes_max)?;
        let connections_default = COUNT_DEFAULT.min(memory.connections_max());
        let requests = settings.requests_max.unwrap_or(COUNT_DEFAULT);
        let connections = settings.http_connections_max.unwrap_or(connections_default);
        Ok(Limits {
            memory,
            has_default_memory: settings.memory_bytes.is_none(),
            value_bytes_max,
            requests_max: in_range("--requests-max", requests, 1, COUNT_MAX)?,
            http_connections_max: in_range("--http-connections-max", connections, 1, COUNT_MAX)?,
            log_bytes_max: settings.log_bytes_max.unwrap_or(ByteSize(512 * MIB)),
            may_log_grow: settings.log_bytes_max.is_none(),
            scrub_bytes_per_second: settings.scrub_bytes_per_second.unwrap_or(ByteSize(8 * MIB)),
        })
    }
}

fn check_sizes(settings: &Settings, value_bytes_max: ByteSize) -> Result<(), ConfigError> {
    // With less, each large value would make watches and migrations start over.
    let history_bytes_min = value_bytes_max.0.saturating_mul(2).max(MIB);
    let sizes = [
        ("--memory-bytes", settings.memory_bytes, BUDGET_BYTES_MIN as u64..=u64::MAX),
        ("--value-bytes-max", settings.value_bytes_max, 1..=VALUE_BYTES_CEILING as u64),
        ("--request-bytes-max", settings.request_bytes_max, MIB..=u64::MAX),
        ("--unapplied-bytes-max", settings.unapplied_bytes_max, MIB..=u64::MAX),
        ("--log-bytes-max", settings.log_bytes_max, LOG_BYTES_MIN..=u64::MAX),
        ("--link-bytes-max", settings.link_bytes_max, MIB..=u64::MAX),
        ("--store-cache-bytes", settings.store_cache_bytes, MIB..=u64::MAX),
        ("--scrub-bytes-per-second", settings.scrub_bytes_per_second, 0..=SCRUB_BYTES_CEILING),
        ("--watch-history-bytes", settings.watch_history_bytes, history_bytes_min..=u64::MAX),
    ];
    for (setting, given, allowed) in sizes {
        let Some(size) = given else { continue };
        if size.0 < *allowed.start() {
            return invalid(setting, size, format!("at least {}", ByteSize(*allowed.start())));
        }
        if size.0 > *allowed.end() {
            return invalid(setting, size, format!("at most {}", ByteSize(*allowed.end())));
        }
    }
    Ok(())
}

pub(super) fn byte_size(bytes: usize) -> ByteSize {
    ByteSize(bytes as u64)
}
