//! Finds the words of a text that meet a condition of the query, other than a negated one.

use super::too_long;
use crate::limits::CONTENT_BYTES_MAX;
use crate::meter::Meter;
use crate::query::Form;
use crate::stop::Stop;
use crate::text::for_each_word;
use crate::{Kind, Language, Search};
use std::cell::LazyCell;
use std::collections::VecDeque;
use std::ops::Range;

/// The work to find a word and its stem, and to test it against one condition.
const WORD_COST: usize = 16;
const TEST_COST: usize = 2;
const MARKS_MAX: usize = CONTENT_BYTES_MAX / size_of::<Mark>();

#[derive(Clone, Copy)]
pub(super) struct Mark {
    /// The number of words before it.
    word: u32,
    start: u32,
    end: u32,
}

/// A word that can still become part of a phrase.
struct Recent {
    word: String,
    mark: Mark,
    is_marked: bool,
}

impl Mark {
    pub(super) fn word(self) -> usize {
        self.word as usize
    }

    pub(super) fn bytes(self) -> Range<usize> {
        self.start as usize..self.end as usize
    }
}

/// In the order of the text.
pub(super) fn find(
    search: &Search,
    field: usize,
    text: &[u8],
    language: Language,
    meter: &Meter,
) -> Result<Vec<Mark>, Stop> {
    let terms = search.query.terms.iter().filter(|term| !term.is_negated);
    let forms = terms.filter(|term| term.fields.binary_search(&field).is_ok());
    let forms = Vec::from_iter(forms.map(|term| &term.form));
    meter.spend(TEST_COST * search.query.terms.len());
    let words_of = |form: &&Form| if let Form::Phrase(words) = form { words.len() } else { 1 };
    let Some(reach) = forms.iter().map(words_of).max() else { return Ok(Vec::new()) };
    let word_cost = WORD_COST + TEST_COST * forms.iter().map(words_of).sum::<usize>();
    let is_stemmed =
        matches!(search.schema.fields[field].kind, Kind::Text { is_stemmed: true, .. });

    let mut marks = Vec::new();
    let mut recent: VecDeque<Recent> = VecDeque::new();
    let mut count = 0;
    for_each_word(text, &search.schema.stopwords, |word, bytes| {
        if recent.len() == reach {
            marks.extend(recent.pop_front().filter(|old| old.is_marked).map(|old| old.mark));
        }
        let mark = Mark { word: count, start: bytes.start as u32, end: bytes.end as u32 };
        recent.push_back(Recent { word: word.to_owned(), mark, is_marked: false });
        count += 1;
        let own_stem = LazyCell::new(|| language.stored_stem(word));
        // How many words a condition covers that ends with this one.
        let covered = |form: &&Form| match form {
            Form::Word { word: wanted, .. } if wanted == word => 1,
            Form::Word { stem: Some(stem), .. } => {
                usize::from(is_stemmed && stem.relates(word, &own_stem))
            }
            Form::Pattern(pattern) => usize::from(pattern.matches(word.as_bytes())),
            Form::Phrase(words) => {
                let last = recent.iter().rev().take(words.len()).map(|own| &own.word);
                if last.eq(words.iter().rev()) { words.len() } else { 0 }
            }
            _ => 0,
        };
        let covered = forms.iter().map(covered).max().unwrap_or(0);
        for own in recent.iter_mut().rev().take(covered) {
            own.is_marked = true;
        }
        if marks.len() > MARKS_MAX {
            return Err(too_long().into());
        }
        meter.spend(word_cost * (1 + word.len() / 64));
        meter.check()
    })?;
    marks.extend(recent.iter().filter(|own| own.is_marked).map(|own| own.mark));
    Ok(marks)
}
