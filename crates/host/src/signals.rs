//! Reasons for the process to end: signals and panics.

use crate::output;
use std::backtrace::{Backtrace, BacktraceStatus};
use std::future::Future;
use tokio::signal::unix::{SignalKind, signal};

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
