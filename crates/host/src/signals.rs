//! Reasons for the process to end: signals and panics.

use crate::output;
use std::backtrace::{Backtrace, BacktraceStatus};
use std::ffi::c_int;
use std::future::Future;
use tokio::signal::unix::{SignalKind, signal};

type Handler = extern "C" fn(c_int);

/// Resolves at the first SIGTERM or SIGINT.
///
/// # Errors
/// If signals cannot be caught.
pub fn signal_received() -> std::io::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

/// The kernel drops each signal that the first process of a container does not handle. After this
/// call, such a process exits instead, with the code that a shell reports for the signal.
pub fn end_first_process_like_others() {
    if std::process::id() == 1 {
        for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGTERM] {
            handle_unless_ignored(signal, exit_unless_handled);
        }
    }
}

#[expect(unsafe_code, reason = "the standard library cannot exit in a signal handler")]
extern "C" fn exit_unless_handled(signal: c_int) {
    // If a command handles the signal itself, tokio replaces this handler, but still calls it.
    if handler_of(signal) == exit_unless_handled as Handler as libc::sighandler_t {
        // SAFETY: the call is async-signal-safe.
        unsafe { libc::_exit(128 + signal) };
    }
}

/// Makes a terminal that closes act like one SIGTERM, except under `nohup`.
pub fn terminate_on_hangup() {
    handle_unless_ignored(libc::SIGHUP, terminate_once);
}

#[expect(unsafe_code, reason = "the standard library cannot ignore or send a signal")]
extern "C" fn terminate_once(signal: c_int) {
    // Both the shell and the kernel send SIGHUP, and a second SIGTERM would skip the clean-up.
    // SAFETY: the calls are async-signal-safe, and use no memory.
    unsafe {
        libc::signal(signal, libc::SIG_IGN);
        libc::raise(libc::SIGTERM);
    }
}

#[expect(unsafe_code, reason = "tokio handles signals only while its runtime is not blocked")]
fn handle_unless_ignored(signal: c_int, handler: Handler) {
    if handler_of(signal) != libc::SIG_IGN {
        // SAFETY: the handlers of this module make only async-signal-safe calls.
        unsafe { libc::signal(signal, handler as libc::sighandler_t) };
    }
}

#[expect(unsafe_code, reason = "the standard library cannot read the handler of a signal")]
fn handler_of(signal: c_int) -> libc::sighandler_t {
    // SAFETY: zeros are a valid `sigaction`, and the call writes only into it.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal, std::ptr::null(), &raw mut action);
        action.sa_sigaction
    }
}

/// Ignores the signals that trouble with the output causes: a terminal that closes or refuses
/// background jobs, and a file at its size limit. Tools that rotate logs also send SIGHUP.
#[expect(unsafe_code, reason = "the standard library cannot ignore a signal")]
pub fn ignore_output_signals() {
    for signal in [libc::SIGHUP, libc::SIGTTOU, libc::SIGXFSZ] {
        // SAFETY: the call installs no handler and uses no memory.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
}

/// Reports any panic, and ends the process with code 1. Otherwise only a task or a thread would
/// end, and the process would continue with an inconsistent state.
pub fn end_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        let thread = std::thread::current();
        output::STDERR.push(format!("thread '{}' {panic}\n", thread.name().unwrap_or("unnamed")));
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            output::STDERR.push(backtrace.to_string());
        }
        output::flush();
        std::process::exit(1);
    }));
}
