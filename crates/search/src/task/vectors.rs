//! Measures the vectors of the entries that may match. If their codes leave few of them, it finds
//! each row by its name. For many, it passes all rows of the segment in order, and keeps the near
//! ones.

use super::bounds::Narrowed;
use super::collector::{Collector, Goal, Portion, Resume};
use super::opened::Opened;
use crate::entry::{Column, key_of_vector_row, vector_row};
use crate::index::IndexRows;
use crate::query::{Distances, Matcher};
use crate::segment::Bitmap;
use crate::stop::{Stop, Valid};
use std::ops::{ControlFlow, Range};

/// Finding a row costs as much as passing this many.
const ROWS_PER_LOOKUP: usize = 6;
/// The work to pass a row, besides its bytes.
const PASS_COST: usize = 32;
const BYTES_PER_UNIT: usize = 8;
/// `KNN` narrows its horizon after at least so many near vectors.
const NEAR_IDS_MIN: usize = 32;

/// What each match has: a distance, and for `VECTOR_RANGE` its limit.
#[derive(Clone, Copy)]
pub(super) struct Gauge {
    pub(super) distance: usize,
    pub(super) radius: Option<f64>,
    /// The count of `KNN`, and 0 with a radius.
    pub(super) nearest: usize,
}

impl Collector<'_, '_> {
    /// The next portion of the possible matches. For `KNN`, it has only those with a vector.
    pub(super) fn measure(
        &mut self,
        segment: &Opened,
        possible: &Bitmap,
        from: Resume,
    ) -> Result<Portion, Stop> {
        // This also narrows the horizon.
        self.ranking.horizon();
        let (Some((index, batches)), Some(gauge)) = (&segment.stored, self.gauge()) else {
            return self.measure_by_ids(segment, possible);
        };
        let matcher = &segment.matcher;
        let field = self.run.search.query.distances[gauge.distance].field;
        let (start, first_id) = if let Resume::AtVectors(name, first_id) = from {
            (name, first_id)
        } else {
            let Narrowed { near, passed, rest } = self.narrow(matcher, possible, gauge)?;
            // The rest of the segment is probably like this part, but for the first results.
            let lookups =
                near.count().saturating_sub(2 * gauge.nearest) * possible.count() / passed;
            if lookups * ROWS_PER_LOOKUP <= matcher.reader.segment().live() {
                let portion = self.measure_by_ids(segment, &near)?;
                let next = portion.next.or(rest.map(|id| Resume::AtId(id as u32)));
                return Ok(Portion { next, ..portion });
            }
            (vector_row(field, batches.start, &[]), possible.ids().next().valid()? as u32)
        };
        let end = vector_row(field, batches.end, &[]);
        let (distances, rest) =
            self.measure_by_rows(matcher, possible, *index, &start[..]..&end[..], gauge)?;
        let next = rest.map(|name| Resume::AtVectors(name, first_id));
        Ok(portion_of(possible, distances, next, false))
    }

    fn gauge(&self) -> Option<Gauge> {
        let query = &self.run.search.query;
        if let (Some(nearest), Goal::Hits(_)) = (query.nearest, &self.goal) {
            return Some(Gauge {
                distance: nearest.distance,
                radius: None,
                nearest: nearest.count,
            });
        }
        let (distance, radius) = query.required_range()?;
        Some(Gauge { distance, radius: Some(radius), nearest: 0 })
    }

    fn measure_by_ids(&self, segment: &Opened, possible: &Bitmap) -> Result<Portion, Stop> {
        let is_divisible = segment.stored.is_some();
        let mut distances = Distances::new();
        let mut next = None;
        for (measured, id) in possible.ids().enumerate() {
            let is_enough = self.run.meter.is_spent() || distances.len() >= self.portion_max();
            if is_divisible && is_enough && measured > 0 {
                next = Some(Resume::AtId(id as u32));
                break;
            }
            let key = segment.matcher.reader.key(id)?;
            let own = self.distances_of(&segment.matcher, id, &key)?;
            if self.is_within_horizon(&own, &key) {
                distances.insert(id, own);
            }
        }
        Ok(portion_of(possible, distances, next, is_divisible))
    }

    /// Also returns the name at which it should continue.
    fn measure_by_rows(
        &self,
        matcher: &Matcher,
        possible: &Bitmap,
        index: IndexRows,
        names: Range<&[u8]>,
        gauge: Gauge,
    ) -> Result<(Distances, Option<Vec<u8>>), Stop> {
        let (search, meter) = (self.run.search, self.run.meter);
        let ids_max = match gauge.radius {
            None => gauge.nearest.max(NEAR_IDS_MIN),
            Some(_) => usize::MAX,
        };
        let ids_max = ids_max.min(self.portion_max());
        let mut distances = Distances::new();
        let mut visit = |name: &[u8], packed: &[u8]| {
            meter.spend(PASS_COST + packed.len() / BYTES_PER_UNIT);
            let key = key_of_vector_row(name).valid()?;
            let distance = search.query.distances[gauge.distance].measure(packed).valid()?;
            let is_near = match gauge.radius {
                Some(radius) => distance <= radius,
                None => self.ranking.may_add(distance, key),
            };
            if is_near
                && let id = matcher.reader.id_of(key)?
                && possible.contains(id)
            {
                let own = match search.query.distances.len() {
                    1 => vec![Some(distance)],
                    _ => self.distances_of(matcher, id, key)?,
                };
                if self.is_within_horizon(&own, key) {
                    distances.insert(id, own);
                    // The step cannot end within this portion, so it may read only one document.
                    if self.needs_document_to_sort(matcher, id)?
                        || self.needs_document_for_row(matcher, id)?
                    {
                        return Ok(true);
                    }
                }
            }
            Ok(meter.is_spent() || distances.len() >= ids_max)
        };
        let mut end = Ok(None);
        index.scan(names, &mut |name, packed| {
            end = match visit(name, packed) {
                Ok(false) => return ControlFlow::Continue(()),
                Ok(true) => Ok(Some([name, &[0]].concat())),
                Err(stop) => Err::<_, Stop>(stop),
            };
            ControlFlow::Break(())
        })?;
        Ok((distances, end?))
    }

    pub(super) fn distances_of(
        &self,
        matcher: &Matcher,
        id: usize,
        key: &[u8],
    ) -> Result<Vec<Option<f64>>, Stop> {
        let column = matcher.shape.position_of(Column::Batch).expect("the schema has vectors");
        let batch =
            u64::from_be_bytes(matcher.reader.cell(column, id)?[..].try_into().ok().valid()?);
        let mut all = Vec::new();
        for distance in &self.run.search.query.distances {
            let packed = matcher.reader.get(&vector_row(distance.field, batch, key))?;
            all.push(packed.map(|packed| distance.measure(&packed).valid()).transpose()?);
        }
        Ok(all)
    }

    /// Whether `KNN`, if there is one, may choose the key.
    fn is_within_horizon(&self, distances: &[Option<f64>], key: &[u8]) -> bool {
        let Some(nearest) = self.run.search.query.nearest else { return true };
        distances[nearest.distance].is_some_and(|distance| self.ranking.may_add(distance, key))
    }
}

fn portion_of(
    possible: &Bitmap,
    distances: Distances,
    next: Option<Resume>,
    is_divisible: bool,
) -> Portion {
    let mut ids = possible.cleared();
    for id in distances.keys() {
        ids.insert(*id);
    }
    Portion { ids, distances, next, is_divisible }
}
