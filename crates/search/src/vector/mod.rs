//! Vectors, and the distances between them. `precision` has the types of their numbers, and `code`
//! a shorter form that bounds those distances. Its inner loop is in `products`.

mod code;
mod precision;
mod products;

pub(crate) use code::Probe;
pub use precision::Precision;

use crate::Error;
use crate::arguments::{Arguments, invalid, keyword, parse_count};
use crate::limits::DIMENSIONS_MAX;
use bytes::Bytes;
use precision::Visitor;

/// A sum has this many partial sums, on every processor. Otherwise ties would depend on the node.
const LANES: usize = 16;

#[derive(Clone, Debug, PartialEq)]
pub struct VectorFormat {
    pub precision: Precision,
    pub dimensions: usize,
    pub metric: Metric,
    /// `FLAT` or `HNSW`. Both compare all vectors.
    pub algorithm: &'static str,
    /// The other attributes, with their names in upper case. They have no effect.
    pub tuning: Vec<(String, Bytes)>,
}

/// The vector with which a query compares those of documents.
#[derive(Debug)]
pub(crate) struct QueryVector {
    numbers: Vec<f64>,
    /// Its product with itself.
    square: f64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metric {
    /// The square of the Euclidean distance.
    L2,
    /// One minus the inner product.
    InnerProduct,
    /// One minus the cosine of the angle.
    Cosine,
}

impl VectorFormat {
    /// Reads the words after `VECTOR`.
    pub(crate) fn parse(arguments: &mut Arguments) -> Result<VectorFormat, Error> {
        let algorithm = match keyword(arguments.value("VECTOR")?).as_str() {
            "FLAT" => "FLAT",
            "HNSW" => "HNSW",
            other => return Err(Error::unsupported(format!("the vector algorithm {other}"))),
        };
        let mut attributes = Arguments::new(arguments.list(algorithm)?);
        let mut precision = None;
        let mut dimensions = None;
        let mut metric = None;
        let mut tuning = Vec::new();
        while let Some(name) = attributes.next().map(|word| keyword(word)) {
            let value = attributes.value(&name)?;
            match name.as_str() {
                "TYPE" => precision = Some(Precision::parse(value)?),
                "DIM" => dimensions = Some(parse_dimensions(value)?),
                "DISTANCE_METRIC" => metric = Some(Metric::parse(value)?),
                "INITIAL_CAP" | "BLOCK_SIZE" | "M" | "EF_CONSTRUCTION" | "EF_RUNTIME"
                | "EPSILON" => tuning.push((name, value.clone())),
                _ => return Err(Error::unsupported(format!("the vector attribute {name}"))),
            }
        }
        let (Some(precision), Some(dimensions), Some(metric)) = (precision, dimensions, metric)
        else {
            return Err(Error::new(format!(
                "a vector needs TYPE, DIM and DISTANCE_METRIC, and the number after {algorithm} \
                 must count their names and values"
            )));
        };
        Ok(VectorFormat { precision, dimensions, metric, algorithm, tuning })
    }

    pub(crate) fn blob_bytes(&self) -> usize {
        self.precision.bytes() * self.dimensions
    }

    /// As little-endian numbers. `None` unless there is one for each dimension, and each fits
    /// into the type.
    pub fn pack(&self, numbers: &[f64]) -> Option<Vec<u8>> {
        if numbers.len() != self.dimensions {
            return None;
        }
        let mut packed = Vec::with_capacity(self.blob_bytes());
        numbers.iter().try_for_each(|number| self.precision.push(*number, &mut packed))?;
        Some(packed)
    }

    /// `None` if the length is wrong.
    pub(crate) fn decode(&self, packed: &[u8]) -> Option<QueryVector> {
        if packed.len() != self.blob_bytes() {
            return None;
        }
        let numbers = self.precision.unpack(packed);
        let [square, _] = sums_of(self.precision, Metric::InnerProduct, packed, &numbers);
        Some(QueryVector { numbers, square })
    }

