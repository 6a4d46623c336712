//! Paths, in both syntaxes of Redis.
//!
//! A path that is `$`, or begins with `$.` or `$[`, is a JSONPath. Any other is a *legacy* path,
//! such as `.`, `.a.b` or `a[0]`. Both select in the same way, but commands answer a legacy path
//! with one value instead of a list.

mod expression;
mod parse;
mod select;

use crate::text::{Child, Ends, value_end};
use crate::{Error, STEPS_MAX, Value};
use expression::Expression;
use parse::Syntax;
use select::Walk;
use std::ops::Range;

/// The steps that remembering a match costs.
const STEPS_PER_MATCH: usize = 8;
const SKIPPED_BYTES_PER_STEP: usize = 128;

/// A selected value in the text of a document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Match {
    /// Where its name begins, if it is a member. Otherwise the start of the value.
    pub start: usize,
    pub value: Range<usize>,
}

#[derive(Clone, Debug)]
pub struct Path {
    segments: Vec<Segment>,
    is_legacy: bool,
    patterns: usize,
}

#[derive(Clone, Debug)]
struct Segment {
    /// After `..`, the selectors apply to the value and to all values in it.
    is_recursive: bool,
    selectors: Vec<Selector>,
}

#[derive(Clone, Debug)]
enum Selector {
    Name(String),
    /// A negative one counts from the end, as do the bounds of a slice.
    Index(i64),
    Slice {
        start: Option<i64>,
        end: Option<i64>,
        step: usize,
    },
    All,
    Filter(Box<Filter>),
}

#[derive(Clone, Debug)]
enum Filter {
    Any(Vec<Filter>),
    All(Vec<Filter>),
    Not(Box<Filter>),
    Exists(Operand),
    Compare(Operand, Comparison, Operand),
    Matches(Operand, Pattern),
}

#[derive(Clone, Debug)]
enum Operand {
    Literal(Value),
    /// A path that begins with `@`.
    Current(Vec<Segment>),
    /// A path that begins with `$`.
    Root(Vec<Segment>),
}

#[derive(Clone, Copy, Debug)]
enum Comparison {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

#[derive(Clone, Debug)]
enum Pattern {
    Fixed(Expression),
    /// The document contains the regular expression.
    Selected(Operand),
}

/// The steps that selections may still take.
#[derive(Debug)]
pub struct Work {
    steps_left: usize,
}

impl Default for Work {
    fn default() -> Work {
        Work::of(STEPS_MAX)
    }
}

impl Work {
    /// The most memory of the results, for each step.
    pub const STEP_BYTES: usize = 8;

    pub fn of(steps: usize) -> Work {
        Work { steps_left: steps }
    }

    pub fn steps_left(&self) -> usize {
        self.steps_left
    }

    /// # Errors
    /// If too few are left.
    pub fn spend(&mut self, steps: usize) -> Result<(), Error> {
        self.steps_left = self.steps_left.checked_sub(steps).ok_or(Error::TooMuchWork)?;
        Ok(())
    }

    pub(crate) fn spend_on_text(&mut self, skipped_bytes: usize) -> Result<(), Error> {
        self.spend(1 + skipped_bytes / SKIPPED_BYTES_PER_STEP)
    }
}

impl Segment {
    fn is_static(&self) -> bool {
        !self.is_recursive && matches!(self.selectors[..], [Selector::Name(_) | Selector::Index(_)])
    }
}

impl Path {
    /// # Errors
    /// If the text is not a path, or exceeds a limit.
    pub fn parse(text: &[u8]) -> Result<Path, Error> {
        parse::path(text, Syntax::Current)
    }

    /// For the definition of an index, which every release must load. If [`Path::parse`] refuses
    /// it, it keeps the syntax of format level 6.
    ///
    /// # Errors
    /// If the text is not a path in that syntax.
    pub fn parse_stored(text: &[u8]) -> Result<Path, Error> {
        let kept = parse::path(text, Syntax::Level6)?;
        Ok(if text.contains(&b'\\') { Path::parse(text).unwrap_or(kept) } else { kept })
    }

    pub fn is_legacy(&self) -> bool {
        self.is_legacy
    }

    /// [`Path::is_legacy`], without parsing.
    pub fn is_legacy_text(text: &[u8]) -> bool {
        !matches!(text, [b'$'] | [b'$', b'.' | b'[', ..])
    }

    /// The number of its regular expressions. Each can take megabytes once it has been used.
    pub fn patterns(&self) -> usize {
        self.patterns
    }

    pub fn is_root(&self) -> bool {
        self.segments.is_empty()
    }

    /// Whether it has only single names and indexes, and so selects at most one value.
    pub fn is_static(&self) -> bool {
        self.segments.iter().all(Segment::is_static)
    }

    /// The path of the parent and the last name, if this path is static and ends with a name.
    pub fn split_last_name(&self) -> Option<(Path, &str)> {
        let (last, parent) = self.segments.split_last()?;
        match &last.selectors[..] {
            [Selector::Name(name)] if self.is_static() => {
                Some((Path { segments: parent.to_vec(), ..*self }, name))
            }
            _ => None,
        }
    }

    /// Finds values in the stored text of a document. With `..`, outer matches come before inner
    /// ones.
    ///
    /// # Errors
    /// If `work` has too few steps.
    pub fn select(&self, text: &[u8], work: &mut Work) -> Result<Vec<Match>, Error> {
        self.select_with(text, &mut Ends::default(), work)
    }

    /// Like [`Path::select`], for one of several paths. All `ends` must be those of this text.
    ///
    /// # Errors
    /// If `work` has too few steps.
    pub fn select_with(
        &self,
        text: &[u8],
        ends: &mut Ends,
        work: &mut Work,
    ) -> Result<Vec<Match>, Error> {
        if self.is_root() {
            return Ok(vec![Match { start: 0, value: 0..text.len() }]);
        }
        let mut matches = Vec::new();
        let root = Child { start: 0, value: 0 };
        Walk::new(text, ends, work).follow(&self.segments, root, &mut |found, work| {
            let value = found.value as usize..value_end(text, found.value as usize);
            work.spend_on_text(value.len())?;
            matches.push(Match { start: found.start as usize, value });
            work.spend(STEPS_PER_MATCH)
        })?;
        Ok(matches)
    }
}
