//! `SLOWLOG`: the latest commands for which the clients of this node have waited long.
//!
//! On a busy node, every command is slow. So a new entry reuses the memory of the oldest one, and
//! is formatted only when it is read.

use super::lock;
use super::redaction::{TOKEN_BYTES_MAX, Word, omitted};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_commands::Command;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::{Duration, UNIX_EPOCH};

/// As in Redis.
const WORDS_MAX: usize = 32;
const WORD_BYTES_MAX: usize = 128;
const SAMPLED_BYTES_MAX: usize = WORD_BYTES_MAX + TOKEN_BYTES_MAX;
/// The memory that an idle connection keeps for its sample.
const KEPT_BYTES_MAX: usize = 512;

pub(super) struct SlowLog {
    /// A negative one turns the log off.
    pub(super) threshold_micros: AtomicI64,
    pub(super) entries_max: AtomicI64,
    bytes_max: usize,
    entries: Mutex<Entries>,
}

#[derive(Default)]
struct Entries {
    /// Newest first.
    list: VecDeque<Entry>,
    bytes: usize,
    next_id: i64,
}

/// Commands that have run together.
#[derive(Clone, Copy)]
pub(super) struct Run {
    pub(super) first: &'static Command,
    pub(super) count: usize,
    pub(super) time: Duration,
    pub(super) client: SocketAddr,
}

#[derive(Clone)]
struct Entry {
    id: i64,
    unix_seconds: i64,
    run: Run,
    sample: Sample,
    client_name: String,
}

/// The start of a running command. A copy keeps no large value alive, and reuses its memory.
#[derive(Clone, Default)]
pub(super) struct Sample {
    starts: Vec<u8>,
    lengths: Vec<usize>,
    omitted_words: usize,
}

impl SlowLog {
    pub(super) fn new(bytes_max: usize) -> SlowLog {
        SlowLog {
            threshold_micros: AtomicI64::new(10_000),
            entries_max: AtomicI64::new(128),
            bytes_max,
            entries: Mutex::default(),
        }
    }

    pub(super) fn is_slow(&self, time: Duration) -> bool {
        (0..=time.as_micros() as i64).contains(&self.threshold_micros.load(Relaxed))
    }

    /// Exchanges `sample` for an old one.
    pub(super) fn add(&self, run: Run, sample: &mut Sample, name: &str) {
        let unix_seconds = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() as i64;
        let entries_max = self.entries_max.load(Relaxed) as usize;
        let mut entries = lock(&self.entries);
        let oldest = if entries.list.len() >= entries_max { entries.pop_oldest() } else { None };
        let (spare, mut client_name) =
            oldest.map_or_default(|oldest| (oldest.sample, oldest.client_name));
        name.clone_into(&mut client_name);
        let sample = std::mem::replace(sample, spare);
        let entry = Entry { id: entries.next_id, unix_seconds, run, sample, client_name };
        entries.next_id += 1;
        entries.bytes += entry.bytes();
        entries.list.push_front(entry);
        while entries.list.len() > entries_max || entries.bytes > self.bytes_max {
            entries.pop_oldest();
        }
    }

    pub(super) fn latest(&self, count: usize) -> Value {
        let entries: Vec<Entry> = lock(&self.entries).list.iter().take(count).cloned().collect();
        Value::Array(entries.into_iter().map(Entry::reply).collect())
    }

    pub(super) fn count(&self) -> usize {
        lock(&self.entries).list.len()
    }

    pub(super) fn clear(&self) {
        let mut entries = lock(&self.entries);
        *entries = Entries { next_id: entries.next_id, ..Entries::default() };
    }
}

impl Entries {
    fn pop_oldest(&mut self) -> Option<Entry> {
        self.list.pop_back().inspect(|oldest| self.bytes -= oldest.bytes())
    }
}

impl Entry {
    fn bytes(&self) -> usize {
        let Sample { starts, lengths, .. } = &self.sample;
        let sample_bytes = starts.capacity() + lengths.capacity() * size_of::<usize>();
        size_of::<Entry>() + sample_bytes + self.client_name.capacity()
    }

    fn reply(self) -> Value {
        Value::Array(vec![
            Value::Integer(self.id),
            Value::Integer(self.unix_seconds),
            Value::Integer(self.run.time.as_micros() as i64),
            Value::Array(self.sample.words(self.run).into_iter().map(Value::Bulk).collect()),
            Value::bulk(self.run.client),
            Value::bulk(self.client_name),
        ])
    }
}

impl Sample {
    pub(super) fn set(&mut self, words: &[impl AsRef<[u8]>]) {
        self.clear();
        let kept = if words.len() > WORDS_MAX { WORDS_MAX - 1 } else { words.len() };
        self.omitted_words = words.len() - kept;
        for word in words[..kept].iter().map(AsRef::as_ref) {
            self.starts.extend_from_slice(&word[..word.len().min(SAMPLED_BYTES_MAX)]);
            self.lengths.push(word.len());
        }
    }

    pub(super) fn clear(&mut self) {
        self.starts.clear();
        self.starts.shrink_to(KEPT_BYTES_MAX);
        self.lengths.clear();
    }

    /// The sample is of the first command of `run`.
    fn words(&self, run: Run) -> Vec<Bytes> {
        let mut rest = &self.starts[..];
        let mut words = Vec::new();
        for (position, &length) in self.lengths.iter().enumerate() {
            let start = rest.split_off(..length.min(SAMPLED_BYTES_MAX)).expect("it was sampled");
            words.push(Word { position, start, length }.shown(run.first, WORD_BYTES_MAX));
        }
        if self.omitted_words > 0 {
            words.push(omitted(self.omitted_words, "arguments"));
        }
        if run.count > 1 {
            words.push(omitted(run.count - 1, "commands"));
        }
        words
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_limits_the_entries() {
        let log = SlowLog::new(35_000);
        let first = Command::named(b"get").unwrap();
        let run = Run { first, count: 1, time: Duration::ZERO, client: ([0; 4], 0).into() };
        for _ in 0..10 {
            log.add(run, &mut Sample::default(), &"x".repeat(10_000));
        }
        assert_eq!(log.count(), 3);
    }
}
