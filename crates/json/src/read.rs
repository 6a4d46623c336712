//! Parses the text of a document (RFC 8259).

use crate::value::order_by_name;
use crate::{DEPTH_MAX, Error, Number, Size, VALUES_MAX, Value};
use std::mem;

/// An object of this size is searched for repeated names without sorting.
const FEW_MEMBERS: usize = 16;
/// Of a name or a number in an error.
const SHOWN_CHARS_MAX: usize = 60;
/// The place of a value that is in no object.
const WHOLE: &str = "the document";

impl Value {
    /// A repeated name keeps its first position, and gets its last value.
    ///
    /// # Errors
    /// If the text is not JSON, is too deep, or has too many values.
    pub fn parse(text: &[u8]) -> Result<Value, Error> {
        Value::read(text, LargeIntegers::Rounded)
    }

    fn read(text: &[u8], large_integers: LargeIntegers) -> Result<Value, Error> {
        let text = str::from_utf8(text)
            .map_err(|error| Error::Syntax { expected: "UTF-8", offset: error.valid_up_to() })?;
        let mut reader = Reader { large_integers, ..Reader::new(text, 0) };
        let value = reader.value(0)?;
        if reader.peek().is_some() {
            return Err(reader.expected("the end"));
        }
        Ok(value)
    }
}

/// Checks the text of a client, and returns the form in which it is stored.
///
/// # Errors
/// Like [`Value::parse`], if either text has more than `bytes_max` bytes, and if an integer would
/// be rounded.
pub fn compact(text: &[u8], bytes_max: usize) -> Result<Vec<u8>, Error> {
    if text.len() > bytes_max {
        return Err(Error::TooLarge(bytes_max));
    }
    let mut out = Vec::with_capacity(text.len());
    Value::read(text, LargeIntegers::Refused)?.write(&mut out, bytes_max)?;
    Ok(out)
}

/// The most memory that [`Value::parse`] takes for this text.
pub fn memory_bytes_to_parse(text: &[u8]) -> usize {
    // One of these bytes precedes each value except the first.
    let separators = text.iter().filter(|byte| matches!(byte, b',' | b'[' | b'{')).count();
    let values = VALUES_MAX.min(separators + 1);
    Size { values, string_bytes: text.len() }.memory_bytes()
}

/// Those beyond 64 bits that a float does not print again.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LargeIntegers {
    Rounded,
    Refused,
}

