//! The functions of `REDUCE`. None estimates, and none depends on the order in which its rows come.

use super::pipeline::SortKey;
use super::sum::Sum;
use super::value::{Place, Rank, Row, Value};
use crate::arguments::{Arguments, invalid, keyword, parse_number};
use crate::error::shown;
use crate::{Error, Number};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_64;

/// As in Redis.
const SAMPLE_MAX: usize = 1_000;
/// The memory of an item of a map, besides its content.
const ITEM_BYTES: usize = 48;

#[derive(Debug)]
pub(super) struct Reducer {
    function: Function,
    /// `None` for `COUNT`.
    slot: Option<usize>,
}

#[derive(Debug)]
enum Function {
    Count,
    Sum,
    Average,
    Deviation,
    Min,
    Max,
    Quantile(f64),
    CountDistinct,
    List,
    First(Option<SortKey>),
    Sample(usize),
}

/// What a reducer knows of some rows.
#[derive(Clone, Debug, PartialEq, BorshSerialize, BorshDeserialize)]
pub(crate) enum State {
    Count(u64),
    Sums {
        count: u64,
        sum: Sum,
        squares: Sum,
    },
    Extreme(Option<Number>),
    /// How often it has seen each value.
    Counts(BTreeMap<Value, u64>),
    /// The values with the first places.
    Firsts(BTreeMap<Place, Value>),
}

impl Reducer {
    pub(super) fn parse(
        name: &[u8],
        words: &[Bytes],
        slot_of: &mut impl FnMut(&Bytes) -> Result<usize, Error>,
    ) -> Result<Reducer, Error> {
        let name = &*keyword(name);
        let mut arguments = Arguments::new(words);
        let property = arguments.next();
        let function = match name {
            "COUNT" if words.is_empty() => {
                return Ok(Reducer { function: Function::Count, slot: None });
            }
            "COUNT" => return Err(Error::new("REDUCE COUNT takes no arguments")),
            "SUM" => Function::Sum,
            "AVG" => Function::Average,
            "STDDEV" => Function::Deviation,
            "MIN" => Function::Min,
            "MAX" => Function::Max,
            "COUNT_DISTINCT" | "COUNT_DISTINCTISH" => Function::CountDistinct,
            "TOLIST" => Function::List,
            "QUANTILE" => {
                let word = arguments.value(name)?;
                let share = parse_number(word).filter(|share| (0.0..=1.0).contains(share));
                // Only the estimate of Redis needs the resolution that may follow.
                arguments.next();
                Function::Quantile(share.ok_or_else(|| invalid(name, word, "0 to 1"))?)
            }
            "FIRST_VALUE" if arguments.skip("BY") => {
                let slot = slot_of(arguments.value("BY")?)?;
                Function::First(Some(SortKey { slot, is_descending: arguments.is_descending() }))
            }
            "FIRST_VALUE" => Function::First(None),
            "RANDOM_SAMPLE" => match arguments.count(name)? {
                size @ ..=SAMPLE_MAX => Function::Sample(size),
                _ => return Err(Error::over_limit(name, SAMPLE_MAX, "values")),
            },
            _ => return Err(Error::unsupported(format!("the reducer {name}"))),
        };
        if let Some(word) = arguments.next() {
            return Err(Error::new(format!("Unknown argument `{}` of {name}", shown(word))));
        }
        let property = property.ok_or_else(|| Error::new(format!("{name} lacks an argument")))?;
        Ok(Reducer { function, slot: Some(slot_of(property)?) })
    }

    pub(super) fn is_count(&self) -> bool {
        matches!(self.function, Function::Count)
    }

    pub(super) fn needs_places(&self) -> bool {
        matches!(self.function, Function::First(_) | Function::Sample(_))
    }

    /// What [`Reducer::state_of`] reads.
    pub(super) fn input_bytes(&self, row: &Row) -> usize {
        let value = self.slot.and_then(|slot| row.get(slot));
        value.map_or(0, Value::bytes) + if self.needs_places() { row.place.bytes() } else { 0 }
    }

    /// That of this row alone. Only `COUNT` takes several copies of it.
    pub(super) fn state_of(&self, row: &Row, copies: u64) -> State {
        let value = self.slot.and_then(|slot| row.get(slot)).filter(|own| **own != Value::Null);
        let number = || value?.to_number();
        let count_once = |value: &Value| (value.clone(), 1);
        match &self.function {
            Function::Count => State::Count(copies),
            Function::Sum | Function::Average | Function::Deviation => {
                let (mut sum, mut squares) = (Sum::default(), Sum::default());
                let float = value.and_then(Value::to_float);
                match (number(), float) {
                    (_, Some(float)) if matches!(self.function, Function::Deviation) => {
                        sum.add(float);
                        squares.add_product(float, float);
                    }
                    (Some(number), _) => sum.add_number(number),
                    (None, float) => sum.add(float.unwrap_or(0.0)),
                }
                State::Sums { count: float.is_some().into(), sum, squares }
            }
            Function::Min | Function::Max => State::Extreme(number()),
            Function::Quantile(_) => {
                let numbers = value.into_iter().flat_map(Value::items).filter_map(Value::to_number);
                let mut counts = BTreeMap::new();
                numbers.for_each(|number| *counts.entry(Value::Number(number)).or_default() += 1);
                State::Counts(counts)
            }
            Function::CountDistinct => State::Counts(value.into_iter().map(count_once).collect()),
            Function::List => {
                State::Counts(value.into_iter().flat_map(Value::items).map(count_once).collect())
            }
            Function::First(key) => {
                let place = row.place.behind(key.iter().map(|key| key.rank_of(row)));
                State::Firsts([(place, value.cloned().unwrap_or(Value::Null))].into())
            }
            Function::Sample(_) => {
                let hash = xxh3_64(&borsh::to_vec(&row.place).expect("a place is below 4 GiB"));
                let place = row.place.behind([Rank::ascending(Value::of_float(hash as f64))]);
                State::Firsts(value.map(|value| (place, value.clone())).into_iter().collect())
            }
        }
    }

