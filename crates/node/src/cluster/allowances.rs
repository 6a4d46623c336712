//! Sends each node the sizes of the databases, and the allowances of its replicas.

use super::Cluster;
use crate::turn::{Context, ControlGroup, Turn};
use flotilla_protocol::databases::Allowances;
use flotilla_protocol::message::PeerMessage;
use std::time::Duration;

/// Without limits, figures that have not changed are repeated this often.
const REPEAT_INTERVAL: Duration = Duration::from_secs(2);

impl Cluster {
    /// Call this with each plan. On the control leader, it returns the allowances for this node.
    pub(crate) fn send_allowances(
        &mut self,
        control: &ControlGroup,
        cx: &Context,
        turn: &mut Turn,
    ) -> Option<Allowances> {
        if !control.is_current {
            return None;
        }
        let all = self.reports.usages.divide(&cx.control);
        let (sent_at, sent) = &self.last_allowances;
        if all.shards.is_empty() && all == *sent && cx.now.instant < *sent_at + REPEAT_INTERVAL {
            return None;
        }
        for node in cx.peers.linked() {
            let has_replica =
                |group| cx.control.groups[&group].all().any(|member| member.node == node);
            let shards = all
                .shards
                .iter()
                .filter(|((group, _), _)| has_replica(*group))
                .map(|(id, allowance)| (*id, *allowance))
                .collect();
            turn.send(
                node,
                PeerMessage::Allowances(Allowances { shards, totals: all.totals.clone(), ..all }),
            );
        }
        self.last_allowances = (cx.now.instant, all.clone());
        Some(all)
    }
}
