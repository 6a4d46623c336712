//! Finds out how much memory the process may use: that of the machine, or the limit of its cgroup.

use crate::process::size_of;
use std::fs::read_to_string;
use std::path::{Path, PathBuf};

/// The memory of the machine, and the cgroup that allows the least of it.
#[derive(Clone, Debug, Default)]
pub struct HostMemory {
    /// `None` without `/proc`.
    pub machine_bytes: Option<u64>,
    /// `None` if no cgroup allows less than the machine has.
    pub cgroup_bytes: Option<u64>,
    /// Memory that programs can still get within both. It includes the page cache.
    pub available_bytes: Option<u64>,
    /// Whether the process is in a container with cgroup v2, and so cannot see all limits.
    pub has_hidden_cgroups: bool,
}

struct Cgroup {
    directory: PathBuf,
    limit_bytes: u64,
}

impl HostMemory {
    pub fn read() -> HostMemory {
        HostMemory::read_below(Path::new("/"))
    }

    /// The most memory that the process can get.
    pub fn limit_bytes(&self) -> Option<u64> {
        self.cgroup_bytes.or(self.machine_bytes)
    }

    fn read_below(root: &Path) -> HostMemory {
        let machine = read_to_string(root.join("proc/meminfo")).unwrap_or_default();
        let machine_bytes = size_of(&machine, "MemTotal:");
        let cgroups: Vec<Cgroup> = cgroup_directories(root)
            .into_iter()
            .filter_map(Cgroup::with_limit)
            .filter(|cgroup| machine_bytes.is_some_and(|bytes| cgroup.limit_bytes < bytes))
            .collect();
        let available = cgroups.iter().map(Cgroup::available_bytes);
        HostMemory {
            machine_bytes,
            cgroup_bytes: cgroups.iter().map(|cgroup| cgroup.limit_bytes).min(),
            available_bytes: available.chain(size_of(&machine, "MemAvailable:")).min(),
            // Each cgroup has this file, except for the real root.
            has_hidden_cgroups: root.join("sys/fs/cgroup/cgroup.type").exists(),
        }
    }
}

impl Cgroup {
    fn with_limit(directory: PathBuf) -> Option<Cgroup> {
        let number = |file| read_to_string(directory.join(file)).ok()?.trim().parse().ok();
        let own_limit_v1 = number("memory.limit_in_bytes");
        let mut limits = vec![number("memory.max"), number("memory.high"), own_limit_v1];
        if own_limit_v1.is_some() {
            // It includes the parents that a container cannot see.
            limits.push(statistic(&directory, "hierarchical_memory_limit"));
        }
        let limit_bytes = limits.into_iter().flatten().min()?;
        Some(Cgroup { directory, limit_bytes })
    }

    fn available_bytes(&self) -> u64 {
        let used =
            statistic(&self.directory, "anon").or_else(|| statistic(&self.directory, "total_rss"));
        self.limit_bytes.saturating_sub(used.unwrap_or(0))
    }
}

/// The directories of the process's memory cgroup and of its parents. In a container, only the last
/// one may exist: its own cgroup is mounted there.
fn cgroup_directories(root: &Path) -> Vec<PathBuf> {
    let memberships = read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
    let mut directories = Vec::new();
    for line in memberships.lines() {
        let fields: Vec<&str> = line.splitn(3, ':').collect();
        let [_, controllers, path] = fields[..] else { continue };
        let is_v2 = controllers.is_empty();
        if is_v2 || controllers.split(',').any(|name| name == "memory") {
            let mount = root.join("sys/fs/cgroup").join(controllers);
            let path = Path::new(path.trim_start_matches('/'));
            directories.extend(path.ancestors().map(|path| mount.join(path)));
        }
    }
    directories
}

fn statistic(cgroup: &Path, name: &str) -> Option<u64> {
    let text = read_to_string(cgroup.join("memory.stat")).ok()?;
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_LIMIT_V1: &str = "9223372036854771712\n";

    fn read(memberships: &str, cgroup_files: &[(&str, &str)]) -> HostMemory {
        let root = tempfile::tempdir().expect("a temporary directory");
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().expect("a parent")).expect("a new directory");
            std::fs::write(path, text).expect("a new file");
        };
        write("proc/meminfo", "MemTotal: 8 kB\nMemAvailable: 4 kB\n");
        write("proc/self/cgroup", memberships);
        for (path, text) in cgroup_files {
            write(&format!("sys/fs/cgroup/{path}"), text);
        }
        HostMemory::read_below(root.path())
    }

    #[test]
    fn lowest_limit_of_cgroup_and_parents_counts() {
        let files = [
            ("a/b/memory.max", "3000\n"),
            ("a/b/memory.high", "max\n"),
            ("a/memory.high", "2000\n"),
            ("a/memory.stat", "anon_thp 0\nanon 500\nfile 1400\n"),
            ("other/memory.max", "1000\n"),
        ];
        let memory = read("0::/a/b\n", &files);
        assert_eq!(memory.cgroup_bytes, Some(2000));
        assert_eq!(memory.available_bytes, Some(1500));
    }

    #[test]
    fn container_with_cgroup_v1_sees_limit_of_hidden_parent() {
        let files = [
            ("memory/memory.limit_in_bytes", NO_LIMIT_V1),
            ("memory/memory.stat", "hierarchical_memory_limit 2000\ntotal_rss 300\n"),
        ];
        let memory = read("5:cpu:/\n4:memory:/docker/a:b\n0::/\n", &files);
        assert_eq!(memory.cgroup_bytes, Some(2000));
        assert_eq!(memory.available_bytes, Some(1700));
    }

    #[test]
    fn container_with_cgroup_v2_knows_that_its_parents_are_hidden() {
        let container = read("0::/\n", &[("cgroup.type", "domain\n"), ("memory.max", "max\n")]);
        assert!(container.has_hidden_cgroups && container.cgroup_bytes.is_none());
        let service = read("0::/a\n", &[("a/cgroup.type", "domain\n"), ("a/memory.max", "max\n")]);
        assert!(!service.has_hidden_cgroups);
    }

    #[test]
    fn limit_above_the_machine_is_ignored() {
        let memory = read("4:memory:/\n", &[("memory/memory.limit_in_bytes", NO_LIMIT_V1)]);
        assert_eq!(memory.limit_bytes(), Some(8192));
        assert_eq!(memory.available_bytes, Some(4096));
    }
}
