//! A query, and the one function that decides which entries match it.
//!
//! | Module | Content |
//! |---|---|
//! | `parser`, `scanner`, `binding` | reads the text of a query, in both dialects |
//! | `selection`, `pattern`, `fuzzy` | the terms of the dictionary that a condition asks for |
//! | `matcher`, `phrase` | the ids of a segment that match; the positions of words |

mod binding;
mod fuzzy;
mod matcher;
mod parser;
mod pattern;
mod phrase;
mod scanner;
mod selection;

pub(crate) use matcher::{Distances, Matcher, Plan};
pub(crate) use pattern::Pattern;

use crate::entry::Sieve;
use crate::error::shown;
use crate::fields::Fields;
use crate::language::Stem;
use crate::place::Place;
use crate::vector::{Probe, QueryVector};
use crate::{Edition, Error, Language, Number, Schema, VectorFormat};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::rc::Rc;

/// What another form of a word counts, so that the word itself ranks first.
const OTHER_FORM_WEIGHT: f64 = 0.5;

/// Fields are positions in the schema.
#[derive(Debug)]
pub(crate) struct Query {
    pub(crate) root: Node,
    pub(crate) terms: Vec<Term>,
    pub(crate) distances: Vec<Distance>,
    pub(crate) nearest: Option<Nearest>,
    /// The bytes of a parameter count for each of its uses.
    pub(crate) expanded_bytes: usize,
}

/// The options of a search that affect its query.
#[derive(Default)]
pub(crate) struct Settings<'a> {
    /// Words are not stemmed.
    pub(crate) is_verbatim: bool,
    pub(crate) dialect: Dialect,
    pub(crate) edition: Edition,
    /// `None` stands for that of the index.
    pub(crate) language: Option<Language>,
    parameters: BTreeMap<&'a [u8], &'a [u8]>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Dialect {
    One,
    #[default]
    Two,
}

#[derive(Debug)]
pub(crate) enum Node {
    All,
    Nothing,
    And(Vec<Node>),
    Or(Vec<Node>),
    Not(Box<Node>),
    /// A position in `terms`.
    Term(usize),
    /// With a position in `distances`.
    Within {
        distance: usize,
        radius: f64,
    },
}

/// A condition that the dictionary answers.
#[derive(Debug)]
pub(crate) struct Term {
    /// In order. Only a condition on text can have another number than one.
    pub(crate) fields: Rc<[usize]>,
    pub(crate) form: Form,
    /// 0 below a negation.
    pub(crate) weight: f64,
    /// Whether it is below `~`, `-` or `$weight`.
    is_weighed: bool,
    /// Whether it is below an odd number of negations.
    pub(crate) is_negated: bool,
}

#[derive(Debug)]
pub(crate) enum Form {
    /// The stem is `None` in a verbatim search.
    Word {
        word: String,
        stem: Option<Stem>,
    },
    Pattern(Pattern),
    /// At least one word.
    Phrase(Vec<String>),
    EmptyText,
    Tags {
        whole: BTreeSet<Vec<u8>>,
        patterns: Vec<Pattern>,
    },
    Range(Bound<Number>, Bound<Number>),
    Circle {
        center: Place,
        meters: f64,
    },
    Missing,
}

/// The distance of a document from a vector of the query.
#[derive(Debug)]
pub(crate) struct Distance {
    pub(crate) field: usize,
    format: VectorFormat,
    vector: QueryVector,
    pub(crate) probe: Option<Probe>,
    /// For `SORTBY` and in the reply.
    name: Option<Bytes>,
}

/// How much of a segment a condition reads. The lowest comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Effort {
    Lookup,
    Positions,
    Range,
    Dictionary,
}

