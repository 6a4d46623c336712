//! Finds the last version of each row, in the order of the keys, with a fixed amount of memory.
//!
//! A temporary file has all versions, and between them sorted runs of keys with their places.

use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_protocol::watch::KeyChange;
use flotilla_types::{Key, SLOT_COUNT, Slots};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::rc::Rc;

/// The memory of a key in the map, beyond its bytes.
const ENTRY_BYTES: usize = 128;

pub(super) struct RowSorter {
    file: BufWriter<File>,
    file_bytes: u64,
    run: BTreeMap<Key, Range<u64>>,
    run_bytes: usize,
    run_bytes_max: usize,
    runs: Vec<Range<u64>>,
    /// For each slot, the offset before which its rows do not count.
    valid_from: Vec<u64>,
}

pub(super) struct SortedRows {
    file: Rc<File>,
    runs: Vec<BufReader<Section>>,
    next: BinaryHeap<Next>,
    last_key: Option<Key>,
    valid_from: Vec<u64>,
}

/// The next entry of a run. The greatest is the last version of the lowest key.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Next {
    key: Reverse<Key>,
    start: u64,
    end: u64,
    run: usize,
}

struct Section(Rc<File>, Range<u64>);

impl Read for Section {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let Section(file, rest) = self;
        let length = out.len().min((rest.end - rest.start) as usize);
        file.read_exact_at(&mut out[..length], rest.start)?;
        rest.start += length as u64;
        Ok(length)
    }
}

impl RowSorter {
    pub(super) fn new(run_bytes_max: usize) -> io::Result<RowSorter> {
        Ok(RowSorter {
            file: BufWriter::new(tempfile::tempfile()?),
            file_bytes: 0,
            run: BTreeMap::new(),
            run_bytes: 0,
            run_bytes_max,
            runs: Vec::new(),
            valid_from: vec![0; SLOT_COUNT as usize],
        })
    }

    pub(super) fn discard(&mut self, slots: Slots) {
        self.valid_from[slots.start.into()..slots.end.into()].fill(self.file_bytes);
    }

    pub(super) fn add(&mut self, row: KeyChange) -> io::Result<()> {
        let start = self.file_bytes;
        self.append(&row)?;
        self.run_bytes += ENTRY_BYTES + row.key.as_bytes().len();
        self.run.insert(row.key, start..self.file_bytes);
        if self.run_bytes >= self.run_bytes_max {
            self.end_run()?;
        }
        Ok(())
    }

    fn append(&mut self, value: &impl BorshSerialize) -> io::Result<()> {
        self.file_bytes += borsh::object_length(value)? as u64;
        value.serialize(&mut self.file)
    }

    fn end_run(&mut self) -> io::Result<()> {
        let start = self.file_bytes;
        for (key, place) in std::mem::take(&mut self.run) {
            self.append(&(key, place.start, place.end))?;
        }
        self.run_bytes = 0;
        self.runs.push(start..self.file_bytes);
        Ok(())
    }

    pub(super) fn finish(mut self) -> io::Result<SortedRows> {
        self.end_run()?;
        self.file.flush()?;
        let file = Rc::new(self.file.into_inner()?);
        let runs = self
            .runs
            .into_iter()
            .map(|run| BufReader::new(Section(Rc::clone(&file), run)))
            .collect();
        let mut rows = SortedRows {
            file,
            runs,
            next: BinaryHeap::new(),
            last_key: None,
            valid_from: self.valid_from,
        };
        (0..rows.runs.len()).try_for_each(|run| rows.advance(run))?;
        Ok(rows)
    }
}

impl SortedRows {
    fn advance(&mut self, run: usize) -> io::Result<()> {
        if !self.runs[run].fill_buf()?.is_empty() {
            let (key, start, end) = BorshDeserialize::deserialize_reader(&mut self.runs[run])?;
            self.next.push(Next { key: Reverse(key), start, end, run });
        }
        Ok(())
    }

    /// Skips removed rows.
    pub(super) fn next_row(&mut self) -> io::Result<Option<KeyChange>> {
        while let Some(Next { key: Reverse(key), start, end, run }) = self.next.pop() {
            self.advance(run)?;
            if self.last_key.as_ref() == Some(&key)
                || start < self.valid_from[usize::from(key.slot().0)]
            {
                continue;
            }
            self.last_key = Some(key);
            let mut bytes = vec![0; (end - start) as usize];
            self.file.read_exact_at(&mut bytes, start)?;
            let row: KeyChange = borsh::from_slice(&bytes)?;
            if !row.kind.removes() {
                return Ok(Some(row));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_protocol::keyspace::even_range;
    use flotilla_protocol::watch::ChangeKind;
    use flotilla_types::{Rng, Version};

    #[test]
    fn many_runs_match_a_map() {
        let mut rng = Rng::new(1);
        let mut sorter = RowSorter::new(20 * ENTRY_BYTES).unwrap();
        let mut model = BTreeMap::new();
        for version in 0..1_000 {
            if version % 300 == 0 {
                let slots = even_range(rng.below(3) as u32, 3);
                sorter.discard(slots);
                model.retain(|key, _| !slots.has_key(key));
            }
            let key = Key::new(rng.below(200).to_string()).unwrap();
            let kind = if rng.chance(1, 4) { ChangeKind::Delete } else { ChangeKind::Update };
            let row = KeyChange {
                kind,
                key: key.clone(),
                version: Version(version),
                tag: Default::default(),
                deadline: None,
                value: "v".into(),
            };
            model.insert(key, row.clone());
            sorter.add(row).unwrap();
        }
        let mut rows = sorter.finish().unwrap();
        let found = Vec::from_iter(std::iter::from_fn(|| rows.next_row().unwrap()));
        assert_eq!(found, Vec::from_iter(model.into_values().filter(|row| !row.kind.removes())));
    }
}
