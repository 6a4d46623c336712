//! Chooses the keys that a cache evicts, while a cursor walks around its keys in one shard.

use super::read_marks::ReadMarks;
use flotilla_protocol::databases::Candidate;
use flotilla_types::{Key, LimitFactor, Version};

/// Of this many candidates, at most one goes.
pub(super) const SAMPLE_FACTOR: usize = 4;
/// Keeps the entry of an eviction small. The limit factor raises it.
const KEY_BYTES_MAX: usize = 64 << 10;

#[derive(Debug, Default)]
pub(super) struct Victims {
    pub(super) marks: ReadMarks,
    cursor: Option<Key>,
    /// The shard's version when the cursor last started over.
    lap_start: Option<Version>,
    /// Laps since the last victim.
    empty_laps: u32,
}

impl Victims {
    pub(super) fn cursor(&self) -> Option<Key> {
        self.cursor.clone()
    }

    /// The oldest candidates, up to `bytes`. Neighbors are often alike, so keys that were read
    /// lately or written in this lap stay, until no others are left.
    pub(super) fn choose(
        &mut self,
        mut found: Vec<Candidate>,
        mut bytes: u64,
        version: Version,
        factor: LimitFactor,
    ) -> Vec<Candidate> {
        if bytes == 0 {
            return Vec::new();
        }
        let last = found.last().map(|last| last.key.clone());
        if last <= self.cursor {
            self.lap_start = None;
            self.empty_laps += 1;
        }
        self.cursor = last;
        let lap_start = *self.lap_start.get_or_insert(version);
        let count_max = found.len().div_ceil(SAMPLE_FACTOR);
        if self.empty_laps < 2 {
            found.retain(|one| one.version <= lap_start && !self.marks.has(&one.key));
        } else {
            self.marks.age();
        }
        found.sort_by_key(|one| one.version);
        let mut chosen = Vec::new();
        let mut key_bytes = 0;
        for victim in found.into_iter().take(count_max) {
            bytes = bytes.saturating_sub(victim.bytes);
            key_bytes += victim.key.as_bytes().len();
            chosen.push(victim);
            self.empty_laps = 0;
            if bytes == 0 || key_bytes >= factor.times(KEY_BYTES_MAX) {
                break;
            }
        }
        chosen
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidate(number: u64) -> Candidate {
        Candidate {
            key: Key::new(format!("{number:03}")).expect("a key"),
            version: Version(number),
            bytes: 10,
        }
    }

    fn choose(victims: &mut Victims, numbers: std::ops::Range<u64>, bytes: u64) -> Vec<u64> {
        victims
            .choose(numbers.map(candidate).collect(), bytes, Version(50), LimitFactor::ONE)
            .iter()
            .map(|one| one.version.0)
            .collect()
    }

    #[test]
    fn oldest_unread_keys_go_first() {
        let mut victims = Victims::default();
        victims.marks.mark(&candidate(1).key);
        assert_eq!(choose(&mut victims, 0..20, 25), [0, 2, 3]);
        assert_eq!(choose(&mut victims, 20..28, 1_000), [20, 21]);
        assert!(choose(&mut victims, 60..80, 1_000).is_empty());
    }

    #[test]
    fn key_that_is_always_read_goes_if_no_other_is_left() {
        let mut victims = Victims::default();
        let rounds = [(); 3].map(|()| {
            victims.marks.mark(&candidate(1).key);
            choose(&mut victims, 1..2, 5).len()
        });
        assert_eq!(rounds, [0, 0, 1]);
    }
}
