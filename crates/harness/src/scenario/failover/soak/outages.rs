//! When each node was not healthy. Only then may its clients get errors, or at the beginning of a
//! loss of packets.

use super::faults::Fault;
use crate::report::Report;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;

/// Until its verdict, a node that loses packets may still lead shards.
pub(super) const VERDICT_MS_MAX: u64 = 30_000;
/// This long after the end of a fault, the cluster must have its usual speed.
pub(super) const RECOVERY_MS: u64 = 30_000;

/// All times are Unix times in ms.
#[derive(Default)]
pub(super) struct Outages {
    /// By Redis address.
    of_nodes: BTreeMap<SocketAddr, Vec<Range<u64>>>,
    faults: Vec<(Fault, Range<u64>)>,
}

#[derive(Clone, Debug)]
pub(super) struct FailedCommand {
    pub(super) node: SocketAddr,
    pub(super) time_ms: Range<u64>,
    pub(super) error: String,
}

fn overlaps(period: &Range<u64>, command: &Range<u64>) -> bool {
    period.start <= command.end && command.start < period.end
}

impl Outages {
    pub(super) fn begin(&mut self, node: SocketAddr, time_ms: u64) {
        self.of_nodes.entry(node).or_default().push(time_ms..u64::MAX);
    }

    pub(super) fn note_fault(&mut self, fault: Fault, time_ms: Range<u64>) {
        self.faults.push((fault, time_ms));
    }

    /// The faults during a command, or so shortly before it.
    pub(super) fn faults_near(&self, time_ms: &Range<u64>, before_ms: u64) -> Vec<Fault> {
        let time_ms = time_ms.start.saturating_sub(before_ms)..time_ms.end;
        let near = self.faults.iter().filter(|(_, period)| overlaps(period, &time_ms));
        near.map(|(fault, _)| *fault).collect()
    }

    pub(super) fn end(&mut self, node: SocketAddr, time_ms: u64) {
        if let Some(outage) = self.of_nodes.entry(node).or_default().last_mut() {
            outage.end = time_ms;
        }
    }

    pub(super) fn affect(&self, node: SocketAddr, time_ms: &Range<u64>) -> bool {
        self.of_nodes.get(&node).into_iter().flatten().any(|outage| overlaps(outage, time_ms))
    }

    pub(super) fn excuse(&self, failed: &FailedCommand) -> bool {
        let lacks_verdict = |(fault, Range { start, .. }): &(Fault, Range<u64>)| {
            fault.loses_packets() && overlaps(&(*start..start + VERDICT_MS_MAX), &failed.time_ms)
        };
        self.affect(failed.node, &failed.time_ms) || self.faults.iter().any(lacks_verdict)
    }

    pub(super) fn report_errors(&self, all: &[FailedCommand], report: &mut Report) {
        let mut expected: BTreeMap<&str, u64> = BTreeMap::new();
        let mut before_verdicts = 0;
        let mut faults = Vec::new();
        for failed in all {
            if self.affect(failed.node, &failed.time_ms) {
                *expected.entry(&failed.error).or_default() += 1;
            } else if self.excuse(failed) {
                before_verdicts += 1;
            } else {
                faults.push(format!("its node was healthy: {failed:?}"));
            }
        }
        report.figure("errors at failed nodes", expected);
        report.figure("errors at healthy nodes, as a loss of packets began", before_verdicts);
        report.figure("other errors at healthy nodes", faults.len());
        report.add_faults(faults);
    }
}
