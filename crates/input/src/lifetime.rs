//! The fields with which other programs state when a key expires, such as `ttl` and `expireat`.
//!
//! Few of their names include a unit. A time since 1970 shows its unit by its size. A duration does
//! not, so it causes a warning or an error until `--ttl-unit` names the unit.

use crate::document::number::may_be_grouped;
use crate::options::TtlUnit;
use crate::property::Property;
use crate::record::{Record, excerpt, letters};
use crate::{InputOptions, Warnings};
use anyhow::{Context, bail, ensure};
use chrono::{DateTime, FixedOffset};
use flotilla_api::http::{EXPIRES_AT_MS_MAX, parse_duration, parse_exact_integer};

/// Both are in 2001.
const UNIX_SECONDS_MIN: f64 = 1e9;
const UNIX_MS_MIN: f64 = 1e12;
/// Over 300 years. A larger number is a date in digits, or has another unit.
const PLAUSIBLE_MS_MAX: u64 = 10_000_000_000_000;
/// It leaves room to add the present time.
const MS_MAX: u64 = EXPIRES_AT_MS_MAX / 2;
/// The replies of `TTL`. Python's redis-dump-load divides them by 1,000.
const NO_TTL: f64 = -1.0;
const NO_KEY: f64 = -2.0;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LifetimeField {
    /// Usually seconds, but RIOT writes milliseconds since 1970.
    Ttl,
    Seconds,
    Milliseconds,
    /// Usually a time since 1970.
    Time,
}

impl LifetimeField {
    pub(super) fn named(name: &str) -> Option<LifetimeField> {
        Some(match String::from_iter(letters(name)).as_str() {
            "ttl" | "expiresin" => LifetimeField::Ttl,
            "ttls" | "ttlsec" | "ttlsecs" | "ttlseconds" => LifetimeField::Seconds,
            "pttl" | "ttlms" | "ttlmillis" | "ttlmilliseconds" => LifetimeField::Milliseconds,
            "expire" | "expires" | "expiry" | "expiration" | "expireat" | "expiresat"
            | "expiretime" | "expirytime" | "expirationtime" | "expireatms" | "pexpireat"
            | "pexpiretime" | "absolutettl" => LifetimeField::Time,
            _ => return None,
        })
    }
}

#[derive(Clone, Copy)]
enum Expiry {
    Never,
    AtMs(u64),
    AfterMs(u64),
}

/// Collects these fields of one record.
#[derive(Default)]
pub(super) struct Lifetime {
    stated: Option<Expiry>,
    /// The usual meaning of an ambiguous field, with a warning. Any other field overrides it.
    assumed: Option<(Expiry, String)>,
    /// For a key without a TTL, redis-dump-load writes the time of the dump into `expireat`.
    is_permanent: bool,
    /// The warning about a field that is left out. It applies unless the key expires anyway.
    loss: Option<String>,
}

impl Lifetime {
    /// For a cell, or a string in JSON.
    pub(super) fn set_text(
        &mut self,
        field: LifetimeField,
        name: &str,
        text: &str,
        options: &InputOptions,
    ) -> anyhow::Result<()> {
        let text = text.trim();
        if text.is_empty() {
            return Ok(());
        }
        if let Some(number) = plain_number(text) {
            return self.set_number(field, name, number, options);
        }
        let expiry = if let Ok(time) = text.parse::<DateTime<FixedOffset>>() {
            u64::try_from(time.timestamp_millis()).ok().map(Expiry::AtMs)
        } else {
            let ms = parse_duration(text).ok().and_then(|ttl| u64::try_from(ttl.as_millis()).ok());
            ms.filter(|ms| *ms <= MS_MAX).map(Expiry::AfterMs)
        };
        self.state(expiry.with_context(|| {
            format!(
                "invalid `{}` `{}`: expected plain digits, a duration such as 15m, or a time with \
                 its zone, such as 2100-01-31T12:00:00Z",
                excerpt(name),
                excerpt(text)
            )
        })?);
        Ok(())
    }

