//! Metrics of the process, with the usual names of Prometheus clients.

use crate::file_limit;
use crate::memory::HostMemory;
use crate::metrics::{Exposition, MetricKind, MetricValue, Sample};
use crate::process::{cpu_time, open_files, size_of};
use std::time::{SystemTime, UNIX_EPOCH};

/// Writes the metrics that the system provides. Most of them need `/proc`.
pub fn write(exposition: &mut Exposition, since: SystemTime) {
    let started = since.duration_since(UNIX_EPOCH).map_or(0.0, |since| since.as_secs_f64());
    exposition.sample(&Sample::measure(
        "process_start_time_seconds",
        "Start time of the process, in Unix time.",
        started,
    ));
    if let Some(time) =
        std::fs::read_to_string("/proc/self/stat").ok().as_deref().and_then(cpu_time)
    {
        let name = "process_cpu_seconds_total";
        let help = "User and system CPU time.";
        exposition.sample(&Sample {
            name,
            help,
            kind: MetricKind::Counter,
            labels: &[],
            value: MetricValue::Real(time.as_secs_f64()),
        });
    }
    if let Some(files) = open_files() {
        exposition.sample(&Sample::gauge("process_open_fds", "Open file descriptors.", files));
    }
    if let Some(files) = file_limit::files_max() {
        exposition.sample(&Sample::gauge(
            "process_max_fds",
            "Limit of open file descriptors.",
            files,
        ));
    }
    let memory = HostMemory::read();
    if let Some(bytes) = memory.available_bytes {
        let help = "Memory that programs can still use on the machine and in the node's cgroup.";
        exposition.sample(&Sample::gauge("flotilla_memory_available_bytes", help, bytes));
    }
    if let Some(bytes) = memory.limit_bytes() {
        let help = "Limit of the node's cgroup, or the memory of the machine.";
        exposition.sample(&Sample::gauge("flotilla_memory_limit_bytes", help, bytes));
    }
    let Ok(status) = std::fs::read_to_string("/proc/self/status") else { return };
    let sizes = [
        ("RssAnon:", "flotilla_memory_heap_bytes", "Resident memory without the program's file."),
        ("VmSize:", "process_virtual_memory_bytes", "Virtual memory size."),
        ("VmRSS:", "process_resident_memory_bytes", "Resident memory size."),
        (
            "VmHWM:",
            "process_resident_memory_peak_bytes",
            "Highest resident memory size since the start.",
        ),
    ];
    for (field, name, help) in sizes {
        if let Some(bytes) = size_of(&status, field) {
            exposition.sample(&Sample::gauge(name, help, bytes));
        }
    }
}
