//! Query parameters. Each route has a list of allowed parameters, and each may appear once.

use super::path::percent_decode;
use crate::{ErrorCode, Problem};
use flotilla_types::Space;
use std::time::Duration;

pub const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
/// Ten years of 365 days.
pub const TTL_MAX: Duration = Duration::from_secs(3650 * 86_400);
pub const TIMEOUT_MAX: Duration = Duration::from_secs(60);
pub const WAIT_MAX: Duration = Duration::from_secs(600);

/// Which replicas may serve a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// The response reflects every write that was acknowledged before the request.
    #[default]
    Linearizable,
    /// Any replica responds with its own state.
    Stale,
}

/// The decoded parameters of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Query {
    /// In the order of the request. Each name appears once.
    parameters: Vec<(String, Vec<u8>)>,
}

impl Query {
    /// Parses the part of a URL after `?`. `allowed` are the parameters of the route.
    ///
    /// # Errors
    /// If a parameter is unknown, repeated, or badly encoded.
    pub fn parse(query: Option<&str>, allowed: &[&str]) -> Result<Query, Problem> {
        let mut parameters: Vec<(String, Vec<u8>)> = Vec::new();
        for pair in query.unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = percent_decode(name.as_bytes(), true)?;
            let Some(name) = allowed.iter().find(|allowed| allowed.as_bytes() == name) else {
                let known = if allowed.is_empty() {
                    "has none".to_owned()
                } else {
                    format!("has {}", allowed.join(", "))
                };
                let detail = format!(
                    "unknown query parameter {:?}: this route {known}",
                    String::from_utf8_lossy(&name)
                );
                return Err(Problem::new(ErrorCode::UnknownParameter, detail));
            };
            if parameters.iter().any(|(known, _)| known == name) {
                return Err(Problem::new(
                    ErrorCode::RepeatedParameter,
                    format!("repeated query parameter {name}: give it once"),
                ));
            }
            parameters.push(((*name).to_owned(), percent_decode(value.as_bytes(), true)?));
        }
        Ok(Query { parameters })
    }

    pub fn value(&self, name: &str) -> Option<&[u8]> {
        self.parameters.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_slice())
    }

    /// # Errors
    /// If it is not a duration from 1 ms to [`TIMEOUT_MAX`].
    pub fn timeout(&self) -> Result<Duration, Problem> {
        let Some(value) = self.value("timeout") else { return Ok(TIMEOUT_DEFAULT) };
        duration("timeout", value, TIMEOUT_MAX, "60s")
    }

    /// # Errors
    /// If it is not a duration from 1 ms to [`TTL_MAX`].
    pub fn ttl(&self) -> Result<Option<Duration>, Problem> {
        self.value("ttl").map(parse_ttl).transpose()
    }

    /// # Errors
    /// If it is not a duration from 1 ms to [`WAIT_MAX`].
    pub fn wait(&self) -> Result<Option<Duration>, Problem> {
        self.value("wait").map(|value| duration("wait", value, WAIT_MAX, "10m")).transpose()
    }

    /// The default is database 0.
    ///
    /// # Errors
    /// If it is not the number of a database.
    pub fn database(&self) -> Result<Space, Problem> {
        let Some(text) = self.text("db")? else { return Ok(Space::DEFAULT) };
        parse_database(text)
            .map_err(|error| Problem::new(ErrorCode::BadParameter, format!("invalid db: {error}")))
    }

    /// The amount of an increment. The default is 1.
    ///
    /// # Errors
    /// If it is not a signed 64-bit integer.
    pub fn by(&self) -> Result<i64, Problem> {
        let Some(value) = self.value("by") else { return Ok(1) };
        let by = std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
        by.ok_or_else(|| {
            Problem::new(
                ErrorCode::BadParameter,
                "by must be a whole number between -2^63 and 2^63 - 1",
            )
        })
    }

    /// # Errors
    /// If it is not `true`, `false`, `1` or `0`.
    pub fn switch(&self, name: &str) -> Result<Option<bool>, Problem> {
        match self.value(name) {
            None => Ok(None),
            Some(b"true" | b"1") => Ok(Some(true)),
            Some(b"false" | b"0") => Ok(Some(false)),
            Some(_) => {
                Err(Problem::new(ErrorCode::BadParameter, format!("{name} must be true or false")))
            }
        }
    }

    /// # Errors
    /// If it is not UTF-8.
    pub fn text(&self, name: &str) -> Result<Option<&str>, Problem> {
        let text = self.value(name).map(std::str::from_utf8).transpose();
        text.map_err(|_| Problem::new(ErrorCode::BadParameter, format!("{name} is not UTF-8")))
    }

    /// # Errors
    /// If it is neither `linearizable` nor `stale`.
    pub fn consistency(&self) -> Result<Consistency, Problem> {
        match self.value("consistency") {
            None | Some(b"linearizable") => Ok(Consistency::Linearizable),
            Some(b"stale") => Ok(Consistency::Stale),
            Some(_) => Err(Problem::new(
                ErrorCode::BadParameter,
                "consistency must be linearizable or stale",
            )),
        }
    }
}

