//! The arguments and the reply of `HSCAN`, `SSCAN` and `ZSCAN`.

use crate::arguments::{integer, is, shown, syntax_error};
use crate::collections::Batch;
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_api::redis::{Pattern, Value};

pub(crate) struct Scan {
    pub(crate) cursor: u64,
    pub(crate) count: u64,
    pattern: Option<Pattern>,
    pattern_bytes: usize,
    /// Whether it accepts `NOVALUES`.
    pub(crate) is_of_hash: bool,
    omits_values: bool,
}

impl Scan {
    pub(crate) fn at(cursor: &[u8]) -> Result<Scan, Value> {
        let cursor = shown(cursor).parse().map_err(|_| Value::error("invalid cursor"))?;
        Ok(Scan {
            cursor,
            count: 10,
            pattern: None,
            pattern_bytes: 0,
            is_of_hash: false,
            omits_values: false,
        })
    }

    /// As in Redis, they are checked only if the key exists.
    pub(crate) fn parse_options(&mut self, mut words: &[Bytes]) -> Result<(), Value> {
        while let Some(option) = words.split_off_first() {
            if is(option, "novalues") {
                if !self.is_of_hash {
                    return Err(Value::error("NOVALUES option can only be used in HSCAN"));
                }
                self.omits_values = true;
                continue;
            }
            match words.split_off_first() {
                Some(pattern) if is(option, "match") => {
                    self.pattern = Some(Pattern::parse(pattern)?);
                    self.pattern_bytes = pattern.len();
                }
                Some(count) if is(option, "count") => match integer(count)? {
                    count @ 1.. => self.count = count as u64,
                    _ => return Err(syntax_error()),
                },
                _ => return Err(syntax_error()),
            }
        }
        Ok(())
    }

    /// `parts` returns the member of an item, and what follows it in the reply.
    pub(crate) fn reply<T>(
        &self,
        cx: &mut Context,
        batch: Batch<T>,
        parts: impl Fn(T) -> (Bytes, Option<Value>),
    ) -> Result<Value, Stop> {
        let mut values = Vec::new();
        for (member, value) in batch.items.into_iter().map(parts) {
            cx.charge(member.len() * self.pattern_bytes / 16)?;
            if self.pattern.as_ref().is_none_or(|pattern| pattern.matches(&member)) {
                values.push(Value::Bulk(member));
                if !self.omits_values {
                    values.extend(value);
                }
            }
        }
        Ok(Value::Array(vec![Value::bulk(batch.cursor), Value::Array(values)]))
    }
}
