//! Splits JSON into tokens.

use super::numbers::{self, starts_with_word};
use crate::vm::{Buffer, Error, Lua, Result};

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Token {
    ObjectBegin,
    ObjectEnd,
    ArrayBegin,
    ArrayEnd,
    Colon,
    Comma,
    String,
    Number,
    Boolean,
    Null,
    End,
    Invalid(&'static str),
}

pub(super) struct Tokens<'a> {
    text: &'a [u8],
    /// Of the last token, or of its mistake.
    start: usize,
    offset: usize,
    pub(super) allows_invalid_numbers: bool,
}

impl<'a> Tokens<'a> {
    pub(super) fn new(text: &'a [u8]) -> Tokens<'a> {
        Tokens { text, start: 0, offset: 0, allows_invalid_numbers: false }
    }

    pub(super) fn offset(&self) -> usize {
        self.offset
    }

    /// Reads a token. If it is a string, a number, a boolean or null, pushes its value.
    pub(super) fn next(&mut self, lua: &mut Lua) -> Result<Token> {
        while matches!(self.text.get(self.offset), Some(b' ' | b'\t' | b'\n' | b'\r')) {
            self.offset += 1;
        }
        lua.charge(2 + (self.offset - self.start) / 16)?;
        self.start = self.offset;
        let (token, length) = match &self.text[self.offset..] {
            [] => (Token::End, 0),
            [b'{', ..] => (Token::ObjectBegin, 1),
            [b'}', ..] => (Token::ObjectEnd, 1),
            [b'[', ..] => (Token::ArrayBegin, 1),
            [b']', ..] => (Token::ArrayEnd, 1),
            [b':', ..] => (Token::Colon, 1),
            [b',', ..] => (Token::Comma, 1),
            [b'"', ..] => return self.string(lua),
            rest if rest.starts_with(b"true") => {
                lua.push_boolean(true)?;
                (Token::Boolean, 4)
            }
            rest if rest.starts_with(b"false") => {
                lua.push_boolean(false)?;
                (Token::Boolean, 5)
            }
            rest if rest.starts_with(b"null") => {
                lua.push_null()?;
                (Token::Null, 4)
            }
            rest => return self.number(lua, rest),
        };
        self.offset += length;
        Ok(token)
    }

    pub(super) fn unexpected(&self, token: Token, expected: &str) -> Error {
        let found = match token {
            Token::ObjectBegin => "T_OBJ_BEGIN",
            Token::ObjectEnd => "T_OBJ_END",
            Token::ArrayBegin => "T_ARR_BEGIN",
            Token::ArrayEnd => "T_ARR_END",
            Token::Colon => "T_COLON",
            Token::Comma => "T_COMMA",
            Token::String => "T_STRING",
            Token::Number => "T_NUMBER",
            Token::Boolean => "T_BOOLEAN",
            Token::Null => "T_NULL",
            Token::End => "T_END",
            Token::Invalid(reason) => reason,
        };
        Error::new(format!("Expected {expected} but found {found} at character {}", self.start + 1))
    }

    fn number(&mut self, lua: &mut Lua, text: &[u8]) -> Result<Token> {
        let unsigned = text.trim_prefix(b"-");
        let is_extension = text[0] == b'+'
            || matches!(unsigned, [b'0', b'x' | b'X' | b'0'..=b'9', ..])
            || starts_with_word(unsigned, "inf")
            || starts_with_word(unsigned, "nan");
        let is_allowed_extension = is_extension && self.allows_invalid_numbers;
        if !matches!(text[0], b'-' | b'0'..=b'9') && !is_allowed_extension {
            return Ok(Token::Invalid("invalid token"));
        }
        match numbers::parse(text) {
            Some((number, length)) if !is_extension || is_allowed_extension => {
                self.offset += length;
                lua.push_number(number)?;
                Ok(Token::Number)
            }
            _ => Ok(Token::Invalid("invalid number")),
        }
    }

    fn string(&mut self, lua: &mut Lua) -> Result<Token> {
        let mut out = Buffer::new(lua);
        self.offset += 1;
        let mistake = loop {
            let rest = &self.text[self.offset..];
            let (plain, rest) =
                rest.split_at(memchr::memchr2(b'"', b'\\', rest).unwrap_or(rest.len()));
            self.offset += plain.len();
            if rest.starts_with(b"\"") {
                self.offset += 1;
                if out.bytes().is_empty() {
                    lua.push_string(plain)?;
                } else {
                    out.add(lua, plain)?;
                    lua.push_string(out.bytes())?;
                }
                return Ok(Token::String);
            }
            match escape(rest) {
                Ok((character, length)) => {
                    out.add(lua, plain)?;
                    out.add(lua, character.encode_utf8(&mut [0; 4]).as_bytes())?;
                    self.offset += length;
                }
                Err(mistake) => break mistake,
            }
        };
        self.start = self.offset;
        Ok(Token::Invalid(mistake))
    }
}

/// The character of the escape at the start of `text`, and the length of the escape.
fn escape(text: &[u8]) -> Result<(char, usize), &'static str> {
    let character = match text {
        [] => return Err("unexpected end of string"),
        [_, byte @ (b'"' | b'\\' | b'/'), ..] => char::from(*byte),
        [_, b'b', ..] => '\x08',
        [_, b'f', ..] => '\x0c',
        [_, b'n', ..] => '\n',
        [_, b'r', ..] => '\r',
        [_, b't', ..] => '\t',
        [_, b'u', ..] => {
            return match char::decode_utf16(text.chunks(6).map_while(code_unit)).next() {
                Some(Ok(character)) => Ok((character, 6 * character.len_utf16())),
                _ => Err("invalid unicode escape code"),
            };
        }
        _ => return Err("invalid escape code"),
    };
    Ok((character, 2))
}

fn code_unit(escape: &[u8]) -> Option<u16> {
    let digits = escape.strip_prefix(b"\\u")?.get(..4)?;
    digits
        .iter()
        .try_fold(0, |unit, &digit| Some(16 * unit + char::from(digit).to_digit(16)? as u16))
}
