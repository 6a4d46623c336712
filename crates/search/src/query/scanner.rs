//! Reads the symbols, words and values of a query. The parser asks for the kind that it expects,
//! because the same bytes are a word in one place, and a number or a tag in another.

use super::pattern::Stars;
use super::{Dialect, Settings};
use crate::arguments::is;
use crate::error::shown;
use crate::text::{
    is_name_byte, name_length, run_length, separator_length, unescape, unescape_punctuation,
};
use crate::{Error, Number};
use std::borrow::Cow;

/// All other punctuation only separates words.
const SYMBOLS: &[u8] = b"\"$%()*-:;@[]{|}~";
/// So that a short query cannot repeat a long parameter many times.
const EXPANDED_BYTES_MAX: usize = 2 * crate::limits::SEARCH_BYTES_MAX;

#[derive(Clone)]
pub(super) struct Scanner<'a> {
    text: &'a [u8],
    offset: usize,
    settings: &'a Settings<'a>,
    pub(super) dialect: Dialect,
    pub(super) expanded_bytes: usize,
}

/// A word or a tag, without its backslashes.
pub(super) struct Starred<'a> {
    pub(super) bytes: Cow<'a, [u8]>,
    pub(super) stars: Stars,
}

impl<'a> Scanner<'a> {
    pub(super) fn new(text: &'a [u8], settings: &'a Settings<'a>, dialect: Dialect) -> Scanner<'a> {
        Scanner { text, offset: 0, settings, dialect, expanded_bytes: 0 }
    }

    /// Call this for each form that dialect 1 lacks. No client sees the error.
    pub(super) fn need_dialect_2(&self) -> Result<(), Error> {
        if self.dialect == Dialect::Two { Ok(()) } else { Err(self.error("DIALECT 2")) }
    }

    pub(super) fn error(&self, expected: &str) -> Error {
        let near = match self.rest() {
            [] => "the end".to_owned(),
            rest => format!("'{}'", shown(&rest[..rest.len().min(20)])),
        };
        let offset = self.offset;
        Error::new(format!("Syntax error at offset {offset} near {near}: expected {expected}"))
    }

    /// Skips spaces, and punctuation without a meaning. Returns the rest of the query.
    pub(super) fn peek(&mut self) -> &'a [u8] {
        while let rest @ [byte, ..] = self.rest() {
            let is_quote = *byte == b'\''
                && self.dialect == Dialect::Two
                && !self.follows_word()
                && rest[1..].contains(byte);
            let has_meaning = SYMBOLS.contains(byte) || is_quote || rest.starts_with(b"=>");
            let length = separator_length(rest);
            if has_meaning || length == 0 {
                break;
            }
            self.offset += length;
        }
        self.rest()
    }

    /// Skips the symbol if it comes next, after any spaces.
    pub(super) fn skip(&mut self, symbol: &str) -> bool {
        self.skip_spaces();
        self.skip_adjacent(symbol)
    }

    pub(super) fn expect(&mut self, symbol: &str) -> Result<(), Error> {
        if self.skip(symbol) { Ok(()) } else { Err(self.error(&format!("'{symbol}'"))) }
    }

    /// Skips the word if it comes next, in any case.
    pub(super) fn skip_keyword(&mut self, keyword: &str) -> bool {
        self.skip_spaces();
        let length = name_length(self.rest());
        let is_next = is(&self.rest()[..length], keyword);
        if is_next {
            self.offset += length;
        }
        is_next
    }

    /// Skips both symbols if they come next, and otherwise neither.
    pub(super) fn skip_pair(&mut self, first: &str, second: &str) -> bool {
        let start = self.offset;
        let is_next = (self.skip_keyword(first) || self.skip(first)) && self.skip(second);
        if !is_next {
            self.offset = start;
        }
        is_next
    }

