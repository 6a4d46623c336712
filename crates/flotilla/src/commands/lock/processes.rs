//! Finds the processes that work under a lock: those in the command's process group, and those
//! that have left it, as `timeout` and `setsid` do.
//!
//! The latter are known by a variable that they inherit. Their parents prove nothing, because the
//! kernel forgets those when the command dies.

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use std::fs;
use std::io;

/// A process that was just killed may have started another one.
const KILL_ROUNDS_MAX: usize = 100;

pub(super) struct Processes {
    pub(super) group: Pid,
    /// The name of the variable.
    pub(super) mark: String,
}

/// Each command gets another name, so that nested locks keep the marks of the outer ones.
pub(super) fn new_mark() -> io::Result<String> {
    let id = u64::from_le_bytes(flotilla_host::random::random_bytes()?);
    Ok(format!("LOCK_GUARD_{id:016X}"))
}

impl Processes {
    pub(super) fn signal_group(&self, signal: Signal) {
        // It fails only if the group has ended.
        let _ = kill_process_group(self.group, signal);
    }

    /// For the processes outside the group.
    pub(super) fn signal_others(&self, signal: Signal) {
        for (process, _) in self.running().filter(|(_, group)| *group != self.group) {
            let _ = kill_process(process, signal);
            let _ = kill_process(process, Signal::CONT);
        }
    }

    /// All stop first. Otherwise a shell could see its child end, and run its next command.
    pub(super) fn kill(&self) {
        self.signal_all(Signal::STOP);
        self.signal_all(Signal::KILL);
    }

    /// Also reaches the processes that start meanwhile.
    fn signal_all(&self, signal: Signal) {
        self.signal_group(signal);
        let mut reached = Vec::new();
        for _ in 0..KILL_ROUNDS_MAX {
            let before = reached.len();
            for (process, _) in self.running() {
                if !reached.contains(&process) {
                    let _ = kill_process(process, signal);
                    reached.push(process);
                }
            }
            if reached.len() == before {
                return;
            }
        }
    }

    /// `killpg` cannot tell, because it also finds zombies.
    pub(super) fn is_any_running(&self) -> bool {
        self.running().next().is_some()
    }

    /// Each process with its group.
    fn running(&self) -> impl Iterator<Item = (Pid, Pid)> {
        fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(|entry| {
            let process = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
            let group = group_if_running(&fs::read(entry.path().join("stat")).ok()?)?;
            let has_mark = || {
                let variables = fs::read(entry.path().join("environ")).unwrap_or_default();
                variables.split(|byte| *byte == 0).any(|one| one.starts_with(self.mark.as_bytes()))
            };
            (group == self.group || has_mark()).then_some((process, group))
        })
    }
}

/// Reads the file `stat` of a process. `None` for a zombie, and for a thread of the kernel.
fn group_if_running(stat: &[u8]) -> Option<Pid> {
    let stat = String::from_utf8_lossy(stat);
    let (_, after_name) = stat.rsplit_once(") ")?;
    let fields: Vec<&str> = after_name.split(' ').take(3).collect();
    match fields[..] {
        [state, _parent, group] if state != "Z" => {
            Pid::from_raw(group.parse::<i32>().ok().filter(|group| *group > 0)?)
        }
        _ => None,
    }
}
