//! Measures the vectors of the entries that may match. For few of them, it finds each row by its
//! name. For many, it passes all rows of the segment in order, and keeps the near ones.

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
struct Gauge {
    distance: usize,
    radius: Option<f64>,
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
        let is_wide =
            || possible.count() * ROWS_PER_LOOKUP > segment.matcher.reader.segment().live();
        let (Some((index, batches)), Some(gauge)) = (&segment.stored, self.gauge()) else {
            return self.measure_by_ids(segment, possible);
        };
        let field = self.run.search.query.distances[gauge.distance].field;
        let end = vector_row(field, batches.end, &[]);
        let start = match from {
            Resume::AtVectors(name) => name,
            Resume::Start if is_wide() => vector_row(field, batches.start, &[]),
            Resume::Start | Resume::AtId(_) => return self.measure_by_ids(segment, possible),
        };
        self.measure_by_rows(&segment.matcher, possible, *index, &start[..]..&end[..], gauge)
    }

    fn gauge(&self) -> Option<Gauge> {
        let query = &self.run.search.query;
        if let (Some(nearest), Goal::Hits(_)) = (query.nearest, &self.goal) {
            return Some(Gauge { distance: nearest.distance, radius: None });
        }
        let (distance, radius) = query.required_range()?;
        Some(Gauge { distance, radius: Some(radius) })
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

    fn measure_by_rows(
        &self,
        matcher: &Matcher,
        possible: &Bitmap,
        index: IndexRows,
        names: Range<&[u8]>,
        gauge: Gauge,
    ) -> Result<Portion, Stop> {
        let (search, meter) = (self.run.search, self.run.meter);
        let ids_max = match gauge.radius {
            None => self.ranking.capacity().max(NEAR_IDS_MIN),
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
                    if self.needs_document_to_sort(matcher, id)? {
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
                Ok(true) => Ok(Some(Resume::AtVectors([name, &[0]].concat()))),
                Err(stop) => Err::<_, Stop>(stop),
            };
            ControlFlow::Break(())
        })?;
        Ok(portion_of(possible, distances, end?, false))
    }

    fn distances_of(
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
