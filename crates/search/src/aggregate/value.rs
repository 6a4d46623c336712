//! The values in the rows of a pipeline, and the order of those rows.

use crate::Number;
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use std::cmp::Ordering;
use std::io;

/// The memory of a value in a row, besides its content.
const VALUE_BYTES: usize = 48;
const ROW_BYTES: usize = 64;
const LIST_TAG: u8 = 4;

/// This order sorts rows and groups. Expressions convert their operands first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub enum Value {
    Null,
    NotANumber,
    Number(Number),
    String(Bytes),
    /// No item is a list.
    List(#[borsh(deserialize_with = "read_flat_list")] Vec<Value>),
}

/// Where a row is in the order of its pipeline. No two rows have the same place.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize,
)]
pub(crate) struct Place(pub(crate) Vec<Rank>);

/// One value of a place. In both directions, a missing one comes last.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct Rank {
    pub(crate) value: Value,
    pub(crate) is_descending: bool,
}

#[derive(Clone, Debug, Default, PartialEq, BorshSerialize, BorshDeserialize)]
pub(crate) struct Row {
    /// By their slots.
    values: Vec<Option<Value>>,
    pub(crate) place: Place,
}

impl Value {
    pub(crate) fn of_float(float: f64) -> Value {
        if float.is_nan() { Value::NotANumber } else { Value::Number(Number::of_float(float)) }
    }

    pub(crate) fn of_bool(is_true: bool) -> Value {
        Value::of_float(is_true.into())
    }

    pub(crate) fn to_number(&self) -> Option<Number> {
        match self {
            Value::Number(number) => Some(*number),
            Value::String(string) => Number::parse(string),
            Value::Null | Value::NotANumber | Value::List(_) => None,
        }
    }

    pub(crate) fn to_float(&self) -> Option<f64> {
        match self {
            Value::NotANumber => Some(f64::NAN),
            _ => self.to_number().map(Number::to_f64),
        }
    }

    pub(crate) fn is_true(&self) -> bool {
        match self {
            Value::Null => false,
            Value::NotANumber => true,
            Value::Number(number) => number.to_f64() != 0.0,
            Value::String(string) => !string.is_empty(),
            Value::List(items) => !items.is_empty(),
        }
    }

    /// As a reply has it. `None` for a null and for a list.
    pub fn to_text(&self) -> Option<Bytes> {
        match self {
            Value::Null | Value::List(_) => None,
            Value::NotANumber => Some("nan".into()),
            Value::Number(number) => Some(show(*number).into()),
            Value::String(string) => Some(string.clone()),
        }
    }

    /// Those of a list, or else itself.
    pub(crate) fn items(&self) -> &[Value] {
        if let Value::List(items) = self { items } else { std::slice::from_ref(self) }
    }

    pub(crate) fn bytes(&self) -> usize {
        VALUE_BYTES
            + match self {
                Value::String(string) => string.len(),
                Value::List(items) => items.iter().map(Value::bytes).sum(),
                Value::Null | Value::NotANumber | Value::Number(_) => 0,
            }
    }
}

/// As in Redis: an integer with all its digits, and any other number like `%.12g`.
fn show(number: Number) -> String {
    let float = number.to_f64();
    if let Some(integer) = number.to_large_integer() {
        return integer.to_string();
    }
    if float.fract() == 0.0 && float.abs() < 2f64.powi(64) {
        return (float as i128).to_string();
    }
    let scientific = format!("{float:.11e}");
    let Some((digits, exponent)) = scientific.split_once('e') else { return scientific };
    match exponent.parse::<i32>().expect("it was just printed") {
        -4..12 => scientific.parse::<f64>().expect("it was just printed").to_string(),
        exponent => format!("{}e{exponent:+03}", digits.trim_end_matches('0').trim_suffix('.')),
    }
}

/// Bounds the recursion of the decoder.
fn read_flat_list(reader: &mut impl io::Read) -> io::Result<Vec<Value>> {
    let count = u32::deserialize_reader(reader)?;
    let read_item = |_| match u8::deserialize_reader(reader)? {
        LIST_TAG => Err(io::Error::other("a list is within a list")),
        tag => borsh::de::EnumExt::deserialize_variant(reader, tag),
    };
    (0..count).map(read_item).collect()
}

impl Rank {
    pub(crate) fn ascending(value: Value) -> Rank {
        Rank { value, is_descending: false }
    }
}

impl Ord for Rank {
    fn cmp(&self, other: &Rank) -> Ordering {
        let is_missing = |rank: &Rank| rank.value == Value::Null;
        let by_value = self.value.cmp(&other.value);
        (self.is_descending.cmp(&other.is_descending))
            .then(is_missing(self).cmp(&is_missing(other)))
            .then(if self.is_descending { by_value.reverse() } else { by_value })
    }
}

impl PartialOrd for Rank {
    fn partial_cmp(&self, other: &Rank) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Place {
    pub(crate) fn of_key(name: Bytes) -> Place {
        Place(vec![Rank::ascending(Value::String(name))])
    }

    /// These ranks decide, and the place breaks their ties.
    pub(crate) fn behind(&self, ranks: impl IntoIterator<Item = Rank>) -> Place {
        Place(ranks.into_iter().chain(self.0.iter().cloned()).collect())
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0.iter().map(|rank| rank.value.bytes()).sum()
    }
}

impl Row {
    pub(crate) fn new(values: Vec<Option<Value>>, place: Place) -> Row {
        Row { values, place }
    }

    pub(crate) fn get(&self, slot: usize) -> Option<&Value> {
        self.values.get(slot)?.as_ref()
    }

    pub(crate) fn set(&mut self, slot: usize, value: Option<Value>) {
        if slot >= self.values.len() {
            self.values.resize(slot + 1, None);
        }
        self.values[slot] = value;
    }

    pub(crate) fn bytes(&self) -> usize {
        let bytes_of = |value: &Option<Value>| value.as_ref().map_or(VALUE_BYTES, Value::bytes);
        ROW_BYTES + self.values.iter().map(bytes_of).sum::<usize>() + self.place.bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_shown_as_in_redis() {
        for (float, text) in [
            (3.0, "3"),
            (-0.0, "0"),
            (0.1 + 0.2, "0.3"),
            (13f64.sqrt(), "3.60555127546"),
            (6.373_878_785_249_7e18, "6373878785249699840"),
            (1e-5, "1e-05"),
            (1.5e300, "1.5e+300"),
            (1_234_567_890_123.5, "1.23456789012e+12"),
            (f64::NEG_INFINITY, "-inf"),
            (f64::NAN, "nan"),
        ] {
            assert_eq!(Value::of_float(float).to_text().unwrap(), text);
        }
    }

    #[test]
    fn list_within_a_list_is_not_decoded() {
        let list = Value::List(vec![Value::Null, Value::of_float(1.0)]);
        let decode = |value: &Value| borsh::from_slice::<Value>(&borsh::to_vec(value).unwrap());
        assert_eq!(decode(&list).unwrap(), list);
        assert!(decode(&Value::List(vec![list])).is_err());
    }
}
