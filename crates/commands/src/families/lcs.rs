//! `LCS`: the longest common subsequence of two strings.
//!
//! Neighbors in the usual table of lengths differ by at most one. So a cell needs only a bit, and
//! an addition computes 64 cells at once.

use crate::arguments::{Arguments, integer, is, syntax_error};
use crate::error_kind::THE_LIMIT_IS;
use crate::table::{TWO, commands};
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::{Key, ValueType};

/// About as many cells as Redis allows: two strings of 11 KiB.
const TABLE_BYTES_MAX: usize = 16 << 20;

commands! {
    "string" {
        "lcs", -3, TWO, [READ_ONLY], "key key [LEN] [IDX] [MINMATCHLEN length] [WITHMATCHLEN]",
            "Returns the longest common subsequence", Run(lcs);
    }
}

/// A part of the subsequence that is contiguous in both strings.
struct Match {
    starts: [usize; 2],
    length: usize,
}

#[derive(Default)]
struct Options {
    returns_length: bool,
    returns_matches: bool,
    with_lengths: bool,
    length_min: usize,
}

impl Options {
    fn parse(words: &[Bytes]) -> Result<Options, Value> {
        let mut options = Options::default();
        let mut words = words.iter();
        while let Some(word) = words.next() {
            if is(word, "len") {
                options.returns_length = true;
            } else if is(word, "idx") {
                options.returns_matches = true;
            } else if is(word, "withmatchlen") {
                options.with_lengths = true;
            } else if is(word, "minmatchlen") {
                let length = integer(words.next().ok_or_else(syntax_error)?)?;
                options.length_min = length.max(0) as usize;
            } else {
                return Err(syntax_error());
            }
        }
        if options.returns_length && options.returns_matches {
            return Err(Value::error(
                "If you want both the length and indexes, please just use IDX.",
            ));
        }
        Ok(options)
    }
}

fn lcs(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let first = load(cx, &arguments.key()?)?;
    let second = load(cx, &arguments.key_at(1)?)?;
    let options = Options::parse(&arguments.words[2..])?;
    let matches = find_matches(cx, &first, &second)?;
    let number = |number: usize| Value::Integer(number as i64);
    let length = number(matches.iter().map(|found| found.length).sum());
    if options.returns_length {
        return Ok(length);
    }
    if !options.returns_matches {
        let parts = matches.iter().rev().map(|found| &first[found.starts[0]..][..found.length]);
        return Ok(Value::Bulk(parts.flatten().copied().collect()));
    }
    let rows = matches.iter().filter(|found| found.length >= options.length_min).map(|found| {
        let range = |start| Value::Array(vec![number(start), number(start + found.length - 1)]);
        let mut row = Vec::from(found.starts.map(range));
        if options.with_lengths {
            row.push(number(found.length));
        }
        Value::Array(row)
    });
    Ok(Value::Map(vec![("matches", Value::Array(rows.collect())), ("len", length)]))
}

fn load(cx: &mut Context, key: &Key) -> Result<Bytes, Stop> {
    match cx.get(key)? {
        None => Ok(Bytes::new()),
        Some(row) if row.tag.value_type == ValueType::String => Ok(row.value),
        Some(_) => Err(Stop::error("The specified keys must contain string values")),
    }
}

/// The last match comes first.
fn find_matches(cx: &mut Context, first: &[u8], second: &[u8]) -> Result<Vec<Match>, Stop> {
    let table = fill_table(cx, first, second)?;
    let width = second.len().div_ceil(64);
    let mut matches: Vec<Match> = Vec::new();
    let mut ends = [first.len(), second.len()];
    while !ends.contains(&0) {
        let [row, column] = ends.map(|end| end - 1);
        if first[row] == second[column] {
            let continued = matches.pop_if(|last| last.starts == ends);
            ends = [row, column];
            matches.push(Match { starts: ends, length: continued.map_or(1, |old| old.length + 1) });
        } else if (table[row * width + column / 64] >> (column % 64)) & 1 == 1 {
            ends[1] = column;
        } else {
            ends[0] = row;
        }
    }
    Ok(matches)
}

/// Has a row for each byte of `first`. A bit is set if its byte of `second` does not make the
/// subsequence longer.
fn fill_table(cx: &mut Context, first: &[u8], second: &[u8]) -> Result<Vec<u64>, Stop> {
    let width = second.len().div_ceil(64);
    let size = (first.len() + 256) * width * 8;
    if size > TABLE_BYTES_MAX {
        return Err(Stop::error(format_args!(
            "LCS of these strings needs {size} bytes of memory: {THE_LIMIT_IS} {TABLE_BYTES_MAX}"
        )));
    }
    cx.hold(size)?;
    let mut positions = vec![0u64; 256 * width];
    for (at, byte) in second.iter().enumerate() {
        positions[usize::from(*byte) * width + at / 64] |= 1 << (at % 64);
    }
    let mut table = Vec::with_capacity(first.len() * width);
    let mut row = vec![u64::MAX; width];
    for byte in first {
        cx.charge(1 + width / 8)?;
        let mut carry = 0;
        for (cells, equal) in row.iter_mut().zip(&positions[usize::from(*byte) * width..]) {
            let sum = u128::from(*cells) + u128::from(*cells & equal) + carry;
            carry = sum >> 64;
            *cells = sum as u64 | (*cells & !equal);
        }
        table.extend_from_slice(&row);
    }
    Ok(table)
}
