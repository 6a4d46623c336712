//! A query, and the one function that decides whether a document matches it.

mod candidates;
mod parser;
mod pattern;
mod scanner;

pub(crate) use candidates::Gauge;

use crate::error::shown;
use crate::fields::Fields;
use crate::place::Place;
use crate::score::{TermCount, TermCounts};
use crate::text::{Words, stem};
use crate::vector::QueryVector;
use crate::{Error, Kind, Schema, VectorFormat};
use bytes::Bytes;
use pattern::Pattern;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeBounds};
use std::rc::Rc;

const BYTES_PER_COMPARISON: usize = 8;

/// Fields are positions in the schema.
#[derive(Debug)]
pub(crate) struct Query {
    root: Node,
    terms: Vec<Term>,
    distances: Vec<Distance>,
    pub(crate) nearest: Option<Nearest>,
    /// A measure of the work for each document.
    pub(crate) conditions: usize,
    /// The bytes of a parameter count for each of its uses.
    pub(crate) expanded_bytes: usize,
}

/// The options of a search that affect its query.
#[derive(Default)]
pub(crate) struct Settings<'a> {
    /// Words are not stemmed.
    pub(crate) is_verbatim: bool,
    parameters: BTreeMap<&'a [u8], &'a [u8]>,
}

#[derive(Debug)]
enum Node {
    All,
    Nothing,
    And(Vec<Node>),
    Or(Vec<Node>),
    Not(Box<Node>),
    /// A position in `terms`.
    Term(usize),
    Tags {
        field: usize,
        whole: BTreeSet<Vec<u8>>,
        patterns: Vec<Pattern>,
    },
    Range {
        field: usize,
        bounds: (Bound<f64>, Bound<f64>),
    },
    Circle {
        field: usize,
        center: Place,
        meters: f64,
    },
    /// With a position in `distances`.
    Within {
        distance: usize,
        radius: f64,
    },
    Missing(usize),
}

/// A condition on text.
#[derive(Debug)]
struct Term {
    fields: Rc<[usize]>,
    form: Form,
    /// 0 below a negation.
    weight: f64,
}

#[derive(Debug)]
enum Form {
    /// The stem is `None` in a verbatim search.
    Word {
        word: String,
        stem: Option<String>,
    },
    Pattern(Pattern),
    Phrase(Words),
    EmptyText,
}

/// The distance of a document from a vector of the query.
#[derive(Debug)]
struct Distance {
    field: usize,
    format: VectorFormat,
    vector: QueryVector,
    /// For `SORTBY` and in the reply.
    name: Option<Bytes>,
}

/// `KNN`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Nearest {
    pub(crate) count: usize,
    /// A position in the distances.
    pub(crate) distance: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Match,
    Mismatch,
    /// It meets the conditions, but one of its values does not fit the schema.
    Rejected,
}

impl<'a> Settings<'a> {
    pub(crate) fn parameter_bytes(&self) -> usize {
        self.parameters.values().map(|value| value.len()).sum()
    }

    pub(crate) fn add_parameters(&mut self, words: &'a [Bytes]) -> Result<(), Error> {
        let (pairs, []) = words.as_chunks() else {
            return Err(Error::new("PARAMS needs a value for each name"));
        };
        for [name, value] in pairs {
            if self.parameters.insert(name, value).is_some() {
                return Err(Error::new(format!("Duplicate parameter `{}`", shown(name))));
            }
        }
        Ok(())
    }
}

impl Query {
    pub(crate) fn parse(text: &[u8], schema: &Schema, settings: &Settings) -> Result<Query, Error> {
        parser::parse(text, schema, settings)
    }

    /// For `KNN`, each document matches that passes the filter and has a vector.
    pub(crate) fn judge(&self, fields: &Fields) -> Verdict {
        if !self.holds(&self.root, fields) {
            return Verdict::Mismatch;
        }
        if fields.first_invalid().is_some() {
            return Verdict::Rejected;
        }
        let lacks_vector = self.nearest.is_some_and(|nearest| {
            fields.vectors(self.distances[nearest.distance].field).is_empty()
        });
        if lacks_vector { Verdict::Mismatch } else { Verdict::Match }
    }

    /// That of the nearest vector in the field. `None` if it has none.
    pub(crate) fn distance(&self, position: usize, fields: &Fields) -> Option<f64> {
        let Distance { field, format, vector, .. } = &self.distances[position];
        let is_paid = |_: &_| fields.document().pay_for_comparisons(format.dimensions);
        let vectors = fields.vectors(*field).iter().take_while(is_paid);
        vectors.map(|own| format.distance(own, vector)).reduce(f64::min)
    }

