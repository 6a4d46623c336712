//! Remembers roughly which keys were read lately, in one byte for each key of the cache.
//!
//! A read sets a bit in the newer of two tables. When that has a quarter of the keys, the older one
//! is dropped. So the last quarter to half of the keys that were read have a mark.

use flotilla_types::Key;
use xxhash_rust::xxh3::xxh3_64;

const BITS_PER_KEY: usize = 4;
const WORD_BITS: usize = u64::BITS as usize;

#[derive(Debug, Default)]
pub(super) struct ReadMarks {
    /// The newer one first.
    tables: [Vec<u64>; 2],
    /// The set bits in the newer one.
    marked: usize,
    next_words: usize,
}

/// The word and the mask of a key. `None` if the table is empty.
fn place(hash: u64, table: &[u64]) -> Option<(usize, u64)> {
    Some(((hash as usize / WORD_BITS).checked_rem(table.len())?, 1 << (hash as usize % WORD_BITS)))
}

impl ReadMarks {
    /// Takes effect with the next table.
    pub(super) fn plan_size(&mut self, keys: u64, bytes_max: usize) {
        self.next_words = (keys as usize).min(bytes_max) * BITS_PER_KEY / WORD_BITS;
    }

    pub(super) fn mark(&mut self, key: &Key) {
        if 4 * self.marked >= self.tables[0].len() * WORD_BITS / BITS_PER_KEY {
            self.age();
        }
        let table = &mut self.tables[0];
        let (word, mask) = place(xxh3_64(key.as_bytes()), table).expect("a table has a word");
        self.marked += usize::from(table[word] & mask == 0);
        table[word] |= mask;
    }

    pub(super) fn has(&self, key: &Key) -> bool {
        let hash = xxh3_64(key.as_bytes());
        self.tables
            .iter()
            .any(|table| place(hash, table).is_some_and(|(word, mask)| table[word] & mask != 0))
    }

    pub(super) fn age(&mut self) {
        self.tables[1] = std::mem::take(&mut self.tables[0]);
        self.tables[0] = vec![0; self.next_words.max(1)];
        self.marked = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_reads_have_marks_and_most_earlier_ones_do_not() {
        let key = |number: u32| Key::new(number.to_string()).unwrap();
        let mut marks = ReadMarks::default();
        marks.plan_size(4_000, 1 << 20);
        for number in 0..4_000 {
            marks.mark(&key(number));
        }
        assert!((3_000..4_000).all(|number| marks.has(&key(number))));
        assert!((0..1_000).filter(|number| marks.has(&key(*number))).count() < 160);
    }
}
