//! The command under a lock. It has its own process group, so that signals reach its children too.
//!
//! It gets the terminal when it first tries to use it. Ctrl-Z has no effect, because a suspended
//! holder could not renew its lease.
#![expect(unsafe_code, reason = "std has no API for process groups and job control")]

use crate::panics::OnPanic;
use flotilla_local_cluster::spawn_bound;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::process::{Child, Command, ExitCode};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// No signal reports the end of the command's children.
const GROUP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The signals that ask this process to end.
pub(super) struct Signals {
    interrupt: Signal,
    terminate: Signal,
    quit: Signal,
    /// `None` under `nohup`.
    hangup: Option<Signal>,
}

pub(super) struct Job {
    /// It is reaped only in `drop`, so no other process gets the id of its group.
    child: Child,
    signals: Signals,
    child_changed: Signal,
    is_stopping: bool,
    /// Set once the command has the terminal.
    terminal: Arc<OnceLock<File>>,
    _on_panic: OnPanic,
}

impl Signals {
    pub(super) fn new() -> io::Result<Signals> {
        // SAFETY: ignoring a signal runs no code.
        let ignores_hangup = unsafe { libc::signal(libc::SIGHUP, libc::SIG_IGN) } == libc::SIG_IGN;
        Ok(Signals {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            quit: signal(SignalKind::quit())?,
            hangup: if ignores_hangup { None } else { Some(signal(SignalKind::hangup())?) },
        })
    }

    pub(super) async fn next(&mut self) -> i32 {
        tokio::select! {
            _ = self.interrupt.recv() => libc::SIGINT,
            _ = self.terminate.recv() => libc::SIGTERM,
            _ = self.quit.recv() => libc::SIGQUIT,
            Some(()) = async { self.hangup.as_mut()?.recv().await } => libc::SIGHUP,
        }
    }
}

impl Job {
    pub(super) fn start(command: &mut Command, signals: Signals) -> io::Result<Job> {
        let child_changed = signal(SignalKind::child())?;
        let child = spawn_bound(command)?;
        // Only now, because the command would inherit it.
        for suspension in [libc::SIGTSTP, libc::SIGTTIN, libc::SIGTTOU] {
            // SAFETY: ignoring a signal runs no code.
            unsafe { libc::signal(suspension, libc::SIG_IGN) };
        }
        let group = child.id() as libc::pid_t;
        let terminal = Arc::default();
        let lent = Arc::clone(&terminal);
        // At the end of this process, the kernel kills only the command, not its children.
        let _on_panic = OnPanic::register(move || {
            // SAFETY: the call uses no memory.
            unsafe { libc::killpg(group, libc::SIGKILL) };
            take_back(&lent);
        });
        Ok(Job { child, signals, child_changed, is_stopping: false, terminal, _on_panic })
    }

    /// Passes signals on until the command ends. Returns its exit code, as a shell reports it.
    ///
    /// After a signal, it waits for the whole group: a shell dies at once, while its child may
    /// still finish its work.
    pub(super) async fn wait(&mut self) -> io::Result<ExitCode> {
        loop {
            let mut exit_code = None;
            match self.state()? {
                (libc::CLD_EXITED, code) => exit_code = Some(code as u8),
                (libc::CLD_KILLED | libc::CLD_DUMPED, signal) => {
                    self.is_stopping = true;
                    exit_code = Some(128 + signal as u8);
                }
                (libc::CLD_STOPPED, libc::SIGTTIN | libc::SIGTTOU) => self.lend_terminal(),
                (libc::CLD_STOPPED, libc::SIGTSTP) => self.signal(libc::SIGCONT),
                _ => {}
            }
            if let Some(code) = exit_code
                && !(self.is_stopping && self.is_group_running())
            {
                return Ok(ExitCode::from(code));
            }
            tokio::select! {
                _ = self.child_changed.recv() => {}
                () = tokio::time::sleep(GROUP_POLL_INTERVAL), if exit_code.is_some() => {}
                signal = self.signals.next() => self.stop(signal),
            }
        }
    }

    pub(super) fn stop(&mut self, signal: i32) {
        self.is_stopping = true;
        self.signal(signal);
        self.signal(libc::SIGCONT);
    }

    /// `killpg` cannot tell, because it also finds zombies.
    fn is_group_running(&self) -> bool {
        let group = self.group().to_string();
        std::fs::read_dir("/proc").into_iter().flatten().flatten().any(|process| {
            let stat = std::fs::read(process.path().join("stat")).unwrap_or_default();
            let stat = String::from_utf8_lossy(&stat);
            let (_, after_name) = stat.rsplit_once(") ").unwrap_or_default();
            let fields: Vec<&str> = after_name.split(' ').take(3).collect();
            matches!(fields[..], [state, _parent, own] if state != "Z" && own == group)
        })
    }

    fn signal(&self, signal: i32) {
        // SAFETY: the call uses no memory.
        unsafe { libc::killpg(self.group(), signal) };
    }

    fn group(&self) -> libc::pid_t {
        self.child.id() as libc::pid_t
    }

    /// The code and the status of `waitid`. Both are 0 while the command runs.
    fn state(&self) -> io::Result<(i32, i32)> {
        let options = libc::WEXITED | libc::WSTOPPED | libc::WNOHANG | libc::WNOWAIT;
        // SAFETY: zeros are a valid `siginfo_t`, and `waitid` writes only into it.
        unsafe {
            let mut info: libc::siginfo_t = std::mem::zeroed();
            if libc::waitid(libc::P_PID, self.child.id(), &raw mut info, options) != 0 {
                return Err(io::Error::last_os_error());
            }
            Ok((info.si_code, info.si_status()))
        }
    }

    /// Does nothing if this process is in the background.
    fn lend_terminal(&self) {
        let Ok(terminal) = File::open("/dev/tty") else { return };
        let descriptor = terminal.as_raw_fd();
        // SAFETY: the calls use no memory, and the descriptor is open.
        let is_lent = unsafe {
            libc::tcgetpgrp(descriptor) == libc::getpgrp()
                && libc::tcsetpgrp(descriptor, self.group()) == 0
        };
        if is_lent {
            self.terminal.get_or_init(|| terminal);
            self.signal(libc::SIGCONT);
        }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        // Both fail only if the process has ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
        take_back(&self.terminal);
    }
}

fn take_back(terminal: &OnceLock<File>) {
    if let Some(terminal) = terminal.get() {
        // SAFETY: the calls use no memory, and the descriptor is open.
        unsafe { libc::tcsetpgrp(terminal.as_raw_fd(), libc::getpgrp()) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::process::Stdio;

    /// Set in the copy of the test program that panics.
    const IS_HOLDER: &str = "TEST_IS_HOLDER";

    #[tokio::test]
    async fn panic_ends_the_command_and_its_children() {
        if std::env::var_os(IS_HOLDER).is_some() {
            crate::panics::exit_on_panic();
            let mut command = Command::new("sh");
            let script = "(echo; sleep 30; echo survived >&2) & wait";
            command.args(["-c", script]).stdout(Stdio::piped());
            let mut job = Job::start(&mut command, Signals::new().unwrap()).unwrap();
            job.child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
            panic!("on purpose");
        }
        let mut holder = Command::new(std::env::current_exe().unwrap());
        holder.args(["panic_ends_the_command", "--nocapture"]).env(IS_HOLDER, "1");
        // The output ends only when the children have ended too.
        let output = holder.output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(errors.contains("on purpose") && !errors.contains("survived"), "{errors}");
        assert_eq!(output.status.code(), Some(101));
    }
}
