//! The output of a node. It never delays or ends the node, whatever is behind it.
//!
//! Each destination has a bounded queue and a thread. Lines that do not fit into the queue, or
//! cannot be written, are dropped and counted.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

const QUEUE_BYTES_MAX: usize = 1 << 20;
/// How long an ending process waits for each destination.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

pub static STDOUT: LazyLock<Output> = LazyLock::new(|| Output::of_stream("stdout", io::stdout()));
pub static STDERR: LazyLock<Output> = LazyLock::new(|| Output::of_stream("stderr", io::stderr()));

/// The number of log lines that were not written.
pub fn dropped_lines() -> u64 {
    STDERR.0.dropped.load(Ordering::Relaxed)
}

/// Waits a short time for the queued lines. Call this before the process ends.
pub fn flush() {
    STDOUT.wait_until_written(FLUSH_TIME_MAX);
    STDERR.wait_until_written(FLUSH_TIME_MAX);
}

/// One destination. Its thread runs until the process ends.
#[derive(Debug)]
pub struct Output(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    queue: Mutex<Queue>,
    changed: Condvar,
    dropped: AtomicU64,
}

#[derive(Debug, Default)]
struct Queue {
    lines: VecDeque<String>,
    /// Includes the line that is being written.
    bytes: usize,
}

impl Output {
    pub(crate) fn start(
        name: &'static str,
        write: impl FnMut(&str) -> io::Result<()> + Send + 'static,
    ) -> Output {
        let shared = Arc::new(Shared::default());
        let output = Output(Arc::clone(&shared));
        // Without the thread, the queue fills up as if the destination were blocked.
        let _ = std::thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || shared.write_lines(name, write));
        output
    }

    fn of_stream(name: &'static str, stream: impl AsFd) -> Output {
        // A blocked write must not hold the standard library's lock of the stream.
        let file = stream.as_fd().try_clone_to_owned().map(File::from);
        Output::start(name, move |line| match &file {
            Ok(file) => write_all(file, line.as_bytes()),
            Err(error) => Err(error.kind().into()),
        })
    }

    /// Queues text, which is written in one piece. It includes its line end.
    pub fn push(&self, line: String) {
        let mut queue = self.0.lock();
        if queue.bytes >= QUEUE_BYTES_MAX {
            self.0.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        queue.bytes += line.len();
        queue.lines.push_back(line);
        self.0.changed.notify_all();
    }

    fn wait_until_written(&self, time_max: Duration) {
        drop(self.0.changed.wait_timeout_while(self.0.lock(), time_max, |queue| queue.bytes > 0));
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn next_line(&self) -> String {
        let queue = self.changed.wait_while(self.lock(), |queue| queue.lines.is_empty());
        queue.unwrap_or_else(PoisonError::into_inner).lines.pop_front().unwrap_or_default()
    }

    fn write_lines(&self, name: &str, mut write: impl FnMut(&str) -> io::Result<()>) {
        let mut reported = 0;
        loop {
            let line = self.next_line();
            let is_written = write(&line).is_ok();
            if !is_written {
                self.dropped.fetch_add(1, Ordering::Relaxed);
            }
            let dropped = self.dropped.load(Ordering::Relaxed);
            let has_caught_up = is_written && self.lock().lines.is_empty();
            if has_caught_up && dropped > reported {
                tracing::warn!("dropped {} lines: {name} did not accept them", dropped - reported);
                reported = dropped;
            }
            self.lock().bytes -= line.len();
            self.changed.notify_all();
        }
    }
}

/// Also waits for a stream that another process has made non-blocking, so that lines stay whole.
fn write_all(mut file: &File, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match file.write(bytes) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(count) => bytes = &bytes[count..],
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                std::thread::sleep(RETRY_INTERVAL);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::sync_channel;

    #[test]
    fn lines_that_do_not_fit_or_fail_are_counted() {
        let (sender, written) = sync_channel(0);
        let output =
            Output::start("test", move |line| sender.send(line.len()).map_err(io::Error::other));
        for _ in 0..7 {
            output.push("x".repeat(QUEUE_BYTES_MAX / 4));
        }
        assert_eq!(output.0.dropped.load(Ordering::Relaxed), 3);
        assert_eq!(written.iter().take(4).sum::<usize>(), QUEUE_BYTES_MAX);
        output.push("again".to_owned());
        assert_eq!(written.recv(), Ok(5));

        drop(written);
        output.push("lost".to_owned());
        output.wait_until_written(Duration::from_secs(60));
        assert_eq!(output.0.dropped.load(Ordering::Relaxed), 4);
    }
}
