//! Chooses the matches of a segment that can be on the page, so that only their keys are read.
//! The ids have the order of the keys, so a tie goes to the lower id.

use super::collector::{Collector, Goal, Portion, Resume};
use super::opened::Opened;
use crate::entry::{Cell, Column};
use crate::fields::Fields;
use crate::meter::ROW_COST;
use crate::query::Matcher;
use crate::ranking::Order;
use crate::request::Property;
use crate::segment::Bitmap;
use crate::stop::{Stop, Valid};
use crate::{Hit, Kind, SortValue};
use flotilla_types::Version;
use std::cell::RefCell;
use std::cmp::Ordering;
use std::ops::{ControlFlow, Range};

/// A match that can be on the page. It has the parts of a hit that are known so far.
#[derive(Default)]
struct Candidate {
    id: usize,
    score: Option<f64>,
    sort_bytes: Option<Vec<u8>>,
}

/// The first matches in the order of a field.
struct Best {
    is_descending: bool,
    capacity: usize,
    candidates: Vec<Candidate>,
    /// The sort bytes of the last match that is needed so far, and whether a tie can replace it.
    last: Option<(Option<Vec<u8>>, bool)>,
}

impl Collector<'_, '_> {
    /// If the step should end before the portion does, it shortens the portion.
    pub(super) fn add_hits(&mut self, segment: &Opened, portion: &mut Portion) -> Result<(), Stop> {
        let search = self.run.search;
        if self.ranking.capacity() == 0 {
            return Ok(());
        }
        let mut candidates = match search.sort_by {
            Some(Property::Field(field)) => self.best_by_field(segment, portion, field)?,
            None if search.order == Order::Score => self.best_by_score(segment, &portion.ids)?,
            _ => portion.ids.ids().map(|id| Candidate { id, ..Candidate::default() }).collect(),
        };
        candidates.sort_unstable_by_key(|candidate| candidate.id);
        if search.needs_scores() && candidates.first().is_some_and(|first| first.score.is_none()) {
            let len = segment.matcher.reader.segment().len();
            let ids = Bitmap::of(len, candidates.iter().map(|candidate| candidate.id));
            for (candidate, score) in candidates.iter_mut().zip(self.scores(segment, &ids)?) {
                candidate.score = Some(score);
            }
        }
        for Candidate { id, score, sort_bytes } in candidates {
            let distance_at = |position: usize| portion.distances[&id][position];
            let sort_value = match (search.sort_by, sort_bytes) {
                (Some(Property::Field(field)), Some(bytes)) => {
                    Some(search.sort_value(field, bytes).valid()?)
                }
                (Some(Property::Distance(position)), _) => {
                    distance_at(position).map(SortValue::Number)
                }
                _ => None,
            };
            let distance = search.query.nearest.and_then(|nearest| distance_at(nearest.distance));
            let key = self.run.key(&segment.matcher.reader.key(id)?)?;
            self.run.meter.spend(ROW_COST / 2 + key.as_bytes().len());
            self.ranking.add(Hit {
                key,
                version: Version(0),
                score: score.unwrap_or(0.0),
                distance: distance.unwrap_or(0.0),
                sort_value,
            });
        }
        Ok(())
    }

    pub(super) fn scores(&self, segment: &Opened, ids: &Bitmap) -> Result<Vec<f64>, Stop> {
        let (Goal::Hits(statistics) | Goal::Rows(statistics)) = &self.goal else {
            unreachable!("only hits and rows have scores")
        };
        segment.matcher.scores(ids, statistics)
    }

    fn best_by_score(&mut self, segment: &Opened, ids: &Bitmap) -> Result<Vec<Candidate>, Stop> {
        let search = self.run.search;
        let capacity = self.ranking.capacity();
        if !search.needs_statistics() && search.schema.score_field.is_none() {
            let first = ids.ids().take(capacity);
            return Ok(first.map(|id| Candidate { id, ..Candidate::default() }).collect());
        }
        let mut lowest = self.ranking.last().map_or(f64::NEG_INFINITY, |last| last.score);
        let mut best: Vec<(f64, usize)> = Vec::new();
        let trim = |best: &mut Vec<(f64, usize)>| {
            let order =
                |a: &(f64, usize), b: &(f64, usize)| b.0.total_cmp(&a.0).then(a.1.cmp(&b.1));
            let (_, last, _) = best.select_nth_unstable_by(capacity - 1, order);
            let (score, _) = *last;
            best.truncate(capacity);
            score
        };
        // Places have the order of the ids.
        for (place, score) in self.scores(segment, ids)?.into_iter().enumerate() {
            if score >= lowest {
                best.push((score, place));
                if best.len() == 2 * capacity {
                    lowest = trim(&mut best).next_up();
                }
            }
        }
        if best.len() > capacity {
            trim(&mut best);
        }
        let places = ids.places();
        let candidate = |(score, place)| Candidate {
            id: places.id_at(place),
            score: Some(score),
            sort_bytes: None,
        };
        Ok(best.into_iter().map(candidate).collect())
    }

