//! The regular expressions of filters.

use regex_lite::{Regex, RegexBuilder};

/// An expression with this much memory takes one step for each byte of a text.
const BYTES_PER_STEP: usize = 1 << 10;
const STEPS_PER_BYTE_MAX: usize = 16;

#[derive(Clone, Debug)]
pub(super) struct Expression {
    pub(super) regex: Regex,
    /// A match may visit each state of the expression for each byte.
    pub(super) steps_per_byte: usize,
}

impl Expression {
    /// `None` if it is invalid or too large.
    pub(super) fn compile(pattern: &str) -> Option<Expression> {
        if pattern.len() > BYTES_PER_STEP * STEPS_PER_BYTE_MAX {
            return None;
        }
        // The library shows the size of an expression only by refusing it.
        [1, 4, STEPS_PER_BYTE_MAX].into_iter().find_map(|steps_per_byte| {
            let regex =
                RegexBuilder::new(pattern).size_limit(steps_per_byte * BYTES_PER_STEP).build();
            Some(Expression { regex: regex.ok()?, steps_per_byte })
        })
    }
}
