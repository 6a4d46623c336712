//! The functions of expressions, for numbers, strings, times and places. Times are seconds since
//! 1970, in UTC.

use super::expression::to_float;
use super::value::Value;
use crate::Error;
use crate::limits::{SPLIT_ITEMS_MAX, TIME_FORMAT_BYTES_MAX};
use crate::place::Place;
use bytes::Bytes;
use chrono::format::{Parsed, StrftimeItems, parse_and_remainder};
use chrono::{DateTime, Datelike, NaiveDate, NaiveTime, Utc};
use std::fmt::Write;
use std::ops::RangeInclusive;

const ISO_FORMAT: &str = "%FT%TZ";

#[derive(Debug)]
pub(super) struct Function {
    name: &'static str,
    arguments: RangeInclusive<usize>,
    body: Body,
}

#[derive(Debug)]
enum Body {
    /// As in Redis, anything but a number gives NaN.
    Math(fn(f64) -> f64),
    /// Anything but a time from 1970 on gives a null.
    Time(fn(DateTime<Utc>) -> Option<i64>),
    Other(fn(&[Value]) -> Result<Value, Error>),
}

const fn unary(name: &'static str, body: Body) -> Function {
    Function { name, arguments: 1..=1, body }
}

const fn other(
    name: &'static str,
    arguments: RangeInclusive<usize>,
    body: fn(&[Value]) -> Result<Value, Error>,
) -> Function {
    Function { name, arguments, body: Body::Other(body) }
}

static FUNCTIONS: [Function; 29] = [
    unary("abs", Body::Math(f64::abs)),
    unary("ceil", Body::Math(f64::ceil)),
    unary("floor", Body::Math(f64::floor)),
    unary("exp", Body::Math(f64::exp)),
    unary("log", Body::Math(f64::ln)),
    unary("log2", Body::Math(f64::log2)),
    unary("sqrt", Body::Math(f64::sqrt)),
    other("to_number", 1..=1, |all| match all[0].to_number() {
        Some(number) => Ok(Value::Number(number)),
        None => to_float(&all[0]).map(Value::of_float),
    }),
    other("to_str", 1..=1, |all| Ok(Value::String(all[0].to_text().unwrap_or_default()))),
    other("lower", 1..=1, |all| Ok(map_string(&all[0], <[u8]>::to_ascii_lowercase))),
    other("upper", 1..=1, |all| Ok(map_string(&all[0], <[u8]>::to_ascii_uppercase))),
    other("strlen", 1..=1, |all| Ok(Value::of_float(string(&all[0])?.len() as f64))),
    other("startswith", 2..=2, |all| {
        Ok(Value::of_bool(string(&all[0])?.starts_with(string(&all[1])?)))
    }),
    other("contains", 2..=2, |all| {
        let found = memchr::memmem::find_iter(string(&all[0])?, string(&all[1])?);
        Ok(Value::of_float(found.count() as f64))
    }),
    other("substr", 3..=3, substring),
    other("format", 1..=usize::MAX, format),
    other("split", 1..=3, split),
    other("geodistance", 2..=4, |all| Ok(distance(all).map_or(Value::NotANumber, Value::of_float))),
    other("timefmt", 1..=2, format_time),
    other("parsetime", 2..=2, |all| {
        let time = parse_time(string(&all[0])?, time_format(&all[1])?);
        Ok(time.map_or(Value::Null, |seconds| Value::of_float(seconds as f64)))
    }),
    unary("minute", Body::Time(|time| Some(time.timestamp() / 60 * 60))),
    unary("hour", Body::Time(|time| Some(time.timestamp() / 3_600 * 3_600))),
    unary("day", Body::Time(|time| Some(start_of(time.date_naive())))),
    unary("month", Body::Time(|time| time.date_naive().with_day(1).map(start_of))),
    unary("year", Body::Time(|time| Some(time.year().into()))),
    unary("monthofyear", Body::Time(|time| Some(time.month0().into()))),
    unary("dayofyear", Body::Time(|time| Some(time.ordinal0().into()))),
    unary("dayofmonth", Body::Time(|time| Some(time.day().into()))),
    unary("dayofweek", Body::Time(|time| Some(time.weekday().num_days_from_sunday().into()))),
];

impl Function {
    pub(super) fn named(name: &str) -> Option<&'static Function> {
        FUNCTIONS.iter().find(|function| function.name == name)
    }

    pub(super) fn takes(&self, arguments: usize) -> bool {
        self.arguments.contains(&arguments)
    }

    pub(super) fn call(&self, arguments: &[Value]) -> Result<Value, Error> {
        match self.body {
            Body::Math(body) => Ok(Value::of_float(arguments[0].to_float().map_or(f64::NAN, body))),
            Body::Time(body) => {
                let time = to_time(&arguments[0]).filter(|time| time.timestamp() >= 0);
                Ok(time.and_then(body).map_or(Value::Null, |part| Value::of_float(part as f64)))
            }
            Body::Other(body) => {
                body(arguments).map_err(|error| Error::new(format!("{}(): {error}", self.name)))
            }
        }
    }
}

fn string(value: &Value) -> Result<&Bytes, Error> {
    if let Value::String(string) = value {
        Ok(string)
    } else {
        Err(Error::new("expected a string"))
    }
}

