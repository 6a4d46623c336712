//! Each condition is some ranges of the dictionary, and a test of their terms.

use super::fuzzy::Fuzzy;
use super::{Form, Pattern, Term};
use crate::entry::term::{self, Class, Role, TextTerm};
use crate::language::Stem;
use crate::number::ordered_bytes;
use crate::place::Place;
use crate::{Edition, Kind, Schema};
use std::ops::{Bound, Range};

/// The work to test a term, besides passing it.
const PATTERN_COST: usize = 2;
const FUZZY_COST: usize = 8;
const CIRCLE_COST: usize = 8;

/// Returns what each occurrence of a term adds to a frequency. `None` leaves the term out.
type Test<'a> = Box<dyn Fn(&[u8]) -> Option<f64> + 'a>;

pub(super) struct Selection<'a> {
    pub(super) range: Range<Vec<u8>>,
    pub(super) weigh: Test<'a>,
    /// The work of one test.
    pub(super) cost: usize,
    /// It knows which terms can be skipped.
    fuzzy: Option<&'a Fuzzy>,
}

impl<'a> Selection<'a> {
    fn new(range: Range<Vec<u8>>, weigh: impl Fn(&[u8]) -> Option<f64> + 'a) -> Selection<'a> {
        Selection { range, weigh: Box::new(weigh), cost: 0, fuzzy: None }
    }

    fn whole(range: Range<Vec<u8>>) -> Selection<'a> {
        Selection::new(range, |_| Some(1.0))
    }

    /// For a term that has failed the test: the first later one that may pass it, if that is known.
    #[inline]
    pub(super) fn next_term(&self, term: &[u8]) -> Option<Vec<u8>> {
        self.fuzzy?.next_term(TextTerm::of(term)?.text)
    }
}

impl Term {
    /// In the order of their starts. For a phrase, they have its first word.
    pub(super) fn selections<'a>(
        &'a self,
        schema: &'a Schema,
        edition: Edition,
    ) -> Vec<Selection<'a>> {
        let value = |class, value: &[u8]| term::of_value(class, self.fields[0], value);
        let mut selections = match &self.form {
            Form::Word { word, stem: Some(stem) } => self.forms_of(word, stem, schema, edition),
            Form::Word { word, stem: None } => vec![self.only(word, Role::Word, schema)],
            Form::Phrase(words) => vec![self.only(&words[0], Role::Word, schema)],
            Form::EmptyText => vec![self.only("", Role::Empty, schema)],
            Form::Pattern(pattern) => vec![self.words_like(pattern, schema)],
            Form::Tags { whole, patterns } => {
                let tag = |tag: &Vec<u8>| Selection::whole(term::exactly(value(Class::Tag, tag)));
                let like = |pattern: &'a Pattern| {
                    let range = term::with_prefix(value(Class::Tag, pattern.prefix()));
                    let weigh = |term: &[u8]| pattern.matches(term::value_of(term)).then_some(1.0);
                    Selection { cost: PATTERN_COST, ..Selection::new(range, weigh) }
                };
                whole.iter().map(tag).chain(patterns.iter().map(like)).collect()
            }
            Form::Range(min, max) => {
                let all = term::with_prefix(value(Class::Number, &[]));
                let start = match min {
                    Bound::Included(min) => value(Class::Number, min.as_bytes()),
                    Bound::Excluded(min) => term::after(value(Class::Number, min.as_bytes())),
                    Bound::Unbounded => all.start,
                };
                let end = match max {
                    Bound::Included(max) => term::after(value(Class::Number, max.as_bytes())),
                    Bound::Excluded(max) => value(Class::Number, max.as_bytes()),
                    Bound::Unbounded => all.end,
                };
                vec![Selection::whole(start..end)]
            }
            Form::Circle { center, meters } => {
                let (south, north) = center.latitudes_within(*meters).into_inner();
                let [start, last] =
                    [south, north].map(|at| value(Class::Place, &ordered_bytes(at)));
                let weigh = |term: &[u8]| {
                    let place = Place::decode(term::value_of(term))?;
                    (center.meters_to(place) <= *meters).then_some(1.0)
                };
                let range = start..term::with_prefix(last).end;
                vec![Selection { cost: CIRCLE_COST, ..Selection::new(range, weigh) }]
            }
            Form::Missing => vec![Selection::whole(term::exactly(value(Class::Missing, &[])))],
        };
        selections.sort_by(|a, b| a.range.start.cmp(&b.range.start));
        selections
    }

    /// The weight of a text field, and whether it is stemmed. `None` unless the condition has it.
    #[inline]
    fn text_field(&self, field: usize, schema: &Schema) -> Option<(f64, bool)> {
        self.fields.binary_search(&field).ok()?;
        let Kind::Text { weight, is_stemmed } = schema.fields[field].kind else { return None };
        Some((weight, is_stemmed))
    }

    fn only<'a>(&'a self, text: &'a str, role: Role, schema: &'a Schema) -> Selection<'a> {
        Selection::new(term::with_text(text.as_bytes()), move |term| {
            let own = TextTerm::of(term).filter(|own| own.role == role)?;
            let (weight, _) = self.text_field(own.field, schema)?;
            (own.text == text.as_bytes()).then_some(weight)
        })
    }

    fn words_like<'a>(&'a self, pattern: &'a Pattern, schema: &'a Schema) -> Selection<'a> {
        let weigh = move |term: &[u8]| {
            let own = TextTerm::of(term)?;
            if own.role != Role::Word || !pattern.matches(own.text) {
                return None;
            }
            Some(self.text_field(own.field, schema)?.0 * pattern.weight_of(own.text))
        };
        let range = term::with_prefix(term::text_prefix(pattern.prefix()));
        let selection = Selection::new(range, weigh);
        match pattern {
            Pattern::Fuzzy(fuzzy) => {
                Selection { cost: FUZZY_COST, fuzzy: Some(fuzzy), ..selection }
            }
            _ => Selection { cost: PATTERN_COST, ..selection },
        }
    }

    /// The word, its stem as a word, and all words with that stem.
    fn forms_of<'a>(
        &'a self,
        word: &'a str,
        stem: &'a Stem,
        schema: &'a Schema,
        edition: Edition,
    ) -> Vec<Selection<'a>> {
        let other_weight = edition.other_form_weight();
        let Stem { text: stem, is_form, is_stored } = stem;
        let selection = |text: &'a str| {
            Selection::new(term::with_text(text.as_bytes()), move |term| {
                let own = TextTerm::of(term).filter(|own| own.text == text.as_bytes())?;
                let (weight, is_stemmed) = self.text_field(own.field, schema)?;
                let factor = match own.role {
                    // Each occurrence also counts in the term of the stem.
                    Role::Word if text == word && is_stemmed && *is_stored => 1.0 - other_weight,
                    Role::Word if text == word => 1.0,
                    Role::Word if is_stemmed && *is_form => other_weight,
                    Role::Stem if text == stem => other_weight,
                    _ => return None,
                };
                Some(weight * factor)
            })
        };
        if stem == word { vec![selection(word)] } else { vec![selection(word), selection(stem)] }
    }
}
