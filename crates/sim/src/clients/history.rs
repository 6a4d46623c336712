//! The requests of clients and their answers. Checkers of client-visible properties use only this.
//!
//! Keys and values are numbers. [`crate::clients::workload`] derives the bytes from them, and
//! verifies the bytes that nodes return.

use std::fmt;
use std::ops::Add;
use std::time::Duration;

/// Simulated time since the start of the run, in nanoseconds. The clocks of the nodes can differ
/// from it.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Moment(pub u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyNumber(pub u32);

/// The number of a value. Each write has its own; none has 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ValueNumber(pub u64);

/// The condition of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Guard {
    Always,
    /// The key does not exist.
    Absent,
    /// The key exists.
    Present,
    /// The key has this version.
    Version(u64),
}

/// A request of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    Get,
    Put {
        value: ValueNumber,
        guard: Guard,
    },
    Delete {
        guard: Guard,
    },
    PutWithTtl {
        value: ValueNumber,
        ttl_ms: u64,
        /// Whether it needs an absent key.
        is_lock: bool,
    },
    /// Adds 1. Requests with the same id take effect once.
    Increment {
        id: u64,
    },
}

/// The answer that a client got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    Value {
        version: u64,
        value: ValueNumber,
    },
    /// The key does not exist.
    Absent,
    /// `created`: the key did not exist before.
    Put {
        version: u64,
        created: bool,
    },
    /// `deleted`: the key existed.
    Deleted {
        deleted: bool,
    },
    /// The result of the first increment with this id.
    Incremented {
        value: i64,
        version: u64,
    },
    /// The condition was false; the key had this version.
    GuardFailed {
        present: Option<u64>,
    },
    /// The write failed and never takes effect, or a read failed.
    NotApplied,
    /// The write may have taken effect or may still do so.
    Unknown,
}

/// A request with its answer.
#[derive(Clone, Copy, Debug)]
pub struct Operation {
    pub client: u32,
    pub key: KeyNumber,
    pub call: Call,
    pub invoked: Moment,
    /// `None`: the client got no answer.
    pub returned: Option<Moment>,
    pub answer: Answer,
}

/// All requests of a run, in the order of their start.
#[derive(Clone, Debug, Default)]
pub struct History {
    operations: Vec<Operation>,
    /// Reads of single keys that follow from scans and stale reads.
    observed: Vec<Operation>,
}

impl History {
    /// Adds a request and returns its number.
    pub fn invoke(&mut self, client: u32, key: KeyNumber, call: Call, now: Moment) -> usize {
        self.operations.push(Operation {
            client,
            key,
            call,
            invoked: now,
            returned: None,
            answer: Answer::Unknown,
        });
        self.operations.len() - 1
    }

    /// Adds the answer to a request.
    pub fn answer(&mut self, operation: usize, answer: Answer, now: Moment) {
        let operation = &mut self.operations[operation];
        assert!(operation.returned.is_none(), "each request has one answer");
        operation.returned = Some(now);
        operation.answer = answer;
    }

    pub fn operations(&self) -> &[Operation] {
        &self.operations
    }

    /// Adds reads of single keys that follow from a scan or a stale read.
    pub fn observe(&mut self, reads: Vec<Operation>) {
        self.observed.extend(reads);
    }

    /// All operations for the checkers, including the observed reads.
    pub fn all(&self) -> Vec<Operation> {
        let mut all: Vec<Operation> =
            self.operations.iter().chain(&self.observed).copied().collect();
        all.sort_by_key(|operation| operation.invoked);
        all
    }

    /// The number of writes that changed a key, and of reads that found a value.
    pub fn served(&self) -> (u64, u64) {
        let count = |is_served: fn(&Operation) -> bool| {
            self.operations.iter().filter(|o| is_served(o)).count() as u64
        };
        (count(Operation::certainly_wrote), count(|o| matches!(o.answer, Answer::Value { .. })))
    }

    /// The number of successful reads and writes.
    pub fn acknowledged(&self) -> u64 {
        self.operations
            .iter()
            .filter(|o| !matches!(o.answer, Answer::NotApplied | Answer::Unknown))
            .count() as u64
    }
}

impl Operation {
    /// The value that the request writes.
    pub fn written(&self) -> Option<ValueNumber> {
        match self.call {
            Call::Put { value, .. } | Call::PutWithTtl { value, .. } => Some(value),
            Call::Get | Call::Delete { .. } | Call::Increment { .. } => None,
        }
    }

    /// Whether the request certainly changed the key.
    pub fn certainly_wrote(&self) -> bool {
        matches!(
            self.answer,
            Answer::Put { .. } | Answer::Deleted { deleted: true } | Answer::Incremented { .. }
        )
    }
}

impl Add<Duration> for Moment {
    type Output = Moment;
    fn add(self, duration: Duration) -> Moment {
        Moment(self.0.saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }
}

impl Moment {
    /// The time since `earlier`; zero if `earlier` is later.
    pub fn since(self, earlier: Moment) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:06}", self.0 / 1_000_000_000, self.0 / 1_000 % 1_000_000)
    }
}

impl fmt::Debug for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "client {} key {} {:?} -> {:?} [{} .. ",
            self.client, self.key.0, self.call, self.answer, self.invoked
        )?;
        match self.returned {
            Some(returned) => write!(f, "{returned}]"),
            None => f.write_str("never]"),
        }
    }
}
