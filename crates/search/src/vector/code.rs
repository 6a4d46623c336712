//! A *code* is a vector with one byte for each number. It gives a bound that the true distance
//! cannot be below, so a search reads only a few vectors in full (decision 132).
//!
//! A vector is its *peaks*, plus `step` times its bytes, plus an *error*. The peaks are its largest
//! numbers, which some models make far larger than the others. The error is zero at the peaks, and
//! at right angles to the bytes. So it changes the product with a query by at most its own length,
//! times that of the part of the query which is at right angles to both.

use super::products::products;
use super::{LANES, Metric, QueryVector, VectorFormat, sum};
use multiversion::multiversion;
use std::borrow::Cow;

const PEAKS: usize = 4;
/// Four `f32`, and a `u16` and an `f32` for each peak.
const HEAD_BYTES: usize = 16 + 6 * PEAKS;
/// It covers all rounding, relative to the lengths. That of one `f32` is 6e-8.
const SLACK: f64 = 1e-6;
/// Beyond these lengths, an `f32` would lose more.
const LENGTHS: std::ops::Range<f64> = 1e-15..1e15;
/// The cell of a key whose vectors each search must read.
const NO_BOUND: [u8; 1] = [0];

/// The vector of a query, in the form for codes.
#[derive(Debug)]
pub(crate) struct Probe {
    metric: Metric,
    numbers: Vec<f64>,
    length: f64,
    /// The numbers, rounded to multiples of `unit`.
    integers: Vec<i16>,
    unit: f64,
    /// The length of the change by that rounding.
    rounding: f64,
}

impl VectorFormat {
    /// A key with more vectors in one field has no codes.
    pub const CODES_MAX: usize = 8;

    pub fn code_bytes(&self) -> usize {
        HEAD_BYTES + self.dimensions.next_multiple_of(LANES)
    }

    /// Appends the cell for the vectors of one key. It is the same on all processors.
    pub(crate) fn write_codes(&self, vectors: &[Cow<[u8]>], cell: &mut Vec<u8>) {
        let prepare = |packed: &Cow<[u8]>| prepare(self.metric, self.precision.unpack(packed));
        let all = (vectors.len() <= Self::CODES_MAX).then(|| vectors.iter().map(prepare).collect());
        match all.flatten() {
            Some::<Vec<_>>(all) => all.into_iter().for_each(|numbers| encode(numbers, cell)),
            None => cell.extend(NO_BOUND),
        }
    }

    /// `None` if no code can bound its distances.
    pub(crate) fn probe(&self, query: &QueryVector) -> Option<Probe> {
        let numbers = prepare(self.metric, query.numbers.clone())?;
        // No product with a code may overflow.
        let top = (i32::MAX as usize / (128 * numbers.len())).min(i16::MAX as usize);
        let unit = largest(&numbers) / top as f64;
        let round = |number: &f64| ratio(*number, unit).round().clamp(-(top as f64), top as f64);
        let integers = Vec::from_iter(numbers.iter().map(|number| round(number) as i16));
        let rounding = sum(&integers, &numbers, |own, x| square(x - f64::from(*own) * unit)).sqrt();
        let length = length_of(&numbers);
        Some(Probe { metric: self.metric, numbers, length, integers, unit, rounding })
    }
}

impl Probe {
    /// For each cell, a number that the distances of its vectors are not below, or NaN if it has
    /// none. Bounds beyond `reach` are less tight. `None` if a cell is invalid.
    pub(crate) fn bounds(&self, cells: &[&[u8]], reach: f64) -> Option<Vec<f64>> {
        let mut bounds = vec![f64::NAN; cells.len()];
        let mut heads = Vec::with_capacity(cells.len());
        let mut bodies = Vec::with_capacity(cells.len());
        for (position, mut cell) in cells.iter().copied().enumerate() {
            if cell == NO_BOUND {
                bounds[position] = f64::NEG_INFINITY;
                continue;
            }
            while !cell.is_empty() {
                heads.push((position, cell.split_off(..HEAD_BYTES)?.first_chunk()?));
                bodies.push(cell.split_off(..self.integers.len())?);
            }
        }
        for ((position, head), product) in heads.into_iter().zip(products(&bodies, &self.integers))
        {
            bounds[position] = bounds[position].min(self.bound(head, product, reach)?);
        }
        Some(bounds)
    }

