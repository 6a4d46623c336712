//! Time is an argument in deterministic code. `std::time::Instant` cannot be constructed by tests
//! or the simulation.

use crate::id::display_as;
use borsh::{BorshDeserialize, BorshSerialize};
use std::fmt;
use std::io;
use std::ops::{Add, Sub};
use std::time::Duration;

/// Monotonic time in nanoseconds since an arbitrary start in this process.
#[derive(
    Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize, BorshDeserialize,
)]
pub struct Instant(u64);

/// Wall-clock time in milliseconds since the Unix epoch.
#[derive(
    Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize, BorshDeserialize,
)]
pub struct Timestamp(pub u64);

/// How long a key lives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ttl {
    /// From the moment the write is applied, in whole milliseconds.
    For(Duration),
    /// Until this time. If the shard's clock has passed it, the write deletes the key.
    Until(Timestamp),
}

impl Ttl {
    /// The deadline of a key that is written at `clock`.
    pub fn deadline(self, clock: Timestamp) -> Timestamp {
        match self {
            Ttl::For(time) => Timestamp(clock.0.saturating_add(time.as_millis() as u64)),
            Ttl::Until(deadline) => deadline,
        }
    }
}

impl BorshSerialize for Ttl {
    fn serialize<W: io::Write>(&self, writer: &mut W) -> io::Result<()> {
        (matches!(self, Ttl::Until(_)), self.deadline(Timestamp(0))).serialize(writer)
    }
}

impl BorshDeserialize for Ttl {
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<Ttl> {
        let (is_absolute, ms) = <(bool, u64)>::deserialize_reader(reader)?;
        Ok(if is_absolute {
            Ttl::Until(Timestamp(ms))
        } else {
            Ttl::For(Duration::from_millis(ms))
        })
    }
}

impl Instant {
    pub const ZERO: Instant = Instant(0);

    pub fn from_nanos(nanos: u64) -> Instant {
        Instant(nanos)
    }

    pub fn as_nanos(self) -> u64 {
        self.0
    }

    /// Zero if `earlier` is not earlier.
    pub fn saturating_since(self, earlier: Instant) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    #[must_use]
    pub fn saturating_sub(self, time: Duration) -> Instant {
        Instant::from_nanos(self.as_nanos().saturating_sub(time.as_nanos() as u64))
    }
}

impl Add<Duration> for Instant {
    type Output = Instant;
    fn add(self, duration: Duration) -> Instant {
        Instant(self.0.saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }
}

impl Sub<Instant> for Instant {
    type Output = Duration;
    fn sub(self, earlier: Instant) -> Duration {
        self.saturating_since(earlier)
    }
}

impl fmt::Display for Instant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:06}s", self.0 / 1_000_000_000, self.0 / 1_000 % 1_000_000)
    }
}

impl fmt::Debug for Instant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

display_as!(Timestamp, "{}ms");
