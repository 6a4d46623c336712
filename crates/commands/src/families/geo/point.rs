//! Points on a spherical Earth, their scores, and the ranges of scores that cover an area.
//!
//! The map is a grid of 2^26 by 2^26 cells. A score interleaves the bits of a cell's column and
//! row, so each cell of a coarser grid is one range of scores.

use flotilla_types::earth;
use std::ops::Range;

const GRID_BITS: u32 = 26;
const GRID_CELLS: f64 = (1u64 << GRID_BITS) as f64;
const LONGITUDE_MAX: f64 = 180.0;
/// The edge of the Web Mercator projection.
const LATITUDE_MAX: f64 = 85.051_128_78;
/// More cells fit an area better, but each costs a descent of the tree.
const COVER_CELLS_MAX: i64 = 16;

/// In degrees.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Point {
    pub longitude: f64,
    pub latitude: f64,
}

/// In meters.
#[derive(Clone, Copy, Debug)]
pub(super) enum Area {
    Circle { radius: f64 },
    Rectangle { width: f64, height: f64 },
}

impl Point {
    pub(super) fn is_on_map(self) -> bool {
        self.longitude.abs() <= LONGITUDE_MAX && self.latitude.abs() <= LATITUDE_MAX
    }

    /// The center of the cell.
    pub(super) fn from_score(score: f64) -> Point {
        let center = |bits: u64, max: f64| {
            let cell = (0..32).fold(0, |cell, at| cell | (((bits >> (2 * at)) & 1) << at));
            let edge = |cell: u64| cell as f64 / GRID_CELLS * (2.0 * max) - max;
            ((edge(cell) + edge(cell + 1)) / 2.0).min(max)
        };
        let bits = score as u64;
        Point { longitude: center(bits >> 1, LONGITUDE_MAX), latitude: center(bits, LATITUDE_MAX) }
    }

    pub(super) fn score(self) -> u64 {
        interleave(cell(self.longitude, LONGITUDE_MAX), cell(self.latitude, LATITUDE_MAX))
    }

    /// The standard geohash, whose grid reaches the poles. 52 bits fill ten of its 11 digits.
    pub(super) fn geohash(self) -> String {
        const DIGITS: &[u8] = b"0123456789bcdefghjkmnpqrstuvwxyz";
        let bits = interleave(cell(self.longitude, LONGITUDE_MAX), cell(self.latitude, 90.0));
        let digit = |at: u32| char::from(DIGITS[(bits >> (2 * GRID_BITS - 5 * at)) as usize % 32]);
        (1..=10).map(digit).chain(['0']).collect()
    }

    /// In meters.
    pub(super) fn distance(self, other: Point) -> f64 {
        earth::meters_between([self.longitude, self.latitude], [other.longitude, other.latitude])
    }
}

impl Area {
    pub(super) fn contains(self, center: Point, point: Point) -> bool {
        match self {
            Area::Circle { radius } => center.distance(point) <= radius,
            Area::Rectangle { width, height } => {
                let corner = Point { longitude: center.longitude, latitude: point.latitude };
                center.distance(corner) <= height / 2.0 && corner.distance(point) <= width / 2.0
            }
        }
    }

