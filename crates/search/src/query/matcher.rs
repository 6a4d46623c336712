//! Decides which entries of a segment match a query, and counts and scores them. It is the same
//! for a stored segment and for one that a search has built.

use super::selection::Selection;
use super::{Form, Node, phrase};
use crate::entry::term::{self, Class, TextTerm};
use crate::entry::{Cell, Column, Shape};
use crate::place::Place;
use crate::score::{presence, product};
use crate::segment::{Bitmap, Reader, Terms, postings};
use crate::stop::{Stop, Valid};
use crate::{Edition, Number, Search, Statistics};
use std::cell::{self, RefCell};
use std::collections::BTreeMap;
use std::iter::zip;
use std::ops::ControlFlow;

/// The lists that one step keeps, so that it finds those of a scored term only once.
const KEPT_BYTES_MAX: usize = 2 << 20;
/// So many cells cost as much as a row.
const CELLS_PER_ROW: usize = 128;
/// Passing the terms of a block costs as much as so many rows.
const ROWS_PER_BLOCK: usize = 3;
/// So many ids of a bitmap cost one unit of work.
const IDS_PER_UNIT: usize = 256;

/// For some ids, the distance from each vector of the query. `None` if the field has no vector.
pub(crate) type Distances = BTreeMap<usize, Vec<Option<f64>>>;

/// What the matchers of one step share.
pub(crate) struct Plan<'a> {
    search: &'a Search<'a>,
    /// For each term of the query.
    selections: Vec<Vec<Selection<'a>>>,
    kept_bytes_left: cell::Cell<usize>,
}

pub(crate) struct Matcher<'a> {
    pub(crate) reader: Reader<'a>,
    pub(crate) shape: &'a Shape<'a>,
    /// The entries that it answers for.
    pub(crate) visible: Bitmap,
    plan: &'a Plan<'a>,
    /// By the positions of their terms.
    kept: RefCell<BTreeMap<usize, Lists>>,
    kept_ids: RefCell<BTreeMap<usize, Bitmap>>,
}

/// The postings of a term of the query: lists in one buffer, each with its end and its weight.
#[derive(Default)]
struct Lists {
    bytes: Vec<u8>,
    ends: Vec<(usize, f64)>,
    /// Only for a phrase: the ids that it has examined.
    examined: Option<Bitmap>,
}

/// How `VECTOR_RANGE` is decided.
#[derive(Clone, Copy)]
enum Vectors<'a> {
    Measured(&'a Distances),
    /// As true, or below a negation as false.
    Assumed(bool),
}

impl<'a> Plan<'a> {
    pub(crate) fn new(search: &'a Search<'a>) -> Plan<'a> {
        let terms = search.query.terms.iter();
        let selections = terms.map(|term| term.selections(search.schema, search.edition)).collect();
        let room = if search.needs_statistics() { KEPT_BYTES_MAX } else { 0 };
        Plan { search, selections, kept_bytes_left: room.into() }
    }

    /// Returns whether so many more bytes may be kept.
    fn reserve(&self, bytes: usize) -> bool {
        let left = self.kept_bytes_left.get().checked_sub(bytes);
        self.kept_bytes_left.set(left.unwrap_or(0));
        left.is_some()
    }
}

