//! Random members. They are chosen by rank, so each has the same chance.

use super::signed_count;
use crate::arguments::{is, syntax_error};
use crate::tree::{ITEM_BYTES, ITEM_WORK, gather};
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_api::redis::Value;
use std::collections::BTreeMap;
use std::ops::Range;

/// The arguments of `HRANDFIELD` and `ZRANDMEMBER` after the key.
pub(crate) struct Sample {
    pub(crate) count: Option<i64>,
    pub(crate) wants_pairs: bool,
}

impl Sample {
    pub(crate) fn parse(words: &[Bytes], pairs_option: &str) -> Result<Sample, Value> {
        let count = words.first().map(|word| signed_count(word)).transpose()?;
        let wants_pairs = match words {
            [] | [_] => false,
            [_, option] if is(option, pairs_option) => true,
            _ => return Err(syntax_error()),
        };
        if wants_pairs && count.is_some_and(|count| count.abs() > i64::MAX / 2) {
            return Err(Value::error("value is out of range"));
        }
        Ok(Sample { count, wants_pairs })
    }
}

/// Chooses up to `count` distinct items of `length`. With a negative count, items may repeat.
pub(crate) fn choose<T>(
    cx: &mut Context,
    length: u64,
    count: i64,
    read: impl Fn(&mut Context, Range<u64>) -> Result<Vec<T>, Stop>,
) -> Result<Vec<T>, Stop> {
    if length == 0 || count >= length as i64 {
        return read(cx, 0..length);
    }
    cx.check_room((count.unsigned_abs() as usize).saturating_mul(ITEM_BYTES))?;
    let mut items = Vec::new();
    // The first steps of a Fisher-Yates shuffle, which stores only the ranks that have moved.
    let mut moved = BTreeMap::new();
    gather(0..count.unsigned_abs(), |step| {
        cx.charge(4 * ITEM_WORK)?;
        let rank = if count < 0 {
            cx.rng().below(length)
        } else {
            let place = cx.rng().between(step, length - 1);
            let displaced = moved.get(&step).copied().unwrap_or(step);
            moved.insert(place, displaced).unwrap_or(place)
        };
        items.extend(read(cx, rank..rank + 1)?);
        Ok(())
    })?;
    Ok(items)
}
