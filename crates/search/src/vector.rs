//! Vectors, and the distances between them.

use crate::Error;
use crate::arguments::{Arguments, invalid, keyword, parse_count};
use crate::limits::DIMENSIONS_MAX;
use bytes::Bytes;

/// A sum has this many partial sums, on every processor. Otherwise ties would depend on the node.
const LANES: usize = 8;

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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Precision {
    Float32,
    Float64,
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
        match self.precision {
            Precision::Float32 => 4 * self.dimensions,
            Precision::Float64 => 8 * self.dimensions,
        }
    }

    /// Reads little-endian numbers. `None` if the length is wrong.
    pub(crate) fn decode(&self, blob: &[u8]) -> Option<Vec<f64>> {
        if blob.len() != self.blob_bytes() {
            return None;
        }
        Some(match self.precision {
            Precision::Float32 => {
                blob.as_chunks().0.iter().map(|bytes| f32::from_le_bytes(*bytes).into()).collect()
            }
            Precision::Float64 => {
                blob.as_chunks().0.iter().map(|bytes| f64::from_le_bytes(*bytes)).collect()
            }
        })
    }

    /// Never NaN: such a vector is infinitely far from all others.
    pub(crate) fn distance(&self, a: &[f64], b: &[f64]) -> f64 {
        let product = |a, b| sum(a, b, |x, y| x * y);
        let distance = match self.metric {
            Metric::L2 => sum(a, b, |x, y| (x - y) * (x - y)),
            Metric::InnerProduct => 1.0 - product(a, b),
            Metric::Cosine => match (product(a, a) * product(b, b)).sqrt() {
                0.0 => 1.0,
                lengths => (1.0 - product(a, b) / lengths).clamp(0.0, 2.0),
            },
        };
        if distance.is_nan() { f64::INFINITY } else { self.precision.round(distance) }
    }
}

fn sum(a: &[f64], b: &[f64], term: impl Fn(f64, f64) -> f64) -> f64 {
    assert_eq!(a.len(), b.len(), "both vectors have the dimensions of their field");
    let (a_chunks, a_rest) = a.as_chunks::<LANES>();
    let (b_chunks, b_rest) = b.as_chunks::<LANES>();
    let mut sums = [0.0; LANES];
    for (a, b) in a_chunks.iter().zip(b_chunks) {
        for lane in 0..LANES {
            sums[lane] += term(a[lane], b[lane]);
        }
    }
    let rest = a_rest.iter().zip(b_rest).map(|(x, y)| term(*x, *y));
    sums.into_iter().chain(rest).sum()
}

fn parse_dimensions(word: &[u8]) -> Result<usize, Error> {
    match parse_count(word) {
        Some(dimensions @ 1..=DIMENSIONS_MAX) => Ok(dimensions),
        Some(1..) => Err(Error::over_limit("DIM", DIMENSIONS_MAX, "dimensions")),
        _ => Err(invalid("DIM", word, "a whole number from 1")),
    }
}

impl Precision {
    pub fn name(self) -> &'static str {
        match self {
            Precision::Float32 => "FLOAT32",
            Precision::Float64 => "FLOAT64",
        }
    }

    pub(crate) fn round(self, number: f64) -> f64 {
        match self {
            Precision::Float32 => (number as f32).into(),
            Precision::Float64 => number,
        }
    }

    fn parse(word: &[u8]) -> Result<Precision, Error> {
        match keyword(word).as_str() {
            "FLOAT32" => Ok(Precision::Float32),
            "FLOAT64" => Ok(Precision::Float64),
            other => Err(Error::unsupported(format!("the vector type {other}"))),
        }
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