    /// The name of a field, a parameter or an attribute.
    pub(super) fn name(&mut self) -> Result<Cow<'a, [u8]>, Error> {
        match name_length(self.rest()) {
            0 => Err(self.error("a name")),
            length => Ok(unescape(self.take(length))),
        }
    }

    /// The value of a parameter, if one comes next.
    pub(super) fn parameter(&mut self) -> Result<Option<&'a [u8]>, Error> {
        if !self.skip("$") {
            return Ok(None);
        }
        self.need_dialect_2()?;
        let name = self.name()?;
        let Some(value) = self.settings.parameters.get(&*name) else {
            return Err(Error::new(format!("No such parameter `{}`", shown(&name))));
        };
        self.expanded_bytes += value.len();
        if self.expanded_bytes > EXPANDED_BYTES_MAX {
            let subject = "the query with its parameters";
            return Err(Error::over_limit(subject, EXPANDED_BYTES_MAX, "bytes"));
        }
        Ok(Some(value))
    }

    /// A parameter, or a word that may contain the signs of a number.
    pub(super) fn value(&mut self, expected: &str) -> Result<&'a [u8], Error> {
        self.skip(",");
        if let Some(value) = self.parameter()? {
            return Ok(value);
        }
        let is_part = |byte: &&u8| is_name_byte(**byte) || b"+-.".contains(byte);
        match self.rest().iter().take_while(is_part).count() {
            0 => Err(self.error(expected)),
            length => Ok(self.take(length)),
        }
    }

    pub(super) fn number(&mut self) -> Result<Number, Error> {
        self.skip(",");
        self.skip_spaces();
        let start = self.offset;
        let is_negated = self.rest().starts_with(b"-$");
        if is_negated || self.rest().starts_with(b"+$") {
            self.offset += 1;
        }
        let Some(number) = Number::parse(self.value("a number")?) else {
            self.offset = start;
            return Err(self.error("a number"));
        };
        Ok(if is_negated { number.negated() } else { number })
    }

    /// The text between quotes, with its backslashes, if a quote comes next.
    pub(super) fn quoted(&mut self) -> Result<Option<&'a [u8]>, Error> {
        let [quote @ (b'"' | b'\''), rest @ ..] = self.rest() else { return Ok(None) };
        let length = length_before(rest, &[*quote]);
        if length == rest.len() {
            return Err(self.error("a closing quote"));
        }
        Ok(Some(&self.take(length + 2)[1..=length]))
    }

    /// As in Redis, a number is one word, with its sign and its point.
    pub(super) fn word(&mut self) -> Result<Starred<'a>, Error> {
        let is_before = self.skip_adjacent("*");
        let bytes = match self.parameter()? {
            Some(value) => unescape_punctuation(value),
            None => match run_length(self.rest()).max(number_length(self.rest())) {
                0 => return Err(self.error("a word")),
                length => unescape(self.take(length)),
            },
        };
        let is_after = self.skip_adjacent("*");
        Ok(Starred { bytes, stars: Stars { is_before, is_after } })
    }

    /// Unlike in Redis, punctuation needs a backslash only if it has a meaning here.
    pub(super) fn tag(&mut self) -> Result<Starred<'a>, Error> {
        self.skip_spaces();
        let is_before = self.skip_adjacent("*");
        if self.rest().starts_with(b"\"") {
            self.need_dialect_2()?;
        }
        let bytes = match self.quoted()? {
            Some(text) => unescape_punctuation(text),
            None => self.words_of_tag()?.into(),
        };
        let is_after = self.skip_adjacent("*");
        Ok(Starred { bytes, stars: Stars { is_before, is_after } })
    }

    /// Joins words and parameters with one space.
    fn words_of_tag(&mut self) -> Result<Vec<u8>, Error> {
        let mut tag = Vec::new();
        let mut is_first = true;
        loop {
            let start = self.offset;
            self.skip_spaces();
            let space = if self.offset > start { &b" "[..] } else { b"" };
            let word = match self.parameter()? {
                Some(value) => value,
                None => match length_before(self.rest(), b"{|}* \t\n\x0c\r") {
                    0 if is_first => return Err(self.error("a tag")),
                    // A prefix may end with a space.
                    0 => return Ok([&tag, space].concat()),
                    length => self.take(length),
                },
            };
            tag.extend_from_slice(space);
            tag.extend_from_slice(&unescape_punctuation(word));
            is_first = false;
        }
    }

    fn rest(&self) -> &'a [u8] {
        &self.text[self.offset..]
    }

    fn take(&mut self, length: usize) -> &'a [u8] {
        self.offset += length;
        &self.text[self.offset - length..self.offset]
    }

    fn skip_spaces(&mut self) {
        self.offset = self.text.len() - self.rest().trim_ascii_start().len();
    }

    pub(super) fn skip_adjacent(&mut self, symbol: &str) -> bool {
        let is_next = self.rest().starts_with(symbol.as_bytes());
        if is_next {
            self.offset += symbol.len();
        }
        is_next
    }

    /// An apostrophe within a word begins no quote.
    fn follows_word(&self) -> bool {
        self.text[..self.offset].last().is_some_and(|byte| is_name_byte(*byte))
    }
}

/// The length up to the first of `ends` that follows no backslash.
fn length_before(text: &[u8], ends: &[u8]) -> usize {
    let mut length = 0;
    while let Some(byte) = text.get(length).filter(|byte| !ends.contains(byte)) {
        length += if *byte == b'\\' { 2 } else { 1 };
    }
    length.min(text.len())
}

/// The length of the decimal number at the start of `text`, or 0.
pub(super) fn number_length(text: &[u8]) -> usize {
    let digits_from = |start: usize| {
        start + text[start..].iter().take_while(|byte| byte.is_ascii_digit()).count()
    };
    let sign = usize::from(text.starts_with(b"-"));
    let whole = digits_from(sign);
    match text[whole..] {
        _ if whole == sign => 0,
        [b'.', b'0'..=b'9', ..] => digits_from(whole + 1),
        _ => whole,
    }
}
