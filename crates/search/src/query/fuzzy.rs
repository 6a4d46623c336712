//! The words that differ from a given one by one or two *typos*: characters that are added, left
//! out or replaced (decision 136).
//!
//! A state has a row of bits for each number of typos. Bit `n` says that the characters so far
//! can stand for the first `n` of the word. So a query needs no table, whatever its words.

use crate::Error;
use crate::entry::term;
use crate::limits::FUZZY_CHARACTERS_MAX;

pub(super) const TYPOS_MAX: usize = 2;

type State = [u128; TYPOS_MAX + 1];

const START: State = [0b1, 0b11, 0b111];

#[derive(Debug)]
pub(crate) struct Fuzzy {
    pub(super) word: String,
    /// The distinct characters in order, each with the bits that follow its positions.
    characters: Vec<(char, u128)>,
    /// The bit of the whole word.
    end: u128,
    typos: usize,
}

/// The first character of a text with which no match continues.
struct DeadEnd {
    offset: usize,
    character: char,
    state_before: State,
}

impl Fuzzy {
    pub(super) fn new(word: String, typos: usize) -> Result<Fuzzy, Error> {
        assert!((1..=TYPOS_MAX).contains(&typos));
        let length = word.chars().count();
        if length > FUZZY_CHARACTERS_MAX {
            return Err(Error::over_limit("a fuzzy word", FUZZY_CHARACTERS_MAX, "characters"));
        }
        let mut characters: Vec<(char, u128)> = Vec::new();
        for (position, character) in word.chars().enumerate() {
            match characters.binary_search_by_key(&character, |(own, _)| *own) {
                Ok(known) => characters[known].1 |= 2 << position,
                Err(place) => characters.insert(place, (character, 2 << position)),
            }
        }
        Ok(Fuzzy { word, characters, end: 1 << length, typos })
    }

    pub(super) fn matches(&self, text: &[u8]) -> bool {
        let Ok(text) = str::from_utf8(text) else { return false };
        self.read(text).is_ok_and(|state| state[self.typos] & self.end != 0)
    }

    /// Where a walk through the dictionary can continue after a term with this text, if no text
    /// with the same start matches.
    pub(super) fn next_term(&self, text: &[u8]) -> Option<Vec<u8>> {
        // A zero also ends the text of a term, so such texts are not in order.
        let text = str::from_utf8(text).ok().filter(|text| !text.contains('\0'))?;
        let DeadEnd { offset, character, state_before } = self.read(text).err()?;
        let mut start = term::text_prefix(&text.as_bytes()[..offset]);
        // No typo is left, so only a character of the word can follow.
        let continues = |(own, bits): &&(char, u128)| {
            *own > character && self.step(state_before, *bits)[self.typos] != 0
        };
        let Some((next, _)) = self.characters.iter().find(continues) else {
            return Some(term::with_prefix(start).end);
        };
        start.extend_from_slice(next.encode_utf8(&mut [0; 4]).as_bytes());
        Some(start)
    }

    #[inline]
    fn read(&self, text: &str) -> Result<State, DeadEnd> {
        let mut state = START;
        for (offset, character) in text.char_indices() {
            let own = self.characters.iter().find(|(own, _)| *own == character);
            let next = self.step(state, own.map_or(0, |(_, bits)| *bits));
            if next[self.typos] == 0 {
                return Err(DeadEnd { offset, character, state_before: state });
            }
            state = next;
        }
        Ok(state)
    }

    /// `bits` are those of the next character.
    #[inline]
    fn step(&self, state: State, bits: u128) -> State {
        let mut next = state.map(|row| row << 1 & bits);
        for typos in 1..=self.typos {
            let (added, replaced) = (state[typos - 1], state[typos - 1] << 1);
            let left_out = next[typos - 1] << 1;
            next[typos] |= (added | replaced | left_out) & (self.end | (self.end - 1));
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_types::Rng;

    fn distance(one: &[char], other: &[char]) -> usize {
        let ([first, rest @ ..], [other_first, other_rest @ ..]) = (one, other) else {
            return one.len() + other.len();
        };
        if first == other_first {
            return distance(rest, other_rest);
        }
        1 + distance(rest, other_rest).min(distance(one, other_rest)).min(distance(rest, other))
    }

    #[test]
    fn it_matches_the_near_words_and_skips_only_others() {
        let mut rng = Rng::new(1);
        let mut word = || {
            let length = 1 + rng.below(6);
            Vec::from_iter((0..length).map(|_| *rng.pick(&['a', 'b', 'c', 'é', '😀']).unwrap()))
        };
        let mut dictionary = Vec::from_iter((0..600).map(|_| word()));
        dictionary.sort_unstable();
        let texts = Vec::from_iter(dictionary.iter().map(String::from_iter));
        let mut skipped = 0;
        for typos in [1, 2].repeat(40) {
            let wanted = word();
            let fuzzy = Fuzzy::new(String::from_iter(&wanted), typos).unwrap();
            let mut next = Vec::new();
            for (characters, text) in dictionary.iter().zip(&texts) {
                let is_near = distance(&wanted, characters) <= typos;
                assert_eq!(fuzzy.matches(text.as_bytes()), is_near, "{wanted:?}, {text}");
                if term::text_prefix(text.as_bytes()) < next {
                    assert!(!is_near, "{wanted:?} skips {text}");
                    skipped += 1;
                } else {
                    next = fuzzy.next_term(text.as_bytes()).unwrap_or_default();
                }
            }
        }
        assert!(skipped > 20_000, "{skipped}");
    }

    #[test]
    fn the_longest_word_fits() {
        let word = "a".repeat(FUZZY_CHARACTERS_MAX);
        let fuzzy = Fuzzy::new(word.clone(), 2).unwrap();
        assert!(fuzzy.matches(format!("b{word}b").as_bytes()));
        assert!(!fuzzy.matches(format!("b{word}bb").as_bytes()));
        assert!(Fuzzy::new(word + "a", 1).is_err());
    }
}
