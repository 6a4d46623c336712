//! Metrics of the process, with the usual names of Prometheus clients.

use crate::host::file_limit;
use crate::metrics::{Exposition, MetricKind, MetricValue, Sample};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The unit of times in `/proc/PID/stat`. It does not depend on the kernel's configuration.
const TICK_MS: u64 = 10;

/// Writes the metrics that the system provides. Most of them need `/proc`.
pub(crate) fn write(exposition: &mut Exposition, since: SystemTime) {
    let started = since.duration_since(UNIX_EPOCH).map_or(0.0, |since| since.as_secs_f64());
    exposition.sample(&Sample::measure(
        "process_start_time_seconds",
        "Start time of the process, in Unix time.",
        started,
    ));
    if let Some(time) =
        std::fs::read_to_string("/proc/self/stat").ok().as_deref().and_then(cpu_time)
    {
        let (name, help) = ("process_cpu_seconds_total", "User and system CPU time.");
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
    if let Some(bytes) = std::fs::read_to_string("/proc/meminfo")
        .ok()
        .and_then(|memory| size_of(&memory, "MemAvailable:"))
    {
        exposition.sample(&Sample::gauge(
            "flotilla_memory_available_bytes",
            "Memory of the machine that programs can still use.",
            bytes,
        ));
    }
    let Ok(status) = std::fs::read_to_string("/proc/self/status") else { return };
    let sizes = [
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

pub(crate) fn resident_bytes() -> Option<u64> {
    size_of(&std::fs::read_to_string("/proc/self/status").ok()?, "VmRSS:")
}

fn open_files() -> Option<u64> {
    let directory = "/proc/self/fd";
    // Since Linux 6.2, the size of the directory is the number of open files. Listing them can
    // block the loop for milliseconds, so only older kernels need it.
    match std::fs::metadata(directory).ok()?.len() {
        0 => Some(std::fs::read_dir(directory).ok()?.count() as u64),
        files => Some(files),
    }
}

/// User and system time from the line of `/proc/PID/stat`.
pub fn cpu_time(stat: &str) -> Option<Duration> {
    // The process's name can contain anything, but the later fields have no parentheses.
    let mut fields = stat[stat.rfind(')')? + 1..].split_ascii_whitespace().skip(11);
    let (user, system): (u64, u64) = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
    Some(Duration::from_millis((user + system) * TICK_MS))
}

/// A size from `/proc/PID/status` or `/proc/meminfo`, in bytes.
pub fn size_of(status: &str, field: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(field))?;
    Some(line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()? << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_files_are_parsed() {
        let stat = "12 (a )b) S 1 12 12 0 -1 4194560 1037 0 0 0 250 50 0 0 20 0 7 0 1 2 3\n";
        assert_eq!(cpu_time(stat), Some(Duration::from_secs(3)));
        assert_eq!(size_of("Name:\tx\nVmRSS:\t    1024 kB\n", "VmRSS:"), Some(1 << 20));
        assert_eq!((cpu_time(""), size_of("VmRSS: many", "VmRSS:")), (None, None));
    }
}
