//! A parsed value.

use std::cmp::Ordering;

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

/// What the memory of a value depends on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    pub values: usize,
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

    pub fn size(&self) -> Size {
        let mut size = Size { values: 1, ..Size::default() };
        let mut add = |child: &Value, name_bytes: usize| {
            let child = child.size();
            size.values += child.values;
            size.string_bytes += name_bytes + child.string_bytes;
        };
        match self {
            Value::String(text) => size.string_bytes = text.len(),
            Value::Array(elements) => elements.iter().for_each(|element| add(element, 0)),
            Value::Object(members) => {
                members.iter().for_each(|(name, value)| add(value, name.len()))
            }
            _ => {}
        }
        size
    }
}

impl Size {
    /// The most memory of a value besides its strings: a member with its name, the spare room of
    /// its object, and the smallest blocks of the allocator.
    const VALUE_BYTES: usize = 112;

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
