//! Chooses the memory budget, and reports it at the start.

use crate::limits::byte_size;
use crate::{ConfigError, Limits, Settings};
use flotilla_host::memory::HostMemory;
use flotilla_node::memory::BUDGET_BYTES_MIN;
use flotilla_node::{MemoryBudget, MemorySettings};
use flotilla_types::ByteSize;

/// The rest of a cgroup's limit is for the page cache and for sockets.
const CGROUP_PERCENT: u64 = 60;
/// Without a limit, the node shares its machine with other programs.
const MACHINE_PERCENT: u64 = 25;
/// Assumed if the system does not report its memory.
const MACHINE_BYTES_DEFAULT: u64 = 4 << 30;
/// The queues and buffers on the path of a value can hold about this many copies.
const VALUE_COPIES: u64 = 12;

/// The default budget of a node that shares this process's memory with others: `nodes` in all.
///
/// # Errors
/// If the limit of the cgroup is too low for them.
pub fn default_memory_bytes(nodes: u64) -> Result<ByteSize, ConfigError> {
    choose_default(&HostMemory::read(), nodes)
}

pub(super) fn choose_default(host: &HostMemory, nodes: u64) -> Result<ByteSize, ConfigError> {
    let bytes_min = BUDGET_BYTES_MIN as u64;
    let Some(limit) = host.cgroup_bytes else {
        let bytes = host.machine_bytes.unwrap_or(MACHINE_BYTES_DEFAULT) * MACHINE_PERCENT / 100;
        return Ok(whole_mib(bytes_min.max(bytes / nodes)));
    };
    let needed = nodes * bytes_min * 100 / CGROUP_PERCENT;
    if limit < needed {
        return Err(ConfigError::LowMemory { limit: whole_mib(limit), needed: ByteSize(needed) });
    }
    Ok(whole_mib(limit * CGROUP_PERCENT / 100 / nodes))
}

/// The sizes in `settings` are already checked.
pub(super) fn budget(
    settings: &Settings,
    value_bytes_max: ByteSize,
) -> Result<MemoryBudget, ConfigError> {
    let total = match settings.memory_bytes {
        Some(total) => total,
        None => default_memory_bytes(1)?,
    };
    // No machine has more, and multiples of a share must not overflow.
    let bytes = |size: ByteSize| size.0.min(usize::MAX as u64 >> 8) as usize;
    let settings = MemorySettings {
        total_bytes: bytes(total),
        value_bytes_max: bytes(value_bytes_max),
        request_bytes: settings.request_bytes_max.map(bytes),
        unapplied_bytes: settings.unapplied_bytes_max.map(bytes),
        link_bytes: settings.link_bytes_max.map(bytes),
        history_bytes: settings.watch_history_bytes.map(bytes),
        cache_bytes: settings.store_cache_bytes.map(bytes),
    };
    Ok(settings.divide())
}

impl Limits {
    pub fn log_memory(&self) {
        let memory = &self.memory;
        let size = |bytes: usize| whole_mib(bytes as u64);
        tracing::info!(
            total = %size(memory.total_bytes),
            caches = %size(memory.cache_bytes),
            entries = %size(memory.entry_bytes()),
            recent_rows = %size(memory.row_bytes()),
            history = %size(memory.history_bytes),
            requests = %size(memory.request_bytes),
            replies = %size(memory.reply_bytes),
            link_queues = %size(memory.link_bytes),
            executor = %size(memory.executor_bytes()),
            connections = self.http_connections_max,
            "memory budget"
        );
        if let Some(warning) = self.memory_warning(&HostMemory::read()) {
            tracing::warn!("this node can run out of memory under load: {warning}");
        }
    }

