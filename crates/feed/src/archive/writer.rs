//! Cuts the blocks of a continuous backup into files.

use super::file::put_section;
use super::{Base, FileName, Header, Point};
use crate::block::{Block, Sequel};
use crate::restore::FileLoad;
use bytes::Bytes;
use lz4_flex::compress_prepend_size;
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_64;

/// Writes the log, or one base.
pub struct FileWriter {
    /// Of the current file.
    header: Header,
    body: Vec<u8>,
    /// Before compression.
    block_bytes: usize,
    blocks: u64,
    new_base: Option<Base>,
}

impl FileWriter {
    /// Begins the log, or continues it after its `last` file.
    pub fn log(last: Option<Header>, interval: Duration) -> FileWriter {
        let mut writer = FileWriter::new(FileName::Log(1));
        if let Some(last) = last {
            writer.continue_after(last);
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
        };
        FileWriter { header, body: Vec::new(), block_bytes: 0, blocks: 0, new_base: None }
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

    /// Adds a block, which is `encoded` so.
    pub fn push(&mut self, block: &Block, encoded: &[u8]) {
        assert!(self.header.own_point().is_none(), "a file ends at its point");
        if self.header.name == FileName::Log(1) {
            self.header.archive = block.backup;
        }
        put_section(&mut self.body, &compress_prepend_size(encoded));
        self.block_bytes += encoded.len();
        self.blocks += 1;
        let Sequel::Point { end, .. } = &block.sequel else { return };
        let file = self.header.name.number();
        let time = end.point;
        if self.header.is_after(time) {
            self.header.ordered_since = file;
        }
        let base = match (self.new_base.take(), self.header.point) {
            (None, Some(previous)) => previous.base,
            (new, _) => Base { first_point: file, time, ..new.unwrap_or_default() },
        };
        self.header.point = Some(Point { file, time, keys: end.keys.databases, base });
    }

    /// Whether the file has reached a point, or this size before compression.
    pub fn is_due(&self, bytes_max: usize) -> bool {
        self.header.own_point().is_some()
            || self.block_bytes >= bytes_max
            || self.blocks == FileLoad::BLOCKS_MAX
    }

    /// Returns the file, and begins the next one.
    pub fn finish(&mut self, users: &[u8]) -> (Header, Bytes) {
        assert!(self.block_bytes > 0, "a file has a block");
        let mut bytes = std::mem::take(&mut self.body);
        put_section(&mut bytes, &compress_prepend_size(users));
        let header = Header { checksum: xxh3_64(&bytes), ..self.header };
        bytes.splice(..0, header.encode());
        self.block_bytes = 0;
        self.blocks = 0;
        self.continue_after(header);
        (header, bytes.into())
    }
}
