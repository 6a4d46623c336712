//! The types of the numbers in a vector. Each converts to an `f64` without loss.

use crate::Error;
use crate::arguments::keyword;
use half::{bf16, f16};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Precision {
    Float32,
    Float64,
    Float16,
    BFloat16,
    Int8,
    UInt8,
}

/// Work on the numbers of a packed vector, which is compiled for each type.
pub(super) trait Visitor {
    type Result;

    fn visit<T>(self, numbers: &[T], read: impl Fn(&T) -> f64) -> Self::Result;
}

struct Unpack;

impl Visitor for Unpack {
    type Result = Vec<f64>;

    fn visit<T>(self, numbers: &[T], read: impl Fn(&T) -> f64) -> Vec<f64> {
        numbers.iter().map(read).collect()
    }
}

impl Precision {
    pub(crate) const ALL: [Precision; 6] = {
        use Precision::*;
        [Float32, Float64, Float16, BFloat16, Int8, UInt8]
    };

    pub fn name(self) -> &'static str {
        match self {
            Precision::Float32 => "FLOAT32",
            Precision::Float64 => "FLOAT64",
            Precision::Float16 => "FLOAT16",
            Precision::BFloat16 => "BFLOAT16",
            Precision::Int8 => "INT8",
            Precision::UInt8 => "UINT8",
        }
    }

    /// Nodes of format level 6 know only the types of at least four.
    pub fn bytes(self) -> usize {
        match self {
            Precision::Float64 => 8,
            Precision::Float32 => 4,
            Precision::Float16 | Precision::BFloat16 => 2,
            Precision::Int8 | Precision::UInt8 => 1,
        }
    }

    /// For a distance. It has at least 32 bits.
    pub(crate) fn round(self, number: f64) -> f64 {
        if self == Precision::Float64 { number } else { (number as f32).into() }
    }

    pub(super) fn parse(word: &[u8]) -> Result<Precision, Error> {
        let name = keyword(word);
        let found = Precision::ALL.into_iter().find(|precision| precision.name() == name);
        found.ok_or_else(|| {
            let all = Precision::ALL.map(Precision::name).join(", ");
            Error::new(format!("the vector type {name} is not supported: expected one of {all}"))
        })
    }

    /// A float is rounded. `None` if a short type lacks this integer, or any number of this size.
    pub(super) fn push(self, number: f64, packed: &mut Vec<u8>) -> Option<()> {
        match self {
            Precision::Float32 => packed.extend((number as f32).to_le_bytes()),
            Precision::Float64 => packed.extend(number.to_le_bytes()),
            Precision::Float16 if f16::from_f64_const(number).is_finite() != number.is_finite() => {
                return None;
            }
            Precision::BFloat16
                if bf16::from_f64_const(number).is_finite() != number.is_finite() =>
            {
                return None;
            }
            // The other conversions of `half` round in a way that depends on the processor.
            Precision::Float16 => packed.extend(f16::from_f64_const(number).to_le_bytes()),
            Precision::BFloat16 => packed.extend(bf16::from_f64_const(number).to_le_bytes()),
            Precision::Int8 if f64::from(number as i8) == number => packed.push(number as i8 as u8),
            Precision::UInt8 if f64::from(number as u8) == number => packed.push(number as u8),
            Precision::Int8 | Precision::UInt8 => return None,
        }
        Some(())
    }

    pub(super) fn unpack(self, packed: &[u8]) -> Vec<f64> {
        self.visit(packed, Unpack)
    }

    #[inline(always)]
    pub(super) fn visit<V: Visitor>(self, packed: &[u8], visitor: V) -> V::Result {
        match self {
            Precision::Float32 => {
                visitor.visit(packed.as_chunks().0, |own| f32::from_le_bytes(*own).into())
            }
            Precision::Float64 => {
                visitor.visit(packed.as_chunks().0, |own| f64::from_le_bytes(*own))
            }
            Precision::Float16 => {
                visitor.visit(packed.as_chunks().0, |own| f16::from_le_bytes(*own).to_f64_const())
            }
            Precision::BFloat16 => {
                visitor.visit(packed.as_chunks().0, |own| bf16::from_le_bytes(*own).to_f32().into())
            }
            Precision::Int8 => visitor.visit(packed, |own| own.cast_signed().into()),
            Precision::UInt8 => visitor.visit(packed, |own| (*own).into()),
        }
    }
}
