//! Counts error replies by their first word, for `INFO`.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

/// Scripts can invent codes. Those beyond these limits count as `ERR`.
const CODES_MAX: usize = 128;
const CODE_BYTES_MAX: usize = 32;

/// Of one thread, so only `INFO` competes for the lock.
#[derive(Debug, Default)]
pub struct ErrorCodes(Mutex<ErrorCounts>);

#[derive(Clone, Debug, Default)]
pub struct ErrorCounts {
    pub by_code: BTreeMap<String, u64>,
    /// The replies with `NOPERM` that deny access to data, or to a channel. The others refuse a
    /// command.
    pub denied_keys: u64,
    pub denied_channels: u64,
}

impl ErrorCodes {
    pub fn counts(&self) -> ErrorCounts {
        self.lock().clone()
    }

    pub(crate) fn count(&self, reply: &str) {
        let mut counts = self.lock();
        let word = reply.split(' ').next().unwrap_or_default();
        // All users see the codes, and other words of a script may be its data.
        let is_code = (1..=CODE_BYTES_MAX).contains(&word.len())
            && word.bytes().all(|byte| byte.is_ascii_uppercase());
        let has_room = counts.by_code.len() < CODES_MAX || counts.by_code.contains_key(word);
        counts.add(if is_code && has_room { word } else { "ERR" }, 1);
        match reply.strip_prefix("NOPERM No permissions to access ") {
            Some(subject) if subject.starts_with("a channel") => counts.denied_channels += 1,
            Some(_) => counts.denied_keys += 1,
            None => {}
        }
    }

    pub(crate) fn add(&self, other: &ErrorCodes) {
        let other = other.counts();
        let mut counts = self.lock();
        for (code, count) in &other.by_code {
            counts.add(code, *count);
        }
        counts.denied_keys += other.denied_keys;
        counts.denied_channels += other.denied_channels;
    }

    fn lock(&self) -> MutexGuard<'_, ErrorCounts> {
        self.0.lock().expect("no thread panics with this lock")
    }
}

impl ErrorCounts {
    pub fn of(&self, code: &str) -> u64 {
        self.by_code.get(code).copied().unwrap_or(0)
    }

    /// The errors after an earlier reading.
    pub fn since(mut self, earlier: &ErrorCounts) -> ErrorCounts {
        self.by_code.retain(|code, count| {
            *count -= earlier.of(code);
            *count > 0
        });
        self.denied_keys -= earlier.denied_keys;
        self.denied_channels -= earlier.denied_channels;
        self
    }

    fn add(&mut self, code: &str, count: u64) {
        match self.by_code.get_mut(code) {
            Some(sum) => *sum += count,
            None => {
                self.by_code.insert(code.to_owned(), count);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_words_and_too_many_codes_count_as_err() {
        let codes = ErrorCodes::default();
        for reply in ["", "user:1 is locked", &"A".repeat(CODE_BYTES_MAX + 1)] {
            codes.count(reply);
        }
        for first in 'A'..='Z' {
            for second in 'A'..='Z' {
                codes.count(&format!("{first}{second} failed"));
            }
        }
        codes.count("AA failed again");
        let counts = codes.counts();
        assert_eq!((counts.by_code.len(), counts.of("AA")), (CODES_MAX, 2));
        assert_eq!(counts.by_code.values().sum::<u64>(), 3 + 26 * 26 + 1);
    }
}
