//! JSON documents, and the paths that select their values (decision 111).
//!
//! A document is stored as compact text. [`Path::select`] finds values in that text,
//! [`Value::parse`] reads one, and [`Value::to_text`] prints it. All functions are pure, and their
//! time and memory are bounded for any input.

mod merge;
mod path;
mod read;
#[cfg(test)]
mod tests;
pub mod text;
mod value;
mod write;

pub use path::{Match, Path, Work};
pub use read::{compact, memory_bytes_to_parse};
pub use value::{Number, Size, Value};
pub use write::{Layout, write_name};

/// The most arrays and objects around a value. Clients that use `serde_json` read no more.
pub const DEPTH_MAX: usize = 127;
/// The most values in a document, including its arrays and objects.
pub const VALUES_MAX: usize = 250_000;
pub const PATH_BYTES_MAX: usize = 16 << 10;
/// The most filters, parentheses and negations around a part of a path.
pub const PATH_NESTING_MAX: usize = 12;
/// The most regular expressions in a path.
pub const PATTERNS_MAX: usize = 8;
/// The most steps of a [`Work`]. A step visits one value, or skips or compares some bytes.
pub const STEPS_MAX: usize = 5_000_000;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("invalid JSON: expected {expected} at offset {offset}")]
    Syntax { expected: &'static str, offset: usize },
    #[error("invalid JSON path: expected {expected} at offset {offset}")]
    PathSyntax { expected: &'static str, offset: usize },
    /// `place` names the innermost member around it.
    #[error(
        "{place} has the integer {digits}, which would be rounded because it does not fit 64 bits: \
         store it as a string"
    )]
    RoundedInteger { place: String, digits: String },
    #[error("the JSON text has more than {0} bytes, which is the limit")]
    TooLarge(usize),
    #[error("the document is more than {DEPTH_MAX} levels deep, which is the limit")]
    TooDeep,
    #[error(
        "the document has more than {VALUES_MAX} values, which is the limit: split it into \
         several keys"
    )]
    TooManyValues,
    #[error("the JSON path has more than {limit} {unit}, which is the limit")]
    PathTooLarge { limit: usize, unit: &'static str },
    #[error(
        "the JSON path needs more than {STEPS_MAX} steps in this document, which is the limit: \
         use fewer `..`, wildcards and filters"
    )]
    TooMuchWork,
}
