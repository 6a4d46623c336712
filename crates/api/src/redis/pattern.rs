//! The patterns of `KEYS` and `SCAN`: `*`, `?`, `[a-z]`, `[^a]`, and `\` before a literal
//! character.

use super::Value;
use flotilla_types::KeyRange;

/// A match takes up to one step for each byte of the text and each 64 bytes of the pattern.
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
        self.backtrack(text).unwrap_or_else(|| Automaton::of(&self.0).accepts(text))
    }

    /// Needs no allocation, and is the fastest way for usual patterns. Returns `None` instead of
    /// taking quadratic time, as for `*aaab*` in a long run of `a`.
    fn backtrack(&self, text: &[u8]) -> Option<bool> {
        let mut steps_left = BYTES_MAX + 4 * text.len();
        // After a mismatch, only the last `*` needs to take one more byte.
        let (mut token, mut at, mut retry) = (0, 0, None);
        while let Some(byte) = text.get(at) {
            steps_left = steps_left.checked_sub(1)?;
            let is_match = match self.0.get(token) {
                Some(Token::Any) if token + 1 == self.0.len() => return Some(true),
                Some(Token::Any) => {
                    retry = Some((token, at + 1));
                    token += 1;
                    continue;
                }
                Some(Token::Literal(literal)) => literal == byte,
                Some(Token::Class { is_negated, ranges }) => {
                    steps_left = steps_left.checked_sub(ranges.len())?;
                    ranges.iter().any(|(low, high)| (low..=high).contains(&byte)) != *is_negated
                }
                None => false,
            };
            let Some(next) = (if is_match { Some((token + 1, at + 1)) } else { retry }) else {
                return Some(false);
            };
            (token, at) = next;
        }
        Some(self.0[token..].iter().all(|token| *token == Token::Any))
    }
}

/// Follows all ways to match at once (the shift-and algorithm). In state `n`, that many tokens
/// other than `*` have matched. A set of states has one bit for each.
struct Automaton {
    /// For each byte, the states that it advances.
    advances: Vec<u64>,
    /// The states at a `*`, which any byte keeps.
    keeps: Vec<u64>,
    last_state: usize,
}

impl Automaton {
    fn of(tokens: &[Token]) -> Automaton {
        let words = tokens.len() / 64 + 1;
        let mut advances = vec![0; 256 * words];
        let mut keeps = vec![0; words];
        let mut state = 0;
        for token in tokens {
            let word = state / 64;
            let bit = 1 << (state % 64);
            match token {
                Token::Any => keeps[word] |= bit,
                Token::Literal(byte) => advances[usize::from(*byte) * words + word] |= bit,
                Token::Class { is_negated, ranges } => {
                    for byte in ranges.iter().flat_map(|&(low, high)| low..=high) {
                        advances[usize::from(byte) * words + word] |= bit;
                    }
                    if *is_negated {
                        for states in advances.chunks_mut(words) {
                            states[word] ^= bit;
                        }
                    }
                }
            }
            state += usize::from(*token != Token::Any);
        }
        Automaton { advances, keeps, last_state: state }
    }

    fn accepts(&self, text: &[u8]) -> bool {
        let words = self.keeps.len();
        let mut states = vec![0u64; words];
        states[0] = 1;
        for byte in text {
            let advances = &self.advances[usize::from(*byte) * words..];
            let mut carry = 0;
            for ((word, advances), keeps) in states.iter_mut().zip(advances).zip(&self.keeps) {
                let advancing = *word & advances;
                *word = (advancing << 1) | carry | (*word & keeps);
                carry = advancing >> 63;
            }
        }
        states[self.last_state / 64] & (1 << (self.last_state % 64)) != 0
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

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_types::Rng;

    #[test]
    fn automaton_agrees_with_backtracking() {
        let mut rng = Rng::new(1);
        let mut random = |parts: &[&str]| -> String {
            (0..rng.below(7)).map(|_| parts[rng.below(parts.len() as u64) as usize]).collect()
        };
        let mut matches = 0;
        for round in 0..10_000 {
            // Moves the random part across the ends of words.
            let start = "x".repeat(round % 131);
            let source = start.clone() + &random(&["*", "*", "?", "a", "b", "[^a]", "[a-bb]"]);
            let text = start + &random(&["a", "b", "c"]);
            let pattern = Pattern::parse(source.as_bytes()).unwrap();
            let is_match = Automaton::of(&pattern.0).accepts(text.as_bytes());
            assert_eq!(pattern.backtrack(text.as_bytes()), Some(is_match), "{source} {text}");
            matches += usize::from(is_match);
        }
        assert!((1_000..9_000).contains(&matches), "{matches}");
    }

    #[test]
    fn costly_pattern_is_matched_without_backtracking() {
        let run = "a".repeat(1_000);
        for source in [format!("*{run}b*"), format!("*[{}b]", "c".repeat(1_000))] {
            let pattern = Pattern::parse(source.as_bytes()).unwrap();
            for (end, is_match) in [("a", false), ("b", true)] {
                let text = run.repeat(4) + end;
                assert_eq!(pattern.backtrack(text.as_bytes()), None);
                assert_eq!(pattern.matches(text.as_bytes()), is_match);
            }
        }
    }
}
