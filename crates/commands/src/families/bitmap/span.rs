//! `BITCOUNT` and `BITPOS`. They read the length of the string, and the bytes of their span.

use super::{BitReply, bytes_of};
use crate::arguments::{Arguments, ParseResult, integer, is, plan_of_parts, syntax_error};
use crate::{Parsed, Shape, ValueAccess};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::{ByteRange, Operation, OperationResult};
use std::ops::Range;

/// A longer span is not sent between nodes. A call reads it where it is.
const SENT_BYTES_MAX: u64 = 32 << 10;

/// `start end BYTE|BIT`. Negative positions count from the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    start: i64,
    end: Option<i64>,
    unit_bits: usize,
}

/// The bytes that have some bits of a string.
struct Window<'a> {
    bits: Range<usize>,
    bytes: &'a [u8],
}

pub(super) fn bitcount(arguments: &Arguments) -> ParseResult {
    let span = Span::parse(&arguments.words[1..])?;
    span.plan(arguments, BitReply::Count(span))
}

pub(super) fn bitpos(arguments: &Arguments) -> ParseResult {
    let seeks_set = match integer(&arguments.words[1])? {
        bit @ 0..=1 => bit == 1,
        _ => return Err(Value::error("The bit argument must be 1 or 0.")),
    };
    let span = Span::parse(&arguments.words[2..])?;
    span.plan(arguments, BitReply::Position(span, seeks_set))
}

impl Span {
    fn parse(words: &[Bytes]) -> Result<Span, Value> {
        if words.len() > 3 {
            return Err(syntax_error());
        }
        let start = words.first().map_or(Ok(0), |word| integer(word))?;
        let unit_bits = match words.get(2) {
            Some(unit) if is(unit, "bit") => 1,
            Some(unit) if !is(unit, "byte") => return Err(syntax_error()),
            _ => 8,
        };
        Ok(Span { start, end: words.get(1).map(|word| integer(word)).transpose()?, unit_bits })
    }

    fn plan(&self, arguments: &Arguments, reply: BitReply) -> ParseResult {
        let byte_of = |at: i64| at.div_euclid(8 / self.unit_bits as i64);
        let (first, last) = (byte_of(self.start), byte_of(self.end.unwrap_or(-1)));
        let is_short = (first < 0) == (last < 0) && first.abs_diff(last) < SENT_BYTES_MAX;
        if !is_short && arguments.limits.access != ValueAccess::WholeInCall {
            return Ok(Parsed::NeedsExecutor);
        }
        let key = arguments.key()?;
        let range = Operation::Range(Box::new(ByteRange { key: key.clone(), first, last }));
        plan_of_parts(arguments, vec![Operation::Head(key), range], Shape::Bits(Box::new(reply)))
    }

    /// `None` if the key is absent.
    fn window<'a>(&self, results: &'a [OperationResult]) -> Option<Window<'a>> {
        let [OperationResult::Head(head), range] = results else { return None };
        let length = head.value_bytes as usize * 8 / self.unit_bits;
        let resolve = |at: i64| if at < 0 { (at + length as i64).max(0) } else { at } as usize;
        let end = (resolve(self.end.unwrap_or(-1)) + 1).min(length);
        let bits = resolve(self.start).min(end) * self.unit_bits..end * self.unit_bits;
        Some(Window { bytes: if bits.is_empty() { &[] } else { bytes_of(range) }, bits })
    }

    pub(super) fn count(&self, results: &[OperationResult]) -> i64 {
        let Some(window) = self.window(results) else { return 0 };
        let Range { start, end } = window.bits;
        if window.bytes.is_empty() || self.end.is_some_and(|end| end < self.start && self.start < 0)
        {
            return 0;
        }
        let margins = (start / 8 * 8..start).chain(end..end.next_multiple_of(8));
        let outside = margins.filter(|offset| window.bit(*offset)).count();
        let (words, rest) = window.bytes.as_chunks::<8>();
        let of_words: u32 = words.iter().map(|word| u64::from_ne_bytes(*word).count_ones()).sum();
        let of_rest: u32 = rest.iter().map(|byte| byte.count_ones()).sum();
        i64::from(of_words + of_rest) - outside as i64
    }

    pub(super) fn find(&self, seeks_set: bool, results: &[OperationResult]) -> i64 {
        let Some(window) = self.window(results) else { return if seeks_set { -1 } else { 0 } };
        let skipped = [if seeks_set { 0 } else { 0xff }; 32];
        let first_bit = window.bits.start / 8 * 8;
        let blocks =
            window.bytes.chunks(skipped.len()).zip((first_bit..).step_by(8 * skipped.len()));
        let found = blocks
            .filter(|(block, _)| **block != skipped)
            .flat_map(|(block, start)| start..start + 8 * block.len())
            .find(|offset| window.bits.contains(offset) && window.bit(*offset) == seeks_set);
        match found {
            Some(offset) => offset as i64,
            None if !seeks_set && self.end.is_none() && !window.bits.is_empty() => {
                window.bits.end as i64
            }
            None => -1,
        }
    }
}

impl Window<'_> {
    fn bit(&self, offset: usize) -> bool {
        self.bytes[offset / 8 - self.bits.start / 8] & (0x80 >> (offset % 8)) != 0
    }
}
