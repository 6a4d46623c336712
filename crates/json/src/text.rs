//! Finds values in the stored text of a document, without parsing it.
//!
//! That text is compact and valid. With any other, the results are useless, but nothing panics.

use crate::{DEPTH_MAX, Error, VALUES_MAX};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;

/// To skip a shorter value costs about as much as to remember it.
const REMEMBERED_BYTES_MIN: usize = 1 << 10;

/// The ends of the long values in one text that paths have skipped, by their starts. So further
/// paths need not pass them again.
#[derive(Debug, Default)]
pub struct Ends(BTreeMap<u32, u32>);

/// An element of an array, or a member of an object.
#[derive(Clone, Copy, Debug)]
pub struct Child {
    /// Where its name begins. An element has none, and begins with its value.
    pub start: u32,
    pub value: u32,
}

/// Walks through an array or an object. It skips a child only when the next one is asked for.
#[derive(Clone, Debug)]
pub struct Children<'a> {
    text: &'a [u8],
    is_object: bool,
    /// At the opening bracket, or at the last value that was returned.
    at: usize,
    is_first: bool,
}

impl Child {
    /// `text` is that of its [`Children`].
    pub fn name<'a>(&self, text: &'a [u8]) -> Cow<'a, [u8]> {
        let quoted = text.get(self.start as usize..self.value as usize - 1).unwrap_or_default();
        match quoted {
            [_, name @ .., _] if !name.contains(&b'\\') => name.into(),
            _ => serde_json::from_slice(quoted).map_or_default(String::into_bytes).into(),
        }
    }

    /// Whether its name may have this length, at a glance. Escapes only make a text longer.
    pub(crate) fn may_have_name_of(&self, bytes: usize) -> bool {
        (self.value - self.start) as usize >= bytes + 3
    }
}

impl<'a> Children<'a> {
    /// Of the value that begins at `start`. A scalar has none.
    pub fn of(text: &'a [u8], start: usize) -> Children<'a> {
        let first = text.get(start);
        let at = if matches!(first, Some(b'[' | b'{')) { start } else { text.len() };
        Children { text, is_object: first == Some(&b'{'), at, is_first: true }
    }

    /// Like `next`, but it skips no value whose end is remembered. Also returns the bytes that it
    /// has passed.
    #[inline]
    pub(crate) fn next_with(&mut self, ends: &mut Ends) -> (Option<Child>, usize) {
        let mut start = self.at;
        if !std::mem::take(&mut self.is_first) {
            if let Some(end) = ends.0.get(&(start as u32)) {
                self.at = *end as usize;
                start = self.at;
            } else {
                self.at = value_end(self.text, start);
                if self.at - start >= REMEMBERED_BYTES_MIN {
                    ends.0.insert(start as u32, self.at as u32);
                }
            }
            if self.text.get(self.at) != Some(&b',') {
                return (None, self.at - start);
            }
        }
        (self.enter(), self.at - start)
    }

    /// Reads the start of the child after a bracket or a comma.
    #[inline]
    fn enter(&mut self) -> Option<Child> {
        let (text, start) = (self.text, self.at + 1);
        let value = if self.is_object { string_end(text, start) + 1 } else { start };
        if matches!(text.get(start), None | Some(b']' | b'}')) || value >= text.len() {
            return None;
        }
        self.at = value;
        Some(Child { start: start as u32, value: value as u32 })
    }

    /// Each child with the range of its value.
    pub fn with_ranges(mut self) -> impl Iterator<Item = (Child, Range<usize>)> {
        std::iter::from_fn(move || {
            let child = self.next()?;
            // The next step then begins as at an opening bracket.
            self.at = value_end(self.text, self.at);
            self.is_first = true;
            let range = child.value as usize..self.at;
            if self.text.get(self.at) != Some(&b',') {
                self.at = self.text.len();
            }
            Some((child, range))
        })
    }
}

impl Iterator for Children<'_> {
    type Item = Child;

    #[inline]
    fn next(&mut self) -> Option<Child> {
        let text = self.text;
        if !std::mem::take(&mut self.is_first) {
            self.at = value_end(text, self.at);
            if text.get(self.at) != Some(&b',') {
                return None;
            }
        }
        self.enter()
    }
}

/// The end of the value that begins at `at`.
pub fn value_end(text: &[u8], mut at: usize) -> usize {
    match text.get(at) {
        Some(b'"') => return string_end(text, at),
        Some(b'[' | b'{') => {}
        _ => {
            let rest = text.get(at..).unwrap_or_default();
            let length = rest.iter().position(|byte| matches!(byte, b',' | b']' | b'}'));
            return length.map_or(text.len(), |length| at + length);
        }
    }
    let mut depth = 0;
    while let Some(byte) = text.get(at) {
        at = if *byte == b'"' { string_end(text, at) } else { at + 1 };
        // Brackets and braces differ in this bit.
        depth += i32::from(byte | 0x20 == b'{') - i32::from(byte | 0x20 == b'}');
        if depth == 0 {
            break;
        }
    }
    at
}

/// `at` is the opening quote.
#[inline]
fn string_end(text: &[u8], mut at: usize) -> usize {
    const ONES: u64 = u64::MAX / 255;
    // The lowest marked byte is the first one that is equal.
    let equal = |word: u64, byte: u8| {
        let differing = word ^ (ONES * u64::from(byte));
        differing.wrapping_sub(ONES) & !differing & (ONES << 7)
    };
    at += 1;
    loop {
        if let Some(word) = text.get(at..).and_then(<[u8]>::first_chunk) {
            let word = u64::from_le_bytes(*word);
            let found = equal(word, b'"') | equal(word, b'\\');
            if found == 0 {
                at += 8;
                continue;
            }
            at += found.trailing_zeros() as usize / 8;
        }
        match text.get(at) {
            Some(b'"') => return at + 1,
            Some(b'\\') => at += 2,
            Some(_) => at += 1,
            None => return text.len(),
        }
    }
}

/// The text as strings with their quotes, and single other bytes.
pub(crate) fn tokens(text: &[u8]) -> impl Iterator<Item = Range<usize>> {
    let mut end = 0;
    std::iter::from_fn(move || {
        let start = end;
        end = if *text.get(start)? == b'"' { string_end(text, start) } else { start + 1 };
        Some(start..end)
    })
}

/// # Errors
/// If the document is too deep, or has too many values to be parsed.
pub fn check_size(text: &[u8]) -> Result<(), Error> {
    let mut values = 1;
    let mut depth = 0;
    for Range { start, end } in tokens(text) {
        match text[start] {
            b',' => values += 1,
            b'[' | b'{' if depth == DEPTH_MAX => return Err(Error::TooDeep),
            b'[' | b'{' => {
                depth += 1;
                values += usize::from(!matches!(text.get(end), Some(b']' | b'}')));
            }
            b']' | b'}' => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
    if values > VALUES_MAX { Err(Error::TooManyValues) } else { Ok(()) }
}

/// The reply to `JSON.TYPE` for the value at the start of the text.
pub fn type_name(text: &[u8]) -> &'static str {
    match text.first() {
        Some(b'[') => "array",
        Some(b'{') => "object",
        Some(b'"') => "string",
        Some(b't' | b'f') => "boolean",
        Some(b'n') | None => "null",
        _ if text[..value_end(text, 0)].iter().any(|byte| matches!(byte, b'.' | b'e')) => "number",
        _ => "integer",
    }
}