    pub(super) fn set_number(
        &mut self,
        field: LifetimeField,
        name: &str,
        number: f64,
        options: &InputOptions,
    ) -> anyhow::Result<()> {
        let name = excerpt(name);
        if number < 0.0 {
            return self.set_negative(&name, number);
        }
        if number == 0.0 {
            let warning = format!("`{name}` is 0, which is read as a key that does not expire");
            self.assumed.get_or_insert((Expiry::Never, warning));
            return Ok(());
        }
        let (unit, assumption) = match (field, options.ttl_unit) {
            (LifetimeField::Seconds, _) => (TtlUnit::S, None),
            (LifetimeField::Milliseconds, _) => (TtlUnit::Ms, None),
            (LifetimeField::Time, _) if number >= UNIX_MS_MIN => (TtlUnit::UnixMs, None),
            (LifetimeField::Time, _) if (UNIX_SECONDS_MIN..1e11).contains(&number) => {
                (TtlUnit::UnixS, None)
            }
            (_, Some(unit)) => (unit, None),
            (LifetimeField::Ttl, None) if number < UNIX_SECONDS_MIN => {
                (TtlUnit::S, Some("seconds from now: confirm that with --ttl-unit s"))
            }
            (LifetimeField::Ttl, None) if number >= UNIX_MS_MIN => (
                TtlUnit::UnixMs,
                Some("milliseconds since 1970: confirm that with --ttl-unit unix-ms"),
            ),
            (_, None) => bail!(
                "`{name}` is {number}, and its unit is unclear: use --ttl-unit s or ms for a \
                 duration, or unix-s or unix-ms for a time since 1970"
            ),
        };
        let is_seconds = matches!(unit, TtlUnit::S | TtlUnit::UnixS);
        let ms = if is_seconds { number * 1_000.0 } else { number }.round() as u64;
        let has_unit = matches!(field, LifetimeField::Seconds | LifetimeField::Milliseconds);
        let ms_max = if has_unit { MS_MAX } else { PLAUSIBLE_MS_MAX };
        ensure!(ms <= ms_max, "`{name}` is too large: correct it, or --ttl-unit");
        let expiry = match unit {
            TtlUnit::S | TtlUnit::Ms => Expiry::AfterMs(ms),
            TtlUnit::UnixS | TtlUnit::UnixMs => {
                ensure!(
                    ms as f64 >= UNIX_MS_MIN,
                    "`{name}` is {number}, which is a time before 2002: correct --ttl-unit"
                );
                Expiry::AtMs(ms)
            }
        };
        match assumption {
            Some(meaning) => {
                let warning = format!("`{name}` is read as {meaning}, or name another unit");
                self.assumed = Some((expiry, warning));
            }
            None => self.state(expiry),
        }
        Ok(())
    }

    fn set_negative(&mut self, name: &str, number: f64) -> anyhow::Result<()> {
        if number == NO_KEY || number == NO_KEY / 1_000.0 {
            self.end();
        } else if number == NO_TTL / 1_000.0 {
            self.is_permanent = true;
        } else if number != NO_TTL {
            bail!("`{name}` is {number}: expected a positive number, or -1 for no expiry");
        }
        Ok(())
    }

    /// The key has vanished during the dump, so the import skips it.
    pub(super) fn end(&mut self) {
        *self = Lifetime { stated: Some(Expiry::AfterMs(0)), ..Lifetime::default() };
    }

    /// A time overrides a duration, because the age of the input is unknown.
    fn state(&mut self, expiry: Expiry) {
        if self.stated.is_none() || matches!(expiry, Expiry::AtMs(_)) {
            self.stated = Some(expiry);
        }
    }

    /// Notes a field that the import does not read.
    pub(super) fn leave_out(&mut self, name: &str, text: &str) {
        self.is_permanent |= text.parse() == Ok(NO_TTL / 1_000.0);
        if self.loss.is_none() {
            self.loss = Property::Expiry.warning(name, text);
        }
    }

    /// `expires_at_ms` overrides all these fields.
    pub(super) fn apply(self, record: &mut Record, warnings: &mut Warnings) {
        if self.is_permanent || record.expires_at_ms.is_some() {
            return;
        }
        let (expiry, warning) = match (self.stated, self.assumed) {
            (Some(expiry), _) => (expiry, None),
            (None, Some((expiry, warning))) => (expiry, Some(warning)),
            (None, None) => (Expiry::Never, self.loss),
        };
        match expiry {
            Expiry::Never => {}
            Expiry::AtMs(ms) => record.expires_at_ms = Some(ms),
            Expiry::AfterMs(ms) => record.ttl_ms = Some(ms),
        }
        if let Some(warning) = warning {
            warnings.add(record.line, &warning);
        }
    }
}

/// `None` also for `3.600`, whose point may separate thousands, and for a rounded `4.1E+12`.
fn plain_number(text: &str) -> Option<f64> {
    let digits = text.trim_prefix('-');
    let is_plain = digits.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    let is_exact = is_plain || parse_exact_integer(digits).is_some();
    if !is_exact || may_be_grouped(digits) {
        return None;
    }
    text.parse().ok()
}
