//! Cuts the blocks of a continuous backup into files. A file has only the last version of each row.

use super::Files;
use super::file::put_section;
use super::key_counts::KeyCounter;
use super::packing::Packer;
use super::{Base, FileName, Header, Point};
use crate::End;
use crate::block::{Block, Sequel};
use crate::restore::FileLoad;
use bytes::Bytes;
use flotilla_protocol::counts::DatabaseCounts;
use flotilla_protocol::keyspace::even_range;
use flotilla_protocol::watch::KeyChange;
use flotilla_types::{Key, Purpose};
use lz4_flex::block::compress_prepend_size;
use std::collections::BTreeMap;
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_64;

/// A node has the memory for a block of this size, and one more value.
const BLOCK_BYTES: usize = 256 << 10;
/// A standby that restarts reads its chain again. So a chain ends when it has this size, and is
/// also much larger than its shelf.
const CHAIN_BYTES_MIN: usize = 16 << 20;
const CHAIN_SHELVES_MAX: usize = 8;

/// Writes the log, or one base.
pub struct FileWriter {
    /// Of the current file.
    header: Header,
    /// The last block, with the discarded ranges of the whole file and without changes.
    last: Option<Block>,
    rows: BTreeMap<Key, KeyChange>,
    row_bytes: usize,
    largest_block_bytes: usize,
    packer: Option<Packer>,
    chain_bytes: usize,
    new_base: Option<Base>,
    counter: KeyCounter,
}

impl FileWriter {
    /// Begins the log, or continues it after its `last` file.
    pub fn log(last: Option<Header>, interval: Duration) -> FileWriter {
        let mut writer = FileWriter::new(FileName::Log(1));
        if let Some(last) = last {
            writer.continue_after(last);
            writer.counter = KeyCounter::after(last.point);
        }
        writer.header.interval_ms = interval.as_millis() as u64;
        writer
    }

    /// Begins a base. Its backup, which has the number `id`, must have begun after the last point
    /// of `stored`.
    pub fn base(stored: &Header, id: u64) -> FileWriter {
        let after = stored.point.expect("a base follows a point").file;
        let mut writer = FileWriter::new(FileName::Base { after, id, part: 1 });
        writer.header.archive = stored.archive;
        writer
    }

    fn new(name: FileName) -> FileWriter {
        let header = Header {
            name,
            archive: 0,
            previous: 0,
            point: None,
            ordered_since: 1,
            interval_ms: 0,
            checksum: 0,
            chain_start: None,
        };
        FileWriter {
            header,
            last: None,
            rows: BTreeMap::new(),
            row_bytes: 0,
            largest_block_bytes: 0,
            packer: None,
            chain_bytes: 0,
            new_base: None,
            counter: KeyCounter::default(),
        }
    }

    fn continue_after(&mut self, last: Header) {
        self.header = Header { name: last.name.next(), previous: last.checksum, ..last };
    }

    /// Lets all later points use the base that ends with this stored file. They must be taken after
    /// it, so the caller must open the log's backup again: a point may be on its way already.
    pub fn use_base(&mut self, last_part: FileName) {
        let FileName::Base { after, id, part } = last_part else {
            panic!("{last_part} is not a part of a base");
        };
        self.new_base = Some(Base { after, id, parts: part, ..Base::default() });
    }

    /// Stores differences from now on.
    pub fn pack(&mut self, files: &impl Files) {
        self.packer.get_or_insert_with(|| Packer::new(files.scratch()));
    }

    /// The next file refers to no earlier one. A base can replace the log only up to such a place.
    pub fn end_chain(&mut self) {
        if let Some(packer) = &mut self.packer {
            packer.clear();
            packer.edited_bytes = 0;
        }
    }

    /// The size of the rows that it has stored as differences since [`FileWriter::end_chain`].
    pub fn edited_bytes(&self) -> u64 {
        self.packer.as_ref().map_or(0, |packer| packer.edited_bytes)
    }

    pub fn push(&mut self, mut block: Block) {
        assert!(self.header.own_point().is_none(), "a file ends at its point");
        if self.header.name == FileName::Log(1) {
            self.header.archive = block.backup;
        }
        for range in &block.discarded {
            let slots = even_range(*range, block.ranges_total);
            self.rows.retain(|key, _| !slots.has_key(key));
        }
        self.counter.add(&block.changes);
        self.add_rows(std::mem::take(&mut block.changes));
        block.discarded.extend(self.last.take().into_iter().flat_map(|last| last.discarded));
        if let Sequel::Point { end, .. } = &block.sequel {
            self.note_point(end);
        }
        self.last = Some(block);
    }

