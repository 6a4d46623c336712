//! `INCREX`: an increment within bounds, which can also change the time to live.

use crate::arguments::{Arguments, is, syntax_error};
use crate::events::EventRule;
use crate::families::expiry::Unit;
use crate::plan::refusal_reply;
use crate::{Context, Event, Lifetime, Stop};
use bytes::Bytes;
use flotilla_api::redis::{Protocol, Value};
use flotilla_types::float::LongDouble;
use flotilla_types::{Ttl, ValueType, WriteRefusal, parse_integer};
use std::fmt::Display;

/// The work of reading and printing the numbers in software.
const FLOAT_UNITS: usize = 1_000;

/// The type of the value, the increment and the bounds.
trait Number: Copy + PartialOrd + Display {
    /// Completes "LBOUND is not".
    const DESCRIPTION: &str;
    const REFUSAL: WriteRefusal;
    const EVENT: &str;
    /// The error if the distance to a bound is not a number of this type.
    const TOO_FAR: &str;

    fn parse(text: &[u8]) -> Option<Self>;
    fn limits() -> [Self; 2];
    fn is_finite(self) -> bool;
    fn checked_add(self, other: Self) -> Option<Self>;
    fn checked_sub(self, other: Self) -> Option<Self>;
    fn reply(self, protocol: Protocol) -> Value;
}

impl Number for i64 {
    const DESCRIPTION: &str = "an integer or out of range";
    const REFUSAL: WriteRefusal = WriteRefusal::NotAnInteger;
    const EVENT: &str = "incrby";
    const TOO_FAR: &str = "applied increment would overflow";

    fn parse(text: &[u8]) -> Option<i64> {
        parse_integer(text)
    }

    fn limits() -> [i64; 2] {
        [i64::MIN, i64::MAX]
    }

    fn is_finite(self) -> bool {
        true
    }

    fn checked_add(self, other: i64) -> Option<i64> {
        i64::checked_add(self, other)
    }

    fn checked_sub(self, other: i64) -> Option<i64> {
        i64::checked_sub(self, other)
    }

    fn reply(self, _: Protocol) -> Value {
        Value::Integer(self)
    }
}

impl Number for LongDouble {
    const DESCRIPTION: &str = "a valid float";
    const REFUSAL: WriteRefusal = WriteRefusal::NotAFloat;
    const EVENT: &str = "incrbyfloat";
    const TOO_FAR: &str = "applied increment would be Infinity";

    fn parse(text: &[u8]) -> Option<LongDouble> {
        LongDouble::parse(text)
    }

    fn limits() -> [LongDouble; 2] {
        [-LongDouble::largest(), LongDouble::largest()]
    }

    fn is_finite(self) -> bool {
        LongDouble::is_finite(self)
    }

    fn checked_add(self, other: LongDouble) -> Option<LongDouble> {
        LongDouble::checked_add(self, other)
    }

    fn checked_sub(self, other: LongDouble) -> Option<LongDouble> {
        LongDouble::checked_add(self, -other)
    }

    fn reply(self, protocol: Protocol) -> Value {
        let text = self.to_string();
        match protocol {
            Protocol::Resp2 => Value::bulk(text),
            Protocol::Resp3 => Value::Double(text.parse().expect("it is a decimal number")),
        }
    }
}

#[derive(Default)]
struct Options<'a> {
    amount: Option<&'a [u8]>,
    is_float: bool,
    lower_bound: Option<&'a [u8]>,
    upper_bound: Option<&'a [u8]>,
    saturates: bool,
    ttl: Option<(Unit, &'a [u8])>,
    persists: bool,
    /// `ENX`
    keeps_deadline: bool,
}