    /// Disjoint, rising ranges that contain the scores of all points in the area.
    pub(super) fn cover(self, center: Point) -> Vec<Range<u64>> {
        let reach = self.reach(center);
        // One more cell on each side allows for rounding.
        let west = cell(center.longitude - reach.longitude, LONGITUDE_MAX) - 1;
        let east = cell(center.longitude + reach.longitude, LONGITUDE_MAX) + 1;
        let south = (cell(center.latitude - reach.latitude, LATITUDE_MAX) - 1).max(0);
        let north = (cell(center.latitude + reach.latitude, LATITUDE_MAX) + 1).min(1 << GRID_BITS);
        let count = |shift: u32| {
            ((east >> shift) - (west >> shift) + 1) * ((north >> shift) - (south >> shift) + 1)
        };
        let shift = (0..GRID_BITS).find(|shift| count(*shift) <= COVER_CELLS_MAX);
        let shift = shift.unwrap_or(GRID_BITS);
        let columns = 1 << (GRID_BITS - shift);
        let mut cells = Vec::new();
        for row in south >> shift..=north >> shift {
            for column in (west >> shift..=east >> shift).map(|at| at.rem_euclid(columns)) {
                cells.push(interleave(column, row));
                // Longitude 180 is the same meridian as -180, but has a column of its own.
                if column == 0 {
                    cells.push(interleave(columns, row));
                }
            }
        }
        cells.sort_unstable();
        cells.dedup();
        let runs = cells.chunk_by(|cell, next| cell + 1 == *next);
        runs.map(|run| run[0] << (2 * shift)..(run[0] + run.len() as u64) << (2 * shift)).collect()
    }

    /// The most degrees by which a point of the area can differ from the center.
    fn reach(self, center: Point) -> Point {
        let angle = |meters: f64| (meters / earth::RADIUS_METERS).min(std::f64::consts::PI);
        let (across, along) = match self {
            Area::Circle { radius } => (angle(radius), angle(radius)),
            Area::Rectangle { width, height } => (angle(width / 2.0), angle(height / 2.0)),
        };
        // Meridians are closest at the latitude nearest to a pole.
        let polar = (center.latitude.abs() + along.to_degrees()).min(LATITUDE_MAX);
        let sine = (across / 2.0).sin() / polar.to_radians().cos();
        Point { longitude: 2.0 * sine.min(1.0).asin().to_degrees(), latitude: along.to_degrees() }
    }
}

fn cell(degrees: f64, max: f64) -> i64 {
    ((degrees + max) / (2.0 * max) * GRID_CELLS).floor() as i64
}

fn interleave(column: i64, row: i64) -> u64 {
    let spread = |cell: u64| (0..32).fold(0, |bits, at| bits | (((cell >> at) & 1) << (2 * at)));
    (spread(column as u64) << 1) | spread(row as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_types::Rng;

    #[test]
    fn cover_contains_each_point_of_the_area_once() {
        let mut rng = Rng::new(1);
        let mut inside = 0;
        for _ in 0..5000 {
            let degrees = 400.0 * 0.5f64.powi(rng.below(24) as i32);
            let mut near = |point: Point, degrees: f64| {
                let mut moved =
                    |from: f64, max: f64| (from + (rng.unit() - 0.5) * degrees).clamp(-max, max);
                Point {
                    longitude: moved(point.longitude, LONGITUDE_MAX),
                    latitude: moved(point.latitude, LATITUDE_MAX),
                }
            };
            let mut center = near(Point { longitude: 0.0, latitude: 0.0 }, 400.0);
            let score = near(center, degrees).score();
            if center.longitude.abs() == LONGITUDE_MAX {
                center.longitude = -center.longitude;
            }
            let point = Point::from_score(score as f64);
            let radius = center.distance(point);
            let rectangle = Area::Rectangle { width: 1.8 * radius, height: 1.9 * radius };
            for area in [Area::Circle { radius }, rectangle] {
                if area.contains(center, point) {
                    let ranges = area.cover(center).into_iter();
                    let hits = ranges.filter(|range| range.contains(&score)).count();
                    assert_eq!(hits, 1, "{point:?} in {area:?} around {center:?}");
                    inside += 1;
                }
            }
        }
        assert!(inside > 5500, "{inside}");
    }

    #[test]
    fn small_area_covers_few_scores() {
        let center = Point { longitude: 13.4, latitude: 52.5 };
        let ranges = Area::Circle { radius: 100.0 }.cover(center);
        assert!(ranges.iter().map(|range| range.end - range.start).sum::<u64>() < 1 << 21);
    }
}