/// # Errors
/// If it is not the number of a database.
pub fn parse_database(text: &str) -> Result<Space, &'static str> {
    text.parse().ok().and_then(Space::database).ok_or("expected a number from 0 to 15")
}

pub(super) fn parse_ttl(value: &[u8]) -> Result<Duration, Problem> {
    duration("ttl", value, TTL_MAX, "3650d")
}

fn duration(name: &str, value: &[u8], max: Duration, max_text: &str) -> Result<Duration, Problem> {
    let duration = std::str::from_utf8(value).ok().and_then(|text| parse_duration(text).ok());
    duration.filter(|duration| (Duration::from_millis(1)..=max).contains(duration)).ok_or_else(
        || {
            let detail = format!(
                "invalid {name} \"{}\": expected a time from 1ms to {max_text}, such as 500ms or \
                 30s",
                value.escape_ascii()
            );
            Problem::new(ErrorCode::BadParameter, detail)
        },
    )
}

/// Parses a duration in a parameter, flag or setting: whole numbers with `w`, `d`, `h`, `m`, `s` or
/// `ms`, in this order, such as `1h30m`. A number alone is in seconds.
///
/// # Errors
/// If it is invalid or too long. The message does not repeat the text.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let invalid = || "expected a whole number with ms, s, m, h or d, such as 30s".to_owned();
    milliseconds(text).map(Duration::from_millis).ok_or_else(invalid)
}

fn milliseconds(mut text: &str) -> Option<u64> {
    const UNITS: [(&str, u64); 6] = [
        ("w", 604_800_000),
        ("d", 86_400_000),
        ("h", 3_600_000),
        ("m", 60_000),
        ("s", 1_000),
        ("ms", 1),
    ];
    let is_digit = |c: char| c.is_ascii_digit();
    if text.chars().all(is_digit) {
        return text.parse::<u64>().ok()?.checked_mul(1_000);
    }
    let mut units = UNITS.into_iter();
    let mut total = 0u64;
    while !text.is_empty() {
        let (digits, rest) = text.split_at(text.find(|c| !is_digit(c))?);
        let (unit, rest) = rest.split_at(rest.find(is_digit).unwrap_or(rest.len()));
        let (_, factor) = units.find(|(name, _)| *name == unit)?;
        total = total.checked_add(digits.parse::<u64>().ok()?.checked_mul(factor)?)?;
        text = rest;
    }
    Some(total)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn parse(query: &str) -> Result<Query, ErrorCode> {
        Query::parse(Some(query), &["timeout", "consistency"]).map_err(|problem| problem.code)
    }

    #[test]
    fn unknown_and_repeated_parameters_are_refused() {
        assert_eq!(
            parse("timeout=1s&consistency=stale").expect("fine").consistency().expect("fine"),
            Consistency::Stale
        );
        assert_eq!(parse("%74imeout=1%73").expect("fine").value("timeout"), Some(&b"1s"[..]));
        assert_eq!(Query::parse(None, &[]), Ok(Query::default()));
        assert_eq!(parse("&"), Ok(Query::default()));
        assert_eq!(parse("timeout=1s&timeout=1s"), Err(ErrorCode::RepeatedParameter));
        assert_eq!(parse("timeout=1s&%74imeout=1s"), Err(ErrorCode::RepeatedParameter));
        for unknown in ["x", "x=1", "=1", "Timeout=1s"] {
            assert_eq!(parse(unknown), Err(ErrorCode::UnknownParameter), "{unknown}");
        }
        assert_eq!(parse("timeout=%"), Err(ErrorCode::BadEncoding));
        assert_eq!(parse("%zz=1"), Err(ErrorCode::BadEncoding));
    }

    #[test]
    fn timeout_has_unit_and_limits() {
        let timeout = |value: &str| {
            parse(&format!("timeout={value}"))
                .expect("known")
                .timeout()
                .map_err(|problem| problem.code)
        };
        assert_eq!(parse("").expect("fine").timeout(), Ok(TIMEOUT_DEFAULT));
        assert_eq!(timeout("5s"), Ok(Duration::from_secs(5)));
        assert_eq!(timeout("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(timeout("1m"), Ok(TIMEOUT_MAX));
        assert_eq!(
            timeout("5"),
            Ok(Duration::from_secs(5)),
            "the default unit is seconds, as for Redis, etcd and curl"
        );
        for wrong in [
            "",
            "61",
            "s",
            "0s",
            "61s",
            "60001ms",
            "-1s",
            "1.5s",
            "5S",
            "5s ",
            "99999999999999999999s",
            "18446744073709551615h",
        ] {
            assert_eq!(timeout(wrong), Err(ErrorCode::BadParameter), "{wrong}");
        }
        assert!(parse("consistency=Stale").expect("known").consistency().is_err());
    }

    proptest! {
        #[test]
        fn never_panics(query in "[a-z%&=+0-9\u{e9}]{0,30}") {
            let _ = parse(&query);
            let _ = parse_duration(&query);
        }
    }
}