impl<'a> Options<'a> {
    /// No option may be repeated.
    fn parse(words: &'a [Bytes]) -> Result<Options<'a>, Value> {
        let mut options = Options::default();
        let mut words = words.iter();
        while let Some(word) = words.next() {
            let mut operand = || words.next().map(|word| &word[..]).ok_or_else(syntax_error);
            let has_lifetime = options.ttl.is_some() || options.persists;
            match Unit::of_option(word) {
                Some(unit) if !has_lifetime => options.ttl = Some((unit, operand()?)),
                _ if is(word, "persist") && !has_lifetime && !options.keeps_deadline => {
                    options.persists = true;
                }
                _ if is(word, "enx") && !options.persists && !options.keeps_deadline => {
                    options.keeps_deadline = true;
                }
                _ if is(word, "saturate") && !options.saturates => options.saturates = true,
                _ if is(word, "lbound") && options.lower_bound.is_none() => {
                    options.lower_bound = Some(operand()?);
                }
                _ if is(word, "ubound") && options.upper_bound.is_none() => {
                    options.upper_bound = Some(operand()?);
                }
                // An invalid amount is reported before the mistakes in later options.
                _ if is(word, "byint") && options.amount.is_none() => {
                    options.amount = Some(operand()?);
                    options.amount::<i64>()?;
                }
                _ if is(word, "byfloat") && options.amount.is_none() => {
                    options.amount = Some(operand()?);
                    options.is_float = true;
                    options.amount::<LongDouble>()?;
                }
                _ => return Err(syntax_error()),
            }
        }
        Ok(options)
    }

    fn amount<N: Number>(&self) -> Result<N, Value> {
        let amount: N = argument("Increment", self.amount.unwrap_or(b"1"))?;
        if !amount.is_finite() {
            return Err(Value::error("BYFLOAT increment cannot be Infinity"));
        }
        Ok(amount)
    }

    fn bounds<N: Number>(&self) -> Result<[N; 2], Value> {
        let [lowest, highest] = N::limits();
        let lower = self.lower_bound.map_or(Ok(lowest), |word| argument("LBOUND", word))?;
        let upper = self.upper_bound.map_or(Ok(highest), |word| argument("UBOUND", word))?;
        if lower > upper {
            return Err(Value::error("LBOUND can't be greater than UBOUND"));
        }
        Ok([lower, upper])
    }

    fn ttl(&self, arguments: &Arguments) -> Result<Option<Ttl>, Value> {
        if self.keeps_deadline && self.ttl.is_none() {
            return Err(Value::error("ENX flag requires an expiration"));
        }
        self.ttl.map(|(unit, word)| arguments.ttl(word, unit, 1)).transpose()
    }
}

fn argument<N: Number>(name: &str, word: &[u8]) -> Result<N, Value> {
    N::parse(word).ok_or_else(|| Value::error(format_args!("{name} is not {}", N::DESCRIPTION)))
}

pub(super) fn increx(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let options = Options::parse(&arguments.words[1..])?;
    if options.is_float {
        cx.charge(FLOAT_UNITS)?;
        increment::<LongDouble>(cx, arguments, &options)
    } else {
        increment::<i64>(cx, arguments, &options)
    }
}

fn increment<N: Number>(
    cx: &mut Context,
    arguments: &Arguments,
    options: &Options,
) -> Result<Value, Stop> {
    let amount: N = options.amount()?;
    let [lower, upper] = options.bounds()?;
    let ttl = options.ttl(arguments)?;
    let key = arguments.key()?;
    let row = cx.get_typed(&key, ValueType::String)?;
    let zero = N::parse(b"0").expect("zero is a number");
    let old = row.as_ref().map_or(Some(zero), |row| N::parse(&row.value));
    let old = old.ok_or_else(|| refusal_reply(N::REFUSAL))?;
    if !old.is_finite() {
        return Err(Stop::error("value cannot be Infinity"));
    }
    let protocol = cx.protocol();
    let reply =
        |value: N, added: N| Value::Array(vec![value.reply(protocol), added.reply(protocol)]);
    let new = match old.checked_add(amount) {
        Some(sum) if lower <= sum && sum <= upper => sum,
        _ if !options.saturates => return Ok(reply(old, zero)),
        Some(sum) if sum < lower => lower,
        None if amount < zero => lower,
        _ => upper,
    };
    let added = new.checked_sub(old).ok_or_else(|| Stop::error(N::TOO_FAR))?;

    let value = Bytes::from(new.to_string());
    let has_deadline = row.is_some_and(|row| row.ttl.is_some());
    cx.set_event(EventRule::Edits(N::EVENT));
    match ttl {
        Some(ttl) if !(options.keeps_deadline && has_deadline) => {
            cx.put_expiring(&key, value, ttl, N::EVENT)?;
        }
        _ if options.persists && has_deadline => {
            cx.store_string(&key, value, Lifetime::Clear)?;
            cx.notify(&key, Event::PERSIST)?;
        }
        _ => cx.store_string(&key, value, Lifetime::Keep)?,
    }
    Ok(reply(new, added))
}
