//! The parts of an entry to build: all for the index, and for a search only those that it reads.

use super::Column;
use crate::query::Pattern;
use crate::{Language, Schema};
use std::collections::BTreeSet;

/// With more patterns, to keep all words is quicker than to test them.
const PATTERNS_MAX: usize = 8;

pub(crate) struct Shape<'a> {
    /// In order.
    pub(crate) columns: Vec<Column>,
    /// `None` in the index.
    pub(crate) sieve: Option<Sieve<'a>>,
}

/// It passes each term and vector that a query asks for, and few others.
pub(crate) struct Sieve<'a> {
    fields: BTreeSet<usize>,
    /// Words, stems and tags.
    texts: BTreeSet<&'a [u8]>,
    /// Their first bytes. An English word shares it with its stem.
    initials: [bool; 256],
    patterns: Vec<&'a Pattern>,
    has_all_tags: bool,
}

impl Shape<'_> {
    pub(crate) fn whole(schema: &Schema) -> Shape<'static> {
        Shape { columns: schema.columns(), sieve: None }
    }

    pub(crate) fn position_of(&self, column: Column) -> Option<usize> {
        self.columns.binary_search(&column).ok()
    }

    pub(super) fn has_field(&self, field: usize) -> bool {
        self.sieve.as_ref().is_none_or(|sieve| sieve.fields.contains(&field))
    }

    pub(super) fn has_tag(&self, tag: &[u8]) -> bool {
        self.sieve.as_ref().is_none_or(|sieve| sieve.has_all_tags || sieve.passes(tag))
    }

    #[inline]
    pub(super) fn has_word(&self, word: &str, language: Option<Language>) -> bool {
        let Some(sieve) = &self.sieve else { return true };
        let has_stem = |language: Language| {
            (language != Language::ENGLISH || sieve.has_initial(word.as_bytes()))
                && sieve.texts.contains(language.stored_stem(word).as_bytes())
        };
        sieve.passes(word.as_bytes()) || language.is_some_and(has_stem)
    }
}

impl<'a> Sieve<'a> {
    pub(crate) fn new() -> Sieve<'a> {
        let (fields, texts, patterns) = Default::default();
        Sieve { fields, texts, initials: [false; 256], patterns, has_all_tags: false }
    }

    pub(crate) fn add_fields(&mut self, fields: &[usize]) {
        self.fields.extend(fields);
    }

    pub(crate) fn add_tags_of(&mut self, field: usize) {
        self.fields.insert(field);
        self.has_all_tags = true;
    }

    pub(crate) fn add_text(&mut self, text: &'a [u8]) {
        self.initials[usize::from(text.first().copied().unwrap_or(0))] = true;
        self.texts.insert(text);
    }

    pub(crate) fn add_pattern(&mut self, pattern: &'a Pattern) {
        self.patterns.push(pattern);
    }

    fn has_initial(&self, text: &[u8]) -> bool {
        self.initials[usize::from(text.first().copied().unwrap_or(0))]
    }

    fn passes(&self, text: &[u8]) -> bool {
        self.has_initial(text) && self.texts.contains(text)
            || self.patterns.len() > PATTERNS_MAX
            || self.patterns.iter().any(|pattern| pattern.matches(text))
    }
}