impl<'a> Matcher<'a> {
    pub(crate) fn new(
        plan: &'a Plan<'a>,
        reader: Reader<'a>,
        shape: &'a Shape<'a>,
        visible: Bitmap,
    ) -> Matcher<'a> {
        Matcher {
            reader,
            shape,
            visible,
            plan,
            kept: RefCell::default(),
            kept_ids: RefCell::default(),
        }
    }

    /// All matches, and the entries that may match depending on their vectors.
    pub(crate) fn possible_matches(&self) -> Result<Bitmap, Stop> {
        self.select(&self.plan.search.query.root, &self.visible, Vectors::Assumed(true))
    }

    /// `distances` must have all ids of `within`.
    pub(crate) fn matches(&self, within: &Bitmap, distances: &Distances) -> Result<Bitmap, Stop> {
        self.select(&self.plan.search.query.root, within, Vectors::Measured(distances))
    }

    /// Counts these entries, their words, and those with each scored term.
    pub(crate) fn statistics(&self, ids: &Bitmap) -> Result<Statistics, Stop> {
        let search = self.plan.search;
        let mut documents_with_term = Vec::new();
        for term in search.scored_terms() {
            let has_effect = search.query.terms[term].weight > 0.0;
            let count = if has_effect { self.count_with_term(term, ids)? } else { 0 };
            documents_with_term.push(count as u64);
        }
        let words_in =
            |ids| Ok::<_, Stop>(self.by_length(ids, f64::from)?.iter().sum::<f64>() as u64);
        let (segment, count) = (self.reader.segment(), ids.count());
        let words = if count == segment.live() {
            segment.words
        } else if 2 * count > segment.live() {
            let mut others = self.reader.live()?;
            others.remove(ids);
            segment.words.checked_sub(words_in(&others)?).valid()?
        } else {
            words_in(ids)?
        };
        Ok(Statistics::new(count as u64, words, documents_with_term))
    }

    /// The entries that decide the rarity of a term. For a phrase, those are the ones with all its
    /// words, so that a narrow search need not compare the positions in the whole index.
    fn count_with_term(&self, term: usize, within: &Bitmap) -> Result<usize, Stop> {
        let search = self.plan.search;
        if let (Form::Phrase(words), Edition::Current) =
            (&search.query.terms[term].form, search.edition)
        {
            let mut ids = within.cleared();
            self.for_each_term(term, |terms, _| {
                ids.add(&phrase::candidates(&self.reader, words, field_of(terms)?, within)?);
                Ok(())
            })?;
            return Ok(ids.count());
        }
        // The query needs the same ids next.
        let ids = self.with_term(term, within)?;
        let count = ids.count();
        if *within == self.visible && self.plan.reserve(self.len() / 8) {
            self.kept_ids.borrow_mut().insert(term, ids);
        }
        Ok(count)
    }

    /// In the order of the ids.
    pub(crate) fn scores(&self, ids: &Bitmap, statistics: &Statistics) -> Result<Vec<f64>, Stop> {
        let search = self.plan.search;
        let own_factors = self.shape.position_of(Column::Score).map(|column| {
            self.reader.numbers(column, ids, |cell| {
                let own = f64::from_be_bytes(cell.try_into().ok()?);
                own.is_finite().then(|| search.factor(own))
            })
        });
        let (own_factors, factor) = (own_factors.transpose()?, search.schema.score);
        if !search.needs_statistics() {
            return Ok(own_factors.unwrap_or_else(|| vec![factor; ids.count()]));
        }
        let mut scores = self.sums_of_terms(ids, statistics)?;
        match own_factors {
            Some(own) => zip(&mut scores, own).for_each(|(sum, own)| *sum = product(*sum, own)),
            None => scores.iter_mut().for_each(|sum| *sum = product(*sum, factor)),
        }
        Ok(scores)
    }

    fn sums_of_terms(&self, ids: &Bitmap, statistics: &Statistics) -> Result<Vec<f64>, Stop> {
        let search = self.plan.search;
        let dampings = self.by_length(ids, |words| statistics.damping(words))?;
        let places = ids.places();
        let mut sums = vec![0.0; dampings.len()];
        let mut frequencies = vec![0.0; dampings.len() + 1];
        for (position, term) in search.scored_terms().enumerate() {
            let weight = product(search.query.terms[term].weight, statistics.rarity(position));
            if weight == 0.0 {
                continue;
            }
            let mut is_found = false;
            self.for_each_list(term, ids, &mut |list, weight| {
                is_found = true;
                postings::add_frequencies(list, weight, &places, &mut frequencies)
            })?;
            if is_found {
                move_to_sums(weight, &mut frequencies, &dampings, &mut sums);
                self.reader.meter().spend(sums.len() / 4);
            }
        }
        Ok(sums)
    }

    /// A function of the number of words, for each id.
    fn by_length(&self, ids: &Bitmap, function: impl Fn(u32) -> f64) -> Result<Vec<f64>, Stop> {
        let Some(column) = self.shape.position_of(Column::Length) else {
            return Ok(vec![function(0); ids.count()]);
        };
        let decode = |cell: &[u8]| Some(function(u32::from_be_bytes(cell.try_into().ok()?)));
        self.reader.numbers(column, ids, decode)
    }

    fn len(&self) -> usize {
        self.reader.segment().len()
    }

    fn select(&self, node: &Node, within: &Bitmap, vectors: Vectors) -> Result<Bitmap, Stop> {
        self.reader.meter().spend(4 + self.len() / IDS_PER_UNIT);
        if within.is_empty() {
            return Ok(within.clone());
        }
        Ok(match (node, vectors) {
            (Node::All, _) | (Node::Within { .. }, Vectors::Assumed(true)) => within.clone(),
            (Node::Nothing, _) | (Node::Within { .. }, Vectors::Assumed(false)) => within.cleared(),
            (Node::Within { distance, radius }, Vectors::Measured(all)) => {
                let is_near = |id: &usize| all[id][*distance].is_some_and(|own| own <= *radius);
                Bitmap::of(self.len(), within.ids().filter(is_near))
            }
            (Node::Term(term), _) => self.with_term(*term, within)?,
            (Node::And(nodes), _) => {
                let narrow = |rest, node| self.select(node, &rest, vectors);
                nodes.iter().try_fold(within.clone(), narrow)?
            }
            (Node::Or(nodes), _) => {
                let mut any = within.cleared();
                for node in nodes {
                    any.add(&self.select(node, within, vectors)?);
                }
                any
            }
            (Node::Not(node), _) => {
                let vectors = match vectors {
                    Vectors::Assumed(is_near) => Vectors::Assumed(!is_near),
                    Vectors::Measured(_) => vectors,
                };
                let mut rest = within.clone();
                rest.remove(&self.select(node, within, vectors)?);
                rest
            }
        })
    }

    fn with_term(&self, term: usize, within: &Bitmap) -> Result<Bitmap, Stop> {
        if let Some(mut ids) = self.kept_ids.borrow().get(&term).cloned() {
            ids.keep(within);
            return Ok(ids);
        }
        if let Some(ids) = self.with_value_in_column(term, within)? {
            return Ok(ids);
        }
        let mut ids = within.cleared();
        self.for_each_list(term, within, &mut |list, _| {
            postings::add_ids(list, self.len(), &mut ids)
        })?;
        ids.keep(within);
        Ok(ids)
    }

    /// Tests the numbers or places of few entries, instead of passing many terms. `None` if the
    /// dictionary is quicker, or if an entry has too many values for its cell.
    fn with_value_in_column(&self, term: usize, within: &Bitmap) -> Result<Option<Bitmap>, Stop> {
        let condition = &self.plan.search.query.terms[term];
        let (class, value_bytes) = match condition.form {
            Form::Range(..) => (Class::Number, Number::BYTES),
            Form::Circle { .. } => (Class::Place, Place::BYTES),
            _ => return Ok(None),
        };
        let (field, selection) = (condition.fields[0], &self.plan.selections[term][0]);
        let Some(column) = self.shape.position_of(Column::Field(field)) else { return Ok(None) };
        let count = within.count();
        let pages = self.len().div_ceil(self.reader.segment().cells_per_page(column));
        let blocks = self.reader.terms()?.blocks_in(&selection.range)?;
        if count.min(pages) + count / CELLS_PER_ROW >= ROWS_PER_BLOCK * blocks {
            return Ok(None);
        }
        let mut ids = within.cleared();
        let mut own = Vec::new();
        let stopped_at = self.reader.for_each_cell(column, within, |id, cell| {
            let values = match Cell::decode(cell).valid()? {
                Cell::Missing => &[],
                Cell::Present(values) => values,
                Cell::TooLong => return Ok(ControlFlow::Break(())),
            };
            for value in values.chunks(value_bytes) {
                term::write_value(class, field, value, &mut own);
                if selection.range.contains(&own) && (selection.weigh)(&own).is_some() {
                    ids.insert(id);
                }
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(stopped_at.is_none().then_some(ids))
    }

    /// Visits the lists of a term of the query, with their weights. They may lack ids outside of
    /// `within`. `visit` returns `None` for an invalid list.
    fn for_each_list(
        &self,
        term: usize,
        within: &Bitmap,
        visit: &mut dyn FnMut(&[u8], f64) -> Option<()>,
    ) -> Result<(), Stop> {
        if let Some(Lists { bytes, ends, examined }) = self.kept.borrow().get(&term)
            && examined.as_ref().is_none_or(|examined| examined.has_all(within))
        {
            self.reader.meter().spend(bytes.len());
            let mut start = 0;
            for (end, weight) in ends {
                visit(&bytes[start..*end], *weight).valid()?;
                start = *end;
            }
            return Ok(());
        }
        let form = &self.plan.search.query.terms[term].form;
        let is_scored = !matches!(form, Form::Range(..) | Form::Circle { .. } | Form::Missing);
        let examined = matches!(form, Form::Phrase(_)).then(|| within.clone());
        let bytes = size_of::<Lists>() + examined.as_ref().map_or(0, |_| self.len() / 8);
        let is_kept = is_scored && self.plan.reserve(bytes);
        let mut kept = is_kept.then(|| Lists { examined, ..Lists::default() });
        let mut visit_and_keep = |list: &[u8], weight| {
            kept.take_if(|_| !self.plan.reserve(list.len() + size_of::<(usize, f64)>()));
            if let Some(Lists { bytes, ends, .. }) = &mut kept {
                bytes.extend_from_slice(list);
                ends.push((bytes.len(), weight));
            }
            visit(list, weight).valid()
        };
        self.for_each_term(term, |terms, weight| match form {
            Form::Phrase(words) if words.len() > 1 => {
                let list = phrase::list_of(&self.reader, words, field_of(terms)?, within)?;
                list.map_or(Ok(()), |list| visit_and_keep(&list, weight))
            }
            _ => terms.with_list(|list| visit_and_keep(list, weight))?,
        })?;
        self.kept.borrow_mut().extend(kept.map(|lists| (term, lists)));
        Ok(())
    }

    /// Visits the terms of the dictionary that a term of the query selects, with their weights.
    fn for_each_term(
        &self,
        term: usize,
        mut visit: impl FnMut(&Terms, f64) -> Result<(), Stop>,
    ) -> Result<(), Stop> {
        let meter = self.reader.meter();
        let mut terms = self.reader.terms()?;
        let mut passed: &[u8] = &[];
        for selection @ Selection { range, weigh, cost, .. } in &self.plan.selections[term] {
            if &range.start[..] < passed {
                terms.rewind();
            }
            meter.spend(8);
            terms.seek(&range.start)?;
            while let Some(own) = terms.term().filter(|own| *own < &range.end[..]) {
                meter.spend(cost + own.len() / 16);
                if let Some(weight) = weigh(own) {
                    visit(&terms, weight)?;
                } else if let Some(next) = selection.next_term(own) {
                    terms.seek(&next)?;
                    continue;
                }
                terms.advance()?;
            }
            passed = (&range.start).max(&range.end);
            meter.check()?;
        }
        Ok(())
    }
}

/// That of the present term, which must be a word.
fn field_of(terms: &Terms) -> Result<usize, Stop> {
    Ok(terms.term().and_then(TextTerm::of).valid()?.field)
}

/// Adds the score of one term to each sum, and resets its frequencies. Wider instructions give the
/// same numbers.
#[multiversion::multiversion(targets("x86_64+avx2"))]
fn move_to_sums(weight: f64, frequencies: &mut [f64], dampings: &[f64], sums: &mut [f64]) {
    for ((sum, frequency), damping) in zip(sums, frequencies).zip(dampings) {
        *sum += weight * presence(std::mem::take(frequency), *damping);
    }
}
