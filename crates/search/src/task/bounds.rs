//! Narrows the possible matches of a stored segment by the codes of their vectors.

use super::collector::Collector;
use super::vectors::Gauge;
use crate::entry::Column;
use crate::query::Matcher;
use crate::segment::Bitmap;
use crate::stop::{Stop, Valid};

/// A page of codes that is not in the cache costs as much as finding so many vectors.
const LOOKUPS_PER_PAGE: usize = 2;
/// If the codes have used up a step, it gets this much work for the vectors that they leave.
const READ_WORK: usize = 1 << 19;

/// What remains of the first possible matches.
pub(super) struct Narrowed {
    pub(super) near: Bitmap,
    /// How many there were.
    pub(super) passed: usize,
    /// The id at which the others begin.
    pub(super) rest: Option<usize>,
}

impl Collector<'_, '_> {
    pub(super) fn narrow(
        &mut self,
        matcher: &Matcher,
        possible: &Bitmap,
        gauge: Gauge,
    ) -> Result<Narrowed, Stop> {
        let (reader, meter) = (&matcher.reader, self.run.meter);
        let distance = &self.run.search.query.distances[gauge.distance];
        let column = matcher.shape.position_of(Column::Codes(distance.field));
        let column = column.expect("each vector field has a column");
        let (pages, count) =
            (Vec::from_iter(reader.pages_with(column, possible)), possible.count());
        let is_worthwhile = count > gauge.nearest + LOOKUPS_PER_PAGE * pages.len();
        let Some(probe) = distance.probe.as_ref().filter(|_| is_worthwhile) else {
            return Ok(Narrowed { near: possible.clone(), passed: count, rest: None });
        };

        let mut reach = gauge.radius.unwrap_or(self.ranking.reach());
        let (mut candidates, mut passed, mut rest) = (Vec::new(), 0, None);
        for page in pages {
            if passed > 0 && (meter.is_spent() || candidates.len() >= self.portion_max()) {
                rest = Some(page.start);
                break;
            }
            let note = |id, bound| {
                passed += 1;
                if bound <= reach {
                    candidates.push((bound, id));
                }
            };
            let bounds = |cells: &[&[u8]]| probe.bounds(cells, reach);
            reader.for_each_bound_in(column, page, possible, bounds, note)?;
        }
        if meter.is_spent() && !std::mem::replace(&mut self.is_ending, true) {
            meter.allow(self.run.rows.scale().of(READ_WORK));
        }
        reach = reach.min(self.likely_reach(matcher, &mut candidates, gauge)?);
        let near = candidates.into_iter().filter(|(bound, _)| *bound <= reach).map(|(_, id)| id);
        Ok(Narrowed { near: Bitmap::of(possible.segment_len(), near), passed, rest })
    }

    /// Measures as many candidates as `KNN` wants, those with the lowest bounds. No result is
    /// farther than all of them.
    fn likely_reach(
        &self,
        matcher: &Matcher,
        candidates: &mut [(f64, usize)],
        gauge: Gauge,
    ) -> Result<f64, Stop> {
        // With a range, a candidate may not match.
        let are_matches = !self.run.search.query.has_vector_ranges();
        if !are_matches || gauge.nearest == 0 || candidates.len() <= 2 * gauge.nearest {
            return Ok(f64::INFINITY);
        }
        let (likely, ..) =
            candidates.select_nth_unstable_by(gauge.nearest, |a, b| a.0.total_cmp(&b.0));
        let mut reach = f64::NEG_INFINITY;
        for (_, id) in likely {
            if self.run.meter.is_spent() {
                return Ok(f64::INFINITY);
            }
            let distances = self.distances_of(matcher, *id, &matcher.reader.key(*id)?)?;
            reach = reach.max(distances[gauge.distance].valid()?);
        }
        Ok(reach)
    }
}
