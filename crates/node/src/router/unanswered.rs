//! Requests that get no reply, because a link breaks or their time runs out.

use super::{Forwarded, Local, Router};
use crate::protocol::request::{Failure, FailureReason, Reply};
use crate::turn::effect::{ReplyTo, Waiter};
use crate::turn::{Context, Turn};
use flotilla_types::{Instant, NodeId, PlantedFault};

impl Router {
    /// A connection was established, so leaders may be reachable directly.
    pub(crate) fn handle_link_up(&mut self) {
        self.cut_off.clear();
    }

    /// A connection broke. Requests that were forwarded over it may have arrived.
    pub(crate) fn handle_link_down(&mut self, node: NodeId, cx: &Context, turn: &mut Turn) {
        let lost: Vec<_> = self
            .forwarded
            .extract_if(.., |_, forwarded| forwarded.node == node)
            .map(|(_, lost)| *lost)
            .collect();
        for Forwarded { waiter, group, request, .. } in lost {
            if request.is_write() && !cx.config.has_fault(PlantedFault::ForwardedWriteSentAgain) {
                let detail = format!(
                    "the connection to the shard's leader, {}, was lost before it answered",
                    cx.control.name_of(node)
                );
                turn.answer(
                    waiter.to,
                    Reply::Failed(Failure::unknown(FailureReason::Timeout, detail)),
                );
            } else {
                self.park_or_refuse(group, waiter, request, Instant::ZERO, turn);
            }
        }
        self.hints.retain(|_, hint| *hint != node);
        self.scans.handle_link_down(node);
    }

    pub(crate) fn tick(&mut self, local: Local, cx: &Context, turn: &mut Turn) {
        self.expire(cx, turn);
        self.expire_scans(local, cx, turn);
        self.retry_parked(local, cx, turn);
        self.retry_scans(local, cx, turn);
    }

    /// Answers requests whose time ran out.
    pub(super) fn expire(&mut self, cx: &Context, turn: &mut Turn) {
        let is_over = |waiter: &Waiter| waiter.expires <= cx.now.instant;
        for (group, parked) in &mut self.parked {
            // A prepare does not wait for a leader, because its transaction has locks in other
            // shards. A watch has other shards too.
            for late in parked.extract_if(.., |parked| {
                is_over(&parked.waiter)
                    || parked.request.prepare().is_some()
                    || parked.request.is_watch()
            }) {
                turn.answer(late.waiter.to, Reply::Failed(Failure::no_leader(*group)));
            }
        }
        self.parked.retain(|_, parked| !parked.is_empty());
        // Looking at thousands of watches in each tick would delay other clients.
        if cx.now.instant < self.next_expiry
            && cx.peers.linked().into_iter().all(|node| cx.is_reachable(node))
        {
            return;
        }
        // A coordinator or a watch can ask the next leader instead.
        let is_in_vain = |sent: &Forwarded| {
            (matches!(sent.waiter.to, ReplyTo::Task { .. }) || sent.request.is_watch())
                && !cx.is_reachable(sent.node)
        };
        for (_, late) in self
            .forwarded
            .extract_if(.., |_, forwarded| is_over(&forwarded.waiter) || is_in_vain(forwarded))
        {
            let detail = "the shard's leader did not answer in time";
            let failure = match late.request.may_change_something() {
                true => Failure::unknown(FailureReason::Timeout, detail),
                false => Failure::not_applied(FailureReason::Timeout, detail),
            };
            turn.answer(late.waiter.to, Reply::Failed(failure));
        }
        self.next_expiry =
            self.forwarded.values().map(|sent| sent.waiter.expires).min().unwrap_or(cx.now.instant);
    }
}