    fn best_by_field(
        &mut self,
        segment: &Opened,
        portion: &mut Portion,
        field: usize,
    ) -> Result<Vec<Candidate>, Stop> {
        let (run, matcher) = (self.run, &segment.matcher);
        let bytes_max = run.search.sort_bytes_max(field);
        let best = RefCell::new(self.best(bytes_max));
        let visit = |id: usize, cell: Cell| {
            let own;
            let bytes = match cell {
                Cell::Missing => None,
                Cell::Present(bytes) => Some(bytes),
                Cell::TooLong => {
                    let key = run.key(&matcher.reader.key(id)?)?;
                    let stored = run.find(&key)?.valid()?;
                    let document = match portion.is_divisible {
                        true => run.read_next(&key, &stored)?,
                        false => Some(run.read(&key, &stored)?),
                    };
                    let Some(document) = document else { return Ok(ControlFlow::Break(())) };
                    own =
                        Fields::new(run.search.schema, &document).sort_bytes(field).map(Vec::from);
                    run.meter.spend(document.steps());
                    own.as_deref()
                }
            };
            best.borrow_mut().offer(id, bytes.map(|bytes| &bytes[..bytes.len().min(bytes_max)]));
            Ok(ControlFlow::Continue(()))
        };
        let mut stopped_at = None;
        if let Some(column) = self.sort_column(matcher, field) {
            let visit_cell = |id, cell: &[u8]| visit(id, Cell::decode(cell).valid()?);
            let needless = || best.borrow().needless_cells();
            stopped_at =
                matcher.reader.for_each_cell_except(column, &portion.ids, needless, visit_cell)?;
        } else {
            for id in portion.ids.ids() {
                if visit(id, Cell::TooLong)?.is_break() {
                    stopped_at = Some(id);
                    break;
                }
            }
        }
        if let Some(id) = stopped_at {
            portion.ids.keep_below(id);
            portion.next = Some(Resume::AtId(id as u32));
        }
        let mut best = best.into_inner();
        best.trim();
        Ok(best.candidates)
    }

    /// `None` if only the documents have the values.
    fn sort_column(&self, matcher: &Matcher, field: usize) -> Option<usize> {
        // The cell of a place lacks its text, by which it is sorted.
        let is_place = self.run.search.schema.fields[field].kind == Kind::Geo;
        let stored_column = matcher.shape.position_of(Column::Field(field)).filter(|_| !is_place);
        matcher.shape.position_of(Column::SortValue(field)).or(stored_column)
    }

    pub(super) fn needs_document_to_sort(
        &self,
        matcher: &Matcher,
        id: usize,
    ) -> Result<bool, Stop> {
        let Some(Property::Field(field)) = self.run.search.sort_by else { return Ok(false) };
        let Some(column) = self.sort_column(matcher, field) else { return Ok(true) };
        Ok(matches!(Cell::decode(&matcher.reader.cell(column, id)?).valid()?, Cell::TooLong))
    }

    fn best(&mut self, bytes_max: usize) -> Best {
        let is_descending = self.run.search.order == Order::Descending;
        // `KNN` chooses by distance before it sorts.
        if self.run.search.query.nearest.is_some() {
            return Best {
                is_descending,
                capacity: usize::MAX,
                candidates: Vec::new(),
                last: None,
            };
        }
        let capacity = self.ranking.capacity();
        let bytes_of = |value: &SortValue| {
            let mut bytes = value.to_bytes();
            bytes.truncate(bytes_max);
            bytes
        };
        let last = self.ranking.last().map(|hit| (hit.sort_value.as_ref().map(bytes_of), true));
        Best { is_descending, capacity, candidates: Vec::new(), last }
    }
}

/// In both directions, matches without the field come last.
#[inline]
fn compare(a: Option<&[u8]>, b: Option<&[u8]>, is_descending: bool) -> Ordering {
    match (a, b) {
        (Some(a), Some(b)) if is_descending => b.cmp(a),
        (Some(a), Some(b)) => a.cmp(b),
        _ => a.is_none().cmp(&b.is_none()),
    }
}

impl Best {
    fn needless_cells(&self) -> Range<Vec<u8>> {
        match &self.last {
            Some((Some(last), _)) if self.is_descending => Cell::below(last),
            Some((Some(last), _)) => Cell::above(last),
            _ => Range::default(),
        }
    }

    /// Ids must arrive in order.
    #[inline]
    fn offer(&mut self, id: usize, bytes: Option<&[u8]>) {
        if let Some((last, accepts_ties)) = &self.last {
            match compare(bytes, last.as_deref(), self.is_descending) {
                Ordering::Less => {}
                Ordering::Equal if *accepts_ties => {}
                Ordering::Equal | Ordering::Greater => return,
            }
        }
        self.candidates.push(Candidate { id, score: None, sort_bytes: bytes.map(Vec::from) });
        if self.candidates.len() / 2 >= self.capacity {
            self.trim();
        }
    }

    fn trim(&mut self) {
        if self.candidates.len() <= self.capacity {
            return;
        }
        let order = |a: &Candidate, b: &Candidate| {
            let (own, other) = (a.sort_bytes.as_deref(), b.sort_bytes.as_deref());
            compare(own, other, self.is_descending).then(a.id.cmp(&b.id))
        };
        let (_, last, _) = self.candidates.select_nth_unstable_by(self.capacity - 1, order);
        self.last = Some((last.sort_bytes.clone(), false));
        self.candidates.truncate(self.capacity);
    }
}