/// `KNN`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Nearest {
    pub(crate) count: usize,
    /// A position in the distances.
    pub(crate) distance: usize,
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

    /// That of the nearest vector in the field. `None` if it has none.
    pub(crate) fn distance(&self, position: usize, fields: &Fields) -> Option<f64> {
        let Distance { field, format, vector, .. } = &self.distances[position];
        fields.vectors(*field).iter().map(|own| format.distance(own, vector)).reduce(f64::min)
    }

    pub(crate) fn named_distances(&self) -> impl Iterator<Item = (usize, &Bytes)> {
        let distances = self.distances.iter().enumerate();
        distances.filter_map(|(position, distance)| Some((position, distance.name.as_ref()?)))
    }

    pub(crate) fn position_of_distance(&self, name: &[u8]) -> Option<usize> {
        self.named_distances().find(|(_, own)| *own == name).map(|(position, _)| position)
    }

    /// The positions of the terms that can add to a score.
    pub(crate) fn scored_terms(&self, edition: Edition) -> impl Iterator<Item = usize> {
        (0..self.terms.len()).filter(move |position| match self.terms[*position].form {
            Form::Word { .. } | Form::Pattern(_) | Form::Phrase(_) | Form::EmptyText => true,
            Form::Tags { .. } => edition == Edition::Current && self.terms[*position].is_weighed,
            Form::Range(..) | Form::Circle { .. } | Form::Missing => false,
        })
    }

    pub(crate) fn has_vector_ranges(&self) -> bool {
        self.distances.len() > self.nearest.iter().count()
    }

    /// A distance and a radius that each match is within.
    pub(crate) fn required_range(&self) -> Option<(usize, f64)> {
        fn find(node: &Node) -> Option<(usize, f64)> {
            match node {
                Node::Within { distance, radius } => Some((*distance, *radius)),
                Node::And(nodes) => nodes.iter().find_map(find),
                _ => None,
            }
        }
        find(&self.root)
    }

    pub(crate) fn sieve(&self) -> Sieve<'_> {
        let mut sieve = Sieve::new();
        for Term { fields, form, .. } in &self.terms {
            sieve.add_fields(fields);
            match form {
                Form::Word { word, stem } => {
                    for text in [word].into_iter().chain(stem.as_ref().map(|stem| &stem.text)) {
                        sieve.add_text(text.as_bytes());
                    }
                }
                Form::Pattern(pattern) => sieve.add_pattern(pattern),
                Form::Phrase(words) => {
                    words.iter().for_each(|word| sieve.add_text(word.as_bytes()))
                }
                Form::Tags { whole, patterns } => {
                    whole.iter().for_each(|tag| sieve.add_text(tag));
                    patterns.iter().for_each(|pattern| sieve.add_pattern(pattern));
                }
                Form::EmptyText | Form::Range(..) | Form::Circle { .. } | Form::Missing => {}
            }
        }
        for distance in &self.distances {
            sieve.add_fields(&[distance.field]);
        }
        sieve
    }

    fn effort_of(&self, node: &Node) -> Effort {
        let of_pattern = |pattern: &Pattern| match pattern {
            Pattern::Prefix(_) => Effort::Positions,
            Pattern::Suffix(_) | Pattern::Infix(_) | Pattern::Fuzzy(_) => Effort::Dictionary,
        };
        let highest = match node {
            Node::All | Node::Nothing | Node::Within { .. } => None,
            Node::And(all) | Node::Or(all) => all.iter().map(|one| self.effort_of(one)).max(),
            Node::Not(node) => Some(self.effort_of(node)),
            Node::Term(position) => match &self.terms[*position].form {
                Form::Word { .. } | Form::EmptyText | Form::Missing => None,
                Form::Phrase(_) => Some(Effort::Positions),
                Form::Pattern(pattern) => Some(of_pattern(pattern)),
                Form::Tags { patterns, .. } => patterns.iter().map(of_pattern).max(),
                Form::Range(..) | Form::Circle { .. } => Some(Effort::Range),
            },
        };
        highest.unwrap_or(Effort::Lookup)
    }
}

impl Edition {
    /// What an occurrence of another word with the same stem counts.
    pub(crate) fn other_form_weight(self) -> f64 {
        if self == Edition::Level6 { 1.0 } else { OTHER_FORM_WEIGHT }
    }
}

impl Distance {
    /// Two floats and a short integer for each number.
    pub(crate) fn memory_bytes(&self) -> usize {
        18 * self.format.dimensions
    }

    /// Like [`Query::distance`], for the vectors in a row. `None` if the row is invalid.
    pub(crate) fn measure(&self, packed: &[u8]) -> Option<f64> {
        let vectors = packed.chunks_exact(self.format.blob_bytes());
        if !vectors.remainder().is_empty() {
            return None;
        }
        vectors.map(|own| self.format.distance(own, &self.vector)).reduce(f64::min)
    }
}
