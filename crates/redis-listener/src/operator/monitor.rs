//! `MONITOR`. All monitors read one ring of lines. No command waits for a monitor: one that misses
//! a line is closed.

use super::lock;
use super::redaction::{Word, omitted};
use bytes::Bytes;
use flotilla_commands::Command;
use flotilla_types::Space;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};
use std::time::UNIX_EPOCH;

const WORD_BYTES_MAX: usize = 1 << 10;
const LINE_BYTES_MAX: usize = 16 << 10;
/// The memory of a line besides its text.
const OVERHEAD_BYTES: usize = 96;

pub(super) struct Monitors {
    is_active: AtomicBool,
    bytes_max: usize,
    ring: Mutex<Ring>,
}

#[derive(Default)]
struct Ring {
    lines: VecDeque<Bytes>,
    bytes: usize,
    /// The number of the first line.
    first: usize,
    /// By the id of the client. One that has read all lines has a waker.
    readers: BTreeMap<u64, Option<Waker>>,
}

pub(super) struct Monitor<'a> {
    monitors: &'a Monitors,
    id: u64,
    next: usize,
}

impl Monitors {
    pub(super) fn new(bytes_max: usize) -> Monitors {
        Monitors { is_active: AtomicBool::new(false), bytes_max, ring: Mutex::default() }
    }

    pub(super) fn is_active(&self) -> bool {
        self.is_active.load(Relaxed)
    }

    pub(super) fn join(&self, id: u64) -> Monitor<'_> {
        let mut ring = lock(&self.ring);
        ring.readers.insert(id, None);
        self.is_active.store(true, Relaxed);
        Monitor { monitors: self, id, next: ring.first + ring.lines.len() }
    }

    #[cold]
    pub(super) fn add(
        &self,
        command: &Command,
        words: &[impl AsRef<[u8]>],
        database: Space,
        from: SocketAddr,
    ) {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let time = format!("{}.{:06}", now.as_secs(), now.subsec_micros());
        let mut line = format!("{time} [{} {from}]", database.number()).into_bytes();
        for (position, word) in words.iter().map(AsRef::as_ref).enumerate() {
            if line.len() > LINE_BYTES_MAX {
                quote(&omitted(words.len() - position, "arguments"), &mut line);
                break;
            }
            let word = Word { position, start: word, length: word.len() };
            quote(&word.shown(command, WORD_BYTES_MAX), &mut line);
        }
        self.push(line.into_boxed_slice().into());
    }

    fn push(&self, line: Bytes) {
        let mut ring = lock(&self.ring);
        ring.bytes += line.len() + OVERHEAD_BYTES;
        ring.lines.push_back(line);
        while ring.bytes > self.bytes_max
            && let Some(oldest) = ring.lines.pop_front()
        {
            ring.bytes -= oldest.len() + OVERHEAD_BYTES;
            ring.first += 1;
        }
        for waker in ring.readers.values_mut().filter_map(Option::take) {
            waker.wake();
        }
    }
}

fn quote(word: &[u8], line: &mut Vec<u8>) {
    line.extend(b" \"");
    for &byte in word {
        match byte {
            b'\'' => line.push(byte),
            _ => line.extend(byte.escape_ascii()),
        }
    }
    line.push(b'"');
}

impl Monitor<'_> {
    /// `None`: the ring has dropped the next line.
    pub(super) fn poll_line(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        let mut ring = lock(&self.monitors.ring);
        let Some(index) = self.next.checked_sub(ring.first) else {
            tracing::warn!(id = self.id, "closing a Redis monitor: it reads too slowly");
            return Poll::Ready(None);
        };
        let Some(line) = ring.lines.get(index) else {
            ring.readers.insert(self.id, Some(cx.waker().clone()));
            return Poll::Pending;
        };
        self.next += 1;
        Poll::Ready(Some(line.clone()))
    }
}

impl Drop for Monitor<'_> {
    fn drop(&mut self) {
        let mut ring = lock(&self.monitors.ring);
        ring.readers.remove(&self.id);
        if ring.readers.is_empty() {
            *ring = Ring::default();
            self.monitors.is_active.store(false, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_slow_monitor_is_closed() {
        let monitors = Monitors::new(1000);
        let [mut quick, mut slow] = [1, 2].map(|id| monitors.join(id));
        let cx = &mut Context::from_waker(Waker::noop());
        for line in (0..100).map(|number| Bytes::from(number.to_string())) {
            assert_eq!(quick.poll_line(cx), Poll::Pending);
            monitors.push(line.clone());
            assert_eq!(quick.poll_line(cx), Poll::Ready(Some(line)));
        }
        assert_eq!(slow.poll_line(cx), Poll::Ready(None));
        drop([quick, slow]);
        assert!(!monitors.is_active() && lock(&monitors.ring).lines.is_empty());
    }
}
