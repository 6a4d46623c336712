//! Follows a path through the text of a document, and pays for each step.

use super::{Comparison, Expression, Filter, Operand, Pattern, Segment, Selector, Work};
use crate::text::{Child, Children, Ends, value_end};
use crate::{DEPTH_MAX, Error, Value};
use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::Range;
use std::rc::Rc;

const STEPS_PER_COMPILATION: usize = 1_000;
const STEPS_PER_PATTERN_BYTE: usize = 10;
/// One step compares this many bytes.
const BYTES_PER_STEP: usize = 64;
/// A `$` in a filter begins again at the root, so the depth of the document does not bound this.
const LEVELS_MAX: usize = 2 * DEPTH_MAX;

/// Takes a match, and pays for it.
type Found<'f> = dyn FnMut(Child, &mut Work) -> Result<(), Error> + 'f;

pub(super) struct Walk<'a, 'w> {
    text: &'a [u8],
    ends: &'w mut Ends,
    work: &'w mut Work,
    /// The levels that it has entered.
    depth: usize,
    /// The values of the operands that begin with `$`. They are the same for each element.
    from_root: Vec<(&'a Operand, Rc<[Item<'a>]>)>,
}

/// A value of an operand.
#[derive(Clone, Copy)]
enum Item<'a> {
    Literal(&'a Value),
    /// Where it begins in the text.
    At(u32),
}

/// The children of a value, as far as the selectors have needed them.
struct Known<'a> {
    children: Vec<Child>,
    /// `None` after the last one.
    rest: Option<Children<'a>>,
}

impl Known<'_> {
    fn get(&mut self, position: usize, walk: &mut Walk) -> Result<Option<Child>, Error> {
        while self.children.len() <= position
            && let Some(rest) = &mut self.rest
        {
            let (next, passed_bytes) = rest.next_with(walk.ends);
            walk.work.spend_on_text(passed_bytes)?;
            match next {
                Some(child) => self.children.push(child),
                None => self.rest = None,
            }
        }
        Ok(self.children.get(position).copied())
    }

    /// A negative index counts from the end.
    fn position_of(&mut self, index: i64, walk: &mut Walk) -> Result<i64, Error> {
        if index >= 0 {
            return Ok(index);
        }
        self.get(usize::MAX, walk)?;
        Ok(index + self.children.len() as i64)
    }
}

impl<'a, 'w> Walk<'a, 'w> {
    pub(super) fn new(text: &'a [u8], ends: &'w mut Ends, work: &'w mut Work) -> Self {
        Walk { text, ends, work, depth: 0, from_root: Vec::new() }
    }

    /// Each recursion enters a child, so the depth bounds the stack.
    pub(super) fn follow(
        &mut self,
        segments: &'a [Segment],
        value: Child,
        found: &mut Found,
    ) -> Result<(), Error> {
        if self.depth > LEVELS_MAX {
            return Err(Error::PathTooLarge { limit: LEVELS_MAX, unit: "levels with its filters" });
        }
        let Some((segment, rest)) = segments.split_first() else { return found(value, self.work) };
        self.work.spend(segment.selectors.len())?;
        let Some(&bracket @ (b'[' | b'{')) = self.text.get(value.value as usize) else {
            return Ok(());
        };
        let children = Children::of(self.text, value.value as usize);
        let mut known = Known { children: Vec::new(), rest: Some(children) };
        for selector in &segment.selectors {
            let (positions, step) = self.candidates(selector, bracket, &mut known)?;
            for position in positions.step_by(step) {
                let Some(child) = known.get(position, self)? else { break };
                if let Selector::Filter(filter) = selector
                    && !self.passes(filter, child)?
                {
                    continue;
                }
                self.depth += 1;
                self.follow(rest, child, found)?;
                self.depth -= 1;
            }
        }
        if segment.is_recursive {
            known.get(usize::MAX, self)?;
            self.depth += 1;
            for child in known.children {
                self.follow(segments, child, found)?;
            }
            self.depth -= 1;
        }
        Ok(())
    }

    /// The positions that a selector names, and the distance between them. Some may not exist.
    fn candidates(
        &mut self,
        selector: &Selector,
        bracket: u8,
        known: &mut Known,
    ) -> Result<(Range<usize>, usize), Error> {
        let positions = match (selector, bracket) {
            (Selector::Name(name), b'{') => {
                let mut position = 0;
                // Finding a member has paid for its first comparison.
                let compared = known.children.len();
                while let Some(member) = known.get(position, self)? {
                    if position < compared {
                        self.work.spend_on_text((member.value - member.start) as usize)?;
                    }
                    if member.may_have_name_of(name.len())
                        && member.name(self.text) == name.as_bytes()
                    {
                        break;
                    }
                    position += 1;
                }
                position..position + 1
            }
            (&Selector::Index(index), b'[') => {
                let position = usize::try_from(known.position_of(index, self)?);
                position.map_or(0..0, |position| position..position + 1)
            }
            (&Selector::Slice { start, end, step }, b'[') => {
                let start = known.position_of(start.unwrap_or(0), self)?;
                let end = known.position_of(end.unwrap_or(i64::MAX), self)?;
                return Ok((start.max(0) as usize..end.max(0) as usize, step));
            }
            (Selector::All | Selector::Filter(_), _) => 0..usize::MAX,
            _ => 0..0,
        };
        Ok((positions, 1))
    }