fn map_string(value: &Value, map: fn(&[u8]) -> Vec<u8>) -> Value {
    string(value).map_or(Value::Null, |string| Value::String(map(string).into()))
}

/// A negative offset counts from the end, and a length of -1 reaches it. It copies the part,
/// because the memory of a row counts only that.
fn substring(arguments: &[Value]) -> Result<Value, Error> {
    let whole = string(&arguments[0])?;
    let [offset, length] = [to_float(&arguments[1])?, to_float(&arguments[2])?].map(f64::trunc);
    let size = whole.len() as f64;
    let start = (if offset < 0.0 { size + offset } else { offset } as usize).min(whole.len());
    let end = if length < 0.0 { size + length + 1.0 } else { start as f64 + length } as usize;
    Ok(Value::String(Bytes::copy_from_slice(&whole[start..end.clamp(start, whole.len())])))
}

fn format(arguments: &[Value]) -> Result<Value, Error> {
    let (mut rest, mut values) = (&string(&arguments[0])?[..], arguments[1..].iter());
    let mut text = Vec::new();
    while let Some(byte) = rest.split_off_first() {
        if *byte != b'%' {
            text.push(*byte);
            continue;
        }
        match rest.split_off_first() {
            Some(b'%') => text.push(b'%'),
            Some(b's') => {
                let value = values.next().ok_or_else(|| Error::new("a %s lacks its argument"))?;
                text.extend_from_slice(&value.to_text().unwrap_or_else(|| "(null)".into()));
            }
            _ => return Err(Error::new("only %s and %% are supported")),
        }
    }
    Ok(Value::String(text.into()))
}

/// Any byte of the second argument separates items, and those of the third are cut from their ends.
fn split(arguments: &[Value]) -> Result<Value, Error> {
    let bytes_at = |position: usize, default: &[u8]| {
        let mut is_listed = [false; 256];
        let listed = arguments.get(position).map(string).transpose()?.map_or(default, |own| own);
        listed.iter().for_each(|byte| is_listed[usize::from(*byte)] = true);
        Ok::<_, Error>(move |byte: &u8| is_listed[usize::from(*byte)])
    };
    let (whole, separates, is_cut) =
        (string(&arguments[0])?, bytes_at(1, b",")?, bytes_at(2, b" ")?);
    let item_of = |part: &[u8]| {
        let start = part.iter().position(|byte| !is_cut(byte))?;
        let last = part.iter().rposition(|byte| !is_cut(byte))?;
        Some(Value::String(Bytes::copy_from_slice(&part[start..=last])))
    };
    let items =
        Vec::from_iter(whole.split(separates).filter_map(item_of).take(SPLIT_ITEMS_MAX + 1));
    if items.len() > SPLIT_ITEMS_MAX {
        return Err(Error::over_limit("the list", SPLIT_ITEMS_MAX, "items"));
    }
    Ok(Value::List(items))
}

/// In meters, with two decimals. Each place is a string, or two numbers.
fn distance(mut arguments: &[Value]) -> Option<f64> {
    let mut take_place = || {
        let first = arguments.split_off_first()?;
        let whole = string(first).ok().and_then(|text| Place::parse(text));
        whole.or_else(|| Place::new([first.to_float()?, arguments.split_off_first()?.to_float()?]))
    };
    let meters = take_place()?.meters_to(take_place()?);
    arguments.is_empty().then(|| (meters * 100.0).round() / 100.0)
}

fn to_time(value: &Value) -> Option<DateTime<Utc>> {
    DateTime::from_timestamp_secs(value.to_float().filter(|seconds| seconds.is_finite())? as i64)
}

fn start_of(day: NaiveDate) -> i64 {
    day.and_time(NaiveTime::MIN).and_utc().timestamp()
}

fn time_format(value: &Value) -> Result<&str, Error> {
    let format = string(value)?;
    if format.len() > TIME_FORMAT_BYTES_MAX {
        return Err(Error::over_limit("the format", TIME_FORMAT_BYTES_MAX, "bytes"));
    }
    str::from_utf8(format).map_err(|_| Error::new("the format is not UTF-8"))
}

fn format_time(arguments: &[Value]) -> Result<Value, Error> {
    let format = arguments.get(1).map_or(Ok(ISO_FORMAT), time_format)?;
    let Some(time) = to_time(&arguments[0]) else { return Ok(Value::Null) };
    let mut text = String::new();
    write!(text, "{}", time.format(format)).map_err(|_| Error::new("the format is invalid"))?;
    Ok(Value::String(text.into()))
}

fn parse_time(text: &[u8], format: &str) -> Option<i64> {
    let mut parsed = Parsed::new();
    parse_and_remainder(&mut parsed, str::from_utf8(text).ok()?, StrftimeItems::new(format))
        .ok()?;
    if let Some(seconds) = parsed.timestamp() {
        return Some(seconds);
    }
    // Each of these has no effect if the text has that part.
    let _ = (parsed.set_hour(0), parsed.set_minute(0), parsed.set_second(0));
    if parsed.to_naive_date().is_err() {
        let _ = (parsed.set_month(1), parsed.set_day(1));
    }
    let local = parsed.to_naive_date().ok()?.and_time(parsed.to_naive_time().ok()?);
    Some(local.and_utc().timestamp() - i64::from(parsed.offset().unwrap_or(0)))
}
