//! A part of a word or a tag, with a star at one end or at both; or a word with typos.

use super::OTHER_FORM_WEIGHT;
use super::fuzzy::Fuzzy;

#[derive(Debug)]
pub(crate) enum Pattern {
    Prefix(Vec<u8>),
    Suffix(Vec<u8>),
    Infix(Vec<u8>),
    Fuzzy(Box<Fuzzy>),
}

/// The stars around a word.
#[derive(Clone, Copy)]
pub(super) struct Stars {
    pub(super) is_before: bool,
    pub(super) is_after: bool,
}

impl Pattern {
    /// `None` without a star.
    pub(super) fn new(part: &[u8], stars: Stars) -> Option<Pattern> {
        match (stars.is_before, stars.is_after) {
            (false, false) => None,
            (false, true) => Some(Pattern::Prefix(part.to_vec())),
            (true, false) => Some(Pattern::Suffix(part.to_vec())),
            (true, true) => Some(Pattern::Infix(part.to_vec())),
        }
    }

    /// The start of each word that it matches.
    pub(super) fn prefix(&self) -> &[u8] {
        if let Pattern::Prefix(part) = self { part } else { &[] }
    }

    #[inline]
    pub(crate) fn matches(&self, word: &[u8]) -> bool {
        match self {
            Pattern::Prefix(part) => word.starts_with(part),
            Pattern::Suffix(part) => word.ends_with(part),
            // The library reads the whole part first, and a search pays only for the word.
            Pattern::Infix(part) => {
                word.len() >= part.len() && memchr::memmem::find(word, part).is_some()
            }
            Pattern::Fuzzy(fuzzy) => fuzzy.matches(word),
        }
    }

    /// What each occurrence of a word that it matches counts.
    pub(crate) fn weight_of(&self, word: &[u8]) -> f64 {
        match self {
            Pattern::Fuzzy(fuzzy) if fuzzy.word.as_bytes() != word => OTHER_FORM_WEIGHT,
            _ => 1.0,
        }
    }
}
