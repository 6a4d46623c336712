//! `SLOWLOG`: the latest commands for which the clients of this node have waited long.

use super::redaction::{TOKEN_BYTES_MAX, Word, omitted};
use super::{Listed, lock};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_commands::{Command, reply_bytes};
use std::collections::VecDeque;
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
    replies: VecDeque<Value>,
    bytes: usize,
    next_id: i64,
}

/// The start of a running command. A copy keeps no large value alive, and reuses its memory.
#[derive(Default)]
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

    pub(super) fn add(&self, words: Vec<Bytes>, time: Duration, client: &Listed) {
        self.push([
            Value::Integer(UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() as i64),
            Value::Integer(time.as_micros() as i64),
            Value::Array(words.into_iter().map(Value::Bulk).collect()),
            Value::bulk(client.address()),
            Value::bulk(&client.details().name),
        ]);
    }

    fn push(&self, fields: impl IntoIterator<Item = Value>) {
        let entries_max = self.entries_max.load(Relaxed) as usize;
        let mut entries = lock(&self.entries);
        let id = Value::Integer(entries.next_id);
        let reply = Value::Array([id].into_iter().chain(fields).collect());
        entries.next_id += 1;
        entries.bytes += reply_bytes(&reply);
        entries.replies.push_front(reply);
        while (entries.replies.len() > entries_max || entries.bytes > self.bytes_max)
            && let Some(oldest) = entries.replies.pop_back()
        {
            entries.bytes -= reply_bytes(&oldest);
        }
    }

    pub(super) fn latest(&self, count: usize) -> Value {
        Value::Array(lock(&self.entries).replies.iter().take(count).cloned().collect())
    }

    pub(super) fn count(&self) -> usize {
        lock(&self.entries).replies.len()
    }

    pub(super) fn clear(&self) {
        let mut entries = lock(&self.entries);
        *entries = Entries { next_id: entries.next_id, ..Entries::default() };
    }
}

impl Sample {
    pub(super) fn set(&mut self, words: &[Bytes]) {
        self.clear();
        let kept = if words.len() > WORDS_MAX { WORDS_MAX - 1 } else { words.len() };
        self.omitted_words = words.len() - kept;
        for word in &words[..kept] {
            self.starts.extend_from_slice(&word[..word.len().min(SAMPLED_BYTES_MAX)]);
            self.lengths.push(word.len());
        }
    }

    pub(super) fn clear(&mut self) {
        self.starts.clear();
        self.starts.shrink_to(KEPT_BYTES_MAX);
        self.lengths.clear();
    }

    /// The sample is of the first of `commands`, which have run together.
    pub(super) fn words(&self, commands: &[&Command]) -> Vec<Bytes> {
        let mut rest = &self.starts[..];
        let mut words = Vec::new();
        for (position, &length) in self.lengths.iter().enumerate() {
            let start = rest.split_off(..length.min(SAMPLED_BYTES_MAX)).expect("it was sampled");
            words.push(Word { position, start, length }.shown(commands[0], WORD_BYTES_MAX));
        }
        if self.omitted_words > 0 {
            words.push(omitted(self.omitted_words, "arguments"));
        }
        if commands.len() > 1 {
            words.push(omitted(commands.len() - 1, "commands"));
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
        for _ in 0..10 {
            log.push([Value::bulk("x".repeat(10_000))]);
        }
        assert_eq!(log.count(), 3);
    }
}