    #[inline(always)]
    fn bound(&self, head: &[u8; HEAD_BYTES], product: i32, reach: f64) -> Option<f64> {
        let (scalars, peaks) = head.split_first_chunk::<16>()?;
        let scalar =
            |position: usize| f64::from(f32::from_le_bytes(scalars.as_chunks().0[position]));
        let (step, error, body, length) = (scalar(0), scalar(1), scalar(2), scalar(3));
        let (mut of_peaks, mut exposed_square) = (0.0, square(self.length));
        for [low, high, value @ ..] in peaks.as_chunks::<6>().0 {
            let number = self.numbers.get(usize::from(u16::from_le_bytes([*low, *high])))?;
            of_peaks += number * f64::from(f32::from_le_bytes(*value));
            exposed_square -= square(*number);
        }
        let of_bytes = step * self.unit * f64::from(product);
        let doubt = self.rounding * body + SLACK * self.length * length;
        let bound_with = |exposed: f64| {
            let most = of_peaks + of_bytes + doubt + exposed * error;
            match self.metric {
                Metric::L2 => (square(self.length) + square(length)) * (1.0 - SLACK) - 2.0 * most,
                Metric::InnerProduct | Metric::Cosine => 1.0 - SLACK - most,
            }
        };
        // Nearly all vectors are far, and need no division and no root.
        let loose = bound_with(self.length);
        if loose > reach {
            return Some(loose);
        }
        let along_bytes = (of_bytes.abs() - doubt).max(0.0) / (body + f64::MIN_POSITIVE);
        Some(bound_with((exposed_square - square(along_bytes)).max(0.0).sqrt()))
    }
}

/// Pads it with zeros. A cosine gets a unit vector. `None` if it can have no bound.
fn prepare(metric: Metric, mut numbers: Vec<f64>) -> Option<Vec<f64>> {
    numbers.resize(numbers.len().next_multiple_of(LANES), 0.0);
    let length = length_of(&numbers);
    if metric == Metric::Cosine {
        let factor = ratio(1.0, length);
        numbers.iter_mut().for_each(|number| *number *= factor);
    }
    (length == 0.0 || LENGTHS.contains(&length)).then_some(numbers)
}

#[multiversion(targets("x86_64+avx2"))]
fn encode(mut rest: Vec<f64>, cell: &mut Vec<u8>) {
    let length = length_of(&rest);
    let mut peaks = Vec::with_capacity(6 * PEAKS);
    // A position repeats only if all remaining numbers are zero, so the code is then exact.
    for _ in 0..PEAKS {
        let height = largest(&rest);
        let position = rest.iter().position(|own| own.abs() == height).expect("none is NaN");
        peaks.extend(u16::try_from(position).expect("dimensions have a limit").to_le_bytes());
        peaks.extend((std::mem::take(&mut rest[position]) as f32).to_le_bytes());
    }
    let factor = ratio(127.0, largest(&rest));
    let mut bytes = vec![0; rest.len()];
    for (byte, number) in bytes.iter_mut().zip(&rest) {
        *byte = (number * factor).round_ties_even() as i8;
    }
    let byte_square = sum(&bytes, &rest, |byte, _| square((*byte).into()));
    let step = ratio(sum(&bytes, &rest, |byte, x| f64::from(*byte) * x), byte_square);
    let step = f64::from(step as f32);
    let error = sum(&bytes, &rest, |byte, x| square(x - step * f64::from(*byte))).sqrt();
    for scalar in [step, error, step * byte_square.sqrt(), length] {
        cell.extend((scalar as f32).to_le_bytes());
    }
    cell.extend(peaks);
    cell.extend(bytes.into_iter().map(i8::cast_unsigned));
}

#[inline(always)]
fn length_of(numbers: &[f64]) -> f64 {
    sum(numbers, numbers, |x, y| x * y).sqrt()
}

/// The highest absolute value. Without their signs, the bits have the order of the numbers.
#[inline(always)]
fn largest(numbers: &[f64]) -> f64 {
    let mut bits = 0;
    for number in numbers {
        bits = bits.max(number.abs().to_bits().cast_signed());
    }
    f64::from_bits(bits.cast_unsigned())
}

#[inline(always)]
fn square(number: f64) -> f64 {
    number * number
}

fn ratio(a: f64, b: f64) -> f64 {
    if b == 0.0 { 0.0 } else { a / b }
}
