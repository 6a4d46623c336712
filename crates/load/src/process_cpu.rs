//! CPU time and memory of processes on this machine, from `/proc`. Only Linux has it.

use flotilla_host::process::{cpu_time, size_of};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

/// The ids of the processes that listen on the loopback ports of `addresses`.
pub fn listening_processes(addresses: &[SocketAddr]) -> BTreeSet<u32> {
    let ports: BTreeSet<u16> = addresses
        .iter()
        .filter(|address| address.ip().is_loopback())
        .map(SocketAddr::port)
        .collect();
    let inodes = listening_inodes(&ports);
    let mut found = BTreeSet::new();
    for process in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Some(id) = process.file_name().to_str().and_then(|name| name.parse::<u32>().ok())
        else {
            continue;
        };
        let descriptors = fs::read_dir(process.path().join("fd")).into_iter().flatten().flatten();
        if descriptors
            .filter_map(|fd| fs::read_link(fd.path()).ok())
            .any(|target| inodes.contains(target.to_string_lossy().as_ref()))
        {
            found.insert(id);
        }
    }
    found
}

/// The CPU time of each process that still runs.
pub fn processor_times(processes: &BTreeSet<u32>) -> BTreeMap<u32, Duration> {
    processes
        .iter()
        .filter_map(|&id| {
            Some((id, cpu_time(&fs::read_to_string(format!("/proc/{id}/stat")).ok()?)?))
        })
        .collect()
}

/// The CPU time that all processes used between two calls of [`processor_times`]. `None` if a
/// process ended.
pub fn processor_time_between(
    earlier: &BTreeMap<u32, Duration>,
    later: &BTreeMap<u32, Duration>,
) -> Option<Duration> {
    if earlier.is_empty() {
        return None;
    }
    earlier
        .iter()
        .map(|(id, before)| later.get(id).map(|after| after.saturating_sub(*before)))
        .sum()
}

/// The CPU time of all threads that run now, summed by name. The main thread, which runs a node's
/// loop, is `loop`.
pub fn thread_times(processes: &BTreeSet<u32>) -> BTreeMap<String, Duration> {
    let mut times = BTreeMap::new();
    for process in processes {
        for thread in fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten()
        {
            // `stat` has the time only in steps of 10 ms.
            let [name, time] = ["comm", "schedstat"]
                .map(|file| fs::read_to_string(thread.path().join(file)).unwrap_or_default());
            let Some(nanos) = time.split(' ').next().and_then(|nanos| nanos.parse().ok()) else {
                continue;
            };
            let is_main = thread.file_name().to_str() == Some(&process.to_string());
            let name = if is_main { "loop" } else { name.trim_end() };
            *times.entry(name.to_owned()).or_default() += Duration::from_nanos(nanos);
        }
    }
    times
}

/// The resident memory of a process.
pub fn resident_bytes(process: u32) -> Option<u64> {
    size_of(&fs::read_to_string(format!("/proc/{process}/status")).ok()?, "VmRSS:")
}

/// The part of it that is not backed by files.
pub fn anonymous_bytes(process: u32) -> Option<u64> {
    size_of(&fs::read_to_string(format!("/proc/{process}/status")).ok()?, "RssAnon:")
}

/// Sockets in the format of the links in `/proc/*/fd`.
fn listening_inodes(ports: &BTreeSet<u16>) -> BTreeSet<String> {
    const LISTEN: &str = "0A";
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"]
        .into_iter()
        .filter_map(|path| fs::read_to_string(path).ok());
    let mut inodes = BTreeSet::new();
    for table in tables {
        for line in table.lines().skip(1) {
            let fields: Vec<&str> = line.split_ascii_whitespace().collect();
            let (Some(local), Some(&LISTEN), Some(inode)) =
                (fields.get(1), fields.get(3), fields.get(9))
            else {
                continue;
            };
            let port =
                local.rsplit(':').next().and_then(|digits| u16::from_str_radix(digits, 16).ok());
            if port.is_some_and(|port| ports.contains(&port)) {
                inodes.insert(format!("socket:[{inode}]"));
            }
        }
    }
    inodes
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[test]
    fn process_is_found_by_port() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("bound");
        let found = listening_processes(&[address]);
        assert_eq!(found, BTreeSet::from([std::process::id()]));
        assert_eq!(processor_times(&found).len(), 1);
        assert!(thread_times(&found)["loop"] > Duration::ZERO);
        assert!(resident_bytes(std::process::id()).expect("this process") > 1 << 16);
    }
}
