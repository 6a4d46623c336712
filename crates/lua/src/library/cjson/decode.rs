//! `cjson.decode`.

use super::tokens::{Token, Tokens};
use super::{DEPTH_MAX, Switch, options, require_one_argument};
use crate::replies::before_nul;
use crate::vm::{Error, Lua, Result};

pub(super) fn decode(lua: &mut Lua) -> Result<usize> {
    require_one_argument(lua)?;
    let options = options(lua)?;
    let text = lua.string(1)?;
    lua.charge_bytes(text.len())?;
    if matches!(text, [0, _, ..] | [_, 0, ..]) {
        return Err(Error::new("JSON parser does not support UTF-16 or UTF-32"));
    }
    let mut tokens = Tokens::new(before_nul(text));
    tokens.allows_invalid_numbers = options.decode_invalid_numbers == Switch::On;
    let first = tokens.next(lua)?;
    let mut decoder = Decoder { tokens, depth_max: options.decode_depth.min(DEPTH_MAX) };
    decoder.value(lua, first, 1)?;
    decoder.require(lua, Token::End, "the end")?;
    Ok(1)
}

struct Decoder<'a> {
    tokens: Tokens<'a>,
    depth_max: i64,
}

impl Decoder<'_> {
    /// Leaves the value that begins with `token` at the top of the stack.
    fn value(&mut self, lua: &mut Lua, token: Token, depth: i64) -> Result<()> {
        match token {
            Token::String | Token::Number | Token::Boolean | Token::Null => Ok(()),
            Token::ArrayBegin => self.table(lua, Token::ArrayEnd, depth),
            Token::ObjectBegin => self.table(lua, Token::ObjectEnd, depth),
            _ => Err(self.tokens.unexpected(token, "value")),
        }
    }

    fn table(&mut self, lua: &mut Lua, end: Token, depth: i64) -> Result<()> {
        self.begin_table(lua, depth)?;
        let mut position = 1;
        while let Some(token) = self.begin_item(lua, end, position)? {
            self.value(lua, token, depth + 1)?;
            if end == Token::ArrayEnd { lua.set_element(-2, position) } else { lua.set(-3) }?;
            position += 1;
        }
        Ok(())
    }

    fn begin_table(&self, lua: &mut Lua, depth: i64) -> Result<()> {
        if depth > self.depth_max {
            let offset = self.tokens.offset();
            return Err(Error::new(format!(
                "Found too many nested data structures ({depth}) at character {offset}"
            )));
        }
        lua.push_table(0).map(drop)
    }

    /// Reads the comma and the key before a value, and returns the first token of that value.
    fn begin_item(&mut self, lua: &mut Lua, end: Token, position: i64) -> Result<Option<Token>> {
        let is_array = end == Token::ArrayEnd;
        let mut token = self.tokens.next(lua)?;
        if token == end {
            return Ok(None);
        }
        if position > 1 {
            if token != Token::Comma {
                let expected = if is_array { "comma or array end" } else { "comma or object end" };
                return Err(self.tokens.unexpected(token, expected));
            }
            token = self.tokens.next(lua)?;
        }
        if is_array {
            return Ok(Some(token));
        }
        if token != Token::String {
            return Err(self.tokens.unexpected(token, "object key string"));
        }
        self.require(lua, Token::Colon, "colon")?;
        self.tokens.next(lua).map(Some)
    }

    fn require(&mut self, lua: &mut Lua, expected: Token, name: &str) -> Result<()> {
        let token = self.tokens.next(lua)?;
        if token == expected { Ok(()) } else { Err(self.tokens.unexpected(token, name)) }
    }
}
