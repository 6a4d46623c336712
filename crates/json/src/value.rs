//! A parsed value.

use crate::{DEPTH_MAX, Error, VALUES_MAX};
use std::cmp::Ordering;
use std::collections::BTreeMap;

/// `==` also compares the order of members, and the kinds of numbers. [`Value::equals`] does not.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Value {
    #[default]
    Null,
    Bool(bool),
    Number(Number),
    String(String),
    Array(Vec<Value>),
    /// In the order of their insertion. The names are distinct.
    Object(Vec<(String, Value)>),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Number {
    Integer(i64),
    /// Above `i64::MAX`.
    Unsigned(u64),
    /// Finite.
    Float(f64),
}

/// What the limits of a document count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    pub values: usize,
    /// 0 for a scalar.
    pub depth: usize,
    /// Of all strings and names.
    pub string_bytes: usize,
}

impl Number {
    pub fn to_f64(self) -> f64 {
        match self {
            Number::Integer(number) => number as f64,
            Number::Unsigned(number) => number as f64,
            Number::Float(number) => number,
        }
    }

    /// `None` for a float, even if it is whole.
    pub fn to_i128(self) -> Option<i128> {
        match self {
            Number::Integer(number) => Some(number.into()),
            Number::Unsigned(number) => Some(number.into()),
            Number::Float(_) => None,
        }
    }

    /// `None` if it needs more than 64 bits.
    pub fn from_i128(number: i128) -> Option<Number> {
        let signed = i64::try_from(number).map(Number::Integer);
        signed.or_else(|_| u64::try_from(number).map(Number::Unsigned)).ok()
    }

    /// Two integers compare exactly, and all others as floats.
    pub fn compare(self, other: Number) -> Ordering {
        match (self.to_i128(), other.to_i128()) {
            (Some(left), Some(right)) => left.cmp(&right),
            _ => self.to_f64().partial_cmp(&other.to_f64()).expect("numbers are finite"),
        }
    }
}

impl Value {
    /// The reply to `JSON.TYPE`.
    pub fn type_name(&self) -> &'static str {
        match self {
            Value::Null => "null",
            Value::Bool(_) => "boolean",
            Value::Number(Number::Float(_)) => "number",
            Value::Number(_) => "integer",
            Value::String(_) => "string",
            Value::Array(_) => "array",
            Value::Object(_) => "object",
        }
    }

    /// The element or member at this position.
    pub fn child(&self, position: usize) -> Option<&Value> {
        match self {
            Value::Array(elements) => elements.get(position),
            Value::Object(members) => members.get(position).map(|(_, value)| value),
            _ => None,
        }
    }

    /// The elements of an array, or the values of an object.
    pub fn children(&self) -> impl Iterator<Item = &Value> {
        (0..).map_while(|position| self.child(position))
    }

    /// The value at a [`crate::Location`].
    pub fn at_mut(&mut self, location: &[u32]) -> Option<&mut Value> {
        location.iter().try_fold(self, |value, &position| match value {
            Value::Array(elements) => elements.get_mut(position as usize),
            Value::Object(members) => members.get_mut(position as usize).map(|(_, value)| value),
            _ => None,
        })
    }

    /// Whether both have the same meaning: `1` equals `1.0`, and members may have any order.
    pub fn equals(&self, other: &Value) -> bool {
        match (self, other) {
            (Value::Number(left), Value::Number(right)) => left.compare(*right).is_eq(),
            (Value::Array(left), Value::Array(right)) => {
                left.len() == right.len() && left.iter().zip(right).all(|(a, b)| a.equals(b))
            }
            (Value::Object(left), Value::Object(right)) if left.len() == right.len() => {
                let mut pairs = order_by_name(left).into_iter().zip(order_by_name(right));
                pairs.all(|(a, b)| left[a].0 == right[b].0 && left[a].1.equals(&right[b].1))
            }
            _ => self == other,
        }
    }

    /// Applies a merge patch (RFC 7396).
    pub fn merge(&mut self, patch: &Value) {
        let Value::Object(changes) = patch else { return self.clone_from(patch) };
        let mut members = match std::mem::take(self) {
            Value::Object(members) => members,
            _ => Vec::new(),
        };
        let mut unused: BTreeMap<&str, &Value> =
            changes.iter().map(|(name, change)| (name.as_str(), change)).collect();
        members.retain_mut(|(name, value)| match unused.remove(name.as_str()) {
            Some(Value::Null) => false,
            Some(change) => {
                value.merge(change);
                true
            }
            None => true,
        });
        for (name, change) in changes {
            if *change != Value::Null && unused.contains_key(name.as_str()) {
                let mut value = Value::Null;
                value.merge(change);
                members.push((name.clone(), value));
            }
        }
        *self = Value::Object(members);
    }

    pub fn size(&self) -> Size {
        let mut size = Size { values: 1, ..Size::default() };
        match self {
            Value::String(text) => size.string_bytes = text.len(),
            Value::Array(_) => size.depth = 1,
            Value::Object(members) => {
                size.depth = 1;
                size.string_bytes = members.iter().map(|(name, _)| name.len()).sum();
            }
            _ => {}
        }
        for child in self.children().map(Value::size) {
            size.values += child.values;
            size.depth = size.depth.max(child.depth + 1);
            size.string_bytes += child.string_bytes;
        }
        size
    }
}

impl Size {
    /// The most memory of a value besides its strings: a member with its name, the spare room of
    /// its object, and the smallest blocks of the allocator.
    const VALUE_BYTES: usize = 112;

    /// # Errors
    /// If a document of this size could not be parsed.
    pub fn check(self) -> Result<(), Error> {
        if self.depth > DEPTH_MAX {
            return Err(Error::TooDeep);
        }
        if self.values > VALUES_MAX {
            return Err(Error::TooManyValues);
        }
        Ok(())
    }

    /// The most memory of such a value.
    pub fn memory_bytes(self) -> usize {
        self.values * Size::VALUE_BYTES + self.string_bytes
    }
}

/// The positions of the members, sorted by name. Those of equal names keep their order.
pub(crate) fn order_by_name(members: &[(String, Value)]) -> Vec<usize> {
    let mut order: Vec<usize> = (0..members.len()).collect();
    order.sort_by_key(|&position| &members[position].0);
    order
}
