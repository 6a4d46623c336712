//! The patterns of `KEYS` and `SCAN`: `*`, `?`, `[a-z]`, `[^a]`, and `\` before a literal
//! character.

use super::Value;
use flotilla_types::KeyRange;

/// A match takes up to the length of the pattern times that of the key.
const BYTES_MAX: usize = 1024;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pattern(Vec<Token>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Token {
    Any,
    Literal(u8),
    Class { is_negated: bool, ranges: Vec<(u8, u8)> },
}

impl Pattern {
    /// # Errors
    /// If it is too long.
    pub fn parse(mut text: &[u8]) -> Result<Pattern, Value> {
        if text.len() > BYTES_MAX {
            return Err(Value::error(format_args!(
                "the pattern has {} bytes: the limit is {BYTES_MAX}",
                text.len()
            )));
        }
        let mut tokens = Vec::new();
        loop {
            let token;
            (token, text) = match text {
                [] => return Ok(Pattern(tokens)),
                [b'*', rest @ ..] => (Token::Any, rest),
                [b'?', rest @ ..] => (Token::Class { is_negated: true, ranges: Vec::new() }, rest),
                [b'[', rest @ ..] => parse_class(rest),
                [b'\\', byte, rest @ ..] | [byte, rest @ ..] => (Token::Literal(*byte), rest),
            };
            tokens.push(token);
        }
    }

    /// The keys that begin with its literal prefix.
    pub fn range(&self) -> KeyRange {
        let prefix = self
            .0
            .iter()
            .map_while(|token| if let Token::Literal(byte) = token { Some(*byte) } else { None });
        KeyRange::of_prefix(&prefix.collect::<Vec<u8>>())
    }

    pub fn matches(&self, text: &[u8]) -> bool {
        // After a mismatch, only the last `*` needs to take one more byte.
        let (mut token, mut at, mut retry) = (0, 0, None);
        while let Some(byte) = text.get(at) {
            let is_match = match self.0.get(token) {
                Some(Token::Any) => {
                    retry = Some((token, at + 1));
                    token += 1;
                    continue;
                }
                Some(Token::Literal(literal)) => literal == byte,
                Some(Token::Class { is_negated, ranges }) => {
                    ranges.iter().any(|(low, high)| (low..=high).contains(&byte)) != *is_negated
                }
                None => false,
            };
            let Some(next) = (if is_match { Some((token + 1, at + 1)) } else { retry }) else {
                return false;
            };
            (token, at) = next;
        }
        self.0[token..].iter().all(|token| *token == Token::Any)
    }
}

fn parse_class(text: &[u8]) -> (Token, &[u8]) {
    let is_negated = text.starts_with(b"^");
    let (mut ranges, mut text) = (Vec::new(), &text[usize::from(is_negated)..]);
    loop {
        let range;
        (range, text) = match text {
            [b'\\', byte, rest @ ..] => ((*byte, *byte), rest),
            [b']', rest @ ..] | rest @ [] => return (Token::Class { is_negated, ranges }, rest),
            [first, b'-', last, rest @ ..] => ((*first.min(last), *first.max(last)), rest),
            [byte, rest @ ..] => ((*byte, *byte), rest),
        };
        ranges.push(range);
    }
}
