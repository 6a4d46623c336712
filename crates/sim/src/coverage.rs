//! Counts which capabilities of the nodes were used during which faults.

use crate::clients::history::Moment;
use std::fmt::Write;
use std::time::Duration;

flotilla_types::listed_enum! {
    /// A fault that the simulation injects.
    pub enum Fault {
        Crash,
        /// All machines lose power at once.
        PowerCut,
        /// A process stops for a time.
        Pause,
        /// Two groups of nodes cannot reach each other.
        Partition,
        /// One direction between two nodes is cut.
        OneWayCut,
        /// One node cannot reach any other.
        Isolation,
        /// Links drop Raft messages.
        Loss,
        /// Links are slow.
        Delay,
        /// Connections break. Raft messages of the old connection arrive again on the new one.
        Reconnect,
        /// The disk of a Raft log is slow or blocked.
        SlowDisk,
        /// A state store is slow or blocked.
        SlowStore,
        /// Monotonic clocks run too fast or too slow, and wall clocks jump.
        Clock,
        /// A data directory is lost, and a new node replaces the old one.
        Wipe,
        /// A bit flips in a log or in a stored row.
        BitFlip,
        /// A sector in the last writes of a log is flipped, zeroed or garbled.
        BadSector,
        /// A machine returns to an earlier state of its disks.
        Rollback,
        /// Nodes join under load.
        Growth,
        /// An operator drains or removes a node, moves a leader or pauses rebalancing.
        Operator,
        /// A machine is slow in its syncs, reads, turns or links, for up to half a minute.
        Sickness,
    }
}

flotilla_types::listed_enum! {
    pub enum Capability {
        Get,
        Put,
        Delete,
        /// A write was refused because its condition was false.
        Guard,
        /// A repeated increment got the answer of the first one.
        Repeat,
        /// A key with a TTL was read after it had expired.
        Expiry,
        /// A cache evicted a key.
        Eviction,
        /// A search returned a state of its index.
        Search,
        /// The order and the scores of a search were those of a single shard.
        Ranking,
        /// An aggregation or a hybrid search returned the rows of a state of its index.
        Aggregation,
        /// The scores of a hybrid search were those of a single shard.
        HybridRanking,
        /// A search of a complete index had the result of the oracle.
        IndexRows,
        /// A node answered a forwarded request.
        Forward,
        /// A sync of a log began while another one was running.
        OverlappingSyncs,
        /// A leader answered a write without an effect, and appended no entry.
        NoEffect,
        /// A leader read entries from its disk for a follower.
        LogRead,
        Election,
        /// The members of a group changed.
        Membership,
        Snapshot,
        Purge,
        /// A process ended during a checkpoint.
        CheckpointCrash,
        /// The disk was full during a checkpoint.
        CheckpointFull,
        Scan,
        Transaction,
        /// All replicas of a shard were compared and were equal.
        Scrub,
        /// A process restarted with its data.
        Recovery,
        Join,
        /// A node was removed and learned of it.
        Removal,
        /// A shard released slots.
        Migration,
        /// An executor answered a call.
        Call,
        /// A subscriber got a message.
        Message,
        /// All replies of a pipeline were checked.
        Pipeline,
        /// A reader's replies were checked against the order of another connection's writes.
        PipelineOrder,
        /// Several connections shared a batch of puts.
        PutBatch,
        /// A transaction amended a string several times.
        Amendment,
        /// A commit patched a page.
        PagePatch,
        /// `EXEC` noticed the change of a watched key.
        WatchedKey,
        /// A blocked client disconnected.
        Disconnect,
        /// A write succeeded on the node that a Sentinel had named.
        Sentinel,
        /// The checker of availability demanded the success of a Redis command.
        Promise,
    }
}

/// Capabilities count for a fault until this time after its end.
const EFFECT_TIME: Duration = Duration::from_secs(3);

/// With at least this many ordinary seeds, every fault must occur and every capability must be
/// used.
pub const SEEDS_MIN: usize = 100;

/// Counts by fault and capability.
#[derive(Clone, Debug)]
pub struct Coverage {
    counts: [[u64; Capability::ALL.len()]; Fault::ALL.len()],
    until: [Moment; Fault::ALL.len()],
    /// Whether this run has used each capability, with or without a fault.
    used: [bool; Capability::ALL.len()],
}

impl Default for Coverage {
    fn default() -> Coverage {
        Coverage {
            counts: [[0; Capability::ALL.len()]; Fault::ALL.len()],
            until: Default::default(),
            used: [false; Capability::ALL.len()],
        }
    }
}

impl Coverage {
    /// A fault starts and lasts until `until`.
    pub fn fault(&mut self, fault: Fault, until: Moment) {
        let place = &mut self.until[fault as usize];
        *place = (*place).max(until + EFFECT_TIME);
    }

    /// A capability was used.
    pub fn capability(&mut self, capability: Capability, now: Moment) {
        self.used[capability as usize] = true;
        for (counts, until) in self.counts.iter_mut().zip(&self.until) {
            counts[capability as usize] += u64::from(now <= *until);
        }
    }

    pub fn has_used(&self, capability: Capability) -> bool {
        self.used[capability as usize]
    }

    /// The sum of several runs.
    pub fn of<'a>(runs: impl Iterator<Item = &'a Coverage>) -> Coverage {
        let mut sum = Coverage::default();
        for run in runs {
            for (count, more) in sum.counts.iter_mut().flatten().zip(run.counts.iter().flatten()) {
                *count += more;
            }
        }
        sum
    }

    /// Faults that never occurred, and capabilities that were never used during a fault.
    pub fn absent(&self) -> Vec<String> {
        let faults = Fault::ALL
            .iter()
            .filter(|fault| self.counts[**fault as usize].iter().all(|count| *count == 0));
        let capabilities = Capability::ALL.iter().filter(|capability| {
            self.counts.iter().all(|counts| counts[**capability as usize] == 0)
        });
        faults
            .map(|fault| format!("{fault:?}"))
            .chain(capabilities.map(|capability| format!("{capability:?}")))
            .collect()
    }

    /// Faults and capabilities that never occurred together.
    pub fn missing(&self) -> Vec<(Fault, Capability)> {
        let pairs = Fault::ALL.iter().flat_map(|f| Capability::ALL.iter().map(move |c| (*f, *c)));
        pairs.filter(|(f, c)| self.counts[*f as usize][*c as usize] == 0).collect()
    }

    pub fn table(&self) -> String {
        let names = Capability::ALL.map(|capability| format!("{capability:?}"));
        let mut text = format!("{:<12}", "");
        for name in &names {
            let _ = write!(text, "  {name:>9}");
        }
        for (fault, counts) in Fault::ALL.iter().zip(&self.counts) {
            let _ = write!(text, "\n{:<12}", format!("{fault:?}"));
            for (count, name) in counts.iter().zip(&names) {
                let _ = write!(text, "  {count:>0$}", name.len().max(9));
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capability_counts_for_active_faults() {
        let mut coverage = Coverage::default();
        coverage.fault(Fault::Crash, Moment(10));
        coverage.capability(Capability::Put, Moment(5));
        coverage.capability(Capability::Put, Moment(60_000_000_000));
        assert_eq!(coverage.missing().len(), Fault::ALL.len() * Capability::ALL.len() - 1);
        assert!(!coverage.missing().contains(&(Fault::Crash, Capability::Put)));
        let absent = coverage.absent();
        assert_eq!(absent.len(), Fault::ALL.len() + Capability::ALL.len() - 2);
        assert!(!absent.contains(&"Crash".to_owned()) && !absent.contains(&"Put".to_owned()));
    }
}