    fn passes(&mut self, filter: &'a Filter, current: Child) -> Result<bool, Error> {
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
            Filter::Exists(operand) => Ok(!self.evaluate(operand, current)?.is_empty()),
            Filter::Compare(left, comparison, right) => {
                let lefts = self.evaluate(left, current)?;
                let rights = self.evaluate(right, current)?;
                // `!=` is the negation of `==`, so it holds for a missing value.
                let (is_sought, is_negated): (fn(Ordering) -> bool, _) = match comparison {
                    Comparison::Equal => (Ordering::is_eq, false),
                    Comparison::NotEqual => (Ordering::is_eq, true),
                    Comparison::Less => (Ordering::is_lt, false),
                    Comparison::LessOrEqual => (Ordering::is_le, false),
                    Comparison::Greater => (Ordering::is_gt, false),
                    Comparison::GreaterOrEqual => (Ordering::is_ge, false),
                };
                Ok(self.has_pair(&lefts, &rights, is_sought)? != is_negated)
            }
            Filter::Matches(operand, pattern) => {
                let values = self.evaluate(operand, current)?;
                self.matches(&values, pattern, current)
            }
        }
    }

    /// Each value takes two steps, which pay for its place in the list.
    fn evaluate(&mut self, operand: &'a Operand, current: Child) -> Result<Rc<[Item<'a>]>, Error> {
        let (segments, start) = match operand {
            Operand::Literal(value) => return Ok([Item::Literal(value)].into()),
            Operand::Current(segments) => (segments, current),
            Operand::Root(segments) => (segments, Child { start: 0, value: 0 }),
        };
        if let Some((_, items)) = self.from_root.iter().find(|(own, _)| std::ptr::eq(*own, operand))
        {
            return Ok(Rc::clone(items));
        }
        let mut items = Vec::new();
        self.follow(segments, start, &mut |found, work| {
            items.push(Item::At(found.value));
            work.spend(2)
        })?;
        let items = Rc::from(items);
        if matches!(operand, Operand::Root(_)) {
            self.work.spend(self.from_root.len())?;
            self.from_root.push((operand, Rc::clone(&items)));
        }
        Ok(items)
    }

    /// Whether any left value has the sought order with any right one.
    fn has_pair(
        &mut self,
        lefts: &[Item<'a>],
        rights: &[Item<'a>],
        is_sought: fn(Ordering) -> bool,
    ) -> Result<bool, Error> {
        self.work.spend(lefts.len().saturating_mul(rights.len()).saturating_sub(1))?;
        for left in lefts {
            for right in rights {
                if self.compare(*left, *right)?.is_some_and(is_sought) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Only numbers and strings have an order. Other values are equal, or have none.
    fn compare(&mut self, left: Item<'a>, right: Item<'a>) -> Result<Option<Ordering>, Error> {
        if self.opening_of(left) != self.opening_of(right) {
            return Ok(None);
        }
        Ok(match (&*self.value_of(left)?, &*self.value_of(right)?) {
            (Value::Number(left), Value::Number(right)) => Some(left.compare(*right)),
            (Value::String(left), Value::String(right)) => Some(left.cmp(right)),
            (left, right) => left.equals(right).then_some(Ordering::Equal),
        })
    }

    /// The first byte of a value that can be long.
    fn opening_of(&self, item: Item) -> Option<u8> {
        match item {
            Item::Literal(Value::String(_)) => Some(b'"'),
            Item::Literal(Value::Array(_)) => Some(b'['),
            Item::Literal(Value::Object(_)) => Some(b'{'),
            Item::Literal(_) => None,
            Item::At(at) => {
                self.text.get(at as usize).copied().filter(|byte| b"\"[{".contains(byte))
            }
        }
    }

    fn value_of(&mut self, item: Item<'a>) -> Result<Cow<'a, Value>, Error> {
        let value = match item {
            Item::Literal(value) => Cow::Borrowed(value),
            Item::At(at) => {
                let text = &self.text[at as usize..value_end(self.text, at as usize)];
                // A tree takes memory, for which the steps must suffice.
                let is_tree = matches!(text.first(), Some(b'[' | b'{'));
                if is_tree
                    && crate::memory_bytes_to_parse(text) / Work::STEP_BYTES
                        > self.work.steps_left()
                {
                    return Err(Error::TooMuchWork);
                }
                Cow::Owned(Value::parse(text)?)
            }
        };
        let size = value.size();
        self.work.spend(size.values + size.string_bytes / BYTES_PER_STEP)?;
        Ok(value)
    }

    fn matches(
        &mut self,
        values: &[Item<'a>],
        pattern: &'a Pattern,
        at: Child,
    ) -> Result<bool, Error> {
        self.work.spend(values.len())?;
        let operand = match pattern {
            Pattern::Fixed(expression) => return self.has_match(values, expression),
            _ if values.iter().all(|item| self.opening_of(*item) != Some(b'"')) => {
                return Ok(false);
            }
            Pattern::Selected(operand) => operand,
        };
        for item in self.evaluate(operand, at)?.iter() {
            let Some(pattern) = self.string_of(*item)? else { continue };
            self.work.spend(STEPS_PER_COMPILATION + STEPS_PER_PATTERN_BYTE * pattern.len())?;
            if let Some(expression) = Expression::compile(&pattern)
                && self.has_match(values, &expression)?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn has_match(&mut self, values: &[Item<'a>], expression: &Expression) -> Result<bool, Error> {
        for item in values {
            let Some(text) = self.string_of(*item)? else { continue };
            self.work.spend((text.len() + 1) * expression.steps_per_byte)?;
            if expression.regex.is_match(&text) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn string_of(&mut self, item: Item<'a>) -> Result<Option<String>, Error> {
        self.work.spend(1)?;
        if self.opening_of(item) != Some(b'"') {
            return Ok(None);
        }
        Ok(if let Value::String(text) = self.value_of(item)?.into_owned() {
            Some(text)
        } else {
            None
        })
    }
}
