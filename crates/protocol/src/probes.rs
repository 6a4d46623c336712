//! What a node measures of its own machine and its links. The work is the same on all nodes,
//! whichever shards they lead, so that the figures can be compared.

use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_types::NodeId;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::Duration;

/// A link that is quicker is never called slow.
pub const ROUND_TRIP_FLOOR: Micros = Micros(25_000);
/// Slow means this many times slower than the others.
pub const SLOW_FACTOR: u32 = 5;

/// A time in microseconds.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
)]
pub struct Micros(pub u32);

/// One second of a machine.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
)]
pub struct MachineSample {
    /// Writing and syncing one page.
    #[serde(rename = "sync_us")]
    pub sync: Micros,
    /// Reading one page, past the caches.
    #[serde(rename = "read_us")]
    pub read: Micros,
    /// How late a sleeping thread woke up.
    #[serde(rename = "wake_us")]
    pub wake: Micros,
    /// The CPU time of the process.
    #[serde(rename = "cpu_us")]
    pub cpu: Micros,
    /// What the process has read from its disks and written to them.
    pub disk_bytes: u64,
}

/// The medians of a node's last 15 seconds.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
)]
pub struct Probes {
    #[serde(flatten)]
    pub machine: MachineSample,
    /// To the nearest majority of the node and its partners.
    #[serde(rename = "round_trip_us")]
    pub round_trip: Micros,
    /// Whether that link is always about as slow, as a long one is.
    #[serde(rename = "steady")]
    pub is_steady: bool,
    #[serde(rename = "round_trip_max_us")]
    pub round_trip_max: Micros,
    /// The other end of the slowest link.
    pub farthest: Option<NodeId>,
    /// How late the latest tick of a second was. A round trip can include such a wait.
    #[borsh(skip)]
    #[serde(skip)]
    pub loop_delay: Option<Micros>,
}

impl Micros {
    pub const MAX: Micros = Micros(u32::MAX);

    pub fn of(time: Duration) -> Micros {
        u32::try_from(time.as_micros()).map_or(Micros::MAX, Micros)
    }

    pub fn duration(self) -> Duration {
        Duration::from_micros(self.0.into())
    }
}

impl fmt::Display for Micros {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let decimals = usize::from(self.0 < 10_000);
        write!(f, "{:.decimals$} ms", f64::from(self.0) / 1_000.0)
    }
}

impl MachineSample {
    /// The median of each figure.
    pub fn median<'a>(all: impl Iterator<Item = &'a MachineSample> + Clone) -> MachineSample {
        let time = |of: fn(&MachineSample) -> Micros| median(all.clone().map(of));
        MachineSample {
            sync: time(|one| one.sync),
            read: time(|one| one.read),
            wake: time(|one| one.wake),
            cpu: time(|one| one.cpu),
            disk_bytes: median(all.map(|one| one.disk_bytes)),
        }
    }
}

/// The lower one of an even number, and zero of none.
pub fn median<T: Copy + Default + Ord>(values: impl Iterator<Item = T>) -> T {
    let mut values: Vec<T> = values.collect();
    values.sort_by(Ord::cmp);
    values.get(values.len().saturating_sub(1) / 2).copied().unwrap_or_default()
}
