//! What the connections of one thread count.

use flotilla_types::{Counter, Histogram};

#[derive(Debug, Default)]
pub struct Stats {
    pub commands: Counter,
    pub reads: Counter,
    pub writes: Counter,
    pub failures: Counter,
    pub blocked: Counter,
    pub undelivered_pops: Counter,
    /// Values that gets have found, and not found.
    pub hits: Counter,
    pub misses: Counter,
    pub durations: Histogram,
}

impl Stats {
    pub fn add(&self, other: &Stats) {
        self.commands.add(other.commands.get());
        self.reads.add(other.reads.get());
        self.writes.add(other.writes.get());
        self.failures.add(other.failures.get());
        self.blocked.add(other.blocked.get());
        self.undelivered_pops.add(other.undelivered_pops.get());
        self.hits.add(other.hits.get());
        self.misses.add(other.misses.get());
        self.durations.add(&other.durations);
    }
}
