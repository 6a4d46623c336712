//! Turns keys, cells and terms into the rows of a segment. A merge pauses it between two steps.

use super::column::Page;
use super::postings::{self, Posting};
use super::strings::Strings;
use super::{BLOCK_BYTES, INLINE_BYTES_MAX, Part, Segment, varint};
use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_types::index::IndexPart;

/// A block is at least this many times as long as its line in the first terms, which each search
/// reads whole.
const BLOCK_BYTES_PER_FIRST_BYTE: usize = 16;
const STREAMS: [Part; 2] = [Part::Postings, Part::Positions];

/// A name and a value.
pub(crate) type Row = (Vec<u8>, Vec<u8>);

/// All that a writer keeps during a pause, besides its segment.
#[derive(Clone, Debug, Default, BorshSerialize, BorshDeserialize)]
pub(crate) struct Directory {
    /// The first keys of the pages so far, and later the first terms of the blocks.
    firsts: Vec<Vec<u8>>,
    last_term: Vec<u8>,
    /// The last term that a merge has left out.
    skipped_term: Vec<u8>,
    /// The finished rows of the postings and of the positions.
    chunks: [u32; 2],
}

/// It takes all keys before the first term.
pub(crate) struct Writer {
    pub(crate) segment: Segment,
    directory: Directory,
    rows: Vec<Row>,
    block: Vec<u8>,
    chunks: [Vec<u8>; 2],
    list: Vec<u8>,
}

impl Writer {
    pub(crate) fn new(segment: Segment, directory: Directory) -> Writer {
        let (rows, block, chunks, list) = Default::default();
        Writer { segment, directory, rows, block, chunks, list }
    }

    /// Each page but the last one must be full.
    pub(crate) fn add_keys(&mut self, page: &[impl AsRef<[u8]>]) {
        let mut row = Vec::new();
        Strings::encode(page, &mut row);
        self.add_row(Part::Keys, self.directory.firsts.len(), row);
        self.directory.firsts.push(page[0].as_ref().to_vec());
        self.segment.entries += page.len() as u32;
    }

    pub(crate) fn end_keys(&mut self) {
        self.add_firsts(Part::FirstKeys);
    }

    pub(crate) fn add_cells(&mut self, column: usize, page: usize, cells: &[impl AsRef<[u8]>]) {
        self.add_row(Part::Column(column), page, Page::encode(cells));
    }

    /// Terms must arrive in order, and so must the postings of each.
    pub(crate) fn add_term(&mut self, term: &[u8], postings: &[Posting]) {
        let last_term = &self.directory.last_term;
        assert!(term > &last_term[..], "terms arrive in order");
        let mut shared = term.iter().zip(last_term).take_while(|(a, b)| a == b).count();
        let block_bytes = self.segment.scale.of(BLOCK_BYTES);
        if self.block.len() >= block_bytes.max(BLOCK_BYTES_PER_FIRST_BYTE * shared) {
            self.end_block();
        }
        if self.block.is_empty() {
            self.begin_block(&term[..=shared]);
            shared = 0;
        }
        varint::push(&mut self.block, shared);
        varint::push(&mut self.block, term.len() - shared);
        self.block.extend_from_slice(&term[shared..]);
        term.clone_into(&mut self.directory.last_term);

        let mut bytes = std::mem::take(&mut self.list);
        bytes.clear();
        postings::encode(postings, self.segment.len(), &mut bytes);
        let list_bytes = bytes.len();
        for posting in postings {
            bytes.extend_from_slice(posting.positions);
        }
        self.append(0, &bytes[..list_bytes]);
        self.append(1, &bytes[list_bytes..]);
        self.segment.term_bytes_max = self.segment.term_bytes_max.max(bytes.len() as u32);
        self.list = bytes;
    }

    /// Notes a term whose entries are all deleted.
    pub(crate) fn skip_term(&mut self, term: &[u8]) {
        term.clone_into(&mut self.directory.skipped_term);
    }

    /// The last one that was added or skipped. Empty before the first one.
    pub(crate) fn last_term(&self) -> &[u8] {
        (&self.directory.last_term).max(&self.directory.skipped_term)
    }

    pub(crate) fn end_terms(&mut self) {
        self.add_firsts(Part::FirstTerms);
    }

    /// The next term begins a new block, and new rows of both streams.
    pub(crate) fn finish(mut self) -> (Segment, Directory, Vec<Row>) {
        self.flush();
        (self.segment, self.directory, self.rows)
    }

    fn add_row(&mut self, part: Part, number: usize, value: Vec<u8>) {
        let name = self.segment.row(part, number);
        let bytes = IndexPart::counted_bytes(&name, &value);
        self.segment.bytes = self.segment.bytes.saturating_add(bytes);
        self.rows.push((name, value));
    }

    fn add_firsts(&mut self, part: Part) {
        self.flush();
        let mut row = Vec::new();
        Strings::encode(&std::mem::take(&mut self.directory.firsts), &mut row);
        self.add_row(part, 0, row);
    }

    fn flush(&mut self) {
        self.end_block();
        self.end_chunk(0);
        self.end_chunk(1);
    }

    fn begin_block(&mut self, first: &[u8]) {
        self.directory.firsts.push(first.to_vec());
        for (finished, open) in self.directory.chunks.iter().zip(&self.chunks) {
            let offset = *finished as usize * self.segment.chunk_bytes() + open.len();
            varint::push(&mut self.block, offset);
        }
    }

    fn end_block(&mut self) {
        if !self.block.is_empty() {
            let block = std::mem::take(&mut self.block);
            self.add_row(Part::Blocks, self.directory.firsts.len() - 1, block);
        }
    }

    fn append(&mut self, stream: usize, mut bytes: &[u8]) {
        varint::push(&mut self.block, bytes.len());
        if bytes.len() <= INLINE_BYTES_MAX {
            return self.block.extend_from_slice(bytes);
        }
        let chunk_bytes = self.segment.chunk_bytes();
        while !bytes.is_empty() {
            let chunk = &mut self.chunks[stream];
            let (piece, rest) = bytes.split_at(bytes.len().min(chunk_bytes - chunk.len()));
            chunk.extend_from_slice(piece);
            if chunk.len() == chunk_bytes {
                self.end_chunk(stream);
            }
            bytes = rest;
        }
    }

    fn end_chunk(&mut self, stream: usize) {
        if !self.chunks[stream].is_empty() {
            let chunk = std::mem::take(&mut self.chunks[stream]);
            self.add_row(STREAMS[stream], self.directory.chunks[stream] as usize, chunk);
            self.directory.chunks[stream] = self.directory.chunks[stream].saturating_add(1);
        }
    }
}
