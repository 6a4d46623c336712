//! Holds requests for the cluster's status until all nodes have reported.
//!
//! A status must not overstate the health, so it uses only reports that arrived after its request.
//! Asking all nodes is expensive in a large cluster. Requests that arrive soon after one round of
//! reports therefore wait for the next round, and share it.

use super::reports::Reports;
use crate::turn::effect::Waiter;
use crate::turn::{Context, Turn};
use flotilla_protocol::message::PeerMessage;
use flotilla_types::failure_detection::SILENCE_MAX;
use flotilla_types::{Instant, NodeId};
use std::time::Duration;

/// The shortest time between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct StatusRequests {
    /// The requests with their times of arrival, the oldest first.
    waiting: Vec<(Instant, Waiter)>,
    last_round: Option<Instant>,
}

impl StatusRequests {
    pub(super) fn add(&mut self, waiter: Waiter, cx: &Context, turn: &mut Turn) {
        self.waiting.push((cx.now.instant, waiter));
        self.ask_if_due(cx, turn);
    }

    /// Asks all nodes to report, if a request needs that and the last round is old enough.
    pub(super) fn ask_if_due(&mut self, cx: &Context, turn: &mut Turn) {
        let Some((arrived, _)) = self.waiting.last() else { return };
        let is_due = |last| *arrived > last && cx.now.instant >= last + ROUND_INTERVAL;
        if self.last_round.is_none_or(is_due) {
            self.last_round = Some(cx.now.instant);
            for node in awaited_nodes(cx) {
                turn.send(node, PeerMessage::ReportAsk);
            }
        }
    }

    /// Returns the requests since which every node has reported or is known not to answer.
    pub(super) fn take_due(&mut self, reports: &Reports, cx: &Context) -> Vec<Waiter> {
        if self.waiting.is_empty() {
            return Vec::new();
        }
        let now = cx.now.instant;
        let reported_at = |node| reports.last(node).map_or(Instant::ZERO, |(at, _)| at);
        let oldest_report = awaited_nodes(cx).map(reported_at).min();
        let is_due = |(arrived, waiter): &mut (Instant, Waiter)| {
            let is_late = now.saturating_since(*arrived) >= SILENCE_MAX || waiter.expires <= now;
            is_late || oldest_report.is_none_or(|at| at >= *arrived)
        };
        self.waiting.extract_if(.., is_due).map(|(_, waiter)| waiter).collect()
    }
}

fn awaited_nodes(cx: &Context) -> impl Iterator<Item = NodeId> {
    let members = cx.control.members().map(|(node, _)| node);
    members.filter(|node| *node != cx.me && cx.is_reachable(*node))
}