    /// Never NaN: such a vector is infinitely far from all others.
    pub(crate) fn distance(&self, packed: &[u8], query: &QueryVector) -> f64 {
        let [sum, own_square] = sums_of(self.precision, self.metric, packed, &query.numbers);
        let distance = match self.metric {
            Metric::L2 => sum,
            Metric::InnerProduct => 1.0 - sum,
            Metric::Cosine => match (own_square * query.square).sqrt() {
                0.0 => 1.0,
                lengths => (1.0 - sum / lengths).clamp(0.0, 2.0),
            },
        };
        if distance.is_nan() { f64::INFINITY } else { self.precision.round(distance) }
    }
}

/// The sum that the metric needs. For a cosine, also the square of the packed vector.
///
/// The processor gets its widest instructions. None of them changes the order of the operations.
#[multiversion::multiversion(targets("x86_64+avx2"))]
fn sums_of(precision: Precision, metric: Metric, packed: &[u8], query: &[f64]) -> [f64; 2] {
    precision.visit(packed, Sums { metric, query })
}

struct Sums<'a> {
    metric: Metric,
    query: &'a [f64],
}

impl Visitor for Sums<'_> {
    type Result = [f64; 2];

    #[inline(always)]
    fn visit<T>(self, own: &[T], read: impl Fn(&T) -> f64) -> [f64; 2] {
        let (query, product) = (self.query, |x: &T, y| read(x) * y);
        match self.metric {
            Metric::L2 => [sum(own, query, |x, y| (read(x) - y) * (read(x) - y)), 0.0],
            Metric::InnerProduct => [sum(own, query, product), 0.0],
            Metric::Cosine => [sum(own, query, product), sum(own, query, |x, _| read(x) * read(x))],
        }
    }
}

#[inline(always)]
fn sum<T>(a: &[T], b: &[f64], term: impl Fn(&T, f64) -> f64) -> f64 {
    assert_eq!(a.len(), b.len(), "both vectors have the dimensions of their field");
    let (a_chunks, a_rest) = a.as_chunks::<LANES>();
    let (b_chunks, b_rest) = b.as_chunks::<LANES>();
    let mut sums = [0.0; LANES];
    for (a, b) in a_chunks.iter().zip(b_chunks) {
        for lane in 0..LANES {
            sums[lane] += term(&a[lane], b[lane]);
        }
    }
    let rest = a_rest.iter().zip(b_rest).map(|(x, y)| term(x, *y));
    sums.into_iter().chain(rest).sum()
}

fn parse_dimensions(word: &[u8]) -> Result<usize, Error> {
    match parse_count(word) {
        Some(dimensions @ 1..=DIMENSIONS_MAX) => Ok(dimensions),
        Some(1..) => Err(Error::over_limit("DIM", DIMENSIONS_MAX, "dimensions")),
        _ => Err(invalid("DIM", word, "a whole number from 1")),
    }
}

impl Metric {
    pub fn name(self) -> &'static str {
        match self {
            Metric::L2 => "L2",
            Metric::InnerProduct => "IP",
            Metric::Cosine => "COSINE",
        }
    }

    fn parse(word: &[u8]) -> Result<Metric, Error> {
        match keyword(word).as_str() {
            "L2" => Ok(Metric::L2),
            "IP" => Ok(Metric::InnerProduct),
            "COSINE" => Ok(Metric::Cosine),
            _ => Err(invalid("DISTANCE_METRIC", word, "L2, IP or COSINE")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_types::Rng;

    /// The order of all additions is part of the result, so this one spells it out.
    fn reference_sum(terms: &[f64]) -> f64 {
        let whole = terms.len() / LANES * LANES;
        let lane = |lane| terms[..whole].iter().skip(lane).step_by(LANES).fold(0.0, |a, b| a + b);
        (0..LANES).map(lane).chain(terms[whole..].iter().copied()).sum()
    }

    #[test]
    fn sums_have_the_same_bits_with_and_without_vector_instructions() {
        let mut rng = Rng::new(1);
        for dimensions in [1, 7, 8, 9, 384, 1_537] {
            let mut number = || (rng.next_u64() as i32 as f32 / 3e5).into();
            let own: Vec<f64> = (0..dimensions).map(|_| number()).collect();
            let query: Vec<f64> = (0..dimensions).map(|_| number()).collect();
            let products: Vec<f64> = own.iter().zip(&query).map(|(x, y)| x * y).collect();
            for precision in [Precision::Float32, Precision::Float64] {
                for metric in [Metric::L2, Metric::InnerProduct, Metric::Cosine] {
                    let tuning = Vec::new();
                    let format =
                        VectorFormat { precision, dimensions, metric, algorithm: "FLAT", tuning };
                    let packed = format.pack(&own).unwrap();
                    let chosen = sums_of(precision, metric, &packed, &query);
                    assert_eq!(chosen, precision.visit(&packed, Sums { metric, query: &query }));
                    assert!(metric == Metric::L2 || chosen[0] == reference_sum(&products));
                }
            }
        }
    }
}