    /// Such settings are not refused, because the operator may know that the load is low.
    fn memory_warning(&self, host: &HostMemory) -> Option<String> {
        let total = byte_size(self.memory.total_bytes);
        let for_values = whole_mib(VALUE_COPIES * self.value_bytes_max.0);
        let assigned = whole_mib(self.memory.assigned_bytes() as u64);
        let limit = whole_mib(host.limit_bytes().unwrap_or(u64::MAX));
        if total.0 >= limit.0 {
            Some(format!("it can get only {limit}: lower --memory-bytes {total}"))
        } else if for_values.0 > total.0 {
            Some(format!(
                "values of {} need a budget of {for_values}, and it has {total}: lower \
                 --value-bytes-max or raise --memory-bytes",
                self.value_bytes_max
            ))
        } else if assigned.0 > total.0 {
            Some(format!(
                "its limits add up to {assigned}, and its budget is {total}: remove settings such \
                 as --request-bytes-max and --store-cache-bytes, or raise --memory-bytes"
            ))
        } else if self.has_default_memory && host.cgroup_bytes.is_none() && host.has_hidden_cgroups
        {
            Some(format!(
                "its container has no memory limit, and it cannot see one of its pod or task, so \
                 it takes {total}: limit the container itself, or set --memory-bytes"
            ))
        } else {
            None
        }
    }
}

fn whole_mib(bytes: u64) -> ByteSize {
    ByteSize(bytes - bytes % (1 << 20))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mib(count: u64) -> ByteSize {
        ByteSize(count << 20)
    }

    fn host(machine_mib: u64, cgroup_mib: Option<u64>) -> HostMemory {
        HostMemory {
            machine_bytes: Some(machine_mib << 20),
            cgroup_bytes: cgroup_mib.map(|count| count << 20),
            ..HostMemory::default()
        }
    }

    #[test]
    fn default_follows_the_cgroup_or_the_machine() {
        assert_eq!(choose_default(&host(8000, Some(256)), 1), Ok(mib(153)));
        assert_eq!(choose_default(&host(8000, Some(160)), 1), Ok(mib(96)));
        assert_eq!(choose_default(&host(8000, Some(1000)), 3), Ok(mib(200)));
        assert_eq!(choose_default(&host(8000, None), 1), Ok(mib(2000)));
        assert_eq!(choose_default(&host(256, None), 1), Ok(mib(96)));
        let refusal = ConfigError::LowMemory { limit: mib(159), needed: mib(160) };
        assert_eq!(choose_default(&host(8000, Some(159)), 1), Err(refusal));
    }

    #[test]
    fn container_that_sees_no_limit_starts_with_a_warning() {
        let settings = Settings { memory_bytes: Some(mib(200)), ..Settings::default() };
        let explicit = Limits::check(&settings).expect("valid settings");
        let default = Limits { has_default_memory: true, ..explicit };
        let container = |limit| HostMemory { has_hidden_cgroups: true, ..host(8000, limit) };
        let warning = default.memory_warning(&container(None)).unwrap_or_default();
        assert!(warning.contains("limit the container itself"), "{warning}");
        assert_eq!(explicit.memory_warning(&container(None)), None);
        assert_eq!(default.memory_warning(&container(Some(1000))), None);
        assert_eq!(default.memory_warning(&host(8000, None)), None);
    }

    #[test]
    fn settings_beyond_the_budget_start_with_a_warning() {
        let warning = |change: fn(&mut Settings)| {
            let mut settings = Settings { memory_bytes: Some(mib(96)), ..Settings::default() };
            change(&mut settings);
            let limits = Limits::check(&settings).expect("valid settings");
            limits.memory_warning(&host(8000, Some(256))).unwrap_or_default()
        };
        assert_eq!(warning(|_| ()), "");
        assert!(warning(|s| s.memory_bytes = Some(mib(300))).contains("only 256MiB"));
        assert!(warning(|s| s.value_bytes_max = Some(mib(64))).contains("budget of 768MiB"));
        assert!(warning(|s| s.request_bytes_max = Some(mib(256))).contains("add up to"));
    }
}
