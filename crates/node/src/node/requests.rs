//! Passes the requests of clients to the parts of the node, and holds back those that must wait.

use super::Node;
use crate::cluster::recovery::RecoverRequest;
use crate::protocol::admin::{AdminAction, AdminRequest};
use crate::protocol::message::PeerMessage;
use crate::protocol::request::{Failure, FailureReason, Reply, Request};
use crate::protocol::transaction::Step;
use crate::turn::effect::{ReplyTo, Waiter};
use flotilla_types::Slot;
use std::sync::Arc;
use std::time::Duration;

impl Node {
    pub(super) fn handle_request(&mut self, waiter: Waiter, request: Request) {
        let Node { cx, turn, router, shards, cluster, .. } = self;
        turn.stats.requests += 1;
        if cx.is_shutting_down {
            return turn.refuse(
                waiter.to,
                FailureReason::ShuttingDown,
                "this node is shutting down: try another one",
            );
        }
        if let Request::Join(join) = &request {
            // The nodes must find each other before they can agree on a new address.
            cx.peers.note_address(
                join.id,
                join.profile.peer.clone(),
                &cx.control,
                &mut turn.effects,
            );
            // A member that only lacks the control state may be needed for the quorum, so it must
            // not wait for one.
            if join.token.is_none()
                && cx
                    .control
                    .members()
                    .any(|(id, record)| id == join.id && record.profile == join.profile)
            {
                return turn.answer(waiter.to, Reply::Joined { state: cx.control.encode() });
            }
        }
        match request {
            Request::Transaction(transaction) => {
                self.coordinator.begin(
                    waiter,
                    *transaction,
                    &|group| router.route_of(group, &|group| shards.local(group), cx).is_some(),
                    cx,
                    turn,
                );
            }
            Request::Pause(ms) => {
                cx.peers
                    .linked()
                    .into_iter()
                    .for_each(|node| turn.send(node, PeerMessage::Pause(ms)));
                turn.answer(waiter.to, Reply::Absent);
                self.pause(ms);
            }
            Request::Scan(request) => {
                router.scan(waiter, request, &|group| shards.local(group), cx, turn)
            }
            Request::Admin(AdminRequest {
                action: AdminAction::Recover { plan }, dry_run, ..
            }) => {
                let request = RecoverRequest { dry_run, plan };
                cluster.handle_recover(
                    waiter,
                    request,
                    shards.inventory(cx),
                    &shards.control_group(),
                    cx,
                    turn,
                );
            }
            request => router.route(waiter, request, &|group| shards.local(group), cx, turn),
        }
    }

    pub(super) fn pause(&mut self, ms: u32) {
        self.cx.paused_until = self.cx.now.instant + Duration::from_millis(ms.into());
        self.release_held();
    }

    pub(super) fn release_held(&mut self) {
        let due: Vec<_> = self
            .held
            .extract_if(.., |(latest, ..)| !self.cx.is_paused() || *latest <= self.cx.now.instant)
            .collect();
        for (_, waiter, request) in due {
            self.handle_request(waiter, request);
            self.deliver();
        }
    }

    /// Sends a request to the new owner of its slots: at once if that is known, otherwise with the
    /// next tick.
    pub(super) fn handle_moved(&mut self, waiter: Waiter, request: Request, released: u64) {
        let Node { cx, turn, .. } = self;
        let migration = cx
            .control
            .layout
            .migrations
            .iter()
            .map(|record| record.migration)
            .find(|migration| migration.number == released);
        if let Some(migration) = migration
            .filter(|migration| cx.slots.find(Slot(migration.slots.start)).0 == migration.source)
        {
            Arc::make_mut(&mut cx.slots).assign(migration.slots, migration.target);
        }
        let again = match request {
            _ if !matches!(waiter.to, ReplyTo::Local(_))
                || waiter.expires <= cx.now.instant + 2 * super::TICK =>
            {
                None
            }
            Request::Step(_, ref step) if let Step::Run(part) = &**step => {
                Some(Request::Transaction(Box::new(part.transaction.clone())))
            }
            // The client has chosen the shard.
            Request::Step(..) | Request::ReadShard(..) => None,
            request => Some(request),
        };
        match again {
            None => turn.answer(waiter.to, Reply::Failed(Failure::moved(released))),
            Some(request)
                if migration
                    .zip(request.key())
                    .is_some_and(|(migration, key)| migration.slots.has_key(key)) =>
            {
                self.handle_request(waiter, request)
            }
            Some(request) => self.held.push((cx.now.instant, waiter, request)),
        }
    }
}
