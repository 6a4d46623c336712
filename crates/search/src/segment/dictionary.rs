//! Walks the sorted terms of a segment.
//!
//! A block begins with its offsets in the streams of postings and positions. Each term then has
//! the length of the start that it shares with the one before it, the length and the bytes of its
//! rest, and the lengths of its postings and positions, each with its bytes if they are few.

use super::strings::Strings;
use super::{INLINE_BYTES_MAX, Part, Reader, varint};
use crate::stop::{Stop, Valid};
use bytes::Bytes;
use std::ops::Range;

/// The work to pass a term.
const TERM_COST: usize = 2;

/// Where the postings or the positions of a term are: in its block, or in their stream.
#[derive(Clone, Copy, Default)]
struct Span {
    start: usize,
    len: usize,
}

pub(crate) struct Terms<'a> {
    reader: &'a Reader<'a>,
    first_terms: Strings,
    /// The number of the block after the present one.
    next_block: usize,
    block: Bytes,
    /// Of the next term in the block.
    offset: usize,
    /// Of the next term's postings and positions in their streams.
    stream_offsets: [usize; 2],
    term: Vec<u8>,
    spans: [Span; 2],
    has_ended: bool,
}

impl<'a> Terms<'a> {
    /// It must seek a term first.
    pub(super) fn new(reader: &'a Reader<'a>) -> Result<Terms<'a>, Stop> {
        Ok(Terms {
            reader,
            first_terms: reader.strings(Part::FirstTerms, 0)?,
            next_block: 0,
            block: Bytes::new(),
            offset: 0,
            stream_offsets: [0; 2],
            term: Vec::new(),
            spans: Default::default(),
            has_ended: false,
        })
    }

    /// `None` after the last one.
    #[inline]
    pub(crate) fn term(&self) -> Option<&[u8]> {
        (!self.has_ended).then_some(&self.term)
    }

    /// Moves to the first term that is not below `wanted`, if it is before that term.
    pub(crate) fn seek(&mut self, wanted: &[u8]) -> Result<(), Stop> {
        let block = self.block_of(wanted)?;
        if block >= self.next_block {
            self.next_block = block;
            self.offset = self.block.len();
            self.advance()?;
        }
        while self.term().is_some_and(|term| term < wanted) {
            self.advance()?;
        }
        Ok(())
    }

    /// Lets the next [`Terms::seek`] go back.
    pub(crate) fn rewind(&mut self) {
        self.next_block = 0;
        self.has_ended = false;
    }

    /// About how many blocks have terms in the range.
    pub(crate) fn blocks_in(&self, range: &Range<Vec<u8>>) -> Result<usize, Stop> {
        Ok(self.block_of(&range.end)?.saturating_sub(self.block_of(&range.start)?))
    }

    #[inline]
    pub(crate) fn advance(&mut self) -> Result<(), Stop> {
        if self.offset == self.block.len() {
            if self.next_block >= self.first_terms.len() {
                self.has_ended = true;
                return Ok(());
            }
            self.open_next_block()?;
        }
        self.reader.meter().spend(TERM_COST);
        self.decode_term().valid()
    }

    /// Passes the postings of the present term.
    #[inline]
    pub(crate) fn with_list<T>(&self, read: impl FnOnce(&[u8]) -> T) -> Result<T, Stop> {
        let Span { start, len } = self.spans[0];
        if len <= INLINE_BYTES_MAX {
            return Ok(read(&self.block[start..start + len]));
        }
        Ok(read(&self.reader.stream(Part::Postings, start..start + len)?))
    }

    /// The postings and the positions of the present term.
    pub(crate) fn list_and_positions(&self) -> Result<[Bytes; 2], Stop> {
        let read = |part, Span { start, len }| match len {
            ..=INLINE_BYTES_MAX => Ok(self.block.slice(start..start + len)),
            _ => self.reader.stream(part, start..start + len),
        };
        Ok([read(Part::Postings, self.spans[0])?, read(Part::Positions, self.spans[1])?])
    }

    fn block_of(&self, term: &[u8]) -> Result<usize, Stop> {
        Ok(self.first_terms.count_up_to(term).valid()?.saturating_sub(1))
    }

    fn open_next_block(&mut self) -> Result<(), Stop> {
        self.block = self.reader.row(Part::Blocks, self.next_block)?;
        self.next_block += 1;
        let mut rest = &self.block[..];
        self.stream_offsets = [varint::take(&mut rest).valid()?, varint::take(&mut rest).valid()?];
        self.offset = self.block.len() - rest.len();
        self.term.clear();
        Ok(())
    }

    #[inline]
    fn decode_term(&mut self) -> Option<()> {
        let mut rest = &self.block[self.offset..];
        let shared = varint::take(&mut rest).filter(|shared| *shared <= self.term.len())?;
        let own = varint::take(&mut rest)?;
        self.term.truncate(shared);
        self.term.extend_from_slice(rest.split_off(..own)?);
        for (span, stream_offset) in self.spans.iter_mut().zip(&mut self.stream_offsets) {
            let len = varint::take(&mut rest)?;
            if len <= INLINE_BYTES_MAX {
                *span = Span { start: self.block.len() - rest.len(), len };
                rest = rest.get(len..)?;
            } else {
                *span = Span { start: *stream_offset, len };
                *stream_offset += len;
            }
        }
        self.offset = self.block.len() - rest.len();
        Some(())
    }
}
