//! Passes the requests of clients to the parts of the node, and holds back those that must wait.

use super::Node;
use crate::cluster::recovery::RecoverRequest;
use crate::turn::effect::{ReplyTo, Waiter};
use flotilla_protocol::admin::{AdminAction, AdminRequest};
use flotilla_protocol::message::PeerMessage;
use flotilla_protocol::migration::Migration;
use flotilla_protocol::request::{Failure, FailureReason, Reply, Request};
use flotilla_protocol::terms::{PackedTerms, Terms};
use flotilla_protocol::transaction::ShardWrite;
use flotilla_types::{Instant, Slot, Transaction};
use std::sync::Arc;
use std::time::Duration;

/// A request that waits for the end of a pause or for a migration.
pub(super) struct HeldRequest {
    pub(super) latest_start: Instant,
    /// Whether it has not been sent yet.
    pub(super) is_new: bool,
    pub(super) waiter: Waiter,
    pub(super) request: Request,
}

impl Node {
    pub(super) fn handle_request(&mut self, waiter: Waiter, request: Request) {
        let Node { cx, turn, router, shards, cluster, .. } = self;
        turn.stats.requests += request.count() as u64;
        if waiter.terms.was_held_up {
            cx.note_held_up();
        }
        if cx.is_shutting_down {
            return turn.refuse(
                waiter.to,
                FailureReason::ShuttingDown,
                "this node is shutting down: try another one",
            );
        }
        if let Request::Admin(AdminRequest { action, .. }) = &request
            && let Some(feature) = action.feature()
            && !cx.control.allows(feature)
        {
            let detail = feature.refusal("this setting");
            return turn.refuse(waiter.to, FailureReason::Forbidden, detail);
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
            let is_member = cx
                .control
                .members()
                .any(|(id, record)| id == join.id && record.profile == join.profile);
            if is_member && join.token.is_none() {
                return turn.answer(waiter.to, Reply::Joined { state: cx.control.encode() });
            }
        }
        match request {
            Request::Transaction(transaction) => self.coordinate(waiter, *transaction),
            Request::Call(call) if call.key.is_none() => {
                router.calls.begin_without_key(waiter, *call, cx, turn)
            }
            Request::Ask(question) => router.questions.ask(waiter, question, cx, turn),
            Request::Pause(ms) => {
                for node in cx.peers.linked() {
                    turn.send(node, PeerMessage::Pause(ms));
                }
                turn.answer(waiter.to, Reply::Absent);
                self.pause(ms);
            }
            Request::Scan(request) => router.scan(waiter, request, shards, cx, turn),
            Request::Admin(AdminRequest {
                action: AdminAction::Recover { plan }, dry_run, ..
            }) => {
                let request = RecoverRequest { dry_run, plan };
                let own = shards.inventory(cx);
                cluster.handle_recover(waiter, request, own, &shards.control_group(), cx, turn);
            }
            request => router.send(waiter, request, shards, cx, turn),
        }
    }

    fn coordinate(&mut self, waiter: Waiter, transaction: Transaction) {
        let Node { cx, turn, router, shards, coordinator, .. } = self;
        let has_route = |group| router.route_of(group, shards, cx).is_some();
        coordinator.begin(waiter, transaction, &has_route, cx, turn);
    }

    pub(super) fn pause(&mut self, ms: u32) {
        self.cx.paused_until = self.cx.now.instant + Duration::from_millis(ms.into());
        self.coordinator.start_waiting(&self.cx, &mut self.turn);
        self.release_held();
    }

    pub(super) fn release_held(&mut self) {
        let is_due = |held: &mut HeldRequest| {
            !held.waiter.must_be_held(&self.cx) || held.latest_start <= self.cx.now.instant
        };
        let due: Vec<_> = self.held.extract_if(.., is_due).collect();
        for HeldRequest { mut waiter, request, is_new, .. } in due {
            // A process that pauses again and again must not hold it once more.
            if is_new {
                waiter.began = self.cx.now.instant;
            }
            self.handle_request(waiter, request);
            self.deliver();
        }
    }

    /// Routes the slots of this migration to its target, before the control state says so.
    pub(super) fn note_released(&mut self, number: u64) -> Option<Migration> {
        let cx = &mut self.cx;
        let mut migrations = cx.control.layout.migrations.iter().map(|record| record.migration);
        let migration = migrations.find(|migration| migration.number == number)?;
        let (owner, _) = cx.slots.find(Slot(migration.slots.start));
        if owner == migration.source {
            Arc::make_mut(&mut cx.slots).assign(migration.slots, migration.target);
        }
        Some(migration)
    }

    /// Sends a request to the new owner of its slots: at once if that is known, otherwise with the
    /// next tick.
    pub(super) fn handle_moved(&mut self, mut waiter: Waiter, request: Request, released: u64) {
        let migration = self.note_released(released);
        let Node { cx, turn, .. } = self;
        let is_local = matches!(waiter.to, ReplyTo::Local(_));
        let has_time = waiter.expires > cx.now.instant + 2 * super::TICK;
        let retry =
            if is_local && has_time { for_new_owner(request, &mut waiter.terms) } else { None };
        let Some(request) = retry else {
            return turn.answer(waiter.to, Reply::Failed(Failure::moved(released)));
        };
        if let Some(migration) = migration
            && request.key().is_some_and(|key| migration.slots.has_key(key))
        {
            self.handle_request(waiter, request);
        } else {
            waiter.has_missed_slots = true;
            self.held.push(HeldRequest {
                latest_start: cx.now.instant,
                is_new: false,
                waiter,
                request,
            });
        }
    }
}

/// The request to route again after its slots have moved. `None`: the client has chosen the shard.
fn for_new_owner(request: Request, terms: &mut PackedTerms) -> Option<Request> {
    let commit = match request {
        Request::Write(_) => request,
        Request::WriteShard(_, ref step) if let ShardWrite::Run(part) = &**step => {
            Request::Transaction(Box::new(part.transaction.clone()))
        }
        Request::WriteShard(..)
        | Request::ReadShard(..)
        | Request::GetBatch(..)
        | Request::PutBatch(..) => return None,
        request => return Some(request),
    };
    // A reservation is only valid at its shard. If the keys now span shards, the coordinator
    // handles busy ones.
    *terms = Terms { relief: terms.relief, ..Terms::default() }.into();
    Some(commit)
}
