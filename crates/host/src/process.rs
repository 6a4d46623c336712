//! Reads the CPU time, memory and open files of a process from `/proc`.

use std::time::Duration;

/// The unit of times in `/proc/PID/stat`. It does not depend on the kernel's configuration.
const TICK_MS: u64 = 10;

pub fn resident_bytes() -> Option<u64> {
    size_of(&std::fs::read_to_string("/proc/self/status").ok()?, "VmRSS:")
}

pub fn peak_resident_bytes() -> Option<u64> {
    size_of(&std::fs::read_to_string("/proc/self/status").ok()?, "VmHWM:")
}

pub fn swapped_bytes() -> Option<u64> {
    size_of(&std::fs::read_to_string("/proc/self/status").ok()?, "VmSwap:")
}

/// User time and system time.
pub fn own_cpu_times() -> Option<[Duration; 2]> {
    cpu_times(&std::fs::read_to_string("/proc/self/stat").ok()?)
}

/// The CPU time of this process so far, and the bytes that it has read from disks and written.
#[expect(unsafe_code, reason = "the standard library has no getrusage")]
pub fn own_usage() -> (Duration, u64) {
    // SAFETY: the struct has only integers, and the call writes only into it.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_SELF, &raw mut usage);
        usage
    };
    let time = |time: libc::timeval| {
        Duration::from_secs(time.tv_sec as u64) + Duration::from_micros(time.tv_usec as u64)
    };
    (
        time(usage.ru_utime) + time(usage.ru_stime),
        (usage.ru_inblock + usage.ru_oublock) as u64 * 512,
    )
}

pub(crate) fn open_files() -> Option<u64> {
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
    cpu_times(stat).map(|[user, system]| user + system)
}

fn cpu_times(stat: &str) -> Option<[Duration; 2]> {
    // The process's name can contain anything, but the later fields have no parentheses.
    let mut fields = stat[stat.rfind(')')? + 1..].split_ascii_whitespace().skip(11);
    let (user, system): (u64, u64) = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
    Some([user, system].map(|ticks| Duration::from_millis(ticks * TICK_MS)))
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
