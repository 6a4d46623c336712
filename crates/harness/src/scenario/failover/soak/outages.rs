//! When each node was not healthy. Only then may its clients get errors.

use crate::check::ledger::{Ledger, Transfer};
use crate::report::Report;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;

/// Unix times in ms, by Redis address.
#[derive(Default)]
pub(super) struct Outages(BTreeMap<SocketAddr, Vec<Range<u64>>>);

impl Outages {
    pub(super) fn begin(&mut self, node: SocketAddr, time_ms: u64) {
        self.0.entry(node).or_default().push(time_ms..u64::MAX);
    }

    pub(super) fn end(&mut self, node: SocketAddr, time_ms: u64) {
        if let Some(outage) = self.0.entry(node).or_default().last_mut() {
            outage.end = time_ms;
        }
    }

    pub(super) fn affect(&self, node: SocketAddr, transfer: &Transfer) -> bool {
        let mut outages = self.0.get(&node).into_iter().flatten();
        outages.any(|outage| outage.start <= transfer.ended_ms && transfer.sent_ms < outage.end)
    }

    pub(super) fn report_errors(&self, ledger: &Ledger, report: &mut Report) {
        let mut expected: BTreeMap<&str, u64> = BTreeMap::new();
        let mut faults = Vec::new();
        for session in &ledger.sessions {
            let Some(transfer) = session.transfers.last() else { continue };
            let Some(error) = &transfer.error else { continue };
            if self.affect(session.node, transfer) {
                *expected.entry(error).or_default() += 1;
            } else {
                faults.push(format!("{} was healthy: {transfer:?}", session.node));
            }
        }
        report.figure("acknowledged transfers", ledger.acknowledged());
        report.figure("errors at failed nodes", expected);
        report.figure("errors at healthy nodes", faults.len());
        report.add_faults(faults);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outage_excuses_only_its_own_node_and_time() {
        let [failed, healthy] = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let mut outages = Outages::default();
        outages.begin(failed, 10);
        outages.end(failed, 20);
        for (sent_ms, is_affected) in [(4, false), (5, true), (19, true), (20, false)] {
            let transfer = Transfer { sent_ms, ended_ms: sent_ms + 5, ..Transfer::default() };
            assert_eq!(outages.affect(failed, &transfer), is_affected, "{sent_ms}");
            assert!(!outages.affect(healthy, &transfer));
        }
    }
}
