//! What a query says about the index rows of its matches. Negations, suffixes and places say
//! nothing.

use super::pattern::Pattern;
use super::{Distance, Form, Node, Query, Term};
use crate::index::plan::Proposal;
use crate::index::terms::{number_term, rows_between, rows_with_prefix, text_term};
use crate::{Kind, Schema};
use std::ops::Bound;

/// Measures packed vectors, so that most documents need not be read.
#[derive(Clone, Copy)]
pub(crate) struct Gauge<'a> {
    distance: &'a Distance,
    /// That of `VECTOR_RANGE`. Otherwise it is the distance of `KNN`.
    pub(crate) radius: Option<f64>,
}

impl Gauge<'_> {
    pub(crate) fn field(&self) -> usize {
        self.distance.field
    }

    /// Like [`Query::distance`], for the vectors in a row.
    pub(crate) fn measure(&self, packed: &[u8]) -> Option<f64> {
        let Distance { format, vector, .. } = self.distance;
        let vectors = packed.chunks_exact(format.blob_bytes());
        vectors.map(|own| format.distance(own, vector)).reduce(f64::min)
    }
}

impl Query {
    /// `None` if any key may match.
    pub(crate) fn proposal(&self, schema: &Schema) -> Option<Proposal> {
        self.propose(&self.root, schema)
    }

    /// `None` unless each match has a vector.
    pub(crate) fn gauge(&self) -> Option<Gauge<'_>> {
        let (position, radius) = match (required_range(&self.root), self.nearest) {
            (_, Some(nearest)) => (nearest.distance, None),
            (Some((position, radius)), None) => (position, Some(radius)),
            (None, None) => return None,
        };
        Some(Gauge { distance: &self.distances[position], radius })
    }

    fn propose(&self, node: &Node, schema: &Schema) -> Option<Proposal> {
        let of_node = |node| self.propose(node, schema);
        match node {
            Node::Nothing => Some(Proposal::Any(Vec::new())),
            Node::And(nodes) => all_of(nodes.iter().filter_map(of_node)),
            Node::Or(nodes) => any_of(nodes.iter().map(of_node)),
            Node::Term(position) => {
                let term = &self.terms[*position];
                any_of(term.fields.iter().map(|field| term.propose(*field, schema)))
            }
            Node::Tags { field, whole, patterns } => {
                let whole = whole.iter().map(|tag| Some(Proposal::Term(text_term(*field, tag))));
                any_of(whole.chain(patterns.iter().map(|pattern| of_pattern(*field, pattern))))
            }
            Node::Range { field, bounds: (low, high) } => {
                let term = |bound: &Bound<f64>, unbounded| match bound {
                    Bound::Included(number) | Bound::Excluded(number) => {
                        number_term(*field, *number)
                    }
                    Bound::Unbounded => number_term(*field, unbounded),
                };
                let rows = rows_between(&term(low, f64::NEG_INFINITY), &term(high, f64::INFINITY));
                Some(Proposal::Range(rows))
            }
            Node::All
            | Node::Not(_)
            | Node::Circle { .. }
            | Node::Within { .. }
            | Node::Missing(_) => None,
        }
    }
}

impl Term {
    fn propose(&self, field: usize, schema: &Schema) -> Option<Proposal> {
        let definition = &schema.fields[field];
        let is_stemmed = matches!(definition.kind, Kind::Text { is_stemmed: true, .. });
        let exactly = |word: &str| Proposal::Term(text_term(field, word.as_bytes()));
        match &self.form {
            _ if !definition.is_indexed => None,
            // A key has the terms of its words, and those of their stems.
            Form::Word { stem: Some(stem), .. } if is_stemmed => Some(exactly(stem)),
            Form::Word { word, .. } => Some(exactly(word)),
            Form::Pattern(pattern) => of_pattern(field, pattern),
            Form::Phrase(words) => all_of(words.iter().take(PHRASE_WORDS_MAX).map(exactly)),
            Form::EmptyText => None,
        }
    }
}

/// A long phrase has a rare word among its first ones.
const PHRASE_WORDS_MAX: usize = 8;

fn of_pattern(field: usize, pattern: &Pattern) -> Option<Proposal> {
    let Pattern::Prefix(prefix) = pattern else { return None };
    Some(Proposal::Range(rows_with_prefix(&text_term(field, prefix))))
}

fn all_of(parts: impl Iterator<Item = Proposal>) -> Option<Proposal> {
    let parts: Vec<_> = parts.collect();
    (!parts.is_empty()).then_some(Proposal::All(parts))
}

fn any_of(parts: impl Iterator<Item = Option<Proposal>>) -> Option<Proposal> {
    parts.collect::<Option<_>>().map(Proposal::Any)
}

/// A `VECTOR_RANGE` that each match meets.
fn required_range(node: &Node) -> Option<(usize, f64)> {
    match node {
        Node::Within { distance, radius } => Some((*distance, *radius)),
        Node::And(nodes) => nodes.iter().find_map(required_range),
        _ => None,
    }
}