    pub(crate) fn named_distances(&self) -> impl Iterator<Item = (usize, &Bytes)> {
        let distances = self.distances.iter().enumerate();
        distances.filter_map(|(position, distance)| Some((position, distance.name.as_ref()?)))
    }

    pub(crate) fn position_of_distance(&self, name: &[u8]) -> Option<usize> {
        self.named_distances().find(|(_, own)| *own == name).map(|(position, _)| position)
    }

    /// Whether words affect the scores.
    pub(crate) fn has_text(&self) -> bool {
        self.terms.iter().any(|term| term.weight > 0.0)
    }

    pub(crate) fn count_terms(&self, fields: &Fields) -> TermCounts {
        let definitions = &fields.schema().fields;
        let weight_of = |field: usize| match definitions[field].kind {
            Kind::Text { weight, .. } if definitions[field].is_indexed => Some(weight),
            _ => None,
        };
        let count = |term: &Term| {
            let weighted = |field: &usize| {
                weight_of(*field).unwrap_or(0.0) * term.occurrences(*field, fields) as f64
            };
            let frequency = term.fields.iter().map(weighted).fold(0.0, |sum, part| sum + part);
            TermCount { frequency, weight: term.weight }
        };
        let texts = (0..definitions.len()).filter(|field| weight_of(*field).is_some());
        TermCounts {
            words: texts.flat_map(|field| fields.words(field)).map(|text| text.len() as u64).sum(),
            terms: self.terms.iter().map(count).collect(),
        }
    }

    fn holds(&self, node: &Node, fields: &Fields) -> bool {
        match node {
            _ if fields.document().has_failed() => false,
            Node::All => true,
            Node::Nothing => false,
            Node::And(nodes) => nodes.iter().all(|node| self.holds(node, fields)),
            Node::Or(nodes) => nodes.iter().any(|node| self.holds(node, fields)),
            Node::Not(node) => !self.holds(node, fields),
            Node::Term(position) => {
                let term = &self.terms[*position];
                term.fields.iter().any(|field| term.occurrences(*field, fields) > 0)
            }
            Node::Tags { field, whole, patterns } => {
                let bytes: usize = fields.strings(*field).iter().map(|text| 8 + text.len()).sum();
                let is_wanted = |tag: &[u8]| {
                    whole.contains(tag) || patterns.iter().any(|pattern| pattern.matches(tag))
                };
                fields.document().pay_for_bytes(bytes * (1 + patterns.len()))
                    && fields.tags(*field).any(|tag| is_wanted(&tag))
            }
            Node::Range { field, bounds } => {
                let numbers = fields.numbers(*field);
                fields.document().pay_for_comparisons(numbers.len())
                    && numbers.iter().any(|number| bounds.contains(number))
            }
            Node::Circle { field, center, meters } => {
                let places = fields.places(*field);
                fields.document().pay(places.len())
                    && places.iter().any(|place| center.meters_to(*place) <= *meters)
            }
            Node::Within { distance, radius } => {
                self.distance(*distance, fields).is_some_and(|distance| distance <= *radius)
            }
            Node::Missing(field) => fields.is_missing(*field),
        }
    }
}

impl Term {
    fn occurrences(&self, field: usize, fields: &Fields) -> usize {
        let texts = || fields.words(field).iter();
        let words = || texts().flat_map(Words::iter);
        let is_stemmed =
            matches!(fields.schema().fields[field].kind, Kind::Text { is_stemmed: true, .. });
        let document = fields.document();
        if document.has_failed() {
            return 0;
        }
        let passes = if let Form::Phrase(phrase) = &self.form { phrase.len() } else { 1 };
        let bytes: usize = texts().map(Words::bytes).sum();
        if !document.pay_for_comparisons(passes * bytes / BYTES_PER_COMPARISON) {
            return 0;
        }
        match &self.form {
            Form::Word { word, stem: Some(wanted) } if is_stemmed => {
                let has_stem = |own: &str| document.pay(1) && stem(own) == **wanted;
                // The first byte saves most calls of the stemmer.
                let is_related = |own: &&str| {
                    own.as_bytes().first() == word.as_bytes().first()
                        && (own == word || own == wanted || has_stem(own))
                };
                words().filter(is_related).count()
            }
            Form::Word { word, .. } => words().filter(|own| own == word).count(),
            Form::Pattern(pattern) => words().filter(|own| pattern.matches(own.as_bytes())).count(),
            Form::Phrase(phrase) => texts().map(|text| text.count_phrase(phrase)).sum(),
            Form::EmptyText if !fields.schema().fields[field].indexes_empty => 0,
            Form::EmptyText => fields.strings(field).iter().filter(|text| text.is_empty()).count(),
        }
    }
}
