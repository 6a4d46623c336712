//! Matches Lua's patterns by backtracking, without recursion. Each step counts as work.
//!
//! As in Lua, a mistake in a pattern is an error only if a match reaches it.

use crate::replies::before_nul;
use crate::vm::{Error, Lua, Result};
use std::ops::Range;

const CAPTURES_MAX: usize = 32;
/// Each `?`, `*`, `+` and `-` of a pattern needs at most one.
const CHOICES_MAX: usize = 1000;

pub(super) enum Capture<'a> {
    Text(&'a [u8]),
    /// Of `()`, from 0.
    Position(usize),
}

pub(super) struct Matcher<'a> {
    text: &'a [u8],
    pattern: &'a [u8],
    cursor: Cursor,
    /// A pattern has no loops or branches. So a new attempt overwrites all later captures.
    captures: [Span; CAPTURES_MAX],
    choices: Vec<Choice>,
}

#[derive(Clone, Copy, Default)]
struct Cursor {
    text: usize,
    pattern: usize,
    captures: usize,
    /// A bit for each capture that has not ended.
    open: u32,
}

#[derive(Clone, Copy, Default)]
struct Span {
    start: usize,
    /// `None` for a position.
    end: Option<usize>,
}

/// A repetition that can match in another way. `cursor` is after its last attempt.
struct Choice {
    cursor: Cursor,
    retry: Retry,
}

enum Retry {
    /// Give up a byte, down to this position of the text.
    Shorter(usize),
    /// Take another byte of the class at this position of the pattern.
    Longer(usize),
}