    /// A removal stays even if the row was created in this file, because a base may have the row.
    fn add_rows(&mut self, rows: Vec<KeyChange>) {
        let bytes = rows.iter().map(KeyChange::bytes).sum();
        self.largest_block_bytes = self.largest_block_bytes.max(bytes);
        for row in rows.into_iter().filter(|row| row.kind.removes() || !is_transient(&row.key)) {
            self.row_bytes += row.bytes();
            self.row_bytes -= self.rows.insert(row.key.clone(), row).map_or(0, |old| old.bytes());
        }
    }

    fn note_point(&mut self, end: &End) {
        let file = self.header.name.number();
        let time = end.point;
        if self.header.is_after(time) {
            self.header.ordered_since = file;
        }
        let base = match (self.new_base.take(), self.header.point) {
            (None, Some(previous)) => previous.base,
            (new, _) => Base { first_point: file, time, ..new.unwrap_or_default() },
        };
        self.header.point =
            Some(Point { file, time, keys: end.keys.databases, base, keys_by_database: None });
    }

    /// If the file ends at a point, gives that the keys of each database. `listed` are the
    /// cluster's recent figures.
    pub fn count_databases(&mut self, listed: DatabaseCounts) {
        if let Some(point) = self.header.own_point() {
            let keys_by_database = Some(self.counter.settle(point.keys, listed));
            self.header.point = Some(Point { keys_by_database, ..point });
        }
    }

    /// Whether the file has reached a point, or this size before compression.
    pub fn is_due(&self, bytes_max: usize) -> bool {
        self.header.own_point().is_some() || self.row_bytes >= bytes_max
    }

    /// Returns the file, and begins the next one.
    pub fn finish(&mut self, users: &[u8]) -> (Header, Bytes) {
        self.choose_chain();
        let mut bytes = Vec::new();
        for block in self.take_blocks() {
            let section = match &mut self.packer {
                Some(packer) => packer.pack(block),
                None => block.encode(),
            };
            put_section(&mut bytes, &compress_prepend_size(&section));
        }
        put_section(&mut bytes, &compress_prepend_size(users));
        let header = Header { checksum: xxh3_64(&bytes), ..self.header };
        bytes.splice(..0, header.encode());
        self.chain_bytes += bytes.len();
        self.continue_after(header);
        (header, bytes.into())
    }

    fn choose_chain(&mut self) {
        let Some(packer) = &mut self.packer else { return self.header.chain_start = None };
        let bytes_max = CHAIN_BYTES_MIN + CHAIN_SHELVES_MAX * packer.bytes();
        if packer.bytes() == 0 || self.chain_bytes > bytes_max {
            packer.clear();
            self.chain_bytes = 0;
            self.header.chain_start = Some(self.header.name.number());
        }
    }

    fn take_blocks(&mut self) -> Vec<Block> {
        let Block { format, backup, number, ranges_total, discarded, sequel, .. } =
            self.last.take().expect("a file has a block");
        let empty = |at: usize| Block {
            format,
            backup,
            number: number + at as u64,
            ranges_total,
            discarded: Vec::new(),
            changes: Vec::new(),
            sequel: Sequel::More { id: Vec::new(), keys: 0 },
        };
        // Like the blocks of the node, unless that takes many.
        let bytes_max = self.largest_block_bytes.max(std::mem::take(&mut self.row_bytes) / 8);
        let mut blocks = Vec::new();
        let mut block = Block { discarded, ..empty(0) };
        let mut bytes = 0;
        for row in std::mem::take(&mut self.rows).into_values() {
            if bytes >= bytes_max.min(BLOCK_BYTES) {
                blocks.push(block);
                block = empty(blocks.len());
                bytes = 0;
            }
            bytes += row.bytes();
            block.changes.push(row);
        }
        blocks.push(Block { sequel, ..block });
        assert!(blocks.len() as u64 <= FileLoad::BLOCKS_MAX, "a restore numbers them");
        blocks
    }
}

/// The commit that writes such a row also deletes it.
fn is_transient(key: &Key) -> bool {
    [Purpose::Message, Purpose::Events].into_iter().any(|own| key.internal_name(own).is_some())
}
