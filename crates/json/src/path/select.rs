//! Follows a path through a document, and pays for each step.

use super::{Comparison, Expression, Filter, Location, Operand, Pattern, Segment, Selector, Work};
use crate::{DEPTH_MAX, Error, Value};
use std::cmp::Ordering;
use std::ops::Range;

const STEPS_PER_COMPILATION: usize = 1_000;
const STEPS_PER_PATTERN_BYTE: usize = 10;
/// One step compares this many bytes.
const BYTES_PER_STEP: usize = 64;
/// A `$` in a filter begins again at the root, so the depth of the document does not bound this.
const LEVELS_MAX: usize = 2 * DEPTH_MAX;

/// Takes a match and its location, and returns the steps that this costs.
type Found<'f, 'a> = dyn FnMut(&'a Value, &[u32]) -> usize + 'f;

pub(super) struct Walk<'a, 'w> {
    root: &'a Value,
    work: &'w mut Work,
    location: Location,
}

impl<'a, 'w> Walk<'a, 'w> {
    pub(super) fn new(root: &'a Value, work: &'w mut Work) -> Self {
        Walk { root, work, location: Vec::new() }
    }

    /// Each recursion enters a child, so the length of the location bounds the stack.
    pub(super) fn follow(
        &mut self,
        segments: &[Segment],
        value: &'a Value,
        found: &mut Found<'_, 'a>,
    ) -> Result<(), Error> {
        if self.location.len() > LEVELS_MAX {
            return Err(Error::PathTooLarge { limit: LEVELS_MAX, unit: "levels with its filters" });
        }
        let Some((segment, rest)) = segments.split_first() else {
            return self.work.spend(found(value, &self.location));
        };
        for selector in &segment.selectors {
            let (positions, step) = self.candidates(selector, value)?;
            for position in positions.step_by(step) {
                let child = value.child(position).expect("candidates exist");
                if let Selector::Filter(filter) = selector
                    && !self.passes(filter, child)?
                {
                    continue;
                }
                self.location.push(position as u32);
                self.follow(rest, child, found)?;
                self.location.pop();
            }
        }
        if segment.is_recursive {
            for (position, child) in value.children().enumerate() {
                self.location.push(position as u32);
                self.follow(segments, child, found)?;
                self.location.pop();
            }
        }
        Ok(())
    }

    /// The positions of the children that a selector names, and the distance between them.
    fn candidates(
        &mut self,
        selector: &Selector,
        value: &Value,
    ) -> Result<(Range<usize>, usize), Error> {
        self.work.spend(1)?;
        let positions = match (selector, value) {
            (Selector::Name(name), Value::Object(members)) => {
                let position = members.iter().position(|(other, _)| other == name);
                let compared = position.unwrap_or(members.len());
                self.work.spend(compared * (1 + name.len() / BYTES_PER_STEP))?;
                position.map_or(0..0, |position| position..position + 1)
            }
            (&Selector::Index(index), Value::Array(elements)) => {
                match usize::try_from(from_start(index, elements.len())) {
                    Ok(position) if position < elements.len() => position..position + 1,
                    _ => 0..0,
                }
            }
            (&Selector::Slice { start, end, step }, Value::Array(elements)) => {
                let length = elements.len();
                let bound = |index| from_start(index, length).clamp(0, length as i64) as usize;
                return Ok((start.map_or(0, bound)..end.map_or(length, bound), step));
            }
            (Selector::All | Selector::Filter(_), Value::Array(elements)) => 0..elements.len(),
            (Selector::All | Selector::Filter(_), Value::Object(members)) => 0..members.len(),
            _ => 0..0,
        };
        Ok((positions, 1))
    }

    fn passes(&mut self, filter: &Filter, current: &'a Value) -> Result<bool, Error> {
        self.work.spend(1)?;
        match filter {
            Filter::Any(parts) | Filter::All(parts) => {
                let deciding = matches!(filter, Filter::Any(_));
                for part in parts {
                    if self.passes(part, current)? == deciding {
                        return Ok(deciding);
                    }
                }
                Ok(!deciding)
            }
            Filter::Not(inner) => Ok(!self.passes(inner, current)?),
            Filter::Exists(operand) => Ok(self.evaluate(operand, current)?.0 > 0),
            Filter::Compare(left, comparison, right) => {
                match (self.single(left, current)?, self.single(right, current)?) {
                    (Some(left), Some(right)) => self.compare(left, *comparison, right),
                    _ => Ok(false),
                }
            }
            Filter::Matches(operand, pattern) => match self.single(operand, current)? {
                Some(Value::String(text)) => self.matches(text, pattern, current),
                _ => Ok(false),
            },
        }
    }

    /// The number of the operand's values, and the last one.
    fn evaluate<'v>(
        &mut self,
        operand: &'v Operand,
        current: &'a Value,
    ) -> Result<(usize, Option<&'v Value>), Error>
    where
        'a: 'v,
    {
        let (segments, start) = match operand {
            Operand::Literal(value) => return Ok((1, Some(value))),
            Operand::Current(segments) => (segments, current),
            Operand::Root(segments) => (segments, self.root),
        };
        let mut count = 0;
        let mut last = None;
        self.follow(segments, start, &mut |value, _| {
            count += 1;
            last = Some(value);
            1
        })?;
        Ok((count, last))
    }

    /// A comparison with no value, or with several, is false.
    fn single<'v>(
        &mut self,
        operand: &'v Operand,
        current: &'a Value,
    ) -> Result<Option<&'v Value>, Error>
    where
        'a: 'v,
    {
        let (count, last) = self.evaluate(operand, current)?;
        Ok(last.filter(|_| count == 1))
    }

    fn compare(&mut self, left: &Value, how: Comparison, right: &Value) -> Result<bool, Error> {
        if left.type_name() == right.type_name() {
            for size in [left.size(), right.size()] {
                self.work.spend(size.values + size.string_bytes / BYTES_PER_STEP)?;
            }
        }
        let order = match (left, right) {
            (Value::Number(left), Value::Number(right)) => Some(left.compare(*right)),
            (Value::String(left), Value::String(right)) => Some(left.cmp(right)),
            _ => left.equals(right).then_some(Ordering::Equal),
        };
        Ok(match how {
            Comparison::Equal => order.is_some_and(Ordering::is_eq),
            Comparison::NotEqual => order.is_none_or(Ordering::is_ne),
            Comparison::Less => order.is_some_and(Ordering::is_lt),
            Comparison::LessOrEqual => order.is_some_and(Ordering::is_le),
            Comparison::Greater => order.is_some_and(Ordering::is_gt),
            Comparison::GreaterOrEqual => order.is_some_and(Ordering::is_ge),
        })
    }

    fn matches(&mut self, text: &str, pattern: &Pattern, at: &'a Value) -> Result<bool, Error> {
        let selected;
        let expression = match pattern {
            Pattern::Fixed(expression) => Some(expression),
            Pattern::Selected(operand) => {
                let Some(Value::String(pattern)) = self.single(operand, at)? else {
                    return Ok(false);
                };
                self.work.spend(STEPS_PER_COMPILATION + STEPS_PER_PATTERN_BYTE * pattern.len())?;
                selected = Expression::compile(pattern);
                selected.as_ref()
            }
        };
        let Some(Expression { regex, steps_per_byte }) = expression else { return Ok(false) };
        self.work.spend((text.len() + 1) * steps_per_byte)?;
        Ok(regex.is_match(text))
    }
}

fn from_start(index: i64, length: usize) -> i64 {
    if index < 0 { index + length as i64 } else { index }
}