impl<'a> Matcher<'a> {
    pub(super) fn new(lua: &Lua, text: &'a [u8], pattern: &'a [u8]) -> Result<Matcher<'a>> {
        lua.charge_bytes(pattern.len())?;
        Ok(Matcher {
            text,
            pattern: before_nul(pattern),
            cursor: Cursor::default(),
            captures: [Span::default(); CAPTURES_MAX],
            choices: Vec::new(),
        })
    }

    /// Removes a leading `^`, and returns whether there was one.
    pub(super) fn take_anchor(&mut self) -> bool {
        let is_anchored = self.pattern.starts_with(b"^");
        self.pattern = &self.pattern[usize::from(is_anchored)..];
        is_anchored
    }

    /// The first match that begins at one of `starts`.
    pub(super) fn find(&mut self, lua: &Lua, starts: Range<usize>) -> Result<Option<Range<usize>>> {
        'starts: for start in starts {
            self.cursor = Cursor { text: start, ..Cursor::default() };
            self.choices.clear();
            while self.cursor.pattern < self.pattern.len() {
                lua.charge(1)?;
                if !self.step(lua)? && !self.backtrack(lua)? {
                    continue 'starts;
                }
            }
            return Ok(Some(start..self.cursor.text));
        }
        Ok(None)
    }

    pub(super) fn bytes(&self) -> usize {
        self.choices.capacity() * size_of::<Choice>()
    }

    pub(super) fn capture_count(&self) -> usize {
        self.cursor.captures
    }

    /// A capture of the last match. Without captures, the first one is the whole match.
    pub(super) fn capture(&self, index: usize, whole: &Range<usize>) -> Result<Capture<'a>> {
        if index == 0 && self.cursor.captures == 0 {
            return Ok(Capture::Text(&self.text[whole.clone()]));
        }
        if index >= self.cursor.captures {
            return Err(Error::new("invalid capture index"));
        }
        if self.is_open(index) {
            return Err(Error::new("unfinished capture"));
        }
        let Span { start, end } = self.captures[index];
        Ok(end.map_or(Capture::Position(start), |end| Capture::Text(&self.text[start..end])))
    }

    fn is_open(&self, index: usize) -> bool {
        self.cursor.open & (1 << index) != 0
    }

    /// Matches the next item of the pattern.
    fn step(&mut self, lua: &Lua) -> Result<bool> {
        let rest = &self.text[self.cursor.text..];
        let (item_bytes, matched_bytes) = match &self.pattern[self.cursor.pattern..] {
            [b'(', b')', ..] => {
                self.begin_capture()?;
                (2, Some(0))
            }
            [b'(', ..] => {
                self.cursor.open |= 1 << self.begin_capture()?;
                (1, Some(0))
            }
            [b')', ..] => {
                self.end_capture()?;
                (1, Some(0))
            }
            [b'$'] => (1, rest.is_empty().then_some(0)),
            [b'%', b'b', open, close, ..] => (4, balanced(lua, rest, [*open, *close])?),
            [b'%', b'b', ..] => return Err(Error::new("unbalanced pattern")),
            [b'%', b'f', after @ ..] => {
                if !after.starts_with(b"[") {
                    return Err(Error::new("missing '[' after '%f' in pattern"));
                }
                let set = first_class(lua, after)?;
                let previous = *self.text[..self.cursor.text].last().unwrap_or(&0);
                let next = *rest.first().unwrap_or(&0);
                (2 + set.len(), (!contains(set, previous) && contains(set, next)).then_some(0))
            }
            [b'%', digit @ b'0'..=b'9', ..] => (2, self.back_reference(lua, *digit)?),
            item => return self.repetition(lua, first_class(lua, item)?),
        };
        self.cursor.pattern += item_bytes;
        self.cursor.text += matched_bytes.unwrap_or(0);
        Ok(matched_bytes.is_some())
    }

    fn begin_capture(&mut self) -> Result<usize> {
        let index = self.cursor.captures;
        let span = self.captures.get_mut(index).ok_or_else(|| Error::new("too many captures"))?;
        *span = Span { start: self.cursor.text, end: None };
        self.cursor.captures += 1;
        Ok(index)
    }

    fn end_capture(&mut self) -> Result<()> {
        let Some(index) = self.cursor.open.checked_ilog2() else {
            return Err(Error::new("invalid pattern capture"));
        };
        self.cursor.open ^= 1 << index;
        self.captures[index as usize].end = Some(self.cursor.text);
        Ok(())
    }

    fn back_reference(&self, lua: &Lua, digit: u8) -> Result<Option<usize>> {
        let index = usize::from(digit.wrapping_sub(b'1'));
        if index >= self.cursor.captures || self.is_open(index) {
            return Err(Error::new("invalid capture index"));
        }
        let Span { start, end: Some(end) } = self.captures[index] else { return Ok(None) };
        lua.charge_bytes(end - start)?;
        Ok(self.text[self.cursor.text..].starts_with(&self.text[start..end]).then_some(end - start))
    }

    /// Matches a class with its optional quantifier.
    fn repetition(&mut self, lua: &Lua, class: &[u8]) -> Result<bool> {
        let start = self.cursor;
        self.cursor.pattern += class.len();
        let Some(quantifier @ (b'?' | b'*' | b'+' | b'-')) = self.pattern.get(self.cursor.pattern)
        else {
            return self.take(lua, class);
        };
        self.cursor.pattern += 1;
        let retry = if *quantifier == b'-' {
            Retry::Longer(start.pattern)
        } else {
            while self.take(lua, class)? && *quantifier != b'?' {}
            let shortest = start.text + usize::from(*quantifier == b'+');
            if self.cursor.text <= shortest {
                return Ok(self.cursor.text == shortest);
            }
            Retry::Shorter(shortest)
        };
        if self.choices.len() == CHOICES_MAX {
            return Err(Error::new(format!("pattern has more than {CHOICES_MAX} repetitions")));
        }
        self.choices.push(Choice { cursor: self.cursor, retry });
        Ok(true)
    }

    /// Takes the next byte if it is in `class`.
    fn take(&mut self, lua: &Lua, class: &[u8]) -> Result<bool> {
        lua.charge(1 + class.len() / 8)?;
        let is_match = self.text.get(self.cursor.text).is_some_and(|&byte| contains(class, byte));
        self.cursor.text += usize::from(is_match);
        Ok(is_match)
    }

    /// Moves to the next attempt, if there is one.
    fn backtrack(&mut self, lua: &Lua) -> Result<bool> {
        while let Some(Choice { cursor, retry }) = self.choices.pop() {
            self.cursor = cursor;
            let has_moved = match retry {
                Retry::Shorter(shortest) if cursor.text == shortest => false,
                Retry::Shorter(_) => {
                    self.cursor.text -= 1;
                    true
                }
                Retry::Longer(class) => self.take(lua, &self.pattern[class..cursor.pattern - 1])?,
            };
            if has_moved {
                self.choices.push(Choice { cursor: self.cursor, retry });
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// The length of the balanced brackets at the start of `text`.
fn balanced(lua: &Lua, text: &[u8], [open, close]: [u8; 2]) -> Result<Option<usize>> {
    if text.first() != Some(&open) {
        return Ok(None);
    }
    let mut depth = 1;
    for (index, &byte) in text.iter().enumerate().skip(1) {
        lua.charge(1)?;
        depth += if byte == close { -1 } else { i32::from(byte == open) };
        if depth == 0 {
            return Ok(Some(index + 1));
        }
    }
    Ok(None)
}

/// The start of `pattern` that stands for one byte: `a`, `.`, `%d` or `[a-z]`.
fn first_class<'p>(lua: &Lua, pattern: &'p [u8]) -> Result<&'p [u8]> {
    let mut end = match pattern {
        [b'%'] => return Err(Error::new("malformed pattern (ends with '%')")),
        [b'%', ..] => return Ok(&pattern[..2]),
        [b'[', b'^', ..] => 2,
        [b'[', ..] => 1,
        _ => return Ok(&pattern[..1]),
    };
    while let Some(&byte) = pattern.get(end) {
        end += if byte == b'%' { 2 } else { 1 };
        if pattern.get(end) == Some(&b']') {
            lua.charge(end / 8)?;
            return Ok(&pattern[..=end]);
        }
    }
    Err(Error::new("malformed pattern (missing ']')"))
}

fn contains(class: &[u8], byte: u8) -> bool {
    match class {
        [b'.'] => true,
        [b'%', letter] => escape_contains(*letter, byte),
        [b'[', b'^', set @ .., b']'] => !set_contains(set, byte),
        [b'[', set @ .., b']'] => set_contains(set, byte),
        _ => class[0] == byte,
    }
}

fn set_contains(mut set: &[u8], byte: u8) -> bool {
    loop {
        let (is_match, rest) = match set {
            [] => return false,
            [b'%', letter, rest @ ..] => (escape_contains(*letter, byte), rest),
            [low, b'-', high, rest @ ..] => ((*low..=*high).contains(&byte), rest),
            [single, rest @ ..] => (*single == byte, rest),
        };
        if is_match {
            return true;
        }
        set = rest;
    }
}

fn escape_contains(letter: u8, byte: u8) -> bool {
    let is_in_class = match letter.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return letter == byte,
    };
    is_in_class == letter.is_ascii_lowercase()
}