    /// Returns by how many bytes the state has grown. `None` if the states are of other reducers.
    pub(super) fn merge(&self, state: &mut State, other: State) -> Option<isize> {
        let mut growth = 0;
        match (state, other) {
            (State::Count(count), State::Count(other)) => *count += other,
            (
                State::Sums { count, sum, squares },
                State::Sums { count: other_count, sum: other_sum, squares: other_squares },
            ) => {
                growth -= (sum.bytes() + squares.bytes()).cast_signed();
                *count += other_count;
                sum.merge(&other_sum);
                squares.merge(&other_squares);
                growth += (sum.bytes() + squares.bytes()).cast_signed();
            }
            (State::Extreme(own), State::Extreme(other)) => {
                let both = own.iter().copied().chain(other);
                *own = if matches!(self.function, Function::Min) { both.min() } else { both.max() };
            }
            (State::Counts(counts), State::Counts(others)) => {
                for (value, other) in others {
                    let bytes = ITEM_BYTES + value.bytes();
                    let count = counts.entry(value).or_default();
                    growth += if *count == 0 { bytes.cast_signed() } else { 0 };
                    *count += other;
                }
            }
            (State::Firsts(firsts), State::Firsts(others)) => {
                let size = if let Function::Sample(size) = self.function { size } else { 1 };
                growth += others.iter().map(bytes_of_first).sum::<usize>().cast_signed();
                firsts.extend(others);
                while firsts.len() > size {
                    let (place, value) = firsts.pop_last()?;
                    growth -= bytes_of_first((&place, &value)).cast_signed();
                }
            }
            _ => return None,
        }
        Some(growth)
    }

    /// Without any value, the results are those of Redis.
    pub(super) fn finish(&self, state: State) -> Value {
        match (&self.function, state) {
            (_, State::Count(count)) => Value::of_float(count as f64),
            (Function::Deviation, State::Sums { count, sum, squares }) => {
                Value::of_float(deviation(count as f64, &sum, squares))
            }
            (_, State::Sums { count: 0, .. }) => Value::NotANumber,
            (Function::Average, State::Sums { count, sum, .. }) => {
                Value::of_float(sum.to_f64() / count as f64)
            }
            (_, State::Sums { sum, .. }) => sum.to_value(),
            (_, State::Extreme(Some(number))) => Value::Number(number),
            (Function::Min, State::Extreme(None)) => Value::of_float(f64::INFINITY),
            (_, State::Extreme(None)) => Value::of_float(f64::NEG_INFINITY),
            (Function::Quantile(share), State::Counts(counts)) => {
                let mut rest = (share * counts.values().sum::<u64>() as f64).ceil() as u64;
                let is_reached = |(_, count): &(Value, u64)| {
                    rest = rest.saturating_sub(*count);
                    rest == 0
                };
                counts.into_iter().find(is_reached).map_or(Value::NotANumber, |(value, _)| value)
            }
            (Function::List, State::Counts(counts)) => Value::List(counts.into_keys().collect()),
            (_, State::Counts(counts)) => Value::of_float(counts.len() as f64),
            (Function::Sample(size), State::Firsts(firsts)) => {
                Value::List(firsts.values().take(*size).flat_map(Value::items).cloned().collect())
            }
            (_, State::Firsts(firsts)) => firsts.into_values().next().unwrap_or(Value::Null),
        }
    }
}

impl State {
    pub(super) fn bytes(&self) -> usize {
        size_of::<State>()
            + match self {
                State::Count(_) | State::Extreme(_) => 0,
                State::Sums { sum, squares, .. } => sum.bytes() + squares.bytes(),
                // A map begins with room for eleven items.
                State::Counts(counts) => {
                    11 * ITEM_BYTES
                        + counts.keys().map(|one| ITEM_BYTES + one.bytes()).sum::<usize>()
                }
                State::Firsts(firsts) => {
                    11 * ITEM_BYTES + firsts.iter().map(bytes_of_first).sum::<usize>()
                }
            }
    }
}

fn bytes_of_first((place, value): (&Place, &Value)) -> usize {
    ITEM_BYTES + place.bytes() + value.bytes()
}

/// That of a sample. The squares are moved to the mean without rounding, because times and ids
/// differ only in their last digits.
fn deviation(count: f64, sum: &Sum, mut squares: Sum) -> f64 {
    if count < 2.0 {
        return 0.0;
    }
    let mean = sum.to_f64() / count;
    let mut offsets = sum.clone();
    offsets.add_product(-count, mean);
    let offset = offsets.to_f64();
    // The sum of (x - mean)² is squares - count * mean² - 2 * mean * offset.
    let square = mean * mean;
    squares.add_product(-count, square);
    squares.add_product(-count, mean.mul_add(mean, -square));
    squares.add_product(-2.0 * mean, offset);
    let variance = (squares.to_f64() - offset * offset / count) / (count - 1.0);
    if variance < 0.0 { 0.0 } else { variance.sqrt() }
}
