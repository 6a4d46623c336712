//! Memory limits and CPU quotas for child processes, as a container has them. Memory includes the
//! page cache.
//!
//! Each cgroup is created below that of this process, so the limits of the harness still apply.
//! With cgroup v2, the harness must be alone in its cgroup: start it with
//! `systemd-run --scope -p Delegate=yes`.

use anyhow::Context;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

const ROOT: &str = "/sys/fs/cgroup";
const PROCESSES: &str = "cgroup.procs";
const CONTROLLERS: &str = "cgroup.subtree_control";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Version {
    V1,
    V2,
}

/// The cgroup of this process. It must be dropped after its children.
pub struct OwnCgroup {
    path: PathBuf,
    version: Version,
    controller: &'static str,
    /// In v2, a cgroup with limited children can have no process. So this process moves to a child.
    leaf: Option<Cgroup>,
}

/// Removed when dropped. Its processes must have ended by then.
pub struct Cgroup {
    path: PathBuf,
    version: Version,
}

impl OwnCgroup {
    /// For [`OwnCgroup::limited`].
    pub fn find() -> anyhow::Result<OwnCgroup> {
        OwnCgroup::find_with("memory")
    }

    /// For [`OwnCgroup::throttle`].
    pub fn find_for_cpu() -> anyhow::Result<OwnCgroup> {
        OwnCgroup::find_with("cpu")
    }

    fn find_with(controller: &'static str) -> anyhow::Result<OwnCgroup> {
        let memberships = fs::read_to_string("/proc/self/cgroup")?;
        let (version, path) = locate(&memberships, controller)
            .with_context(|| format!("this process has no {controller} cgroup"))?;
        let mut own = OwnCgroup { path, version, controller, leaf: None };
        if version == Version::V2
            && !read(&own.path, CONTROLLERS)?.split_whitespace().any(|name| name == controller)
        {
            let leaf = own.leaf.insert(own.create("harness")?);
            write(&leaf.path, PROCESSES, std::process::id())?;
            write(&own.path, CONTROLLERS, format!("+{controller}"))
                .context("start the harness with `systemd-run --scope -p Delegate=yes`")?;
        }
        Ok(own)
    }

    /// Whether [`OwnCgroup::find`] needs this process to be alone in its cgroup.
    pub fn must_be_alone() -> bool {
        let memberships = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        matches!(locate(&memberships, "memory"), Some((Version::V2, _)))
    }

    /// A child with this much memory, and no swap.
    pub fn limited(&self, name: &str, bytes: u64) -> anyhow::Result<Cgroup> {
        let child = self.create(name)?;
        let [limit, swap] = match self.version {
            Version::V1 => ["memory.limit_in_bytes", "memory.swappiness"],
            Version::V2 => ["memory.max", "memory.swap.max"],
        };
        write(&child.path, limit, bytes)?;
        if child.path.join(swap).exists() {
            write(&child.path, swap, 0)?;
        }
        Ok(child)
    }

    /// Moves running processes to a child in which they together get this share of one core.
    pub fn throttle(&self, processes: &[u32], percent: u8) -> anyhow::Result<Cgroup> {
        let child = self.create(&processes[0].to_string())?;
        let quota = match self.version {
            Version::V1 => "cpu.cfs_quota_us",
            Version::V2 => "cpu.max",
        };
        // In microseconds of the default period, which is 100 ms.
        write(&child.path, quota, u32::from(percent) * 1000)?;
        for process in processes {
            write(&child.path, PROCESSES, process)?;
        }
        Ok(child)
    }

    fn create(&self, name: &str) -> anyhow::Result<Cgroup> {
        let path = self.path.join(format!("flotilla-{}-{name}", std::process::id()));
        fs::create_dir(&path).with_context(|| format!("creating {}", path.display()))?;
        Ok(Cgroup { path, version: self.version })
    }
}

impl Drop for OwnCgroup {
    fn drop(&mut self) {
        if self.leaf.is_some() {
            let _ = write(&self.path, CONTROLLERS, format!("-{}", self.controller));
            let _ = write(&self.path, PROCESSES, std::process::id());
        }
    }
}

impl Cgroup {
    /// A command that runs its arguments in this cgroup.
    pub fn wrapper(&self) -> Vec<OsString> {
        let script = r#"echo $$ > "$0" && exec "$@""#;
        vec!["sh".into(), "-c".into(), script.into(), self.path.join(PROCESSES).into()]
    }

    /// The number of processes that the kernel has killed for lack of memory.
    pub fn kills(&self) -> anyhow::Result<u64> {
        let file = match self.version {
            Version::V1 => "memory.oom_control",
            Version::V2 => "memory.events",
        };
        let text = read(&self.path, file)?;
        let count = text.lines().find_map(|line| line.strip_prefix("oom_kill "));
        Ok(count.context("the kernel does not count kills")?.parse()?)
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.path);
    }
}

/// Finds the cgroup of a controller in the content of `/proc/self/cgroup`.
fn locate(memberships: &str, controller: &str) -> Option<(Version, PathBuf)> {
    for (names, path) in memberships.lines().filter_map(|line| line.split_once(":/")) {
        if names.split([':', ',']).any(|name| name == controller) {
            return Some((Version::V1, Path::new(ROOT).join(controller).join(path)));
        }
    }
    let path = memberships.lines().find_map(|line| line.strip_prefix("0::/"))?;
    Some((Version::V2, Path::new(ROOT).join(path)))
}

fn read(cgroup: &Path, file: &str) -> anyhow::Result<String> {
    let path = cgroup.join(file);
    fs::read_to_string(&path).with_context(|| format!("reading {}", path.display()))
}

fn write(cgroup: &Path, file: &str, value: impl ToString) -> anyhow::Result<()> {
    let path = cgroup.join(file);
    fs::write(&path, value.to_string()).with_context(|| format!("writing {}", path.display()))
}
