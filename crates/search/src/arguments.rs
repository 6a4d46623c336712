//! Reads the words of a command from left to right.

use crate::Error;
use crate::error::shown;
use bytes::Bytes;

/// The memory of a word besides its bytes.
const WORD_BYTES: usize = 4;

/// A search holds its words in parsed form, and as copies in each of its steps in flight.
const MEMORY_PER_WORD: usize = 300;
const MEMORY_PER_COPIED_BYTE: usize = 12;
/// A path such as `$.a.a.a` is the worst case.
const MEMORY_PER_PARSED_BYTE: usize = 52;

/// Each function names the option in its error.
pub(crate) struct Arguments<'a>(&'a [Bytes]);

impl<'a> Arguments<'a> {
    pub(crate) fn new(words: &'a [Bytes]) -> Arguments<'a> {
        Arguments(words)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0.iter().map(|word| WORD_BYTES + word.len()).sum()
    }

    /// The most memory of these words during a search, if `unparsed_bytes` of them are only copied.
    pub(crate) fn memory_bytes(&self, unparsed_bytes: usize) -> usize {
        let bytes: usize = self.0.iter().map(Bytes::len).sum();
        self.0.len() * MEMORY_PER_WORD
            + bytes * MEMORY_PER_COPIED_BYTE
            + (bytes - unparsed_bytes) * MEMORY_PER_PARSED_BYTE
    }

    pub(crate) fn rest(&self) -> &'a [Bytes] {
        self.0
    }

    pub(crate) fn next(&mut self) -> Option<&'a Bytes> {
        self.0.split_off_first()
    }

    /// Skips the next word if it is this keyword.
    pub(crate) fn skip(&mut self, keyword: &str) -> bool {
        let is_next = self.0.first().is_some_and(|word| is(word, keyword));
        if is_next {
            self.0 = &self.0[1..];
        }
        is_next
    }

    /// The next word must be this keyword.
    pub(crate) fn expect(&mut self, keyword: &str) -> Result<(), Error> {
        if self.skip(keyword) {
            return Ok(());
        }
        let found =
            self.0.first().map_or("the end".to_owned(), |word| format!("`{}`", shown(word)));
        Err(Error::new(format!("expected {keyword}, but found {found}")))
    }

    /// Skips `ASC` or `DESC`.
    pub(crate) fn is_descending(&mut self) -> bool {
        !self.skip("ASC") && self.skip("DESC")
    }

    pub(crate) fn value(&mut self, option: &str) -> Result<&'a Bytes, Error> {
        self.next().ok_or_else(|| Error::new(format!("{option} lacks an argument")))
    }

    pub(crate) fn count(&mut self, option: &str) -> Result<usize, Error> {
        let word = self.value(option)?;
        parse_count(word).ok_or_else(|| invalid(option, word, "a whole number from 0"))
    }

    /// A count, and so many words.
    pub(crate) fn list(&mut self, option: &str) -> Result<&'a [Bytes], Error> {
        let word = self.value(option)?;
        let count = parse_count(word)
            .ok_or_else(|| invalid(option, word, "the number of words that follow"))?;
        self.0.split_off(..count).ok_or_else(|| {
            Error::new(format!("{option} announces {count} arguments, but fewer follow"))
        })
    }
}

pub(crate) fn is(word: &[u8], keyword: &str) -> bool {
    word.eq_ignore_ascii_case(keyword.as_bytes())
}

pub(crate) fn keyword(word: &[u8]) -> String {
    shown(word).to_ascii_uppercase()
}

pub(crate) fn invalid(option: &str, word: &[u8], expected: &str) -> Error {
    Error::new(format!("invalid {option} '{}': expected {expected}", shown(word)))
}

pub(crate) fn parse_count(word: &[u8]) -> Option<usize> {
    str::from_utf8(word).ok()?.parse().ok()
}

/// It may be infinite, but is never NaN.
pub(crate) fn parse_number(word: &[u8]) -> Option<f64> {
    str::from_utf8(word).ok()?.parse().ok().filter(|number: &f64| !number.is_nan())
}

/// A factor of a score.
pub(crate) fn parse_weight(word: &[u8]) -> Option<f64> {
    parse_number(word).filter(|weight| weight.is_finite() && *weight >= 0.0)
}