pub(crate) struct Reader<'a> {
    text: &'a str,
    pub(crate) offset: usize,
    values: usize,
    large_integers: LargeIntegers,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(text: &'a str, offset: usize) -> Reader<'a> {
        Reader { text, offset, values: 0, large_integers: LargeIntegers::Rounded }
    }

    /// `depth` counts the arrays and objects around the value.
    pub(crate) fn value(&mut self, depth: usize) -> Result<Value, Error> {
        self.values += 1;
        if self.values > VALUES_MAX {
            return Err(Error::TooManyValues);
        }
        match self.peek() {
            Some(b'[' | b'{') if depth == DEPTH_MAX => Err(Error::TooDeep),
            Some(b'[') => self.list(b']', |reader| reader.value(depth + 1)).map(Value::Array),
            Some(b'{') => {
                let members = self.list(b'}', |reader| reader.member(depth + 1))?;
                Ok(Value::Object(without_repeated_names(members)))
            }
            Some(b'"') => self.string().map(Value::String),
            Some(b'-' | b'0'..=b'9') => self.number().map(Value::Number),
            _ if self.take_word("null") => Ok(Value::Null),
            _ if self.take_word("true") => Ok(Value::Bool(true)),
            _ if self.take_word("false") => Ok(Value::Bool(false)),
            _ => Err(self.expected("a value")),
        }
    }

    /// Reads from an opening bracket to `close`.
    fn list<T>(
        &mut self,
        close: u8,
        item: impl Fn(&mut Self) -> Result<T, Error>,
    ) -> Result<Vec<T>, Error> {
        self.offset += 1;
        if self.take_token(close) {
            return Ok(Vec::new());
        }
        let mut items = vec![item(self)?];
        while self.take_token(b',') {
            items.push(item(self)?);
        }
        if !self.take_token(close) {
            return Err(self.expected(if close == b']' { "`,` or `]`" } else { "`,` or `}`" }));
        }
        Ok(items)
    }

    fn member(&mut self, depth: usize) -> Result<(String, Value), Error> {
        if self.peek() != Some(b'"') {
            return Err(self.expected("a name in double quotes"));
        }
        let name = self.string()?;
        if !self.take_token(b':') {
            return Err(self.expected("`:`"));
        }
        match self.value(depth) {
            Ok(value) => Ok((name, value)),
            Err(Error::RoundedInteger { place, digits }) if place == WHOLE => {
                Err(Error::RoundedInteger { place: format!("`{}`", shown(&name)), digits })
            }
            Err(error) => Err(error),
        }
    }

    fn string(&mut self) -> Result<String, Error> {
        let start = self.offset;
        let mut has_escapes = false;
        self.offset += 1;
        loop {
            let is_special = |byte: &u8| matches!(byte, b'"' | b'\\' | ..b' ');
            let rest = self.rest();
            self.offset += rest.iter().position(is_special).unwrap_or(rest.len());
            match self.rest() {
                [b'"', ..] => break,
                [b'\\', _, ..] => self.offset += 2,
                _ => return Err(self.expected("the end of the string")),
            }
            has_escapes = true;
        }
        self.offset += 1;
        if !has_escapes {
            return Ok(self.text[start + 1..self.offset - 1].to_owned());
        }
        serde_json::from_str(&self.text[start..self.offset])
            .map_err(|_| Error::Syntax { expected: "a string with valid escapes", offset: start })
    }

    fn number(&mut self) -> Result<Number, Error> {
        let start = self.offset;
        self.take(b'-');
        if !self.take(b'0') {
            self.digits()?;
        }
        if self.take(b'.') {
            self.digits()?;
        }
        if self.take(b'e') || self.take(b'E') {
            let _has_sign = self.take(b'+') || self.take(b'-');
            self.digits()?;
        }
        let text = &self.text[start..self.offset];
        // Only a float keeps the sign of a zero.
        if text != "-0"
            && let Some(integer) = text.parse().ok().and_then(Number::from_i128)
        {
            return Ok(integer);
        }
        match text.parse::<f64>() {
            Ok(float)
                if self.large_integers == LargeIntegers::Refused && is_rounded(text, float) =>
            {
                Err(Error::RoundedInteger { place: WHOLE.to_owned(), digits: shown(text) })
            }
            Ok(float) if float.is_finite() => Ok(Number::Float(float)),
            _ => Err(Error::Syntax { expected: "a number that fits 64 bits", offset: start }),
        }
    }

    fn digits(&mut self) -> Result<(), Error> {
        let count = self.rest().iter().take_while(|byte| byte.is_ascii_digit()).count();
        self.offset += count;
        if count == 0 { Err(self.expected("a digit")) } else { Ok(()) }
    }

    fn rest(&self) -> &'a [u8] {
        &self.text.as_bytes()[self.offset..]
    }

    /// Skips white space, and returns the next byte.
    fn peek(&mut self) -> Option<u8> {
        while let [b' ' | b'\t' | b'\n' | b'\r', ..] = self.rest() {
            self.offset += 1;
        }
        self.rest().first().copied()
    }

    fn take(&mut self, byte: u8) -> bool {
        let is_next = self.rest().first() == Some(&byte);
        self.offset += usize::from(is_next);
        is_next
    }

    fn take_token(&mut self, byte: u8) -> bool {
        self.peek().is_some() && self.take(byte)
    }

    fn take_word(&mut self, word: &str) -> bool {
        let is_next = self.rest().starts_with(word.as_bytes());
        if is_next {
            self.offset += word.len();
        }
        is_next
    }

    fn expected(&self, expected: &'static str) -> Error {
        Error::Syntax { expected, offset: self.offset }
    }
}

/// JavaScript writes floats below 1e21 without an exponent, and those lose nothing.
fn is_rounded(number: &str, float: f64) -> bool {
    !number.contains(['.', 'e', 'E']) && float.to_string() != number
}

fn shown(text: &str) -> String {
    let start = String::from_iter(text.chars().take(SHOWN_CHARS_MAX));
    let dots = if start.len() < text.len() { "..." } else { "" };
    format!("{}{dots}", start.escape_debug())
}

fn without_repeated_names(mut members: Vec<(String, Value)>) -> Vec<(String, Value)> {
    let is_new = |at: usize| members[..at].iter().all(|(name, _)| *name != members[at].0);
    if members.len() <= FEW_MEMBERS && (1..members.len()).all(is_new) {
        return members;
    }
    let mut is_kept = vec![true; members.len()];
    // From the back, so that the last value of a name moves to its first position.
    for pair in order_by_name(&members).windows(2).rev() {
        let (earlier, later) = (pair[0], pair[1]);
        if members[earlier].0 == members[later].0 {
            members[earlier].1 = mem::take(&mut members[later].1);
            is_kept[later] = false;
        }
    }
    let mut is_kept = is_kept.into_iter();
    members.retain(|_| is_kept.next() == Some(true));
    members
}
